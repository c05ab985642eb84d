//! Neither a digest nor another agent's word gives anyone a blob, or a wrong one.

use std::{
    io::{Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream},
    sync::Arc,
    time::Duration,
};

use cluster_tests::{
    Agent, Content, ports,
    upstream::{Fault, On, Times},
    wait_for,
};
use flotilla_agent::{Message, Note};
use flotilla_base::{ByteLen, codec};
use flotilla_fleet::{ASK_HEADER, Answer, Ask, Contact, Key, Partner, Terms, Ticket};
use rustls::{
    ClientConfig, ClientConnection, DigitallySignedStruct, Error, SignatureScheme, StreamOwned,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    pki_types::{CertificateDer, ServerName, UnixTime},
};
use socket2::{Domain, Socket, Type};

use super::fixture::{ADDED_APP, Download, Site, Source, count, files_of, source_of, wait_until_idle};
use crate::support::{
    cluster::holders,
    common::{APP, MIB, WAIT_TIMEOUT, assert_incomplete, blob_path},
    push,
};

/// Joins the blob's rollout as an agent at `address`, and returns the partners that the tracker offers.
fn join_as(site: &Site, address: SocketAddr, repository: &str, blob: &Content) -> Vec<Partner> {
    let secret = Key(blake3::hash(address.to_string().as_bytes()).into());
    let (zone, version) = (String::new(), "test".to_owned());
    let contact = Contact { secret, address, fingerprint: Key([0; 32]), zone, version, uptime_ms: 0 };
    let ask = serde_json::to_string(&Ask::Join { contact: Some(contact), known: 0, range: None }).unwrap();
    let answer = site.client(0).request("GET", &blob_path(repository, blob), &[(ASK_HEADER, &ask)], b"");
    serde_json::from_slice::<Answer>(&answer.body).unwrap().place.unwrap().partners
}

/// Accepts the certificate that an agent under test has made for itself.
#[derive(Debug)]
struct AnyCertificate;

type Signed = Result<HandshakeSignatureValid, Error>;

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(&self, _: &[u8], _: &CertificateDer<'_>, _: &DigitallySignedStruct) -> Signed {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(&self, _: &[u8], _: &CertificateDer<'_>, _: &DigitallySignedStruct) -> Signed {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }
}

/// Sends `bytes`, and returns all that arrives until the connection ends.
fn exchange(mut stream: impl Read + Write, bytes: &[u8]) -> Vec<u8> {
    stream.write_all(bytes).unwrap();
    let mut answer = Vec::new();
    // A refusal may close the connection abruptly.
    let _ = stream.read_to_end(&mut answer);
    answer
}

/// Sends messages to the agent's port for other agents.
fn send_messages(agent: &Agent, messages: &[Vec<u8>]) -> Vec<u8> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let config = config.dangerous().with_custom_certificate_verifier(Arc::new(AnyCertificate)).with_no_client_auth();
    let tls = ClientConnection::new(Arc::new(config), agent.peer_address().ip().into()).unwrap();
    let stream = StreamOwned::new(tls, TcpStream::connect(agent.peer_address()).unwrap());
    let frames = messages.iter().flat_map(|it| [&((it.len() as u64) << 32).to_be_bytes()[..], it].concat());
    exchange(stream, &Vec::from_iter(frames))
}

/// Shows a ticket, and returns the number of blocks that the agent offers, or `None` if it says nothing.
fn present(agent: &Agent, ticket: &Ticket, blob: &Content) -> Option<usize> {
    let hello = Message::Hello { ticket: ticket.clone(), len: ByteLen(blob.len()), span: 0..u32::MAX };
    let messages = [hello, Message::Note(Note::default())];
    let answer = send_messages(agent, &messages.map(|it| codec::encode(1, &it).unwrap()));
    let Ok(Message::Note(note)) = codec::decode_version(1, ByteLen::kib(1), answer.get(8..)?) else {
        panic!("{answer:?}")
    };
    Some(note.offers.into_iter().flatten().count())
}

#[test]
fn knowing_a_digest_is_never_enough() {
    let mut site = Site::start(1);
    let (agents, private) = (site.agents(), Content::seeded(4270, 3 * MIB));
    push::blob(&push::root(&site, 0), "team/private", &private);
    let sources = agents.each_ref().map(|agent| source_of(agent, "team/private", &private));
    assert_eq!(sources, [Source::Nodes, Source::Agents]);
    agents.iter().for_each(wait_until_idle);
    only_the_right_ticket_opens_the_port(&site, &agents, &private);
    a_hosts_claim_opens_no_cache(&mut site, &agents, &private);
}

fn only_the_right_ticket_opens_the_port(site: &Site, agents: &[Agent; 2], private: &Content) {
    let public = site.cold_blob(4271, 100_000);
    agents.iter().for_each(|agent| _ = source_of(agent, APP, &public));
    let partners = join_as(site, ports::free(), APP, &public);
    let [agent, other] = agents;
    let ticket = &partners.iter().find(|partner| partner.address == agent.peer_address()).expect("an offer").ticket;
    assert_eq!(present(agent, ticket, &public), Some(4));

    let edited = serde_json::to_string(ticket).unwrap().replace(public.digest(), private.digest());
    let edited: serde_json::Value = serde_json::from_str(&edited).unwrap();
    let terms: Terms = serde_json::from_str(edited["terms"].as_str().unwrap()).unwrap();
    let fingerprint = partners.iter().find(|partner| partner.address == agent.peer_address()).unwrap().fingerprint;
    for (why, agent, ticket) in [
        ("for another agent", other, ticket.clone()),
        ("for another blob", agent, serde_json::from_value(edited).unwrap()),
        ("sealed with a public value", agent, Ticket::new(&fingerprint, &terms)),
    ] {
        assert_eq!([&public, private].map(|blob| present(agent, &ticket, blob)), [None; 2], "a ticket {why}");
    }
    let bare = format!(r#"{{"digest":"{}","purpose":"download","from":0}}"#, private.digest());
    for garbage in [bare.as_bytes(), b"", b"\xff\x00{"] {
        assert_eq!(send_messages(agent, &[garbage.to_vec()]), b"");
    }
    let plain = format!("GET {} HTTP/1.1\r\nHost: localhost\r\n\r\n", blob_path("team/private", private));
    let answer = exchange(TcpStream::connect(agent.peer_address()).unwrap(), plain.as_bytes());
    assert!(answer.len() < 16, "only a TLS alert may answer plain HTTP: {answer:?}");
}

/// Invariant 6. The claim is made once while the node has the blob, and once while only agents have it.
fn a_hosts_claim_opens_no_cache(site: &mut Site, agents: &[Agent; 2], pushed: &Content) {
    let evicted = site.cold_blob(4272, 3 * MIB);
    agents.iter().for_each(|agent| _ = source_of(agent, APP, &evicted));
    wait_for("the node to evict the blob", WAIT_TIMEOUT, || {
        let _ = site.node(0).command(&["cache", "evict", "--to", "0%"]).output();
        holders(site, &evicted).is_empty()
    });
    let newcomer = site.agent_of(0).start();
    let sent = || agents.each_ref().map(|agent| count(agent, "sent_bytes", &[]));
    let before = sent();
    site.added.fault(On::blob(pushed.digest()).by("GET"), Times::Always, Fault::WrongBytes);
    site.added.fault(On::blob(evicted.digest()).by("GET"), Times::Always, Fault::HoldBody);
    [pushed, &evicted].into_iter().for_each(|blob| site.added.put_blob("team/app", blob));
    for agent in [&agents[0], &newcomer] {
        let fetched = agent.client().fetch(&blob_path(ADDED_APP, pushed), &[]);
        assert!(fetched.status != 200 || fetched.received_bytes == 0, "the claim gave bytes: {fetched:?}");
    }
    assert!(site.added.blob_gets(pushed.digest()) > 0, "the host must be asked for its proof");

    let [mut download, _] =
        [&agents[0], &newcomer].map(|agent| Download::begin(&agent.client(), ADDED_APP, &evicted, &[]));
    // The agent with the cached blob has asked for it under this name, so the tracker offers it.
    let partners = join_as(site, ports::free(), ADDED_APP, &evicted);
    let offer = partners.iter().find(|partner| partner.address == agents[0].peer_address()).expect("an offer");
    assert_eq!(present(&agents[0], &offer.ticket, &evicted), None);
    wait_for("the newcomer to be refused", WAIT_TIMEOUT, || count(&newcomer, "skipped_parents", &[]) > 0);
    site.added.off();
    assert!(!download.read_up_to(1), "the host has sent nothing, so these bytes come from a cache");
    assert_eq!(sent(), before, "no agent may send a blob on the word of a host");
    site.assert_cached(&agents[0], "team/private", pushed);
}

#[test]
fn wrong_bytes_and_dead_partners_harm_no_pull() {
    let site = Site::start(3);
    an_upstreams_wrong_bytes_never_complete_a_response(&site);
    unreachable_partners_are_passed_over(&site);
    a_liar_is_avoided(&site);
}

fn an_upstreams_wrong_bytes_never_complete_a_response(site: &Site) {
    let agents = [0, 0].map(|node| site.agent_of(node).start());
    let never_right = site.cold_blob(4281, 3 * MIB);
    site.hub.fault(On::blob(never_right.digest()).by("GET"), Times::Always, Fault::WrongBytes);
    for agent in &agents {
        assert_incomplete(&agent.client().fetch(&blob_path(APP, &never_right), &[]), &never_right);
        wait_until_idle(agent);
        assert!(files_of(agent, &never_right).is_empty(), "wrong bytes must not stay in the cache");
    }
    for len in [100_000, 3 * MIB] {
        let blob = site.cold_blob(4280, len);
        site.hub.fault(On::blob(blob.digest()).by("GET"), Times::Always, Fault::WrongBytesLater);
        let downloads = agents.each_ref().map(|agent| Download::begin(&agent.client(), APP, &blob, &[]));
        site.hub.heal();
        for mut download in downloads {
            // The node may fetch the blob again, and an agent that has sent nothing yet may then finish its response.
            assert!(!download.read_up_to(len) || download.body == blob.bytes(), "{len} wrong bytes were delivered");
        }
        for agent in &agents {
            wait_for("the next pull to succeed", WAIT_TIMEOUT, || {
                let fetched = agent.client().fetch(&blob_path(APP, &blob), &[]);
                assert!(fetched.matches(&blob) || fetched.status != 200 || !fetched.complete, "{fetched:?}");
                fetched.matches(&blob)
            });
            wait_until_idle(agent);
            assert!(files_of(agent, &blob).iter().all(|file| std::fs::read(file).unwrap() == blob.bytes()));
            assert_eq!(count(agent, "skipped_parents", &["reason=\"wrong\""]), 0, "an honest partner was blamed");
        }
    }
}

fn unreachable_partners_are_passed_over(site: &Site) {
    // Linux drops connection attempts to a port whose queue is full, as a firewall does.
    let full = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    full.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into()).and_then(|()| full.listen(0)).unwrap();
    let dropping = full.local_addr().unwrap().as_socket().unwrap();
    let _queued = TcpStream::connect(dropping).unwrap();
    assert!(TcpStream::connect_timeout(&dropping, Duration::from_millis(100)).is_err());
    let silent = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    for (seed, address) in (4285..).zip([ports::free(), dropping, silent.local_addr().unwrap()]) {
        let (blob, agent) = (site.cold_blob(seed, MIB), site.agent_of(1).start());
        assert!(join_as(site, address, APP, &blob).is_empty());
        assert_eq!(source_of(&agent, APP, &blob), Source::Nodes);
        let expected = format!("reaches no other agent ({})", seed - 4284);
        wait_for("the status to name the obstacle", WAIT_TIMEOUT, || site.node(0).run(&["status"]).contains(&expected));
        assert!(agent.log().iter().any(|line| line.contains("WARN") && line.contains("firewall")));
    }
}

fn a_liar_is_avoided(site: &Site) {
    let liar = site.agent_of(2).env("FLOTILLA_TEST_AGENT_FAULT", "lie").start();
    let ([child, next], blob) = (site.agents(), site.cold_blob(4290, 2 * MIB));
    assert_eq!(source_of(&liar, APP, &blob), Source::Nodes);
    source_of(&child, APP, &blob);
    wait_until_idle(&child);
    assert_eq!(count(&child, "skipped_parents", &["reason=\"wrong\""]), 1);
    assert_eq!(source_of(&next, APP, &blob), Source::Agents);
    // Other blobs have other trackers.
    for blob in (4291..4295).map(|seed| site.cold_blob(seed, 100_000)) {
        assert_eq!([&liar, &next].map(|agent| source_of(agent, APP, &blob)), [Source::Nodes; 2]);
    }
    assert_eq!(count(&next, "skipped_parents", &[]), 0, "the next agent must not be sent to the liar");
}

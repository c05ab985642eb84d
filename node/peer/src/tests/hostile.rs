//! Tests malformed and malicious input from a faulty member or from a non-member.

use std::sync::Arc;

use bytes::Bytes;
use quinn::{ClientConfig, Connection, Endpoint, crypto::rustls::QuicClientConfig};

use super::{
    admission::StrictGreeting,
    fixtures::{Node, NodeOptions, World, until},
};
use crate::{
    Class, NodeIdentity, NodeKey, PeerMetrics, PeerRefusal,
    identity::{PEER_ALPN, client_config},
};

/// A bare QUIC connection on which a test can send arbitrary bytes.
struct RawClient {
    _endpoint: Endpoint,
    connection: Connection,
}

async fn raw(world: &World, identity: &NodeIdentity, to: &Node) -> RawClient {
    let trust = Arc::new(identity.trust(&world.host));
    let tls = client_config(identity, trust, PeerMetrics::default().refusals).unwrap();
    let config = ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
    let endpoint = Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    let connection = endpoint.connect_with(config, to.quic.addresses()[0], "x.invalid").unwrap().await.unwrap();
    RawClient { _endpoint: endpoint, connection }
}

impl RawClient {
    /// Sends the bytes on a new stream. Returns the response, or the error that ended the stream or connection.
    async fn send(&self, bytes: &[u8]) -> Result<Vec<u8>, String> {
        let (mut send, mut recv) = self.connection.open_bi().await.map_err(|error| error.to_string())?;
        let _ = send.write_chunk(Bytes::copy_from_slice(bytes)).await;
        let _ = send.finish();
        recv.read_to_end(4096).await.map_err(|error| error.to_string())
    }

    async fn refused_with(&self) -> Option<PeerRefusal> {
        match self.connection.closed().await {
            quinn::ConnectionError::ApplicationClosed(close) => PeerRefusal::from_code(close.error_code),
            _ => None,
        }
    }
}

fn member(world: &World, id: u64) -> NodeIdentity {
    let with = world.default_options();
    let identity = world.issue_identity(id, &with);
    let known = crate::DirectoryEntry { addresses: Vec::new(), spki: identity.key().pin(), gone: None };
    world.members.insert(identity.node, known);
    identity
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_greeting_closes_the_connection_with_a_reason() {
    let world = World::new();
    let one = world.node(1);
    let bad = member(&world, 2);
    for (greeting, refusal) in [
        (&b"\xff\xffnonsense"[..], PeerRefusal::Oversized),
        (&b"\x00\x04\x01\xff\xff\xff"[..], PeerRefusal::Malformed),
        (&b"\x00"[..], PeerRefusal::Malformed),
    ] {
        let raw = raw(&world, &bad, &one).await;
        // The stream may end cleanly before the connection is closed, so accept an error or an empty response.
        assert!(raw.send(greeting).await.unwrap_or_default().is_empty());
        assert_eq!(raw.refused_with().await, Some(refusal));
        assert!(one.refusal_count(refusal) > 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_with_a_self_signed_certificate_or_none_is_refused() {
    let world = World::new();
    let one = world.node(1);
    for refusal in [PeerRefusal::ForeignAuthority, PeerRefusal::NoCertificate] {
        let mut tls = crate::identity::join_client_config(
            one.quic.identity().fingerprint(),
            &NodeKey::generate().unwrap(),
            world.host.clock.clone(),
            PeerMetrics::default().refusals,
        )
        .unwrap();
        if refusal == PeerRefusal::NoCertificate {
            tls.client_auth_cert_resolver = Arc::new(NoCertificate);
        }
        tls.alpn_protocols = vec![PEER_ALPN.to_vec()];
        let config = ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
        let endpoint = Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
        let connection = endpoint.connect_with(config, one.quic.addresses()[0], "x.invalid").unwrap().await.unwrap();
        let raw = RawClient { _endpoint: endpoint, connection };
        assert_eq!(raw.refused_with().await, Some(refusal));
        assert_eq!(one.refusal_count(refusal), 1);
    }
}

#[derive(Debug)]
struct NoCertificate;

impl rustls::client::ResolvesClientCert for NoCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[rustls::SignatureScheme]) -> Option<Arc<rustls::sign::CertifiedKey>> {
        None
    }

    fn has_certs(&self) -> bool {
        false
    }
}

/// Answers a handshake with a forged close packet, as if it came from the dialled node. Any observer of the first
/// packet can do this, because the Initial keys derive from its contents (RFC 9001, section 5.2).
async fn forge_close(socket: &tokio::net::UdpSocket, refusal: PeerRefusal) {
    let mut first = [0; 2048];
    let (_, dialler) = socket.recv_from(&mut first).await.unwrap();
    let (to, rest) = first[6..].split_at(usize::from(first[5]));
    let from = &rest[1..=usize::from(rest[0])];
    let suite = rustls::crypto::aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256.tls13().unwrap();
    let keys = suite.quic_suite().unwrap().keys(to, rustls::Side::Server, rustls::quic::Version::V1);
    let code = u16::try_from(refusal.code().into_inner()).unwrap();
    let mut payload = [&[0x1d][..], &(0x4000 | code).to_be_bytes(), &[0; 61]].concat();
    let len = 0x4000 | u16::try_from(4 + payload.len() + keys.local.packet.tag_len()).unwrap();
    let own = u8::try_from(from.len()).unwrap();
    let mut header = [&[0xc3, 0, 0, 0, 1, own][..], from, &[0, 0], &len.to_be_bytes(), &[0; 4]].concat();
    let tag = keys.local.packet.encrypt_in_place(0, &header, &mut payload).unwrap();
    payload.extend_from_slice(tag.as_ref());
    let (start, number) = header.split_last_chunk_mut::<4>().unwrap();
    keys.local.header.encrypt_in_place(&payload[..16], &mut start[0], number).unwrap();
    socket.send_to(&[header, payload].concat(), dialler).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forged_close_packet_cannot_tell_a_node_that_it_was_removed() {
    let world = World::new();
    let greeting = Arc::new(StrictGreeting::default());
    let one = world.node_with(1, NodeOptions { greeting: greeting.clone(), ..world.default_options() });
    let two = world.node(2);
    let forger = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let there = forger.local_addr().unwrap().to_string();
    world.members.edit(two.id, |known| known.addresses = vec![there]);
    let (result, ()) = tokio::join!(one.say(&two, "hello"), forge_close(&forger, PeerRefusal::Removed));
    let reason = result.unwrap_err().to_string();
    assert!(reason.contains("closed by peer"), "the forged packet must have closed the connection: {reason}");
    assert_eq!(*greeting.refusals.lock().unwrap(), []);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_frame_fails_its_stream_but_not_the_connection() {
    let world = World::new();
    let one = world.node(1);
    // Connect and greet as a normal member, then send invalid frames on that connection.
    let with = NodeOptions { ..world.default_options() };
    let identity = world.issue_identity(2, &with);
    let two = world.start(identity, with);
    two.say(&one, "hello").await.unwrap();
    let raw = RawClient { _endpoint: two.quic.endpoint(), connection: two.quic.connection(one.id, Class::Control) };
    let answer = raw.send(b"\x00\x03\x01\x01").await.unwrap();
    assert!(!answer.is_empty(), "an invalid frame must be answered with a fault");
    assert_eq!(one.refusal_count(PeerRefusal::Malformed), 1);
    raw.send(b"\x7f\xff").await.unwrap();
    assert_eq!(one.refusal_count(PeerRefusal::Oversized), 1);
    // A frame that announces a 2 GiB header is refused before any memory is allocated for it.
    let header = flotilla_base::codec::encode(1, &(0x7001u16, (0u64, 0u64), 0x8000_0000u32)).unwrap();
    let len = u16::try_from(header.len()).unwrap().to_be_bytes();
    raw.send(&[&len, header.as_slice()].concat()).await.unwrap();
    until("it is counted", || one.refusal_count(PeerRefusal::Oversized) == 2).await;
    assert_eq!(two.say(&one, "still here").await.unwrap(), "2 to 1: still here");
}

#[tokio::test(flavor = "multi_thread")]
async fn garbage_datagrams_are_ignored() {
    let world = World::new();
    let (one, two) = (world.node(1), world.node(2));
    let noise = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    for n in 0..200u8 {
        noise.send_to(&vec![n; usize::from(n) * 7 + 1], one.quic.addresses()[0]).unwrap();
    }
    assert_eq!(two.say(&one, "hello").await.unwrap(), "2 to 1: hello");
}

/// Starts a handshake that never completes, by forwarding a client's first datagram and ignoring all responses.
async fn half_open(to: std::net::SocketAddr) -> tokio::net::UdpSocket {
    let mute = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let mut tls = rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(rustls::RootCertStore::empty())
        .with_no_client_auth();
    tls.alpn_protocols = vec![PEER_ALPN.to_vec()];
    let config = ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
    let client = Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    let connecting = client.connect_with(config, mute.local_addr().unwrap(), "x.invalid").unwrap();
    let mut first = [0; 2048];
    let (len, _) = mute.recv_from(&mut first).await.unwrap();
    mute.send_to(&first[..len], to).await.unwrap();
    drop(connecting);
    mute
}

#[tokio::test(flavor = "multi_thread")]
async fn half_open_handshakes_do_not_lock_members_out() {
    let world = World::new();
    let (one, two) = (world.node(1), world.node(2));
    // Half-open handshakes time out after a few seconds, so a slow machine needs more of them before the node starts
    // validating addresses.
    let mut kept = Vec::new();
    while one.metrics.address_retries.get() == 0 {
        kept.push(half_open(one.quic.addresses()[0]).await);
    }
    assert_eq!(two.say(&one, "through").await.unwrap(), "2 to 1: through");
}

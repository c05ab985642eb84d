//! Tests the replacement of the CA that clients trust if `http.tls` is `"internal"`.

use std::{
    fs,
    io::{self, BufRead, BufReader, Read, Write},
    net::TcpStream,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use cluster_tests::{
    Agent, Cluster, Flotilla, Image, Upstream,
    clients::{find, required, run},
    image::ACCEPT_ALL,
    wait_for,
};
use rustls::{
    ClientConfig, ClientConnection, RootCertStore, StreamOwned,
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, ServerName, pem::PemObject},
};
use tempfile::TempDir;

use crate::{
    FLOTILLA,
    node::serve::ServeFixture,
    support::{
        cluster::with_image,
        common::{APP, StopOnDrop, WAIT_TIMEOUT, blob_path, manifest_path, pull},
    },
};

const START: [&str; 3] = ["ca", "rotate", "--clients"];
const FINISH: [&str; 4] = ["ca", "rotate", "--clients", "--finish"];

struct TlsConnection(BufReader<StreamOwned<ClientConnection, TcpStream>>);

impl TlsConnection {
    /// Connects with a full handshake, and trusts only the PEM certificates in `trusted`.
    fn open(node: &Flotilla, trusted: &str) -> io::Result<Self> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(trusted.as_bytes()).flatten());
        let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
        let config = config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
        let name = ServerName::try_from("127.0.0.1").unwrap();
        let mut tls = ClientConnection::new(Arc::new(config.with_no_client_auth()), name).unwrap();
        let mut tcp = TcpStream::connect(node.endpoint().trim_start_matches("https://"))?;
        tcp.set_read_timeout(Some(WAIT_TIMEOUT))?;
        tcp.set_nodelay(true)?;
        tls.complete_io(&mut tcp)?;
        Ok(Self(BufReader::new(StreamOwned::new(tls, tcp))))
    }

    fn get(&mut self, path: &str) -> Vec<u8> {
        let request = format!("GET {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nAccept: {ACCEPT_ALL}\r\n\r\n");
        self.0.get_mut().write_all(request.as_bytes()).unwrap();
        let head: Vec<_> = self.0.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
        assert!(head.first().is_some_and(|line| line.contains(" 200 ")), "{path}: {head:?}");
        let len = head.iter().find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; len.expect("a length")];
        self.0.read_exact(&mut body).unwrap();
        body
    }

    fn pull(&mut self, image: &Image) {
        assert!(self.get(&manifest_path(APP, "latest")) == image.manifest.bytes());
        image.blobs.iter().for_each(|blob| assert!(self.get(&blob_path(APP, blob)) == blob.bytes()));
    }
}

/// Starts three nodes with internal TLS, each of which has pulled `image`.
fn start_cluster(image: &Image) -> (Upstream, Cluster) {
    let (hub, mut cluster) = with_image(image, 3);
    // The harness forms a cluster over plain HTTP.
    for index in 0..3 {
        pull(&cluster.client(index), APP, "latest", image);
        let node = cluster.node_mut(index);
        let url = node.endpoint().replace("http://", "https://");
        node.set_env("FLOTILLA_HTTP_TLS", "internal");
        node.set_env("FLOTILLA_HTTP_ADVERTISE", &url);
        assert!(node.terminate().success());
        node.start_again();
    }
    let authority = export(cluster.node(0));
    (0..3).for_each(|index| wait_until_trusted(cluster.node(index), &authority));
    (hub, cluster)
}

/// Runs a command through the node's socket, which needs no certificate.
#[track_caller]
fn admin(node: &Flotilla, line: &[&str]) -> String {
    node.run(&[&["admin", "--data", node.folder().to_str().unwrap()], line].concat())
}

#[track_caller]
fn export(node: &Flotilla) -> String {
    admin(node, &["ca", "export"])
}

/// Returns the value in the line `name` of a command's output.
#[track_caller]
fn fact(output: &str, name: &str) -> String {
    output.lines().find_map(|line| line.strip_prefix(name)).expect(output).trim().to_owned()
}

/// Returns the certificate that `bundle` has after `old`.
#[track_caller]
fn added(bundle: &str, old: &str) -> String {
    let new = bundle.strip_prefix(old).expect("the bundle must begin with the old authority");
    assert_eq!(new.matches("BEGIN CERTIFICATE").count(), 1, "{bundle}");
    new.to_owned()
}

#[track_caller]
fn wait_until_trusted(node: &Flotilla, trusted: &str) {
    wait_for("a certificate of this authority", WAIT_TIMEOUT, || TlsConnection::open(node, trusted).is_ok());
}

#[track_caller]
fn assert_switched(node: &Flotilla, old: &str, new: &str) {
    wait_until_trusted(node, new);
    let refused = TlsConnection::open(node, old).err().expect("the old authority must no longer be accepted");
    assert!(refused.to_string().contains("UnknownIssuer"), "{refused}");
}

fn replace_file(file: &Path, text: &str) {
    let draft = file.with_extension("new");
    fs::write(&draft, text).unwrap();
    fs::rename(draft, file).unwrap();
}

#[test]
fn no_pull_fails_while_the_client_ca_is_replaced() {
    let Some(curl) = required(find("curl"), "curl") else { return };
    let (image, folder) = (Image::oci(9100, &[20_000]), TempDir::new().unwrap());
    let (_hub, mut cluster) = start_cluster(&image);
    let (file, old) = (folder.path().join("ca.pem"), export(cluster.node(0)));
    let file_name = file.to_str().unwrap();
    replace_file(&file, &old);
    let nodes = [0, 1, 2].map(|index| cluster.node(index));
    let over_tls = |line: &[&str]| nodes[0].command(&[line, &["--ca-file", file_name]].concat());
    let curl = || run(std::process::Command::new(&curl.0).args(["-fsS", "--cacert", file_name]).arg(health(nodes[1])));
    let agent = Agent::start(Path::new(FLOTILLA), &[nodes[1].endpoint().to_owned()], &["--ca-file", file_name]);
    let (rounds, is_over) = (AtomicU64::new(0), AtomicBool::new(false));
    let new = std::thread::scope(|scope| {
        let pulling = scope.spawn(|| {
            let mut kept = nodes.map(|node| TlsConnection::open(node, &old).unwrap());
            while !is_over.load(Ordering::Relaxed) {
                for (node, kept) in nodes.iter().zip(&mut kept) {
                    TlsConnection::open(node, &fs::read_to_string(&file).unwrap()).unwrap().pull(&image);
                    kept.pull(&image);
                }
                pull(&agent.client().with("Accept", ACCEPT_ALL), APP, "latest", &image);
                rounds.fetch_add(1, Ordering::Relaxed);
            }
        });
        let _stop = StopOnDrop(&is_over);
        let keep_pulling = || {
            let goal = rounds.load(Ordering::Relaxed) + 3;
            wait_for("further pulls", WAIT_TIMEOUT, || pulling.is_finished() || rounds.load(Ordering::Relaxed) >= goal);
        };
        keep_pulling();
        let next = fact(&run(&mut over_tls(&START)), "next");
        assert_eq!(fact(&admin(nodes[1], &START), "next"), next, "a second start must change nothing");
        wait_for("a reminder of the second step", WAIT_TIMEOUT, || admin(nodes[2], &["status"]).contains("--finish"));
        keep_pulling();

        let early = over_tls(&FINISH).output().unwrap();
        assert!(String::from_utf8_lossy(&early.stderr).contains("lacks the next authority"), "{early:?}");
        run(&mut over_tls(&["ca", "export", "-o", file_name]));
        let new = added(&fs::read_to_string(&file).unwrap(), &old);
        curl();
        keep_pulling();

        assert_eq!(fact(&run(&mut over_tls(&FINISH)), "in use"), next);
        nodes.iter().for_each(|node| assert_switched(node, &old, &new));
        curl();
        keep_pulling();

        run(&mut over_tls(&["ca", "export", "-o", file_name]));
        assert_eq!(fs::read_to_string(&file).unwrap(), new);
        keep_pulling();
        // The agent reads its file once a second, and would otherwise miss the change that is undone below.
        let has_reloaded = || agent.log().iter().any(|line| line.contains("reloaded the trusted certificates"));
        wait_for("the agent to read the new authority", WAIT_TIMEOUT, has_reloaded);
        new
    });
    let audited = admin(nodes[0], &["audit", "--action", "HttpAuthorityRotation"]);
    assert!(audited.contains("StartHttpAuthority") && audited.contains("FinishHttpAuthority"), "{audited}");

    // The agent must stop trusting an authority that has left its file, although its connections work.
    replace_file(&file, &old);
    wait_for("the agent to refuse the node", WAIT_TIMEOUT, || agent.client().get("/v2/").status == 502);
    replace_file(&file, &new);
    assert_ne!(agent.client().get("/v2/").status, 502);

    replace_without_one_node(&mut cluster, &["status"]);
}

fn health(node: &Flotilla) -> String {
    format!("{}/healthz", node.endpoint())
}

/// Replaces the CA while one node is down. Between the steps another node crashes, and then `meanwhile` runs.
fn replace_without_one_node(cluster: &mut Cluster, meanwhile: &[&str]) {
    let old = export(cluster.node(0));
    let start = |node: &Flotilla| {
        let line = [&["admin", "--data", node.folder().to_str().unwrap()], &START[..]].concat();
        wait_for("a majority", WAIT_TIMEOUT, || node.command(&line).output().unwrap().status.success());
    };
    cluster.kill(2);
    start(cluster.node(0));
    let new = added(&export(cluster.node(1)), &old);
    cluster.kill(0);
    cluster.restart(0);
    start(cluster.node(0));
    wait_until_trusted(cluster.node(0), &old);
    admin(cluster.node(0), meanwhile);
    assert!(fact(&admin(cluster.node(0), &FINISH), "not confirmed by").contains("n3"));
    cluster.restart(2);
    (0..3).for_each(|index| assert_switched(cluster.node(index), &old, &new));
}

#[test]
#[ignore = "takes 30 s; cluster-tests/run-slow runs it"]
fn a_node_that_missed_the_replacement_and_a_new_cluster_key_switches_when_it_returns() {
    let (_hub, mut cluster) = start_cluster(&Image::oci(9101, &[1000]));
    replace_without_one_node(&mut cluster, &["key", "rotate", "--cluster"]);
}

#[test]
fn a_replacement_continues_in_a_restored_cluster() {
    let (fixture, folder) = (ServeFixture::new("tls = \"internal\""), TempDir::new().unwrap());
    let mut node = fixture.builder().arg("--init").start();
    let old = export(&node);
    admin(&node, &START);
    let new = added(&export(&node), &old);
    let [backup, passphrase] = ["backup", "passphrase"].map(|name| folder.path().join(name).display().to_string());
    fs::write(&passphrase, "a passphrase that is long enough").unwrap();
    let data = node.folder().display().to_string();
    node.run(&["backup", "--data", &data, "--to", &backup, "--passphrase-file", &passphrase]);
    let restore = |node: &mut Flotilla, options: &[&str]| {
        node.kill();
        fs::remove_dir_all(&data).unwrap();
        node.run(&[&["restore", "--from", &backup, "--data", &data], options].concat());
        node.start_again();
    };

    restore(&mut node, &["--passphrase-file", &passphrase]);
    wait_until_trusted(&node, &old);
    admin(&node, &FINISH);
    assert_switched(&node, &old, &new);

    // Without the passphrase both keys are lost, and the cluster starts over with one new authority.
    restore(&mut node, &[]);
    let fresh = added(&export(&node), "");
    assert_switched(&node, &(old + &new), &fresh);
}

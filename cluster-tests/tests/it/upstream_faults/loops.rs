//! Tests request loops: upstreams that lead back to the node directly, through a load balancer, or through other
//! caches.

use std::{
    fs, io,
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::{Arc, Mutex},
    thread,
};

use cluster_tests::{Flotilla, aws::Aws, process::Builder, wait_for};
use tempfile::TempDir;

use crate::support::common::{WAIT_TIMEOUT, client, create_rule, manifest_path};

/// A TCP load balancer whose address is known before its target node starts. Its thread runs until the test process
/// exits.
struct Balancer {
    address: SocketAddr,
    to: Arc<Mutex<Option<SocketAddr>>>,
}

impl Balancer {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let to = Arc::<Mutex<Option<SocketAddr>>>::default();
        let target = to.clone();
        thread::spawn(move || {
            for client in listener.incoming() {
                let (Ok(client), Some(to)) = (client, *target.lock().unwrap()) else { continue };
                let Ok(server) = TcpStream::connect(to) else { continue };
                let back = (server.try_clone().unwrap(), client.try_clone().unwrap());
                thread::spawn(move || forward(client, server));
                thread::spawn(move || forward(back.0, back.1));
            }
        });
        Self { address, to }
    }

    fn set_target(&self, flotilla: &Flotilla) {
        *self.to.lock().unwrap() = Some(flotilla.client().address());
    }

    fn url(&self) -> String {
        format!("http://{}", self.address)
    }
}

fn forward(mut from: TcpStream, mut to: TcpStream) {
    let _ = io::copy(&mut from, &mut to);
    let _ = to.shutdown(Shutdown::Write);
}

/// Starts a node whose `ROOT` rule sends every name to `quay.io`, which is configured to be at `url`.
fn node(url: &str) -> Flotilla {
    let flotilla = Builder::new(crate::FLOTILLA).upstream_url("quay.io", url).arg("--no-default-rules").start();
    create_rule(&Aws::root(&flotilla), "ROOT", "quay.io");
    flotilla
}

/// Returns the number of requests that the node has sent upstream.
fn upstream_requests(flotilla: &Flotilla) -> f64 {
    flotilla.metrics().sum("flotilla_upstream_requests_total", &[]).unwrap_or_default()
}

/// Asserts that the request fails with 508 (Loop Detected). An undetected loop would also fail eventually, but by a
/// timeout and with another status.
#[track_caller]
fn assert_loop_detected(flotilla: &Flotilla, path: &str) {
    let answer = client(flotilla).get(path);
    assert_eq!(answer.status, 508, "{}", answer.text());
    assert!(answer.text().contains("leads back"), "{}", answer.text());
}

#[test]
fn a_loop_through_three_caches_is_detected_after_one_round() {
    let balancers: Vec<_> = (0..3).map(|_| Balancer::start()).collect();
    // Each node's upstream is the next node, and the last node's upstream is the first.
    let nodes: Vec<_> = (0..3).map(|nth| node(&balancers[(nth + 1) % 3].url())).collect();
    for (balancer, node) in balancers.iter().zip(&nodes) {
        balancer.set_target(node);
    }
    assert_loop_detected(&nodes[0], &manifest_path("team/app", "v1"));
    let digest = format!("sha256:{}", "0".repeat(64));
    assert_loop_detected(&nodes[0], &manifest_path("team/app", &digest));
    assert_loop_detected(&nodes[0], &format!("/v2/team/app/blobs/{digest}"));
    for node in &nodes {
        // Each of the three pulls costs at most three requests: a challenge, a token and the actual request.
        assert!(upstream_requests(node) <= 9.0, "{}", upstream_requests(node));
    }
    let refused = nodes[0].metrics().sum("flotilla_http_refused_total", &["reason=\"loop\""]);
    assert_eq!(refused, Some(3.0), "the first node must refuse one loop for each pull");
}

#[test]
fn a_rule_that_leads_to_the_node_itself_is_refused() {
    let balancer = Balancer::start();
    let behind = node(&balancer.url());
    balancer.set_target(&behind);
    assert_loop_detected(&behind, &manifest_path("team/app", "v1"));

    // Next, point a node directly at its own address. The port must be chosen before the node starts.
    let address = cluster_tests::ports::free();
    let folder = TempDir::new().unwrap();
    let (data, file) = (folder.path().join("data"), folder.path().join("flotilla.toml"));
    let text = format!(
        "[node]\ndata_dir = \"{}\"\n[http]\nlisten = [\"{address}\"]\ndrain_delay_seconds = 0\n\
         [access.anonymous]\npull = true\n[upstream.hosts.\"quay.io\"]\nbase_url = \"http://{address}\"\n",
        data.display()
    );
    fs::write(&file, text).unwrap();
    let flotilla = Builder::new(crate::FLOTILLA).data(&data).serve(&file).arg("--init").start();
    create_rule(&Aws::root(&flotilla), "ROOT", "quay.io");
    let answer = client(&flotilla).get(&manifest_path("team/app", "v1"));
    assert_eq!(answer.status, 502, "{}", answer.text());
    assert_eq!(flotilla.metrics().sum("flotilla_upstream_blocked_total", &["reason=\"own\""]), Some(1.0));
    assert_eq!(flotilla.metrics().sum("flotilla_http_refused_total", &["reason=\"loop\""]).unwrap_or_default(), 0.0);
    wait_for("the operator to be told", WAIT_TIMEOUT, || {
        flotilla.log().iter().any(|line| line.contains("it leads back to this node"))
    });
}

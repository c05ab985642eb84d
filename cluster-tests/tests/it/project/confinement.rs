//! Checks that the nodes of process tests stay on this machine.

use std::{io::Write, net::TcpStream};

use cluster_tests::process::Builder;

use crate::support::common::{APP, DOCKER_HUB, manifest_path};

/// The upstream's loopback address only counts as another machine's, so the node sends nothing away even if its
/// confinement is broken.
#[test]
#[should_panic(expected = "a test tried to reach 127.255.0.1:1")]
fn a_node_that_dials_another_machine_fails_its_test() {
    let mut flotilla = Builder::new(crate::FLOTILLA).upstream_url(DOCKER_HUB, "http://127.255.0.1:1").start();
    let mut stream = TcpStream::connect(flotilla.host()).unwrap();
    let request = format!("GET {} HTTP/1.1\r\nHost: {}\r\n\r\n", manifest_path(APP, "latest"), flotilla.host());
    stream.write_all(request.as_bytes()).unwrap();
    flotilla.wait_for_exit();
}

//! Tests fault isolation: a failing upstream does not affect other upstreams, and many clients do not multiply the load
//! on it.

use cluster_tests::{
    Image, Upstream,
    upstream::{Fault, On, Times},
    wait_for,
};

use crate::support::common::{
    APP, MIB, WAIT_TIMEOUT, assert_complete, blob_path, client, manifest_path, pull, server_with_hub,
};

#[test]
fn a_hanging_upstream_does_not_affect_another() {
    let (hub, quay) = (Upstream::start(), Upstream::start());
    let image = Image::oci(340, &[100_000]);
    quay.put("org/app", "v1", &image);
    hub.fault(On::any(), Times::Always, Fault::HoldHead);
    let flotilla = server_with_hub(&hub).upstream("quay.io", &quay).start();
    let client = client(&flotilla);
    std::thread::scope(|scope| {
        for i in 0..64 {
            let client = client.clone();
            scope.spawn(move || {
                client.try_request("GET", &format!("/v2/docker-hub/library/x{i}/manifests/v"), &[], b"")
            });
        }
        wait_for("the first ones to hang", WAIT_TIMEOUT, || hub.requests().len() >= 4);
        pull(&client, "quay/org/app", "v1", &image);
        hub.heal();
    });
}

#[test]
fn the_circuit_breaker_opens_for_an_upstream_that_is_down() {
    let mut hub = Upstream::start();
    hub.off();
    let flotilla = server_with_hub(&hub).start();
    let client = client(&flotilla);
    for i in 0..20 {
        let _ = client.get(&format!("/v2/docker-hub/library/x{i}/manifests/v"));
    }
    // The circuit breaker is open, so pulls fail quickly without contacting the upstream.
    let open = || flotilla.metrics().sum("flotilla_upstream_circuit_open", &[]);
    assert_eq!(open(), Some(1.0));
    let tried = || flotilla.metrics().sum("flotilla_upstream_requests_total", &[]);
    wait_for("a pull that asks nobody", WAIT_TIMEOUT, || {
        // Retry, because the open circuit breaker occasionally lets a request through to probe the upstream.
        let before = tried();
        let answer = client.get("/v2/docker-hub/library/last/manifests/v");
        assert!([502, 503, 504].contains(&answer.status), "{}", answer.status);
        tried() == before
    });
}

#[test]
fn clients_that_disconnect_early_cause_no_extra_downloads() {
    let hub = Upstream::start();
    let image = Image::oci(341, &[8 * MIB]);
    hub.put("library/app", "latest", &image);
    let flotilla = server_with_hub(&hub).start();
    let (client, layer) = (client(&flotilla), &image.layers()[0]);
    for _ in 0..50 {
        let mut connection = client.connect().unwrap();
        connection.send("GET", &blob_path(APP, layer), &[], b"").unwrap();
    }
    assert_complete(&client.fetch(&blob_path(APP, layer), &[]), layer);
    assert_eq!(hub.blob_gets(layer.digest()), 1);
    assert_eq!(client.get(&manifest_path(APP, "latest")).status, 200);
}

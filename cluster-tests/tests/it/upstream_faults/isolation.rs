//! One upstream's trouble is not another's, and no number of clients makes it worse.

use cluster_tests::{
    Image, Upstream,
    upstream::{Fault, On, Times},
    wait_for,
};

use crate::support::common::{APP, MIB, SOON, before, blob_path, client, manifest_path, pull, whole};

#[test]
fn a_hanging_upstream_does_not_touch_another() {
    let (hub, quay) = (Upstream::start(), Upstream::start());
    let image = Image::oci(340, &[100_000]);
    quay.put("org/app", "v1", &image);
    hub.fault(On::any(), Times::Always, Fault::HoldHead);
    let flotilla = before(&hub).upstream("quay.io", &quay).start();
    let client = client(&flotilla);
    std::thread::scope(|scope| {
        for i in 0..64 {
            let client = client.clone();
            scope.spawn(move || {
                client.try_request("GET", &format!("/v2/docker-hub/library/x{i}/manifests/v"), &[], b"")
            });
        }
        wait_for("the first ones to hang", SOON, || hub.requests().len() >= 4);
        pull(&client, "quay/org/app", "v1", &image);
        hub.heal();
    });
}

#[test]
fn an_upstream_that_is_down_is_refused_quickly_after_a_while() {
    let mut hub = Upstream::start();
    hub.off();
    let flotilla = before(&hub).start();
    let client = client(&flotilla);
    for i in 0..20 {
        let _ = client.get(&format!("/v2/docker-hub/library/x{i}/manifests/v"));
    }
    // Nothing leaves for it any more: that is what makes it quick.
    let open = || flotilla.metrics().sum("flotilla_upstream_circuit_open", &[]);
    assert_eq!(open(), Some(1.0));
    let tried = || flotilla.metrics().sum("flotilla_upstream_requests_total", &[]);
    wait_for("a pull that asks nobody", SOON, || {
        // One of these questions finds the upstream well again, so that some are asked.
        let before = tried();
        let answer = client.get("/v2/docker-hub/library/last/manifests/v");
        assert!([502, 503, 504].contains(&answer.status), "{}", answer.status);
        tried() == before
    });
}

#[test]
fn clients_that_leave_at_once_leave_nothing_behind() {
    let hub = Upstream::start();
    let image = Image::oci(341, &[8 * MIB]);
    hub.put("library/app", "latest", &image);
    let flotilla = before(&hub).start();
    let (client, layer) = (client(&flotilla), &image.layers()[0]);
    for _ in 0..50 {
        let mut connection = client.connect().unwrap();
        connection.send("GET", &blob_path(APP, layer), &[], b"").unwrap();
    }
    whole(&client.fetch(&blob_path(APP, layer), &[]), layer);
    assert_eq!(hub.blob_gets(layer.digest()), 1);
    assert_eq!(client.get(&manifest_path(APP, "latest")).status, 200);
}

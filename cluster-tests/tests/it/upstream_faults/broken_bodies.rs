//! Tests upstream bodies that are truncated, stalled, slow or corrupt. A client must get either the right bytes or a
//! visible failure.

use std::time::Duration;

use cluster_tests::{
    Flotilla, Image, Upstream,
    upstream::{Auth, Cut, Fault, On, Times},
    wait_for,
};

use crate::support::common::{
    APP, MIB, WAIT_TIMEOUT, assert_complete, assert_incomplete, blob_path, client, manifest_path, pull,
    server_with_hub, with_image,
};

#[test]
fn a_download_cut_at_forty_percent_is_resumed() {
    for (seed, how) in [(300, Cut::Fin), (301, Cut::Reset)] {
        let image = Image::oci(seed, &[60 * MIB]);
        let (hub, flotilla) = with_image(&image);
        let layer = &image.layers()[0];
        let after_bytes = layer.len() * 2 / 5;
        hub.fault(On::blob(layer.digest()).by("GET"), Times::Once, Fault::CutBody { after_bytes, how });
        assert_complete(&client(&flotilla).fetch(&blob_path(APP, layer), &[]), layer);
        let sent = hub.blob_bytes_sent(layer.digest());
        // A reset discards what is in both sockets' buffers, which the upstream has counted as sent.
        let repeated = if matches!(how, Cut::Reset) { after_bytes / 2 } else { layer.len() / 20 };
        assert!(sent <= layer.len() + repeated, "{how:?}: upstream sent {sent} for {}", layer.len());
        assert_eq!(hub.blob_gets(layer.digest()), 2);
    }
}

#[test]
fn a_repeatedly_cut_download_is_resumed_while_it_makes_progress() {
    let image = Image::oci(302, &[16 * MIB]);
    let (hub, flotilla) = with_image(&image);
    let layer = &image.layers()[0];
    hub.fault(On::blob(layer.digest()).by("GET"), Times::N(6), Fault::CutBody { after_bytes: 2 * MIB, how: Cut::Fin });
    assert_complete(&client(&flotilla).fetch(&blob_path(APP, layer), &[]), layer);
    assert_eq!(hub.blob_gets(layer.digest()), 7, "the blob must take six cut downloads and one that finishes");
    let sent = hub.blob_bytes_sent(layer.digest());
    assert!(sent <= layer.len() * 105 / 100, "each download resumes, but the upstream sent {sent} bytes");
}

#[test]
fn an_upstream_without_ranges_is_read_again_from_the_start() {
    let image = Image::oci(303, &[8 * MIB]);
    let (hub, flotilla) = with_image(&image);
    let layer = &image.layers()[0];
    hub.fault(On::blob(layer.digest()).by("GET"), Times::Once, Fault::CutBody { after_bytes: 5 * MIB, how: Cut::Fin });
    hub.fault(On::blob(layer.digest()).by("GET"), Times::Always, Fault::NoRange);
    assert_complete(&client(&flotilla).fetch(&blob_path(APP, layer), &[]), layer);
    let requests = hub.requests();
    let downloads = requests.iter().filter(|request| request.method == "GET" && request.path.ends_with(layer.digest()));
    let downloads: Vec<_> = downloads.map(|request| (request.header("range").is_some(), request.status)).collect();
    assert_eq!(
        downloads,
        [(false, 200), (true, 200)],
        "the node asks for the rest, and the upstream ignores the range"
    );
    wait_for("the upstream to count both downloads", WAIT_TIMEOUT, || {
        hub.blob_bytes_sent(layer.digest()) == 5 * MIB + layer.len()
    });
    pull(&client(&flotilla), APP, "latest", &image);
}

/// Both cases take longer than the stall timeout, so they run in parallel in one test.
#[test]
fn a_stalled_body_is_cut_and_resumed_and_a_slow_one_is_not() {
    let image = Image::oci(304, &[8 * MIB, 3 * MIB / 2]);
    let (hub, flotilla) = with_image(&image);
    let [stalled, slow] = image.layers() else { panic!("two layers") };
    hub.fault(On::blob(stalled.digest()).by("GET"), Times::Once, Fault::Stall { after_bytes: 3 * MIB });
    // At this rate the layer takes twelve seconds, but the upstream is never silent for long.
    let step = Fault::Trickle { step_bytes: 32 << 10, every: Duration::from_millis(250) };
    hub.fault(On::blob(slow.digest()).by("GET"), Times::Always, step);
    let client = client(&flotilla);
    std::thread::scope(|scope| {
        for layer in [stalled, slow] {
            let client = &client;
            scope.spawn(move || assert_complete(&client.fetch(&blob_path(APP, layer), &[]), layer));
        }
    });
    assert_eq!((hub.blob_gets(stalled.digest()), hub.blob_gets(slow.digest())), (2, 1));
    assert!(hub.blob_bytes_sent(stalled.digest()) <= stalled.len() * 105 / 100);
}

#[test]
fn a_miss_sends_headers_immediately_while_the_upstream_is_slow() {
    let image = Image::oci(306, &[64 * MIB]);
    let (hub, flotilla) = with_image(&image);
    let layer = &image.layers()[0];
    let client = client(&flotilla);
    client.get(&manifest_path(APP, "latest"));
    // At this rate only 38 KiB arrive before the client times out, so a node that buffers more before responding fails
    // the test.
    let step = Fault::Trickle { step_bytes: 64, every: Duration::from_millis(100) };
    hub.fault(On::blob(layer.digest()).by("GET"), Times::Always, step);
    let mut connection = client.connect().unwrap();
    let head = connection.send("GET", &blob_path(APP, layer), &[], b"").unwrap();
    assert_eq!(head.status, 200);
    let length = head.headers.iter().find(|(name, _)| name.eq_ignore_ascii_case("content-length"));
    assert_eq!(length.map(|(_, value)| value.clone()), Some(layer.len().to_string()));
    // Body bytes are also forwarded as they arrive, without waiting for a buffer to fill.
    assert!(connection.read_body(&mut [0; 100]).unwrap() > 0);
}

/// Serves each layer of one image with a different kind of corruption.
#[test]
fn corrupt_upstream_data_is_never_served_as_the_blob() {
    let corruptions = [Fault::WrongBytes, Fault::WrongLength(5), Fault::WrongLength(-5), Fault::Html];
    let image = Image::oci(307, &[3 * MIB; 4]);
    let (mut hub, mut flotilla) = with_image(&image);
    let client = client(&flotilla);
    for (layer, corruption) in image.layers().iter().zip(corruptions) {
        hub.fault(On::blob(layer.digest()).by("GET"), Times::Always, corruption);
    }
    pull_manifest(&flotilla, &image);
    std::thread::scope(|scope| {
        for layer in image.layers() {
            for _ in 0..4 {
                scope.spawn(|| assert_incomplete(&client.fetch(&blob_path(APP, layer), &[]), layer));
            }
        }
    });
    // No corrupt blob was stored, so nothing can be served while the upstream is down.
    hub.off();
    for layer in image.layers() {
        assert_incomplete(&client.fetch(&blob_path(APP, layer), &[]), layer);
    }
    hub.on();
    hub.heal();
    // A node avoids an upstream for up to a minute after repeated corrupt data. A restart clears that backoff.
    assert!(flotilla.terminate().success());
    flotilla.start_again();
    for layer in image.layers() {
        wait_for("the right bytes once upstream is well", 2 * WAIT_TIMEOUT, || {
            let fetched = client.fetch(&blob_path(APP, layer), &[]);
            fetched.status == 200 && fetched.matches(layer)
        });
    }
}

fn pull_manifest(flotilla: &Flotilla, image: &Image) {
    assert_eq!(client(flotilla).get(&manifest_path(APP, "latest")).body, image.manifest.bytes());
}

#[test]
fn an_aborted_response_ends_with_a_fin_instead_of_a_reset() {
    // The distinction matters because containerd resumes after a short body but gives up after a TCP reset.
    let image = Image::oci(308, &[3 * MIB]);
    let (hub, flotilla) = with_image(&image);
    let layer = &image.layers()[0];
    hub.fault(On::blob(layer.digest()).by("GET"), Times::Always, Fault::WrongBytesLater);
    pull_manifest(&flotilla, &image);
    let mut connection = client(&flotilla).connect().unwrap();
    let head = connection.send("GET", &blob_path(APP, layer), &[], b"").unwrap();
    assert_eq!(head.status, 200, "the response must start as soon as the upstream's does");
    hub.heal();
    let (mut received, mut buffer) = (0, vec![0; 64 << 10]);
    let end = loop {
        match connection.read_body(&mut buffer) {
            Ok(0) => panic!("wrong bytes passed for the blob"),
            Ok(n) => received += n as u64,
            Err(error) => break error.kind(),
        }
    };
    assert_eq!(end, std::io::ErrorKind::UnexpectedEof, "after {received} B");
    assert!(received < layer.len());
}

#[test]
fn a_corrupt_manifest_is_refused() {
    let image = Image::oci(309, &[1000]);
    for fault in [Fault::Html, Fault::WrongBytes, Fault::WrongLength(-3)] {
        let (hub, flotilla) = with_image(&image);
        hub.fault(On::manifests().by("GET"), Times::Always, fault.clone());
        for reference in ["latest", image.digest()] {
            let answer = client(&flotilla).get(&manifest_path(APP, reference));
            assert!(answer.status >= 400 && !answer.error_code().is_empty(), "{fault:?} {reference}: {answer:?}");
        }
        hub.heal();
        wait_for("the right manifest once upstream is well", WAIT_TIMEOUT, || {
            client(&flotilla).get(&manifest_path(APP, "latest")).status == 200
        });
        pull(&client(&flotilla), APP, "latest", &image);
    }
}

#[test]
fn blob_redirects_are_followed_without_forwarding_credentials() {
    let (hub, cdn) = (Upstream::with_auth(Auth::anonymous_tokens()), Upstream::start());
    let image = Image::oci(310, &[4 * MIB]);
    hub.put("library/app", "latest", &image);
    hub.redirect_blobs_to(&cdn);
    let flotilla = server_with_hub(&hub).start();
    let layer = &image.layers()[0];
    cdn.fault(On::blob(layer.digest()).by("GET"), Times::Once, Fault::CutBody { after_bytes: MIB, how: Cut::Reset });
    pull(&client(&flotilla), APP, "latest", &image);
    let cdn_requests = cdn.requests();
    assert!(!cdn_requests.is_empty());
    for request in cdn_requests {
        assert_eq!(request.header("authorization"), None, "a credential went to another host");
    }
    let log = flotilla.log().join("\n");
    assert!(!log.contains("for-this-address-only"), "the query of a redirect is in the log");
}

#[test]
fn status_and_metrics_show_an_upstream_that_answers_but_does_not_deliver() {
    let faults = [
        ("too many requests", Fault::too_many(600)),
        ("web page", Fault::Html),
        ("cut", Fault::CutBody { after_bytes: 0, how: Cut::Fin }),
        ("wrong bytes", Fault::WrongBytes),
    ];
    let check = |seed, name, fault| {
        let image = Image::oci(seed, &[3 * MIB]);
        let ((hub, flotilla), layer) = (with_image(&image), &image.layers()[0]);
        let warns = || flotilla.run(&["status"]).contains("last request to");
        // A later prefetch of the configuration would count as a delivered blob, and end the warning.
        let configuration = image.blobs.iter().find(|blob| blob.digest() != layer.digest()).unwrap();
        assert_complete(&client(&flotilla).fetch(&blob_path(APP, configuration), &[]), configuration);
        hub.fault(On::blob(layer.digest()).by("GET"), Times::Always, fault);
        assert_incomplete(&client(&flotilla).fetch(&blob_path(APP, layer), &[]), layer);
        // The upstream still answers for manifests.
        pull_manifest(&flotilla, &image);
        wait_for(&format!("a warning: {name}"), WAIT_TIMEOUT, warns);
        let errors = || flotilla.metrics().sum("flotilla_pulls_total", &["result=\"error\""]);
        wait_for(&format!("a counted error: {name}"), WAIT_TIMEOUT, || errors() >= Some(1.0));
        let doctor = flotilla.command(&["doctor", "--data"]).arg(flotilla.folder()).output().unwrap();
        assert!(String::from_utf8(doctor.stdout).unwrap().contains("last request to"), "{name}");
        if name == "wrong bytes" {
            let other = Image::oci(seed + 100, &[100]);
            hub.put("library/app", "other", &other);
            flotilla.run(&["explain", &format!("{APP}:other"), "--live"]);
            assert!(warns(), "bytes that nobody has checked must not end the warning");
            hub.heal();
            let is_served = || client(&flotilla).fetch(&blob_path(APP, layer), &[]).matches(layer);
            wait_for("the right bytes", WAIT_TIMEOUT, is_served);
            wait_for("the end of the warning", Duration::from_secs(10), || !warns());
        }
    };
    std::thread::scope(|scope| {
        for (seed, (name, fault)) in (390..).zip(faults) {
            scope.spawn(move || check(seed, name, fault));
        }
    });
}

//! Tests that an upstream failure never fails a pull of cached content (invariant 4).

use std::time::{Duration, Instant};

use cluster_tests::{
    Flotilla, Image, Upstream,
    upstream::{Auth, Fault, On, Times},
    wait_for,
};

use crate::support::{
    common::{APP, WAIT_TIMEOUT, client, manifest_path, pull, server_with_hub, status_of},
    signatures::wait_for_signature_fetch,
};

/// Starts an upstream and a node that has cached one multi-platform image. The node revalidates tags on every pull.
fn with_cached_image() -> (Upstream, Flotilla, Image) {
    let hub = Upstream::start();
    let image = Image::index(vec![Image::oci(320, &[100_000]), Image::oci_for("arm64", 321, &[100_000])]);
    hub.put("library/app", "latest", &image);
    let flotilla = server_with_hub(&hub).arg("--tag-ttl-seconds").arg("0").start();
    pull(&client(&flotilla), APP, "latest", &image);
    wait_for_signature_fetch(&flotilla);
    (hub, flotilla, image)
}

#[test]
fn cached_images_are_served_when_the_upstream_is_down() {
    let (mut hub, flotilla, image) = with_cached_image();
    hub.off();
    for _ in 0..3 {
        let start = Instant::now();
        pull(&client(&flotilla), APP, "latest", &image);
        assert!(
            start.elapsed() < Duration::from_secs(30),
            "a cached image must not wait for a dead upstream: {:?}",
            start.elapsed()
        );
    }
    let stale = flotilla.metrics().sum("flotilla_pulls_total", &["result=\"stale\""]);
    assert!(stale.is_some_and(|count| count >= 1.0), "{stale:?}");
    let (status, _) = status_of(&client(&flotilla), &manifest_path(APP, "other"));
    assert!([502, 503, 504].contains(&status), "an upstream's failure must not be reported as absence: {status}");
    hub.on();
    let new = Image::oci(322, &[1000]);
    hub.put("library/app", "latest", &new);
    wait_for("the new image once upstream is back", Duration::from_secs(60), || {
        // After a failure the node backs off from the upstream, so force a refresh.
        let _ = flotilla.command(&["rule", "refresh", "docker-hub/library/app:latest"]).output();
        client(&flotilla).get(&manifest_path(APP, "latest")).body == new.manifest.bytes()
    });
}

#[test]
fn cached_images_are_served_after_a_restart_when_the_upstream_is_down() {
    let (mut hub, mut flotilla, image) = with_cached_image();
    hub.off();
    assert!(flotilla.terminate().success());
    flotilla.start_again();
    pull(&client(&flotilla), APP, "latest", &image);
}

#[test]
fn cached_images_are_served_despite_every_kind_of_upstream_error() {
    for fault in [
        Fault::too_many(3600),
        Fault::status(401),
        Fault::status(403),
        Fault::status(500),
        Fault::status(502),
        Fault::status(503),
        Fault::HangUp,
        Fault::Html,
    ] {
        let (hub, flotilla, image) = with_cached_image();
        hub.fault(On::any(), Times::Always, fault.clone());
        let start = Instant::now();
        pull(&client(&flotilla), APP, "latest", &image);
        assert!(start.elapsed() < Duration::from_secs(30), "{fault:?}: {:?}", start.elapsed());
    }
}

#[test]
fn a_hanging_upstream_does_not_block_cached_images() {
    let (hub, flotilla, image) = with_cached_image();
    hub.fault(On::any(), Times::Always, Fault::DelayHead(Duration::from_secs(600)));
    let start = Instant::now();
    pull(&client(&flotilla), APP, "latest", &image);
    assert!(start.elapsed() < Duration::from_secs(30), "{:?}", start.elapsed());
}

#[test]
fn upstream_throttling_is_passed_to_the_client_and_retry_after_is_respected() {
    let (hub, flotilla, _image) = with_cached_image();
    hub.put("library/new", "latest", &Image::oci(323, &[10]));
    hub.fault(On::any(), Times::Always, Fault::too_many(30));
    hub.forget_requests();
    let mut last = client(&flotilla).get("/v2/docker-hub/library/new/manifests/latest");
    for _ in 0..10 {
        last = client(&flotilla).get("/v2/docker-hub/library/new/manifests/latest");
    }
    assert!([429, 503].contains(&last.status), "{}", last.status);
    assert_eq!(last.error_code(), "TOOMANYREQUESTS", "{}", last.text());
    assert!(last.header("retry-after").is_some());
    let request_count = hub.requests().len();
    assert!(request_count <= 4, "Retry-After was 30 s, and upstream was asked {request_count} times");
}

#[test]
fn a_tag_deleted_upstream_is_still_served() {
    let (hub, flotilla, image) = with_cached_image();
    hub.untag("library/app", "latest");
    for _ in 0..3 {
        pull(&client(&flotilla), APP, "latest", &image);
    }
    assert_eq!(status_of(&client(&flotilla), &manifest_path(APP, "other")), (404, "MANIFEST_UNKNOWN".into()));
}

#[test]
fn an_expired_token_is_renewed_after_400_401_or_403() {
    for expired_status in [400, 401, 403] {
        let auth = Auth::Bearer { login: None, expires_in_seconds: 3600, expired_status };
        let hub = Upstream::with_auth(auth);
        let (one, two) = (Image::oci(324, &[1000]), Image::oci(325, &[1000]));
        hub.put("library/app", "one", &one);
        hub.put("library/app", "two", &two);
        let flotilla = server_with_hub(&hub).start();
        pull(&client(&flotilla), APP, "one", &one);
        wait_for_signature_fetch(&flotilla);
        let tokens = hub.count("GET", "/token");
        hub.expire_tokens();
        pull(&client(&flotilla), APP, "two", &two);
        assert_eq!(hub.count("GET", "/token"), tokens + 1, "{expired_status}: the token must be renewed once");
    }
}

#[test]
fn one_token_is_reused_for_a_whole_pull() {
    let hub = Upstream::with_auth(Auth::anonymous_tokens());
    let image = Image::oci(326, &[1000; 20]);
    hub.put("library/app", "latest", &image);
    let flotilla = server_with_hub(&hub).start();
    pull(&client(&flotilla), APP, "latest", &image);
    assert_eq!(hub.count("GET", "/token"), 1, "one scope must need only one token: {:?}", hub.requests());
}

#[test]
fn authentication_retries_are_bounded() {
    let login = Some(("somebody".to_owned(), "else".to_owned()));
    let bearer = Auth::Bearer { login, expires_in_seconds: 60, expired_status: 401 };
    let basic = Auth::Basic { user: "somebody".into(), password: "else".into() };
    for auth in [bearer, basic] {
        let hub = Upstream::with_auth(auth);
        hub.put("library/app", "latest", &Image::oci(327, &[10]));
        let flotilla = server_with_hub(&hub).start();
        let (status, code) = status_of(&client(&flotilla), &manifest_path(APP, "latest"));
        assert!(status >= 400 && !code.is_empty(), "{status} {code}");
        assert!(hub.requests().len() <= 6, "{:?}", hub.requests());
    }
}

#[test]
fn a_failing_token_service_does_not_affect_cached_images() {
    let (hub, flotilla, image) = with_cached_image();
    hub.set_auth(Auth::anonymous_tokens());
    hub.fault(On::token(), Times::Always, Fault::status(503));
    pull(&client(&flotilla), APP, "latest", &image);
    let (status, _) = status_of(&client(&flotilla), &manifest_path(APP, "other"));
    assert!(status >= 500 || status == 429, "an upstream's failure must not be reported as absence: {status}");
    hub.heal();
    hub.put("library/app", "other", &image);
    wait_for("the other tag once tokens are given", Duration::from_secs(60), || {
        client(&flotilla).get(&manifest_path(APP, "other")).status == 200
    });
}

#[test]
fn a_miss_succeeds_after_a_transient_upstream_failure() {
    let hub = Upstream::start();
    let image = Image::oci(328, &[100_000]);
    hub.put("library/app", "latest", &image);
    hub.fault(On::manifests(), Times::Once, Fault::status(503));
    hub.fault(On::blobs(), Times::Once, Fault::HangUp);
    let flotilla = server_with_hub(&hub).start();
    wait_for("the image", WAIT_TIMEOUT, || client(&flotilla).get(&manifest_path(APP, "latest")).status == 200);
    pull(&client(&flotilla), APP, "latest", &image);
}

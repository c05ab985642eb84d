//! Tests mirror mode: how the image names of other registries map to repositories, which repositories they must never
//! reach, and how a rule's filters keep names from its upstream.

use cluster_tests::{Client, Flotilla, Image, Upstream, aws::Aws, http::Response, image::ACCEPT_ALL};
use serde_json::{Value, json};

use crate::{
    node::{
        listeners::{address, status},
        serve::ServeFixture,
    },
    support::{
        common::{
            APP, assert_complete, blob_path, client, create_rule, manifest_path, pull, server_with_hub, with_image,
        },
        signatures::wait_for_signature_fetch,
    },
};

fn mirrored_path(name: &str, ns: &str) -> String {
    format!("/v2/{name}/manifests/latest?ns={ns}")
}

#[track_caller]
fn assert_serves(answer: &Response, image: &Image) {
    assert_eq!(answer.status, 200, "{}", answer.text());
    assert!(answer.body == image.manifest.bytes());
}

#[track_caller]
fn assert_name_unknown(answer: &Response) {
    assert_eq!((answer.status, answer.error_code().as_str()), (404, "NAME_UNKNOWN"), "{}", answer.text());
}

fn repositories(flotilla: &Flotilla) -> Vec<String> {
    let found = Aws::root(flotilla).ecr("DescribeRepositories", &json!({}));
    let found = found["repositories"].as_array().unwrap().iter();
    found.map(|repository| repository["repositoryName"].as_str().unwrap().to_owned()).collect()
}

/// Returns a client for the Docker Hub mirror listener, whose address the node prints at startup.
fn mirror(flotilla: &Flotilla) -> Client {
    let line = flotilla.log().into_iter().find_map(|line| Some(line.strip_prefix("mirror ")?.to_owned()));
    Client::new(&line.expect("a mirror listener")).with("Accept", ACCEPT_ALL)
}

#[test]
fn mirrored_names_resolve_through_the_rule_for_their_registry() {
    let (hub, quay) = (Upstream::start(), Upstream::start());
    let (app, other) = (Image::oci(700, &[1000]), Image::oci(701, &[1000]));
    hub.put("library/app", "latest", &app);
    quay.put("org/app", "latest", &other);
    let flotilla = server_with_hub(&hub).upstream("quay.io", &quay).arg("--log-json").start();
    let client = client(&flotilla);
    for name in ["library/app", "app"] {
        assert_serves(&client.get(&mirrored_path(name, "docker.io")), &app);
        assert_serves(&client.get(&mirrored_path(name, "registry-1.docker.io")), &app);
        assert_eq!(client.head(&mirrored_path(name, "docker.io")).status, 200);
    }
    for blob in &app.blobs {
        assert_complete(&client.fetch(&format!("{}?ns=docker.io", blob_path("library/app", blob)), &[]), blob);
    }
    // The name may already include the rule's prefix, as it does when containerd uses `override_path`.
    assert_serves(&client.get(&mirrored_path("docker-hub/library/app", "docker.io")), &app);
    assert_serves(&client.get(&mirrored_path("org/app", "quay.io")), &other);
    // Without `ns`, or with the node's own address as `ns`, a name refers to a local repository and is not mapped.
    assert_name_unknown(&client.get(&manifest_path("library/app", "latest")));
    assert_serves(&client.get(&mirrored_path(APP, flotilla.host())), &app);
    assert_name_unknown(&client.get(&mirrored_path("library/app", flotilla.host())));
    assert_eq!(repositories(&flotilla), ["docker-hub/library/app", "quay/org/app"]);
    assert!(hub.requests().iter().all(|request| request.query.is_empty()), "ns is not passed on");
    let line = |line: &String| {
        let line: Value = serde_json::from_str(line).unwrap_or_default();
        let text = line.to_string();
        text.contains(r#""ns":"quay.io""#) && text.contains(r#""repository":"quay/org/app""#)
    };
    cluster_tests::wait_for("the log line with both names", crate::support::common::WAIT_TIMEOUT, || {
        flotilla.log().iter().any(line)
    });
}

#[test]
fn an_unknown_registry_is_rejected_without_being_contacted() {
    let image = Image::oci(702, &[1000]);
    let (hub, flotilla) = with_image(&image);
    let unlisted_upstream = Upstream::start();
    unlisted_upstream.put("library/app", "latest", &image);
    let client = client(&flotilla);
    for ns in ["unknown.example", &unlisted_upstream.host(), "localhost:1", "169.254.169.254", "ghcr.io:444"] {
        let refused = client.get(&mirrored_path("library/app", ns));
        assert_name_unknown(&refused);
        assert!(
            refused.text().contains(&format!("no cache rule of this registry mirrors '{ns}'")),
            "{}",
            refused.text()
        );
    }
    for ns in ["", "a/b", "http://quay.io", "quay.io&ns=docker.io", "user@quay.io", &"a".repeat(300)] {
        let refused = client.get(&mirrored_path("library/app", ns));
        assert_eq!((refused.status, refused.error_code().as_str()), (400, "NAME_INVALID"), "{ns}");
    }
    assert_eq!((unlisted_upstream.requests().len(), hub.requests().len()), (0, 0));
    flotilla.assert_stayed_on_this_machine();
    assert_eq!(client.get("/v2/_catalog?ns=docker.io").status, 404);
    assert_eq!(client.get("/v2/_catalog").status, 200);
}

#[test]
fn a_name_is_not_resolved_when_two_rules_mirror_its_registry() {
    let (hub, quay) = (Upstream::start(), Upstream::start());
    let image = Image::oci(703, &[1000]);
    quay.put("org/app", "latest", &image);
    let flotilla = server_with_hub(&hub).upstream("quay.io", &quay).start();
    let client = client(&flotilla);
    create_rule(&Aws::root(&flotilla), "second", "quay.io");
    assert_serves(&client.get(&mirrored_path("org/app", "quay.io")), &image);
    flotilla.run(&["rule", "set", "second", "--mirror"]);
    for _ in 0..3 {
        assert_name_unknown(&client.get(&mirrored_path("org/app", "quay.io")));
    }
    let missed = flotilla.metrics().sum("flotilla_pulls_total", &["kind=\"manifest\"", "result=\"notfound\""]);
    assert_eq!(missed, Some(3.0));
    let warnings =
        || flotilla.log().into_iter().filter(|line| line.contains("failed to map a mirrored name")).collect::<Vec<_>>();
    cluster_tests::wait_for("the warning", crate::support::common::WAIT_TIMEOUT, || !warnings().is_empty());
    let why = flotilla.command(&["rule", "check", "org/app", "--ns", "quay.io"]).output().unwrap();
    assert_eq!(why.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&why.stderr).contains("'second'"));
    assert_serves(&client.get(&mirrored_path("second/org/app", "quay.io")), &image);
    let logged = warnings();
    assert_eq!(logged.len(), 1, "the warning must be logged only once: {logged:?}");
    assert!(logged[0].contains("'quay'") && logged[0].contains("'second'"), "{logged:?}");
    flotilla.run(&["rule", "set", "quay", "--mirror=false"]);
    assert_serves(&client.get(&mirrored_path("org/app", "quay.io")), &image);
    assert!(flotilla.run(&["rule", "check", "org/app", "--ns", "quay.io"]).contains("second/org/app"));
}

#[test]
fn local_repositories_do_not_shadow_an_upstream() {
    let image = Image::oci(704, &[1000]);
    let hub = Upstream::start();
    hub.put("library/app", "latest", &image);
    hub.put("library/taken", "latest", &image);
    let flotilla = server_with_hub(&hub).arg("--mirror-port").arg("0").start();
    let aws = Aws::root(&flotilla);
    for name in ["library/app", "team/own", "docker-hub/library/taken"] {
        aws.ecr("CreateRepository", &json!({ "repositoryName": name }));
    }
    let (registry, mirror) = (client(&flotilla), mirror(&flotilla));
    assert_serves(&registry.get(&mirrored_path("library/app", "docker.io")), &image);
    assert_serves(&mirror.get(&manifest_path("library/app", "latest")), &image);
    // A repository that was created locally under a rule's prefix is not served as Docker Hub content.
    assert_name_unknown(&registry.get(&mirrored_path("library/taken", "docker.io")));
    assert_name_unknown(&mirror.get(&manifest_path("taken", "latest")));
    assert_serves(&registry.get(&manifest_path("docker-hub/library/taken", "latest")), &image);
    // A mirrored name never resolves to a local repository.
    assert_eq!(registry.get("/v2/team/own/tags/list").status, 200);
    assert_eq!(registry.get("/v2/team/own/tags/list?ns=docker.io").status, 404);
    assert_eq!(mirror.get("/v2/team/own/tags/list").status, 404);
    assert_eq!(mirror.get(&format!("/v2/team/own/tags/list?ns={}", flotilla.host())).status, 404);
}

#[test]
fn the_mirror_listener_defaults_to_docker_hub_and_has_no_catalog_or_aws_api() {
    let (hub, quay) = (Upstream::start(), Upstream::start());
    let (app, other) = (Image::oci(705, &[1000]), Image::oci(706, &[1000]));
    hub.put("library/app", "latest", &app);
    quay.put("org/app", "latest", &other);
    let flotilla = server_with_hub(&hub).upstream("quay.io", &quay).arg("--mirror-port").arg("0").start();
    let mirror = mirror(&flotilla);
    pull(&mirror, "app", "latest", &app);
    pull(&mirror, "library/app", "latest", &app);
    hub.put("library/app", "v2", &app);
    assert_eq!(mirror.get(&manifest_path("app", "v2")).status, 200);
    let first = mirror.get("/v2/app/tags/list?n=1");
    let next = first.header("link").and_then(|link| link.strip_prefix('<')?.split_once('>')).unwrap().0;
    assert_eq!(mirror.get(next).json()["tags"], json!(["v2"]), "{next}");
    assert_serves(&mirror.get(&mirrored_path("org/app", "quay.io")), &other);
    assert_eq!(
        mirror.get(&manifest_path("org/app", "latest")).status,
        404,
        "a name without ns must be looked up at Docker Hub"
    );
    assert_eq!(mirror.get("/v2/_catalog").status, 404);
    assert_eq!(mirror.request("POST", "/", &[], b"").status, 404, "the mirror listener must not serve the AWS API");
    assert_eq!(repositories(&flotilla), ["docker-hub/library/app", "quay/org/app"]);
}

#[test]
fn a_mirror_host_header_selects_the_mirror_on_the_main_listener() {
    let site = ServeFixture::new("[mirror]\nhosts = [\"mirror.example\"]\n[access.anonymous]\npull = true");
    let flotilla = site.builder().arg("--init").start();
    flotilla.run(&["rule", "add", "docker-hub", "--mirror"]);
    let to = address(flotilla.endpoint());
    for (host, path, wanted) in [
        (to.to_string(), "/v2/app/manifests/latest", 404),
        ("mirror.example".to_owned(), "/v2/app/manifests/latest", 200),
        ("mirror.example".to_owned(), "/v2/_catalog", 404),
        // A host that only starts with the mirror's name is not the mirror, and is rejected as unknown.
        ("mirror.example.evil.example".to_owned(), "/v2/app/manifests/latest", 421),
    ] {
        assert_eq!(status(to, path, &format!("Host: {host}\r\n")), wanted, "{path} at {host}");
    }
}

#[test]
fn a_mirrored_name_needs_the_permission_of_its_repository() {
    let site = ServeFixture::new("[mirror]\nlisten = [\"127.0.0.1:0\"]");
    let flotilla = site.builder().arg("--init").start();
    flotilla.run(&["rule", "add", "docker-hub", "--mirror"]);
    let password = flotilla.run(&["login-password"]);
    let basic = base64::Engine::encode(&base64::prelude::BASE64_STANDARD, format!("AWS:{}", password.trim()));
    let basic = format!("Basic {basic}");
    for (at, path) in
        [(client(&flotilla), mirrored_path("app", "docker.io")), (mirror(&flotilla), manifest_path("app", "latest"))]
    {
        let refused = at.get(&path);
        assert_eq!((refused.status, refused.error_code().as_str()), (401, "UNAUTHORIZED"));
        assert_eq!(at.head(&path).status, 401);
        assert_eq!(site.hub().requests().len(), 0, "a refused request must not reach the upstream");
    }
    for (at, path) in
        [(client(&flotilla), mirrored_path("app", "docker.io")), (mirror(&flotilla), manifest_path("app", "latest"))]
    {
        assert_eq!(at.with("Authorization", &basic).get(&path).status, 200);
    }
}

#[test]
fn filtered_names_never_reach_the_upstream() {
    let (public, secret) = (Image::oci(707, &[1000]), Image::oci(708, &[1000]));
    let hub = Upstream::start();
    hub.put("library/app", "latest", &public);
    hub.put("secret/app", "latest", &secret);
    let flotilla = server_with_hub(&hub).start();
    flotilla.run(&["rule", "set", "docker-hub", "--deny", "secret/*"]);
    let anonymous = client(&flotilla);
    let password = flotilla.run(&["login-password"]);
    let basic = base64::Engine::encode(&base64::prelude::BASE64_STANDARD, format!("AWS:{}", password.trim()));
    let root = anonymous.clone().with("Authorization", &format!("Basic {basic}"));
    let (by_digest, layer) = (secret.digest(), &secret.layers()[0]);
    for client in [&anonymous, &root] {
        for path in [
            manifest_path("docker-hub/secret/app", "latest"),
            manifest_path("docker-hub/secret/app", by_digest),
            blob_path("docker-hub/secret/app", layer),
            format!("/v2/docker-hub/secret/app/referrers/{by_digest}"),
            mirrored_path("secret/app", "docker.io"),
        ] {
            let refused = client.get(&path);
            assert_eq!((refused.status, refused.error_code().as_str()), (403, "DENIED"), "{path}: {}", refused.text());
            assert_eq!(client.head(&path).status, 403, "{path}");
        }
    }
    let refused = root.get(&manifest_path("docker-hub/secret/app", "latest")).json();
    assert_eq!(refused["errors"][0]["detail"]["reason"], "rule-filter");
    let images = json!({"repositoryName": "docker-hub/secret/app", "imageIds": [{"imageTag": "latest"}]});
    let failure = Aws::root(&flotilla).ecr("BatchGetImage", &images);
    assert_eq!(failure["failures"][0]["failureCode"], "UpstreamAccessDenied", "{failure}");
    assert!(!flotilla.command(&["rule", "refresh", "docker-hub/secret/app:latest"]).output().unwrap().status.success());
    assert!(flotilla.run(&["rule", "check", "docker-hub/secret/app"]).contains("filtered"));
    assert!(hub.requests().is_empty(), "{:?}", hub.requests());
    assert_eq!(repositories(&flotilla), Vec::<String>::new());
    for spelling in ["app", "ap*", "docker.io/library/app", "library/"] {
        flotilla.run(&["rule", "set", "docker-hub", "--deny", spelling]);
        assert_eq!(anonymous.get(&manifest_path(APP, "latest")).status, 403, "{spelling}");
    }
    let bare = flotilla.command(&["rule", "set", "docker-hub", "--deny", "secret"]).output().unwrap();
    assert!(String::from_utf8_lossy(&bare.stderr).contains("'secret/*'"), "{bare:?}");
    let doubtful = flotilla.command(&["rule", "set", "docker-hub", "--deny", APP, "--allow", "app"]).output().unwrap();
    assert!(String::from_utf8_lossy(&doubtful.stderr).contains("omit 'docker-hub/'"), "{doubtful:?}");
    pull(&anonymous, APP, "latest", &public);
}

#[test]
fn cached_images_are_still_served_after_a_filter_excludes_them() {
    let image = Image::oci(709, &[1000]);
    let hub = Upstream::start();
    hub.put("library/app", "latest", &image);
    let flotilla = server_with_hub(&hub).arg("--tag-ttl-seconds").arg("0").start();
    let client = client(&flotilla);
    pull(&client, APP, "latest", &image);
    cluster_tests::wait_for("the blobs to be linked", crate::support::common::WAIT_TIMEOUT, || {
        hub.forget_requests();
        pull(&client, APP, "latest", &image);
        hub.requests().iter().all(|request| !request.path.contains("/blobs/"))
    });
    wait_for_signature_fetch(&flotilla);
    flotilla.run(&["rule", "set", "docker-hub", "--allow", "other/*"]);
    hub.forget_requests();
    pull(&client, APP, "latest", &image);
    pull(&client, APP, image.digest(), &image);
    assert_eq!(client.get(&manifest_path(APP, "v2")).status, 403);
    assert!(hub.requests().is_empty(), "{:?}", hub.requests());
    flotilla.run(&["rule", "set", "docker-hub", "--no-allow"]);
    pull(&client, APP, "latest", &image);
    cluster_tests::wait_for("it to be validated again", crate::support::common::WAIT_TIMEOUT, || {
        !hub.requests().is_empty()
    });
}

#[test]
fn rule_options_are_persisted_shown_and_validated() {
    let (_hub, mut flotilla) = with_image(&Image::oci(710, &[1]));
    flotilla.run(&["rule", "add", "team", "quay.io", "--upstream-prefix", "org/team", "--mirror", "--deny", "a/*,b"]);
    flotilla.run(&["rule", "set", "team", "--allow", "org/team/*", "--revalidate-after", "60"]);
    let listed = flotilla.run(&["rule", "list"]);
    let line = |text: &str| listed.lines().find(|line| line.starts_with(text)).unwrap_or_default().to_owned();
    assert!(line("team").contains("mirror,filter") && line("docker-hub").contains("mirror"), "{listed}");
    assert!(flotilla.terminate().success());
    flotilla.start_again();
    let shown: Value = serde_json::from_str(&flotilla.run(&["rule", "show", "team", "--json"])).unwrap();
    assert_eq!(
        shown["options"],
        json!({
            "ecrRepositoryPrefix": "team", "upstreamHost": "quay.io", "upstreamPrefix": "org/team", "mirror": true,
            "anonymousAllowed": false, "allow": ["org/team/*"], "deny": ["org/team/a/*", "org/team/b"],
            "revalidateAfterSeconds": 60,
            "allowPush": false, "offline": false, "onUpstreamMissing": "SERVE", "prefetch": "PULLED",
        })
    );
    assert!(flotilla.run(&["rule", "check", "org/team/x", "--ns", "quay.io"]).contains("quay.io/org/team/x"));
    let many: Vec<String> = (0..101).map(|i| format!("a{i}/*")).collect();
    for bad in ["", "A/*", &"a".repeat(257), &many.join(",")] {
        let refused = flotilla.command(&["rule", "set", "team", "--deny", bad]).output().unwrap();
        assert_eq!(refused.status.code(), Some(2), "{bad}");
    }
    flotilla.run(&["rule", "set", "team", "--no-allow", "--no-deny", "--mirror=false"]);
    assert!(flotilla.run(&["rule", "show", "team"]).contains("everything"));
}

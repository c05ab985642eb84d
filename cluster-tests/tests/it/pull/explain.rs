//! Tests `flotilla explain`, which reports each step of a pull without performing it. Its exit code identifies the
//! first step that fails.

use cluster_tests::{
    Content, Flotilla, Image,
    aws::Aws,
    upstream::{Cut, Fault, On, Times},
    wait_for,
};
use serde_json::{Value, json};

use crate::support::{
    cluster::{cluster_with_hub, start_with_image},
    common::{APP, WAIT_TIMEOUT, blob_path, client, manifest_path, pull, with_image},
    damage::blob_file_in,
    push,
};

/// Runs `flotilla explain --json` and returns its exit code and parsed output.
fn explain(flotilla: &Flotilla, arguments: &[&str]) -> (i32, Value) {
    let output = flotilla.command(&[&["explain", "--json"], arguments].concat()).output().unwrap();
    let explained = serde_json::from_slice(&output.stdout).unwrap_or_default();
    (output.status.code().unwrap(), explained)
}

fn step<'a>(explained: &'a Value, name: &str) -> &'a Value {
    let steps = explained["steps"].as_array().unwrap();
    steps.iter().find(|step| step["step"] == name).unwrap_or_else(|| panic!("no {name} in {explained:#}"))
}

#[test]
fn explain_reports_the_state_before_and_after_a_pull_without_side_effects() {
    let image = Image::oci(110, &[1000, 2000]);
    let (hub, flotilla) = with_image(&image);
    let reference = format!("{}/{APP}:latest", flotilla.host());
    let (code, before) = explain(&flotilla, &[&reference]);
    assert_eq!((code, &before["failedStep"]), (0, &Value::Null), "{before:#}");
    assert_eq!(before["repositoryName"], APP);
    assert!(step(&before, "RULE")["text"].as_str().unwrap().contains("'library/app' from registry-1.docker.io"));
    assert_eq!(step(&before, "UPSTREAM")["outcome"], "SKIPPED");
    assert_eq!(hub.requests().len(), 0, "explaining must not ask the upstream");

    let (_, live) = explain(&flotilla, &[&reference, "--live"]);
    assert!(step(&live, "UPSTREAM")["text"].as_str().unwrap().contains(image.digest()), "{live:#}");
    let made = Aws::root(&flotilla).ecr("DescribeRepositories", &json!({}));
    assert_eq!(made["repositories"], json!([]), "explaining must not create a repository");

    pull(&client(&flotilla), APP, "latest", &image);
    let mut after = Value::Null;
    wait_for("the blobs to be sealed", WAIT_TIMEOUT, || {
        let (code, explained) = explain(&flotilla, &[&reference]);
        assert_eq!(code, 0, "{explained:#}");
        after = explained;
        after["blobs"].as_array().unwrap().iter().all(|blob| blob["state"] != "GROWING")
    });
    assert!(step(&after, "TAG")["text"].as_str().unwrap().contains("stored and fresh"), "{after:#}");
    let states: Vec<_> = after["blobs"].as_array().unwrap().iter().map(|blob| blob["state"].clone()).collect();
    assert_eq!(states, vec![json!("HELD"); image.blobs.len()]);
    let text = flotilla.run(&["explain", &reference]);
    assert!(text.contains("decision  ok") && text.contains("here"), "{text}");
}

#[test]
fn the_exit_code_names_the_first_step_that_fails() {
    let image = Image::oci(111, &[1000]);
    let (mut hub, flotilla) = with_image(&image);
    let failing = |arguments: &[&str]| {
        let (code, explained) = explain(&flotilla, arguments);
        (code, explained["failedStep"].as_str().unwrap_or_default().to_owned())
    };
    assert_eq!(failing(&["library/app", "--ns", "unknown.example"]), (11, "MAPPING".to_owned()));
    assert_eq!(failing(&["library/app", "--ns", "docker.io"]), (0, String::new()));
    assert_eq!(failing(&["nobody/covers/this"]), (13, "TEMPLATE".to_owned()));
    assert_eq!(failing(&[APP, "--as", "no-such-robot"]), (14, "DECISION".to_owned()));
    assert_eq!(failing(&[APP, "--as", "anonymous"]), (0, String::new()));
    Aws::root(&flotilla).ecr("CreateRepository", &json!({"repositoryName": "mine"}));
    assert_eq!(failing(&["mine:v1"]), (15, "TAG".to_owned()));
    assert_eq!(failing(&["docker-hub/library/absent", "--live"]), (16, "UPSTREAM".to_owned()));
    let (_, absent) = explain(&flotilla, &["docker-hub/library/absent", "--live"]);
    assert!(step(&absent, "UPSTREAM")["hint"].as_str().unwrap().contains("the name and the tag"), "{absent:#}");
    hub.off();
    assert_eq!(failing(&[APP, "--live"]), (16, "UPSTREAM".to_owned()));
    assert_eq!(failing(&["nginx", "--mirror"]), (10, "LISTENER".to_owned()));
    let failed_output = flotilla.command(&["explain", "mine:v1"]).output().unwrap();
    assert!(String::from_utf8_lossy(&failed_output.stderr).contains("'tag'"), "{failed_output:?}");
}

#[test]
fn a_live_explanation_tries_the_missing_layers() {
    let image = Image::oci(113, &[1000, 2000]);
    let (hub, flotilla) = with_image(&image);
    hub.put("library/app", "index", &Image::index(vec![image.clone()]));
    let (layer, index) = (image.blobs[2].digest(), format!("{APP}:index"));
    hub.fault(On::blobs(), Times::Always, Fault::NoRange);
    let (code, explained) = explain(&flotilla, &[&index, "--live"]);
    assert!(code == 0 && explained.to_string().contains("3 missing blobs for linux/amd64"), "{explained:#}");
    hub.heal();
    hub.fault(On::blob(layer), Times::Always, Fault::status(403));
    let assert_refused = |name: &str| {
        let (code, explained) = explain(&flotilla, &[name, "--live"]);
        assert!(code == 17 && step(&explained, "BLOBS")["text"].as_str().unwrap().contains(layer), "{explained:#}");
    };
    assert_refused(&index);
    assert_refused(APP);
    assert_eq!(client(&flotilla).get(&format!("/v2/{APP}/manifests/latest")).status, 200);
    assert_refused(APP);
    hub.heal();
    hub.fault(On::blob(layer), Times::Always, Fault::CutBody { after_bytes: 0, how: Cut::Fin });
    assert_eq!(explain(&flotilla, &[APP, "--live"]).0, 17);
}

/// Deletes a blob's file while the node is off, because a running one would serve the open file.
fn lose(flotilla: &mut Flotilla, blob: &Content) {
    flotilla.kill();
    std::fs::remove_file(blob_file_in(&flotilla.folder().join("n1"), blob)).unwrap();
    flotilla.start_again();
}

/// A client goes on from an index to a platform and its layers, at any depth.
#[test]
fn an_index_fails_if_one_of_its_parts_cannot_be_pulled() {
    let (kept, part) = (Image::oci(114, &[1000]), Image::oci_for("arm64", 115, &[1000]));
    let inner = Image::index(vec![part.clone()]);
    let (_hub, mut flotilla) = with_image(&kept);
    let root = push::signed_in(client(&flotilla), &Aws::root(&flotilla));
    Aws::root(&flotilla).ecr("CreateRepository", &json!({"repositoryName": "own"}));
    [&kept, &part, &inner].iter().for_each(|image| push::image(&root, "own", image.digest(), image));
    push::image(&root, "own", "latest", &Image::index(vec![kept, inner.clone()]));
    assert_eq!(explain(&flotilla, &["own"]).0, 0);

    let by_digest = format!("own@{}", part.digest());
    flotilla.run(&["image", "block", &by_digest, "--reason", "a test"]);
    assert_eq!(root.get(&manifest_path("own", part.digest())).status, 403);
    let (code, explained) = explain(&flotilla, &["own"]);
    assert!(code == 14 && step(&explained, "DECISION")["text"].to_string().contains(part.digest()), "{explained:#}");
    let file = flotilla.folder().join("own.tar").display().to_string();
    let export = flotilla.command(&["image", "export", "own", "-o", &file]).output().unwrap();
    let error = String::from_utf8_lossy(&export.stderr);
    assert!(error.contains("`flotilla explain own:latest`") && error.contains(part.digest()), "{error}");
    assert_eq!(export.status.code(), Some(1));
    flotilla.run(&["image", "unblock", &by_digest]);
    assert_eq!(explain(&flotilla, &["own"]).0, 0);

    lose(&mut flotilla, &part.layers()[0]);
    assert_eq!(root.get(&blob_path("own", &part.layers()[0])).status, 502);
    let (code, explained) = explain(&flotilla, &["own"]);
    let parts = &explained["blobs"];
    assert!(code == 17 && parts[0]["state"] == "HELD" && parts[1]["state"] == "MISSING", "{explained:#}");
    assert_eq!(parts[1]["digest"], inner.digest());
}

#[test]
fn a_live_explanation_of_a_lost_pushed_layer_advises_a_new_push() {
    let (_hub, mut flotilla) = with_image(&Image::oci(116, &[1000]));
    let (root, pushed) = (push::signed_in(client(&flotilla), &Aws::root(&flotilla)), Image::oci(117, &[1000]));
    pull(&root, APP, "latest", &Image::oci(116, &[1000]));
    flotilla.run(&["rule", "update", "docker-hub", "--allow-push"]);
    push::image(&root, APP, "own", &pushed);
    lose(&mut flotilla, &pushed.layers()[0]);
    assert_eq!(root.get(&blob_path(APP, &pushed.layers()[0])).status, 502);
    let (code, explained) = explain(&flotilla, &[&format!("{APP}:own"), "--live"]);
    assert!(code == 17 && step(&explained, "BLOBS")["hint"].to_string().contains("push the image"), "{explained:#}");
}

#[test]
fn without_its_upstream_an_image_is_explained_by_the_names_that_may_serve_it() {
    let image = Image::oci(118, &[1000]);
    let (hub, flotilla) = with_image(&image);
    let (client, other, short) = (client(&flotilla), "docker-hub/team/other", "docker-hub/app");
    pull(&client, APP, "latest", &image);
    wait_for("the links", WAIT_TIMEOUT, || explain(&flotilla, &[APP]).1["complete"] == true);
    hub.put("team/other", "latest", &image);
    hub.fault(On::blobs(), Times::Always, Fault::status(404));
    assert_eq!(client.get(&manifest_path(other, "latest")).status, 200);
    hub.fault(On::manifests(), Times::Always, Fault::status(503));
    assert_eq!(explain(&flotilla, &[short, "--live"]).0, 0);
    flotilla.run(&["rule", "update", "docker-hub", "--offline"]);

    // Another repository's layers need a proof, but those of the other spelling do not.
    assert_ne!(client.get(&blob_path(other, &image.layers()[0])).status, 200);
    assert_eq!(explain(&flotilla, &[other]).0, 17);
    pull(&client, short, "latest", &image);
    let (code, explained) = explain(&flotilla, &[short]);
    assert!(code == 0 && explained["imageDigest"] == image.digest(), "{explained:#}");
}

#[test]
fn an_offline_index_names_the_platforms_that_were_never_fetched() {
    let (used, unused) = (Image::oci(119, &[1000]), Image::oci_for("s390x", 120, &[1000]));
    let (_hub, flotilla) = with_image(&Image::index(vec![used.clone(), unused]));
    assert_eq!(client(&flotilla).get(&manifest_path(APP, "latest")).status, 200);
    pull(&client(&flotilla), APP, used.digest(), &used);
    flotilla.run(&["rule", "update", "docker-hub", "--offline"]);
    wait_for("the links", WAIT_TIMEOUT, || explain(&flotilla, &[&format!("{APP}@{}", used.digest())]).0 == 0);

    let (code, explained) = explain(&flotilla, &[APP]);
    let blobs = step(&explained, "BLOBS");
    assert!(code == 17 && blobs["text"].to_string().contains("pulls fail for linux/s390x;"), "{explained:#}");
    assert!(!blobs["text"].to_string().contains("the image is complete"), "{explained:#}");
    assert!(blobs["hint"].to_string().contains("let rule 'docker-hub' fetch"), "{explained:#}");
}

#[test]
fn a_live_explanation_judges_the_image_that_the_upstream_names() {
    let (blocked, good) = (Image::oci(121, &[1000]), Image::oci(122, &[1000]));
    let config = "[pull]\nrevalidate_after_seconds = 0\nrevalidate_wait_seconds = 60";
    let (hub, cluster) = start_with_image(&blocked, |hub| cluster_with_hub(hub, 1).config(config));
    let flotilla = cluster.node(0);
    pull(&cluster.client(0), APP, "latest", &blocked);
    flotilla.run(&["image", "block", &format!("{APP}@{}", blocked.digest()), "--reason", "a test"]);
    // In the last case, the tag stays with the good image.
    for (tag, image, expected) in
        [("new", &blocked, (14, 403)), ("latest", &good, (0, 200)), ("latest", &blocked, (0, 200))]
    {
        hub.put("library/app", tag, image);
        let (code, explained) = explain(flotilla, &[&format!("{APP}:{tag}"), "--live"]);
        assert_eq!((code, cluster.client(0).get(&manifest_path(APP, tag)).status), expected, "{explained:#}");
    }
}

#[test]
fn without_a_mirror_a_short_name_means_the_cached_repository() {
    let image = Image::oci(114, &[1000]);
    let (_hub, flotilla) = with_image(&image);
    flotilla.run(&["rule", "update", "docker-hub", "--mirror=false"]);
    pull(&client(&flotilla), APP, "latest", &image);
    flotilla.run(&["image", "block", &format!("{APP}:latest"), "--reason", "a test"]);
    for (name, wanted) in [("app:latest", 14), ("docker.io/app:latest", 11)] {
        let (code, explained) = explain(&flotilla, &[name]);
        let mapping = step(&explained, "MAPPING")["text"].as_str().unwrap();
        assert!(code == wanted && mapping.contains(APP) && mapping.contains("clients must pull"), "{explained:#}");
    }
}

/// When root asks, `explain --as` reports the access decision that the OCI API would make for a principal, and the
/// reason.
#[test]
fn explain_reports_the_access_decision_for_each_principal() {
    let image = Image::oci(112, &[1000]);
    let (_hub, flotilla) = with_image(&image);
    let robot = |name: &str, more: &[&str]| {
        flotilla.run(&[&["key", "create", "--pull-only", "--name", name], more].concat());
    };
    robot("all", &[]);
    robot("some", &["--repositories", "own/*"]);
    for (principal_args, wanted) in [
        (&["all"][..], None),
        (&["anonymous"], None),
        (&["some"], Some("the principal may not pull from this repository")),
        (&["nobody"], Some("no such principal")),
        (&["anonymous", "--from", "203.0.113.9"], Some("anonymous access is not allowed from this address")),
    ] {
        // The image is not cached yet, so the principal also needs permission to import it.
        let (code, explained) = explain(&flotilla, &[&[APP, "--as"], principal_args].concat());
        let step = step(&explained, "DECISION");
        let (text, hint) = (step["text"].as_str().unwrap(), step["hint"].as_str());
        match wanted {
            None => assert_eq!((code, step["outcome"].as_str()), (0, Some("OK")), "{principal_args:?}: {step:#}"),
            Some(wanted) => {
                assert_eq!((code, step["outcome"].as_str()), (14, Some("FAILED")), "{principal_args:?}: {step:#}");
                assert!(text.contains(wanted) && hint.is_some(), "{principal_args:?}: {step:#}");
            }
        }
    }
    pull(&client(&flotilla), APP, "latest", &image);
}

#[test]
fn a_live_trial_fails_for_a_blocked_platform_of_an_index_that_is_not_stored() {
    let platforms = ["amd64", "arm64"].map(|architecture| Image::oci_for(architecture, 119, &[100]));
    let (_hub, flotilla) = with_image(&Image::index(platforms.to_vec()));
    assert_eq!(explain(&flotilla, &[APP, "--live"]).0, 0);
    flotilla.run(&["image", "block", &format!("{APP}@{}", platforms[1].digest()), "--reason", "bad"]);
    let (code, explained) = explain(&flotilla, &[APP, "--live"]);
    assert_eq!(code, 14, "{explained:#}");
    assert!(step(&explained, "DECISION").to_string().contains(platforms[1].digest()));
}

//! Migrations during outages of the source and of the cluster.

use super::*;
use crate::support::common::DOCKER_HUB;

fn waits(now: &Value, cause: &str) -> bool {
    assert_eq!((&now["status"], &now["counts"]["failures"]), (&json!("IN_PROGRESS"), &json!(0)), "{now}");
    now["reason"].as_str().is_some_and(|reason| reason.contains(cause))
}

#[test]
fn a_run_waits_for_the_source_and_resumes_after_a_restart_without_counting_twice() {
    let (source, [early, done, late]) = (Upstream::start(), [1, 2, 3].map(|seed| Image::oci(seed, &[500])));
    for (repository, tag, image) in [("a", "early", &early), ("a", "late", &late), ("b", "done", &done)] {
        source.put(repository, tag, image);
    }
    source.fault(On::blob(late.layers()[0].digest()), Times::Always, Fault::too_many(1));
    let (mut node, aws, _) = node_for(&source);
    let input = json!({"host": SOURCE, "repositories": ["a", "b"]});
    let migration = start(&aws, &input);
    until(&aws, &migration, "the run to wait", |now| {
        // A repository is finished only after the search for its images' attachments, which the throttling can delay.
        waits(now, "throttles") && copied(now)[..2] == [2, 5] && now["counts"]["finishedRepositories"] == 1
    });
    assert_eq!(start(&aws, &input)["run"], 1, "the same settings must continue the run");

    node.kill();
    source.heal();
    source.forget_requests();
    node.start_again();
    let aws = Aws::root(&node);
    let resumed = ended(&aws, &migration);
    assert_outcome(&aws, &resumed, "COMPLETE", &[]);
    let counts = ["repositories", "finishedRepositories", "images", "copiedImages", "copiedBlobs"];
    assert_eq!(counts.map(|count| resumed["counts"][count].as_u64().unwrap()), [2, 2, 3, 3, 6]);
    assert!(source.requests().iter().all(|request| !request.path.starts_with("/v2/b/")), "b was finished");
    pull(&client(&node), "a", "late", &late);
}

#[test]
#[ignore = "pushes more images than the rate limit allows"]
fn a_run_leaves_the_last_tenth_of_a_rate_limit_to_pulls() {
    let hub = [Mock::start(PROFILES.iter().find(|profile| profile.host == DOCKER_HUB).unwrap())];
    (0..150).for_each(|seed| hub[0].put("team/app", &format!("v{seed}"), &Image::artifact(seed)));
    let cluster = cluster::Builder::new(crate::FLOTILLA, 1).config(&Mock::configuration(&hub)).start();
    let aws = cluster.aws(0);
    let migration = start(&aws, &json!({"host": DOCKER_HUB, "repositories": ["team/app"]}));
    until(&aws, &migration, "the run to wait", |now| waits(now, "reserved for pulls"));
    let requests = hub[0].requests();
    let gets = requests.iter().filter(|(_, it)| it.method == "GET" && it.path.contains("/manifests/")).count();
    assert!((90..100).contains(&gets), "{gets} of the limit of 100");
}

#[test]
#[ignore = "waits for circuit breakers and elections"]
fn a_run_outlasts_outages_of_the_source_and_of_the_majority_and_fails_only_a_broken_blob() {
    let mut source = Upstream::start();
    let images: Vec<_> = (0..200).map(|seed| (format!("v{seed}"), Image::oci(seed, &[500]))).collect();
    images.iter().for_each(|(tag, image)| source.put("app", tag, image));
    source.fault(On::blob(images[150].1.layers()[0].digest()), Times::Always, Fault::status(500));
    source.fault(On::blobs(), Times::Always, Fault::DelayHead(std::time::Duration::from_millis(300)));
    let mut cluster = cluster::Builder::new(crate::FLOTILLA, 3).upstream(SOURCE, &source).start();
    let leader = cluster.leader(0);
    let (aws, others) = (cluster.aws(leader), [(leader + 1) % 3, (leader + 2) % 3]);
    let migration = start(&aws, &json!({"host": SOURCE, "repositories": ["app"]}));
    let before = copied(&until(&aws, &migration, "the first images", |now| copied(now)[0] > 0))[0];
    source.off();
    until(&aws, &migration, "the run to wait for the source", |now| waits(now, "not available"));
    cluster.kill(others[0]);
    source.on();
    until(&aws, &migration, "more images", |now| now["reason"].is_null() && copied(now)[0] > before);
    cluster.kill(others[1]);
    until(&aws, &migration, "the run to wait for a majority", |now| waits(now, "majority"));
    cluster.restart(others[0]);
    let finished = ended(&aws, &migration);
    assert_outcome(&aws, &finished, "INCOMPLETE", &["FAILURE app:v150 its blob"]);
    assert_eq!(finished["counts"]["images"], 199);
    let root = push::root(&cluster, leader);
    images.iter().filter(|(tag, _)| tag != "v150").for_each(|(tag, image)| pull(&root, "app", tag, image));
}

#[test]
fn the_404_of_a_proxy_is_an_outage() {
    let pass = || Fault::DelayHead(std::time::Duration::ZERO);
    check_proxy_404(pass(), &[]);
    for first in [pass(), Fault::status(503)] {
        check_proxy_404(first, &[On::tags(), On::manifest("v1"), On::blobs()]);
    }
}

/// The outage begins after the run's first request, and spares the `served` ones.
fn check_proxy_404(first: Fault, served: &[On]) {
    let (source, image) = (Upstream::start(), Image::oci(1, &[500]));
    source.put("app", "v1", &image);
    let pass = || Fault::DelayHead(std::time::Duration::ZERO);
    source.fault(On::any(), Times::Once, first);
    if !served.is_empty() {
        source.fault(On::manifest(image.digest()), Times::Once, pass());
    }
    served.iter().for_each(|on| source.fault(on.clone(), Times::Always, pass()));
    source.fault(On::any(), Times::Always, Fault::status(404));
    let (node, aws, _) = node_for(&source);
    let migration = start(&aws, &json!({"host": SOURCE, "repositories": ["app"]}));
    until(&aws, &migration, "the run to wait for the registry", |now| waits(now, "no longer answers as a registry"));
    source.heal();
    assert_outcome(&aws, &ended(&aws, &migration), "COMPLETE", &[]);
    pull(&client(&node), "app", "v1", &image);
}

#[test]
fn referrers_that_a_source_lists_only_for_other_images_get_a_note() {
    let (source, images) = (Upstream::start(), [1, 2].map(|seed| Image::oci(seed, &[500])));
    ["a", "b"].iter().zip(&images).for_each(|(name, image)| source.put(name, "v1", image));
    let content = Content::from_bytes(json!({"schemaVersion": 2, "manifests": []}).to_string());
    source.fault(On::referrers_of(images[0].digest()), Times::Always, Fault::status(405));
    source.fault(On::referrers(), Times::Always, Fault::OtherContent { after_bytes: content.len(), content });
    let (_node, aws, _) = node_for(&source);
    let input = json!({"host": SOURCE, "repositories": ["a", "b"]});
    let first = run(&aws, &input);
    assert!(notes(&aws, &first).concat().contains("signatures may be missing"), "{first}");
    source.heal();
    assert_outcome(&aws, &run(&aws, &input), "COMPLETE", &[]);
}

#[test]
fn a_source_that_never_answers_at_its_root_is_not_taken_for_a_proxy() {
    let source = Upstream::start();
    source.put("app", "v1", &Image::oci(1, &[500]));
    source.fault(On::any(), Times::Once, Fault::status(503));
    for served in [On::tags(), On::manifests(), On::blobs()] {
        source.fault(served, Times::Always, Fault::DelayHead(std::time::Duration::ZERO));
    }
    source.fault(On::any(), Times::Always, Fault::status(404));
    let (_node, aws, _) = node_for(&source);
    let migration = start(&aws, &json!({"host": SOURCE, "repositories": ["app"]}));
    let stopped =
        until(&aws, &migration, "the run to end", |now| now["status"] != "IN_PROGRESS" || now["reason"].is_string());
    assert_outcome(&aws, &stopped, "COMPLETE", &[]);
}

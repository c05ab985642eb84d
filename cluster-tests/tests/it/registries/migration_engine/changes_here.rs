//! Migrations into repositories that pulls and deletions change too.

use super::*;

#[test]
fn a_tag_that_was_only_cached_follows_the_source() {
    let (source, [old, new, newest]) = (Upstream::start(), [1, 2, 3].map(|seed| Image::oci(seed, &[500])));
    let (node, aws, root) = node_for(&source);
    node.run(&["rule", "create", "old", SOURCE, "--allow-push"]);
    let tags = [("app", "same"), ("app", "moved"), ("other", "moved")];
    for (repository, tag) in tags {
        source.put(repository, tag, &old);
        pull(&root, &format!("old/{repository}"), tag, &old);
    }
    let input = json!({"host": SOURCE, "prefix": "old", "repositories": ["app", "other"]});
    for (image, moving) in [(&new, &tags[1..]), (&newest, &tags[..])] {
        moving.iter().for_each(|(repository, tag)| source.put(repository, tag, image));
        assert_outcome(&aws, &run(&aws, &input), "COMPLETE", &[]);
        moving.iter().for_each(|(repository, tag)| pull(&root, &format!("old/{repository}"), tag, image));
    }
    // A pull can also cache a new tag of an image that is migrated already.
    source.put("app", "later", &newest);
    pull(&root, "old/app", "later", &newest);
    source.put("app", "later", &old);
    assert_outcome(&aws, &run(&aws, &input), "COMPLETE", &[]);
    pull(&root, "old/app", "later", &old);
    // The tag's origin counts, and not the present rule.
    let cached = Image::oci(4, &[500]);
    source.put("other", "orphan", &cached);
    pull(&root, "old/other", "orphan", &cached);
    node.run(&["rule", "delete", "old"]);
    source.put("other", "orphan", &newest);
    assert_outcome(&aws, &run(&aws, &input), "COMPLETE", &[]);
    pull(&root, "old/other", "orphan", &newest);
}

#[test]
fn a_tag_that_a_remote_has_lost_during_the_run_is_not_brought() {
    let (source, image, tags) = (Upstream::start(), Image::oci(1, &[500]), ["a", "b"]);
    tags.iter().for_each(|tag| source.put("app", tag, &image));
    source.fault(On::blobs(), Times::Always, Fault::HoldHead);
    let (_node, aws, root) = node_for(&source);
    aws.flotilla("PutRemote", &json!({"name": "back", "host": SOURCE, "registryId": "333333333333"}));
    let migration = start(&aws, &json!({"host": SOURCE, "repositories": ["app"]}));
    // One tag waits for the blobs, and the other one waits for that tag.
    wait_for("the run to know both tags", WAIT_TIMEOUT, || {
        source.blob_gets(image.layers()[0].digest()) > 0
            && tags.iter().all(|tag| source.count("HEAD", &format!("/manifests/{tag}")) > 0)
    });
    tags.iter().for_each(|tag| source.untag("app", tag));
    source.heal();
    ended(&aws, &migration);
    assert_eq!(tags.iter().filter(|tag| has(&root, "app", tag)).count(), 1);
}

#[test]
fn a_repository_that_is_deleted_during_a_run_fails() {
    let (source, [early, late]) = (Upstream::start(), [1, 2].map(|seed| Image::oci(seed, &[500])));
    [("early", &early), ("late", &late)].iter().for_each(|(tag, image)| source.put("app", tag, image));
    source.fault(On::manifest("late"), Times::Always, Fault::HoldHead);
    let (_node, aws, root) = node_for(&source);
    let migration = start(&aws, &json!({"host": SOURCE, "repositories": ["app"]}));
    wait_for("the first image", WAIT_TIMEOUT, || has(&root, "app", "early"));
    aws.ecr("DeleteRepository", &json!({"repositoryName": "app", "force": true}));
    source.heal();
    assert_outcome(&aws, &ended(&aws, &migration), "INCOMPLETE", &["FAILURE app the repository was deleted here"]);
}

#[test]
fn a_tag_that_was_cached_from_another_host_stays() {
    let (source, upstream) = (Upstream::start(), Upstream::start());
    let [older, cached] = [1, 2].map(|seed| Image::oci(seed, &[500]));
    source.put("app", "latest", &older);
    upstream.put("app", "latest", &cached);
    let node = Builder::new(crate::FLOTILLA).upstream(SOURCE, &source).upstream("ghcr.io", &upstream).start();
    node.run(&["rule", "create", "old", "ghcr.io", "--allow-push"]);
    let aws = Aws::root(&node);
    let root = push::signed_in(client(&node), &aws);
    pull(&root, "old/app", "latest", &cached);
    let ended = run(&aws, &json!({"host": SOURCE, "prefix": "old", "repositories": ["app"]}));
    assert_outcome(&aws, &ended, "COMPLETE", &["NOT_BROUGHT app:latest the tag stays"]);
    pull(&root, "old/app", "latest", &cached);
}

//! Remotes and migrated copies end up equal to their source, and say so only then.

mod last_tags;
mod migrated;
mod model;
mod sites;

use cluster_tests::{Content, Image, wait_for};
use serde_json::json;

use self::sites::{APP, FIXED, Sites, delete, has};
use super::sending::fixture::{FIRST, SECOND, Site, rule};
use crate::support::common::WAIT_TIMEOUT;

const COSIGN_LAYER: &str = "application/vnd.dev.cosign.simplesigning.v1+json";

fn images<const N: usize>() -> [Image; N] {
    std::array::from_fn(|seed| Image::oci(seed as u64, &[100]))
}

#[test]
fn a_further_tag_writes_no_other_tag_and_a_repeated_push_does() {
    let Some(sites @ Sites { main, plain, .. }) = &Sites::start() else { return };
    let ([old, new], [here, _, there]) = (images(), sites.clients());
    plain.push(APP, "theirs", &old);
    main.run("migrate plain.example.com");
    main.push(APP, "ours", &old);
    sites.settle();
    ["theirs", "ours"].iter().for_each(|tag| plain.push(APP, tag, &new));
    main.push(APP, "further", &old);
    sites.settle();
    assert!(has(&there, APP, "further", &old) && has(&there, APP, "theirs", &new) && has(&there, APP, "ours", &new));
    assert_eq!(json!(main.compare("plain")), json!({"TAG": ["app:ours"]}));
    main.run("migrate plain.example.com");
    assert!(has(&here, APP, "theirs", &new), "the migrated tag must still follow its source");
    main.push(APP, "ours", &old);
    sites.settle();
    assert!(has(&there, APP, "ours", &old) && main.compare("plain").is_empty());

    plain.push(APP, "ours", &new);
    assert_eq!(json!(main.compare("plain")), json!({"TAG": ["app:ours"]}));
    assert!(main.run("status").contains("backfill"), "the warning must name the repair");
    main.run("replication backfill start plain");
    wait_for("the backfill to replace the tag", WAIT_TIMEOUT, || has(&there, APP, "ours", &old));
}

#[test]
fn the_changes_of_an_outage_arrive_in_any_order_and_undo_no_later_push() {
    let Some(sites @ Sites { main, standby, .. }) = &Sites::start() else { return };
    let ([bad, good, first, second, failover], there) = (images(), standby.client());
    for (name, tag, image) in
        [(FIXED, "1.0", &bad), (FIXED, "build", &bad), (APP, "gone", &first), ("pinned", "v1", &bad)]
    {
        main.push(name, tag, image);
    }
    sites.settle();
    sites.links[1].close();
    main.delete("pinned", "v1");
    standby.push("pinned", bad.digest(), &bad);
    main.delete(FIXED, "1.0");
    main.push(FIXED, "1.0", &good);
    ["gone", "latest"].iter().for_each(|tag| main.push(APP, tag, &second));
    main.delete(APP, "gone");
    standby.push(APP, "latest", &failover);
    sites.connect();
    sites.settle();
    assert!(has(&there, "pinned", bad.digest(), &bad));
    assert!(has(&there, FIXED, "1.0", &good) && has(&there, APP, "latest", &failover));
    assert!(standby.digest_of(APP, "gone").is_none() && has(&there, APP, first.digest(), &first));
    assert_eq!(main.wait_for_status(APP, "latest", "FAILED"), "DESTINATION_TAG_DIFFERS");
}

#[test]
fn an_expiry_spares_what_the_remote_needs_and_follows_once_it_is_free() {
    let Some(sites @ Sites { main, standby, plain, .. }) = &Sites::start() else { return };
    let (all @ [listed, running, tagged, unused, _], [_, cluster, registry]) = (&images(), sites.clients());
    all.iter().enumerate().for_each(|(at, image)| main.push(APP, &format!("v{at}"), image));
    sites.settle();
    let (index, pod) = (Image::index(vec![listed.clone()]), format!("localhost/app@{}", running.digest()));
    plain.push(APP, "release", &index);
    plain.push(APP, "prod", tagged);
    standby.push(APP, "prod", tagged);
    standby.report_pod(&pod, &pod);
    main.expire(APP, "v");
    sites.settle();
    assert!(has(&registry, APP, "release", &index) && has(&cluster, APP, "v1", running));
    for client in [&cluster, &registry] {
        assert!(has(client, APP, "prod", tagged) && !has(client, APP, unused.digest(), unused));
    }
    assert!(delete(&registry, APP, index.digest()));
    assert_eq!(json!(main.compare("plain")), json!({"UNDELETED": [format!("app@{}", tagged.digest()), "app:v2"]}));
    assert!(!has(&registry, APP, listed.digest(), listed));
}

#[test]
fn a_comparison_repairs_losses_and_reports_what_may_have_expired() {
    let Some(sites @ Sites { main, .. }) = &Sites::start() else { return };
    let (all @ [oldest, damaged, newest], [_, cluster, registry]) = (&images(), sites.clients());
    all.iter().enumerate().for_each(|(at, image)| main.push(APP, &format!("v{at}"), image));
    let signature = Image::referrer(9, damaged);
    main.push(APP, signature.digest(), &signature);
    sites.settle();
    assert!(delete(&cluster, APP, signature.digest()));
    main.push(APP, "again", damaged);
    sites.settle();
    assert!(has(&cluster, APP, signature.digest(), &signature), "a signature must follow its image again");

    assert!(main.compare("standby").is_empty() && main.compare("plain").is_empty());
    assert!(
        [oldest, newest].iter().all(|it| delete(&cluster, APP, it.digest()) && delete(&registry, APP, it.digest()))
    );
    assert_eq!(
        registry.request("DELETE", &format!("/v2/app/blobs/{}", damaged.layers()[0].digest()), &[], b"").status,
        202
    );
    assert_eq!(Vec::from_iter(main.compare("standby").into_keys()), ["REPAIRING"]);
    assert_eq!(json!(main.compare("plain")), json!({"MISSING": ["app:v0"], "REPAIRING": ["app:v1", "app:v2"]}));
    sites.settle();
    assert!(
        has(&cluster, APP, "v0", oldest) && has(&registry, APP, "v1", damaged) && has(&registry, APP, "v2", newest)
    );
    assert!(main.run("status").contains("remote 'plain' differs"));
    main.backfill("plain");
    assert!(has(&registry, APP, "v0", oldest) && main.compare("plain").is_empty());
    sites.links[2].close();
    assert!(main.compare("plain").contains_key("failure"));
    let metrics = main.cluster.node(0).metrics();
    assert!(metrics.sum("flotilla_job_last_success_timestamp_seconds", &["task=\"remote_comparison\""]) > Some(0.0));
}

/// Either side may archive a signature to withdraw it.
#[test]
fn an_archived_attachment_neither_travels_nor_returns_with_a_new_tag() {
    let Some(sites @ Sites { main, standby, .. }) = &Sites::start() else { return };
    let ([image, other], [_, cluster, registry]) = (images(), sites.clients());
    let withdrawn = Image::referrer(9, &image);
    main.push(APP, "v1", &image);
    main.push(APP, withdrawn.digest(), &withdrawn);
    sites.settle();
    standby.store_as(APP, withdrawn.digest(), "ARCHIVE");
    for tag in ["before-a-comparison", "after-a-comparison"] {
        main.push(APP, tag, &image);
        sites.settle();
        assert!(!has(&cluster, APP, withdrawn.digest(), &withdrawn), "{tag}");
        assert!(main.compare("standby").contains_key("MISSING"));
    }

    sites.links[1..].iter().for_each(|link| link.close());
    let signature = Image::with_typed_layer(COSIGN_LAYER, Content::from_bytes("proof"));
    main.push(APP, "bundle", &Image::index(vec![other, signature.clone()]));
    main.store_as(APP, signature.digest(), "ARCHIVE");
    sites.connect();
    // The failure from the closed link stays until the next attempt.
    let has_reason = || main.wait_for_status(APP, "bundle", "FAILED") == "SOURCE_IMAGE_UNAVAILABLE";
    wait_for("the archived child to be the reason", WAIT_TIMEOUT, has_reason);
    assert!([cluster, registry].iter().all(|there| !has(there, APP, signature.digest(), &signature)));
}

/// Follows "Fail over and return" in `docs/remotes.md`.
#[test]
fn a_standby_refills_a_rebuilt_cluster_with_its_tags_and_times() {
    let Some(mut sites) = Sites::start() else { return };
    let [first, second, failover] = images();
    sites.main.push(APP, "v1", &first);
    sites.main.push(APP, "latest", &second);
    ["ARCHIVE", "STANDARD"].iter().for_each(|class| sites.main.store_as(APP, first.digest(), class));
    sites.settle();
    let times =
        |site: &Site| ["imagePushedAt", "lastActivatedAt"].map(|it| site.images(APP)[first.digest()][it].clone());
    let before = times(&sites.main);
    sites.main = Site::start(FIRST, 1, &[("standby", sites.links[1].url())]);
    sites.connect();

    let Sites { main, standby, .. } = &sites;
    standby.push(APP, "latest", &failover);
    standby.run("remote remove main");
    standby.run("secret remove main --now");
    standby.add_remote("main", FIRST, &main.admit(SECOND, &[]));
    standby.set_rules(&[rule(FIRST, false)]);
    standby.backfill("main");
    assert!(has(&main.client(), APP, "v1", &first) && has(&main.client(), APP, "latest", &failover));
    assert_eq!(times(main), before);
    assert!(standby.compare("main").is_empty());

    standby.set_rules(&[]);
    main.add_remote("standby", SECOND, &standby.admit(FIRST, &["ecr:BatchDeleteImage"]));
    main.set_rules(&[rule(SECOND, true)]);
    main.backfill("standby");
    assert!(main.compare("standby").is_empty());
    main.delete(APP, "v1");
    sites.settle();
    assert_eq!(standby.digest_of(APP, first.digest()), None, "a returned image is the main cluster's own again");
}

#[test]
fn a_restored_cluster_learns_what_it_has_lost_and_passes_the_pushes_of_a_failover_on() {
    let Some(mut sites) = Sites::start() else { return };
    let [old, forgotten, failover] = images();
    sites.main.push(APP, "latest", &old);
    let restore = sites.back_up();
    sites.main.push(APP, "v2", &forgotten);
    sites.settle();
    restore(&mut sites);
    let Sites { main, standby, .. } = &sites;
    standby.push(APP, "latest", &failover);
    assert_eq!(main.compare("standby")["SURPLUS"], json!([format!("app@{}", forgotten.digest()), "app:v2"]));
    standby.set_rules(&[rule(FIRST, false)]);
    standby.backfill("main");
    main.backfill("plain");
    assert!(has(&sites.clients()[2], APP, "latest", &failover) && main.compare("plain").is_empty());
}

#[test]
fn an_expiry_spares_a_tag_that_a_restore_has_lost() {
    let Some(mut sites) = Sites::start() else { return };
    let all @ [released, unused, _] = &images();
    all.iter().enumerate().for_each(|(at, image)| sites.main.push(APP, &format!("build-{at}"), image));
    let restore = sites.back_up();
    sites.main.push(APP, "release", released);
    sites.settle();
    restore(&mut sites);
    sites.main.backfill("standby");
    sites.main.expire(APP, "build");
    sites.settle();
    let there = sites.standby.client();
    assert_eq!([has(&there, APP, "release", released), has(&there, APP, unused.digest(), unused)], [true, false]);
}

#[test]
fn deletions_still_follow_after_a_stopped_backfill() {
    let Some(sites @ Sites { main, .. }) = &Sites::start() else { return };
    let [image] = images();
    main.push(APP, "bad", &image);
    sites.settle();
    sites.links[2].close();
    main.stop_new_backfill("plain");
    sites.connect();
    main.delete(APP, image.digest());
    sites.settle();
    assert!(!has(&sites.clients()[2], APP, image.digest(), &image));
}

#[test]
fn a_returned_tag_keeps_the_standbys_own_image_there() {
    let Some(mut sites) = Sites::start() else { return };
    let [image] = images();
    sites.standby.set_rules(&[rule(FIRST, false)]);
    sites.standby.push(APP, "theirs", &image);
    sites.settle();
    let restore = sites.back_up();
    sites.main.push(APP, "ours", &image);
    sites.settle();
    restore(&mut sites);
    sites.standby.backfill("main");
    sites.main.backfill("standby");
    assert!(delete(&sites.clients()[1], APP, image.digest()));
    sites.main.compare("standby");
    sites.settle();
    assert!(has(&sites.clients()[1], APP, "ours", &image));
}

#[test]
fn the_list_of_signatures_at_docker_registry_outlasts_its_loss_and_a_dangling_entry() {
    let Some(sites @ Sites { main, plain, .. }) = &Sites::start() else { return };
    let ([image], [.., there]) = (images(), sites.clients());
    let ([first, second], list) = ([1, 2].map(|seed| Image::referrer(seed, &image)), image.attachment_tag(""));
    [&image, &first].iter().for_each(|it| main.push(APP, it.digest(), it));
    sites.settle();
    assert!(delete(&there, APP, plain.read(APP, &list).digest()));
    assert!(main.compare("plain").contains_key("REPAIRING"));
    sites.settle();
    assert!(delete(&there, APP, plain.read(APP, &list).children[0].digest()));
    main.push(APP, second.digest(), &second);
    sites.settle();
    assert_eq!(plain.read(APP, &list).children[0].digest(), second.digest());
}

#[test]
fn an_image_that_outlives_its_expiry_stays_signed_and_a_blocked_one_is_not_equal() {
    let Some(sites @ Sites { main, standby, plain, .. }) = &Sites::start() else { return };
    let [old, new] = images();
    let (referrer, tagged, tag) = (
        Image::referrer(5, &old),
        Image::with_typed_layer("application/vnd.dev.cosign.simplesigning.v1+json", Content::from_bytes("{}")),
        old.attachment_tag(".sig"),
    );
    for (reference, image) in [("v1", &old), (referrer.digest(), &referrer), (&tag, &tagged), ("v2", &new)] {
        main.push(APP, reference, image);
    }
    sites.settle();
    standby.push(APP, "prod", &old);
    plain.push(APP, "prod", &old);
    main.run("lifecycle set app --keep 1");
    main.run("lifecycle run app");
    sites.settle();
    assert_eq!(
        sites.clients().map(|it| [has(&it, APP, referrer.digest(), &referrer), has(&it, APP, &tag, &tagged)]),
        [[false; 2], [true; 2], [true; 2]]
    );
    standby
        .aws()
        .flotilla("BlockImage", &json!({"repositoryName": APP, "imageDigest": new.digest(), "reason": "test"}));
    assert_eq!(main.compare("standby")["UNCHECKED"], json!(["app:v2"]));
}

#[test]
fn a_deletion_that_keeps_failing_logs_its_cause_and_follows_later() {
    let Some(sites @ Sites { main, standby, .. }) = &Sites::start() else { return };
    let [image] = images();
    main.push(APP, image.digest(), &image);
    sites.settle();
    sites.links[1].cut_method(Some("DELETE"));
    main.delete(APP, image.digest());
    wait_for("the warning", WAIT_TIMEOUT, || {
        main.cluster
            .node(0)
            .log()
            .iter()
            .any(|line| line.contains("a deletion failed") && line.contains(image.digest()))
    });
    sites.links[1].cut_method(None);
    sites.settle();
    assert_eq!(standby.digest_of(APP, image.digest()), None);
}

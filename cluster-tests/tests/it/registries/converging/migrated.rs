//! Migrated images come back whole, and outlive lifecycle rules as they do at their source.

use std::{fs, process::Stdio};

use cluster_tests::{Image, wait_for};

use super::{
    images,
    sites::{APP, Sites, THIRD, has},
};
use crate::{
    registries::sending::fixture::{FIRST, is_empty, rule},
    support::common::WAIT_TIMEOUT,
};

#[test]
fn a_new_tag_brings_a_deleted_or_archived_image_back_with_its_parts() {
    let Some(Sites { main, plain, .. }) = &Sites::start() else { return };
    let ([deleted, child, signature, withdrawn, along], here) = (images(), main.client());
    let (archived, signature_tag) = (Image::index(vec![child.clone()]), deleted.attachment_tag(".sig"));
    for (tag, image) in [("one", &deleted), ("two", &archived), (&signature_tag, &signature)] {
        plain.push(APP, tag, image);
    }
    plain.push(APP, &archived.attachment_tag(".sig"), &withdrawn);
    plain.push(APP, &archived.attachment_tag(".att"), &along);
    main.run("migrate plain.example.com --every 10s");
    main.store_as(APP, withdrawn.digest(), "ARCHIVE");
    [&signature, &deleted].iter().for_each(|image| main.delete(APP, image.digest()));
    [&archived, &child, &along].iter().for_each(|image| main.store_as(APP, image.digest(), "ARCHIVE"));
    plain.push(APP, "prod", &deleted);
    plain.push(APP, "stage", &archived);
    wait_for("the next run", WAIT_TIMEOUT, || ["prod", "stage"].iter().all(|tag| main.digest_of(APP, tag).is_some()));
    assert_eq!((has(&here, APP, &signature_tag, &signature), has(&here, APP, "stage", &archived)), (true, true));
    assert_eq!([&along, &withdrawn].map(|it| has(&here, APP, it.digest(), it)), [true, false]);
}

#[test]
fn a_rule_spares_the_copies_of_restored_images_and_of_those_that_a_pod_names_at_the_source() {
    let Some(Sites { main, standby: source, .. }) = &Sites::start() else { return };
    let all @ [restored, pinned, running, _] = &images();
    all.iter().enumerate().for_each(|(at, image)| source.push(APP, &format!("v{at}"), image));
    ["ARCHIVE", "STANDARD"].iter().for_each(|class| source.store_as(APP, restored.digest(), class));
    let (keys, file) = (source.aws(), main.cluster.node(0).folder().join("secret"));
    fs::write(&file, keys.secret).unwrap();
    let login = format!("--aws-access-key-id {} --password-file {}", keys.access_key_id, file.display());
    main.set_rules(&[]);
    main.run(&format!("migrate standby.example.com --prefix old {login}"));
    let [named, running] = [pinned, running].map(|image| format!("standby.example.com/app@{}", image.digest()));
    main.report_pod(&named, &running);
    main.expire("old/app", "v");
    assert_eq!(all.each_ref().map(|it| main.digest_of("old/app", it.digest()).is_some()), [true, true, true, false]);
}

#[test]
fn a_migration_does_not_undo_a_deletion_that_its_source_has_not_followed() {
    let Some(sites @ Sites { main, .. }) = &Sites::start() else { return };
    let [image] = images();
    ["v1", "candidate"].iter().for_each(|tag| main.push(APP, tag, &image));
    sites.settle();
    main.delete(APP, "candidate");
    main.run("migrate plain.example.com");
    assert_eq!(main.digest_of(APP, "candidate"), None);
}

#[test]
fn a_restored_image_does_not_roll_back_the_tag_of_its_source() {
    let Some(sites @ Sites { main, plain, .. }) = &Sites::start() else { return };
    let [old, new] = images();
    plain.push(APP, "latest", &old);
    main.run("migrate plain.example.com");
    main.push(APP, "known-good", &old);
    sites.settle();
    main.delete(APP, old.digest());
    plain.push(APP, "latest", &new);
    main.run(&format!("image restore {APP}@{}", old.digest()));
    sites.settle();
    main.run("migrate plain.example.com");
    let [here, _, there] = sites.clients();
    assert_eq!([here, there].map(|client| has(&client, APP, "latest", &new)), [true, true]);
}

#[test]
fn a_tag_that_the_standby_returns_still_belongs_to_the_side_that_had_set_it() {
    let Some(mut sites) = Sites::start() else { return };
    let [old, new] = images();
    let restore = sites.back_up();
    ["theirs", "ours", "failover"].iter().for_each(|tag| sites.plain.push(APP, tag, &old));
    sites.main.run("migrate plain.example.com");
    sites.links[2].close();
    sites.main.push(APP, "ours", &new);
    sites.main.wait_for_lag_of("standby", is_empty);
    restore(&mut sites);
    let Sites { main, standby, plain, .. } = &sites;
    plain.push(APP, "theirs", &new);
    standby.push(APP, "failover", &new);
    standby.set_rules(&[rule(FIRST, false)]);
    standby.backfill("main");
    main.backfill("plain");
    main.run("migrate plain.example.com");
    let [here, _, there] = sites.clients();
    for tag in ["theirs", "ours", "failover"] {
        assert_eq!([&here, &there].map(|client| has(client, APP, tag, &new)), [true, true], "{tag}");
    }
}

#[test]
fn a_command_fails_if_its_run_was_replaced_or_has_compared_nothing() {
    let Some(sites @ Sites { main, plain, .. }) = &Sites::start() else { return };
    ["shop/app", "blog/app"].iter().for_each(|name| plain.push(name, "v1", &Image::oci(1, &[100])));
    let migrate = |options: &str| main.command(&format!("migrate plain.example.com {options}"));
    sites.links[2].close();
    let first = migrate("--include shop/*").stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    wait_for("the first run", WAIT_TIMEOUT, || main.run("migration list").contains("plain.example.com"));
    let second = migrate("--include blog/* --background").output().unwrap();
    sites.connect();
    let first = first.wait_with_output().unwrap();
    let compare = |options: &str| migrate(&format!("--compare --include blog/* {options}")).output().unwrap();
    main.run("migrate plain.example.com --include blog/*");
    for (output, succeeds, expected) in [
        (first, false, "replaced this run"),
        (second, true, "has replaced a running"),
        (compare("--include shop"), false, "matches no repository"),
        (compare("--include-tag v.*"), false, "found no image"),
        (compare("--include-tag v*"), true, "none"),
    ] {
        let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(output.status.success() == succeeds && said.contains(expected), "{expected}: {said}");
    }
}

#[test]
fn a_migrated_tag_replaces_an_unknown_image_at_another_registry_unless_it_is_late() {
    let Some(sites @ Sites { main, standby: source, plain, .. }) = &Sites::start() else { return };
    let [unknown, migrated] = images();
    let (keys, file) = (source.aws(), main.cluster.node(0).folder().join("secret"));
    fs::write(&file, keys.secret).unwrap();
    let login = format!("--aws-access-key-id {} --password-file {}", keys.access_key_id, file.display());
    for (name, is_late) in [("prompt", false), ("late", true)] {
        plain.push(name, "latest", &unknown);
        source.push(name, "latest", &migrated);
        main.set_rules(&Vec::from_iter((!is_late).then(|| rule(THIRD, false))));
        main.run(&format!("migrate standby.example.com --include {name} {login}"));
        if is_late {
            main.set_rules(&[rule(THIRD, false)]);
            main.backfill("plain");
        }
        sites.settle();
        assert!(has(&sites.clients()[2], name, "latest", if is_late { &unknown } else { &migrated }), "{name}");
    }
}

#[test]
fn a_migration_notes_the_withdrawn_images_that_a_count_rule_would_keep() {
    let Some(Sites { main, standby: source, .. }) = &Sites::start() else { return };
    let all @ [expired, _, withdrawn] = &images();
    all.iter().enumerate().for_each(|(at, image)| source.push(APP, &format!("v{at}"), image));
    source.run(&format!("lifecycle update {APP} --keep 5"));
    let (keys, file) = (source.aws(), main.cluster.node(0).folder().join("secret"));
    fs::write(&file, keys.secret).unwrap();
    main.set_rules(&[]);
    let migrate = |options: &str| {
        let login = format!("{} --password-file {}", keys.access_key_id, file.display());
        let output = main.command(&format!("migrate standby.example.com {options} {login}")).output().unwrap();
        (output.status.success(), String::from_utf8(output.stdout).unwrap())
    };
    // The same key as a password must not make the later runs forget ECR's API.
    migrate("--dry-run --username");
    assert!(migrate("--aws-access-key-id").0);
    assert!(main.run(&format!("lifecycle show {APP}")).contains("imageCountMoreThan"));

    source.delete(APP, expired.digest());
    assert!(migrate("--compare --aws-access-key-id").0, "an older image displaces nothing");
    source.delete(APP, withdrawn.digest());
    let (is_equal, said) = migrate("--compare --aws-access-key-id");
    assert!(!is_equal && said.contains("the source has deleted"), "{said}");
}

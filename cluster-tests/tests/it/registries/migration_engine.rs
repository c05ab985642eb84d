//! The runs of migrations against scripted registries.

mod access;
mod changes_here;
mod outages;

use cluster_tests::{
    Client, Content, Flotilla, Image, Upstream,
    aws::Aws,
    cluster,
    process::Builder,
    upstream::{Fault, Mock, On, PROFILES, Times},
    wait_for, wait_for_some,
};
use serde_json::{Value, json};

use crate::{
    encryption::fixture::{MARKER, files_with, marked_image},
    support::{
        common::{WAIT_TIMEOUT, client, manifest_path, pull},
        push,
    },
};

const SOURCE: &str = "quay.io";

/// Starts a node for which `source` is [`SOURCE`]. Anonymous callers may pull from it.
fn node_for(source: &Upstream) -> (Flotilla, Aws, Client) {
    let node = Builder::new(crate::FLOTILLA).upstream(SOURCE, source).arg("--no-default-rules").start();
    let aws = Aws::root(&node);
    let root = push::signed_in(client(&node), &aws);
    (node, aws, root)
}

fn with(input: &Value, member: &str, value: Value) -> Value {
    let mut input = input.clone();
    input[member] = value;
    input
}

fn start(aws: &Aws, input: &Value) -> Value {
    aws.flotilla("StartMigration", input)["migration"].take()
}

/// Waits until the migration's description is as wanted, and returns it.
#[track_caller]
fn until(aws: &Aws, migration: &Value, why: &str, is_wanted: impl Fn(&Value) -> bool) -> Value {
    let input = json!({"migrationId": migration["migrationId"]});
    wait_for_some(why, WAIT_TIMEOUT, || {
        let now = aws.flotilla("DescribeMigrations", &input)["migrations"][0].take();
        is_wanted(&now).then_some(now)
    })
}

#[track_caller]
fn ended(aws: &Aws, migration: &Value) -> Value {
    until(aws, migration, "the run to end", |now| now["status"] != "IN_PROGRESS")
}

#[track_caller]
fn run(aws: &Aws, input: &Value) -> Value {
    ended(aws, &start(aws, input))
}

/// Returns the sorted notes as `KIND subject reason`. They are read in several pages.
fn notes(aws: &Aws, migration: &Value) -> Vec<String> {
    let (mut all, mut input) = (Vec::new(), json!({"migrationId": migration["migrationId"], "maxResults": 2}));
    loop {
        let mut page = aws.flotilla("ListMigrationNotes", &input);
        let text = |note: &Value| ["kind", "subject", "reason"].map(|member| note[member].as_str().unwrap()).join(" ");
        all.extend(page["notes"].as_array().unwrap().iter().map(text));
        input["nextToken"] = page["nextToken"].take();
        if input["nextToken"].is_null() {
            all.sort();
            return all;
        }
    }
}

/// Asserts the status, and that the sorted notes begin with the given texts.
#[track_caller]
fn assert_outcome(aws: &Aws, migration: &Value, status: &str, beginnings: &[&str]) {
    let notes = notes(aws, migration);
    let fit = notes.len() == beginnings.len() && notes.iter().zip(beginnings).all(|(note, it)| note.starts_with(it));
    assert!(migration["status"] == status && fit, "{migration}\n{notes:#?}");
}

fn copied(migration: &Value) -> [u64; 3] {
    ["copiedImages", "copiedBlobs", "copiedBytes"].map(|count| migration["counts"][count].as_u64().unwrap())
}

fn has(client: &Client, repository: &str, reference: &str) -> bool {
    client.get(&manifest_path(repository, reference)).status == 200
}

fn signature_tag(image: &Image) -> String {
    format!("{}.sig", image.digest().replace(':', "-"))
}

#[test]
fn a_dry_run_predicts_the_copy_and_a_second_run_only_checks_the_tags() {
    let (source, base) = (Upstream::start(), Image::oci(1, &[3000]).layers()[0].clone());
    let [one, two] = [2, 3].map(|seed| Image::of_layers(seed, vec![base.clone()]));
    let nested = Image::index(vec![Image::index(vec![one.clone()]), Image::oci_for("arm64", 4, &[500])]);
    let (unwanted, [signature, unwanted_signature]) = (Image::oci(5, &[500]), [6, 7].map(Image::artifact));
    let mut foreign = Image::oci(8, &[500]).with_layer_urls();
    foreign.blobs.truncate(1);
    for (repository, tag, image) in [
        ("a", "v1", &nested),
        ("a", "v1-alias", &nested),
        ("a", &signature_tag(&one), &signature),
        ("a", "test", &unwanted),
        ("a", &signature_tag(&unwanted), &unwanted_signature),
        ("b", "v2", &two),
        ("b", "v3", &foreign),
        ("excluded", "v1", &unwanted),
    ] {
        source.put(repository, tag, image);
    }
    let (_node, aws, root) = node_for(&source);
    let repositories = ["a", "b", "excluded"];
    let input = json!({"host": SOURCE, "prefix": "old/", "repositories": repositories, "exclude": ["ex*"]});
    let input = with(&input, "includeTags", json!(["v*"]));
    let compare = with(&input, "mode", json!("COMPARE"));

    let predicted = run(&aws, &with(&input, "mode", json!("DRY_RUN")));
    assert_eq!(aws.ecr("DescribeRepositories", &json!({}))["repositories"], json!([]));
    assert_eq!(source.blob_gets(base.digest()), 0);
    let missing = ["a:sha256-", "a:v1 ", "a:v1-alias", "b:v2", "b:v3"].map(|it| format!("DIFFERENCE {it}"));
    assert_outcome(&aws, &run(&aws, &compare), "INCOMPLETE", &missing.each_ref().map(String::as_str));

    let first = run(&aws, &input);
    assert_outcome(&aws, &first, "COMPLETE", &[]);
    assert_eq!((&first["counts"], copied(&first)[0]), (&predicted["counts"], 7));
    assert_eq!(source.blob_gets(base.digest()), 1, "a shared layer must be downloaded once");
    for (repository, tag, image) in [("old/a", "v1-alias", &nested), ("old/b", "v2", &two)] {
        pull(&root, repository, tag, image);
    }
    pull(&root, "old/a", &signature_tag(&one), &signature);
    assert!(!has(&root, "old/a", "test") && !has(&root, "old/a", unwanted_signature.digest()));

    source.forget_requests();
    source.fault(On::referrers(), Times::Always, Fault::status(404));
    assert_eq!(copied(&run(&aws, &input)), [0; 3]);
    let count = |method: &str, part: &str| {
        source.requests().iter().filter(|request| request.method == method && request.path.contains(part)).count()
    };
    // After each 404, a known digest shows that the registry is still there.
    let confirmations = count("HEAD", "/manifests/sha256:");
    assert!(confirmations <= count("GET", "/referrers/"), "{confirmations}");
    assert_eq!((count("HEAD", "/manifests/"), count("GET", "/manifests/")), (5 + confirmations, 0));
    for image in [&nested, &one, &two, &foreign] {
        let path = format!("/referrers/{}", image.digest());
        let is_asked = source.requests().iter().any(|request| request.path.ends_with(&path));
        assert!(is_asked, "a 404 for one manifest must not hide the referrers of another");
    }
    assert_outcome(&aws, &run(&aws, &compare), "COMPLETE", &[]);
    source.put("b", "v2", &one);
    assert_outcome(&aws, &run(&aws, &compare), "INCOMPLETE", &["DIFFERENCE b:v2 the tag has another image"]);
    source.put("b", "v2", &two);
    let archive = json!({"repositoryName": "old/b", "imageId": {"imageTag": "v2"}, "targetStorageClass": "ARCHIVE"});
    aws.ecr("UpdateImageStorageClass", &archive);
    let archived = format!("DIFFERENCE b:v2 {} is archived here", two.digest());
    assert_outcome(&aws, &run(&aws, &compare), "INCOMPLETE", &[&archived]);
}

#[test]
fn broken_images_and_unfit_names_become_notes_and_the_rest_arrives() {
    let (source, good) = (Upstream::start(), Image::oci(1, &[500]));
    let [child, lost, corrupt] = [2, 3, 4].map(|seed| Image::oci(seed, &[500]));
    let entries = Vec::from_iter((0..10_000).map(|at| json!({"digest": format!("sha256:{at:064x}"), "size": 1})));
    let mut wide = Image::index(Vec::new());
    wide.manifest = Content::from_bytes(json!({"schemaVersion": 2, "manifests": entries}).to_string());
    let broken = Image::index(vec![child.clone(), lost.clone()]);
    for (tag, image) in [("good", &good), ("broken", &broken), ("corrupt", &corrupt), ("wide", &wide)] {
        source.put("app", tag, image);
    }
    source.put("cached/app", "v1", &good);
    source.fault(On::manifest(lost.digest()), Times::Always, Fault::status(404));
    source.fault(On::blob(corrupt.layers()[0].digest()), Times::Always, Fault::WrongBytes);
    let (_node, aws, root) = node_for(&source);
    aws.ecr("CreatePullThroughCacheRule", &json!({"ecrRepositoryPrefix": "old/cached", "upstreamRegistryUrl": SOURCE}));
    let input = json!({"host": SOURCE, "prefix": "old"});
    let unlisted = run(&aws, &input);
    assert!(unlisted["status"] == "FAILED" && unlisted["reason"].to_string().contains("give a list"), "{unlisted}");

    let filtered = run(&aws, &json!({"host": SOURCE, "repositories": ["app"], "include": ["zz*"]}));
    assert!(filtered["status"] == "FAILED" && filtered["reason"].to_string().contains("filters"), "{filtered}");

    let names = json!(["app", "cached/app", "Capital", "unknown", "x".repeat(254)]);
    let expected = [
        "FAILURE Capital the name is not a valid",
        "FAILURE app:broken its child",
        "FAILURE app:corrupt its blob",
        "FAILURE cached/app 'old/cached/app' is below a cache rule",
        "FAILURE unknown its tags cannot be listed",
        "FAILURE xxx",
        "NOT_BROUGHT app:wide the image has more than 10000 manifests",
    ];
    assert_outcome(&aws, &run(&aws, &with(&input, "repositories", names)), "INCOMPLETE", &expected);
    pull(&root, "old/app", "good", &good);
    assert!(!has(&root, "old/app", child.digest()), "a broken index must leave no child behind");

    source.put("signed", "v1", &good);
    source.fault(On::referrers(), Times::Always, Fault::status(412));
    let unread = run(&aws, &with(&input, "repositories", json!(["signed"])));
    assert_outcome(&aws, &unread, "INCOMPLETE", &[&format!("FAILURE signed@{} its referrers", good.digest())]);
}

#[test]
fn scheduled_runs_follow_the_source_and_respect_deletions_and_pushes_here() {
    let (source, [old, new, own, gone]) = (Upstream::start(), [1, 2, 3, 4].map(|seed| Image::oci(seed, &[500])));
    for (tag, image) in [("follows", &old), ("pushed", &old), ("deleted", &gone)] {
        source.put("app", tag, image);
    }
    let (node, aws, root) = node_for(&source);
    let once = json!({"host": SOURCE, "repositories": ["app"]});
    run(&aws, &once);
    let scheduled = start(&aws, &with(&once, "intervalSeconds", json!(1)));
    let first = ended(&aws, &scheduled)["run"].as_u64();
    aws.ecr("BatchDeleteImage", &json!({"repositoryName": "app", "imageIds": [{"imageTag": "deleted"}]}));
    push::image(&root, "app", "pushed", &own);
    ["pushed", "follows"].into_iter().for_each(|tag| source.put("app", tag, &new));
    wait_for("the moved tag to follow", WAIT_TIMEOUT, || {
        root.get(&manifest_path("app", "follows")).header("docker-content-digest") == Some(new.digest())
    });
    assert!(ended(&aws, &scheduled)["run"].as_u64() > first);
    assert!(!has(&root, "app", "deleted") && !has(&root, "app", gone.digest()));
    assert!(node.metrics().sum("flotilla_migration_age_seconds", &[]).is_some());

    assert_outcome(&aws, &run(&aws, &once), "COMPLETE", &["NOT_BROUGHT app:pushed the tag stays"]);
    pull(&root, "app", "deleted", &gone);
    pull(&root, "app", "pushed", &own);
    // A push of the very image that the migration brought also takes the tag over.
    push::image(&root, "app", "follows", &new);
    source.put("app", "follows", &old);
    let kept = ["NOT_BROUGHT app:follows the tag stays", "NOT_BROUGHT app:pushed the tag stays"];
    assert_outcome(&aws, &run(&aws, &once), "COMPLETE", &kept);
    aws.flotilla("DeleteMigration", &json!({"migrationId": scheduled["migrationId"]}));
    assert_eq!(aws.flotilla("DescribeMigrations", &json!({}))["migrations"], json!([]));
}

#[test]
fn a_deleted_repository_stays_deleted_until_the_migration_is_started_again() {
    let (source, image) = (Upstream::start(), Image::oci(1, &[500]));
    ["app", "kept"].into_iter().for_each(|name| source.put(name, "v1", &image));
    let (_node, aws, root) = node_for(&source);
    let input = json!({"host": SOURCE, "prefix": "old", "repositories": ["app", "kept"], "intervalSeconds": 1});
    let scheduled = run(&aws, &input);
    aws.ecr("DeleteRepository", &json!({"repositoryName": "old/app", "force": true}));
    source.put("kept", "v2", &image);
    let last = ended(&aws, &scheduled)["run"].as_u64();
    until(&aws, &scheduled, "another run", |now| now["run"].as_u64() > last && now["status"] == "COMPLETE");
    assert!(!has(&root, "old/app", "v1") && has(&root, "old/kept", "v2"));
    wait_for("a note", WAIT_TIMEOUT, || {
        notes(&aws, &scheduled).iter().any(|it| it.starts_with("NOT_BROUGHT app the repository was deleted here"))
    });
    run(&aws, &input);
    pull(&root, "old/app", "v1", &image);
}

#[test]
fn referrers_of_children_and_of_referrers_come_from_every_kind_of_registry() {
    // ECR's API has its own tests.
    let profiles = PROFILES.iter().filter(|profile| !profile.host.contains(".dkr.ecr."));
    let mocks: Vec<_> = profiles.map(Mock::start).collect();
    let cluster = cluster::Builder::new(crate::FLOTILLA, 1).config(&Mock::configuration(&mocks)).start();
    let (aws, root) = (cluster.aws(0), push::root(&cluster, 0));
    let mut started = Vec::new();
    for (seed, mock) in (0..).step_by(3).zip(&mocks) {
        let (profile, index) = (mock.profile(), Image::index(vec![Image::oci(seed, &[500])]));
        let of_child = Image::referrer(seed + 1, &index.children[0]);
        let of_referrer = Image::referrer(seed + 2, &of_child);
        mock.put("team/app", "v1", &index);
        [&of_child, &of_referrer].into_iter().for_each(|referrer| mock.put_referrer("team/app", referrer));
        let mut input = json!({"host": profile.host, "prefix": profile.name, "repositories": ["team/app"]});
        input["includeTags"] = json!(["v1"]);
        if profile.access == cluster_tests::upstream::profile::Access::Login {
            let name = format!("ecr-pullthroughcache/{}", profile.name);
            let secret = json!({"Name": name, "SecretString": mock.secret().to_string()});
            input["credentialArn"] = aws.secrets("CreateSecret", &secret)["ARN"].take();
        }
        started.push((format!("{}/team/app", profile.name), start(&aws, &input), index, of_referrer));
    }
    for (repository, migration, index, of_referrer) in started {
        assert_outcome(&aws, &ended(&aws, &migration), "COMPLETE", &[]);
        pull(&root, &repository, "v1", &index);
        pull(&root, &repository, of_referrer.digest(), &of_referrer);
    }
}

#[test]
fn encryption_quotas_and_blocks_apply_as_to_a_push() {
    let (source, secret) = (Upstream::start(), marked_image(1, 20_000));
    let [large, blocked] = [2, 3].map(|seed| Image::oci(seed, &[5000]));
    for (repository, tag, image) in
        [("secret/app", "v1", &secret), ("small/app", "v1", &large), ("app", "v1", &blocked)]
    {
        source.put(repository, tag, image);
    }
    let (node, aws, root) = node_for(&source);
    let key = json!({"encryptionType": "KMS", "kmsKey": aws.create_key()});
    let template = json!({"prefix": "secret", "appliedFor": ["CREATE_REPOSITORY"], "encryptionConfiguration": key});
    aws.ecr("CreateRepositoryCreationTemplate", &template);
    node.run(&["quota", "set", "--prefix", "small/", "bytes", "1KiB"]);
    aws.ecr("CreateRepository", &json!({"repositoryName": "app"}));
    node.run(&["image", "block", &format!("app@{}", blocked.digest()), "--reason", "recalled"]);

    let ended = run(&aws, &json!({"host": SOURCE, "repositories": ["secret/app", "small/app", "app"]}));
    assert_outcome(&aws, &ended, "INCOMPLETE", &["FAILURE small/app the quota", "NOT_BROUGHT app:v1"]);
    assert_eq!(source.blob_gets(blocked.layers()[0].digest()), 0, "a blocked image must not be downloaded");
    assert!(!has(&root, "small/app", "v1"));
    pull(&root, "secret/app", "v1", &secret);
    assert_eq!(files_with(MARKER, node.folder()), [""; 0], "these files have plaintext");
}

#[test]
fn a_dry_run_meets_the_same_quotas_as_the_copy() {
    let (source, images) = (Upstream::start(), [1, 2, 3].map(|seed| Image::oci(seed, &[100_000])));
    for (tag, image) in ["v1", "v2", "v3"].into_iter().zip(&images) {
        source.put("images", tag, image);
        source.put("tags", tag, &images[0]);
        source.put(
            &format!("bytes/{tag}"),
            tag,
            &if tag == "v1" { image.clone().with_layer_urls() } else { image.clone() },
        );
        source.put(&format!("shared/{tag}"), tag, &images[0]);
    }
    let (node, aws, _) = node_for(&source);
    ["bytes/", "shared/"].iter().for_each(|it| drop(node.run(&["quota", "set", "--prefix", it, "bytes", "250KiB"])));
    ["images-per-repository", "tags-per-image"].iter().for_each(|quota| drop(node.run(&["quota", "set", quota, "2"])));
    let names = ["images", "tags", "bytes/v1", "bytes/v2", "bytes/v3", "shared/v1", "shared/v2", "shared/v3"];
    for mode in ["DRY_RUN", "COPY"] {
        let ended = run(&aws, &json!({"host": SOURCE, "repositories": names, "mode": mode}));
        assert_outcome(&aws, &ended, "INCOMPLETE", &["FAILURE bytes/v", "FAILURE images:v", "FAILURE tags:v"]);
        assert_eq!(copied(&ended)[0], 8, "{ended}");
    }
}

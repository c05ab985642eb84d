//! Signing on push: permissions, lasting failures, and kills.

use std::{
    fs,
    io::{Read, Write},
    net::TcpStream,
    sync::atomic::{AtomicUsize, Ordering},
};

use cluster_tests::{
    Client, Content, Image, aws::Aws, cluster::Builder, process::files_below, wait_for, wait_for_some,
};
use serde_json::{Value, json};

use crate::support::{
    common::{WAIT_TIMEOUT, manifest_path},
    push,
};

const APP: &str = "team/app";
const FORMATS: [&str; 2] = ["application/vnd.cncf.notary.signature", "application/vnd.dev.sigstore.bundle.v0.3+json"];

/// Returns the image's statuses once none is in progress.
fn settled(aws: &Aws, digest: &str) -> Vec<Value> {
    let input = json!({"repositoryName": APP, "imageId": {"imageDigest": digest}});
    wait_for_some("the signing to end", WAIT_TIMEOUT, || {
        let statuses = aws.try_ecr("DescribeImageSigningStatus", &input).ok()?["signingStatuses"].as_array()?.clone();
        statuses.iter().all(|status| status["status"] != "IN_PROGRESS").then_some(statuses)
    })
}

/// Returns the image's referrers, sorted by their types.
fn referrers(node: &Client, digest: &str) -> Vec<Value> {
    let mut listed = node.get(&format!("/v2/{APP}/referrers/{digest}")).json()["manifests"].as_array().unwrap().clone();
    listed.sort_by_key(|referrer| referrer["artifactType"].to_string());
    listed
}

/// Checks that the image has one signature of each format, and that the node serves their blobs.
#[track_caller]
fn assert_signed_once(aws: &Aws, node: &Client, digest: &str) {
    let statuses = settled(aws, digest);
    assert!(matches!(&statuses[..], [only] if only["status"] == "COMPLETE"), "{statuses:?}");
    let signatures = referrers(node, digest);
    assert_eq!(Vec::from_iter(signatures.iter().map(|it| it["artifactType"].as_str().unwrap())), FORMATS);
    for signature in signatures {
        let manifest = node.get(&manifest_path(APP, signature["digest"].as_str().unwrap())).json();
        for blob in [&manifest["config"], &manifest["layers"][0]] {
            let path = format!("/v2/{APP}/blobs/{}", blob["digest"].as_str().unwrap());
            wait_for("a signature's blob", WAIT_TIMEOUT, || node.get(&path).status == 200);
        }
    }
}

#[test]
fn a_burst_of_pushes_is_signed_exactly_once_although_the_signing_leader_is_killed() {
    let mut cluster = push::cluster();
    cluster.aws(0).sign_pushes(&cluster.aws(0).create_signing_profile("release"), &["team/*"]);
    let leader = cluster.leader(0);
    let (survivor, nodes) = ((leader + 1) % 3, push::nodes(&cluster));
    let (images, pushed) = (Vec::from_iter((0..18).map(|seed| Image::oci(seed, &[100]))), AtomicUsize::new(0));
    std::thread::scope(|scope| {
        for (share, node) in images.chunks(3).zip(nodes.iter().cycle()) {
            let pushed = &pushed;
            scope.spawn(move || {
                for image in share {
                    wait_for("a push", WAIT_TIMEOUT, || push::try_image(node, APP, image.digest(), image));
                    pushed.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        wait_for("the first pushes", WAIT_TIMEOUT, || pushed.load(Ordering::Relaxed) >= 4);
        cluster.kill(leader);
        cluster.restart(leader);
    });
    let (aws, node) = (cluster.aws(survivor), &nodes[survivor]);
    images.iter().for_each(|image| assert_signed_once(&aws, node, image.digest()));
    let metrics = cluster.node(survivor).metrics();
    assert_eq!(metrics.sum("flotilla_signings_total", &[r#"result="signed""#]), Some(18.0));
    assert_eq!(metrics.sum("flotilla_signing_waiting_images", &[]), Some(0.0));
}

#[test]
fn a_signature_reaches_every_region_and_relies_on_no_lost_blob() {
    let builder = Builder::new(crate::FLOTILLA, 3).regions(&["home", "home", "far"]);
    let cluster = builder.config("[replication]\nbandwidth = 65536").start();
    let (aws, far) = (cluster.aws(2), push::root(&cluster, 2));
    aws.ecr("CreateRepository", &json!({"repositoryName": APP}));
    aws.sign_pushes(&aws.create_signing_profile("release"), &["team/*"]);
    let files = |node: usize, blob: &Value| {
        let name = blob["digest"].as_str().unwrap().replace(':', "-");
        let all = files_below(&cluster.node(node).folder().join("blobs/sealed")).into_iter();
        Vec::from_iter(all.filter(|file| file.ends_with(&name)))
    };
    let subject = Image::oci(8, &[100]);
    let payload = Content::from_bytes("a team's own signature");
    let own = Image::with_typed_layer("application/vnd.dev.cosign.simplesigning.v1+json", payload.clone());
    wait_for("a push", WAIT_TIMEOUT, || {
        push::try_image(&push::root(&cluster, 0), APP, &subject.attachment_tag(".sig"), &own)
    });
    wait_for("the signature to reach the other region", WAIT_TIMEOUT, || {
        !files(2, &json!({"digest": payload.digest()})).is_empty()
    });
    // This image keeps the region's replication queue busy for longer than the test may take.
    let to = json!([{"region": "far", "registryId": "000000000000"}]);
    let rule = json!({"destinations": to, "repositoryFilters": [{"filter": "big", "filterType": "PREFIX_MATCH"}]});
    aws.ecr("PutReplicationConfiguration", &json!({"replicationConfiguration": {"rules": [rule]}}));
    aws.ecr("CreateRepository", &json!({"repositoryName": "big"}));
    wait_for("a push", WAIT_TIMEOUT, || {
        push::try_image(&push::root(&cluster, 0), "big", "v1", &Image::oci(9, &[16 << 20]))
    });
    let sign = |node, seed| {
        let image = Image::oci(seed, &[100]);
        wait_for("a push", WAIT_TIMEOUT, || push::try_image(&push::root(&cluster, node), APP, image.digest(), &image));
        settled(&aws, image.digest());
        let signature = referrers(&far, image.digest()).remove(0);
        far.get(&manifest_path(APP, signature["digest"].as_str().unwrap())).json()
    };
    let first = sign(2, 1);
    wait_for("the signature to reach the image's region", WAIT_TIMEOUT, || {
        (0..3).all(|node| [&first["config"], &first["layers"][0]].iter().all(|blob| !files(node, blob).is_empty()))
    });

    let signature = sign(0, 3);
    wait_for("the signature to reach the other region", WAIT_TIMEOUT, || !files(2, &signature["layers"][0]).is_empty());

    (0..3).flat_map(|node| files(node, &first["config"])).for_each(|file| fs::remove_file(file).unwrap());
    let second = sign(2, 2);
    assert_eq!(second["config"], first["config"]);
    let is_served =
        |blob: &Value| far.get(&format!("/v2/{APP}/blobs/{}", blob["digest"].as_str().unwrap())).status == 200;
    assert!(is_served(&second["config"]));

    // The signatures are lost, as with their region. The image's next push must make it pass a gate again.
    let image = Image::oci(2, &[100]);
    let envelopes = || {
        let manifest = |it: &Value| far.get(&manifest_path(APP, it["digest"].as_str().unwrap())).json();
        Vec::from_iter(referrers(&far, image.digest()).iter().map(|it| manifest(it)["layers"][0].take()))
    };
    let lost = envelopes();
    wait_for("all copies of the signatures", WAIT_TIMEOUT, || {
        (0..3).all(|node| lost.iter().all(|blob| !files(node, blob).is_empty()))
    });
    for (node, blob) in (0..3).flat_map(|node| lost.iter().map(move |blob| (node, blob))) {
        files(node, blob).into_iter().for_each(|file| fs::remove_file(file).unwrap());
    }
    for _ in 0..2 {
        sign(2, 2);
        // The lost ones would fail every copy and backup of the image.
        let renewed = envelopes();
        assert!(renewed.len() == 2 && renewed.iter().all(is_served), "{renewed:?}");
    }
}

#[test]
fn a_failure_says_what_to_do_and_the_next_push_is_signed() {
    let cluster = Builder::new(crate::FLOTILLA, 1).start();
    let (aws, root) = (cluster.aws(0), push::root(&cluster, 0));
    aws.ecr("CreateRepository", &json!({"repositoryName": APP}));
    let image = Image::oci(1, &[100]);
    let fails = |node: &Client, code: &str| {
        push::image(node, APP, "v1", &image);
        let status = settled(&aws, image.digest()).remove(0);
        assert_eq!((status["status"].as_str(), status["failureCode"].as_str()), (Some("FAILED"), Some(code)));
        status["failureReason"].as_str().unwrap().to_owned()
    };
    push::image(&root, APP, "v1", &image);
    let account = aws.ecr("DescribeRegistry", &json!({}))["registryId"].as_str().unwrap().to_owned();
    let arn = format!("arn:aws:signer:{}:{account}:/signing-profiles/release", aws.region);
    aws.sign_pushes(&arn, &["team/*"]);
    assert_eq!(settled(&aws, image.digest()), [] as [Value; 0], "the image is older than the rule");
    fails(&root, "PROFILE_NOT_FOUND");

    aws.create_signing_profile("release");
    let key =
        aws.flotilla("CreateRobot", &json!({"robotName": "ci", "pushRepositories": ["team/*"]}))["accessKey"].take();
    let text = |member: &str| key[member].as_str().unwrap().to_owned();
    let robot = Aws { access_key_id: text("accessKeyId"), secret: text("secretAccessKey"), ..aws.clone() };
    let robot = push::signed_in(cluster.client(0), &robot);
    let reason = fails(&robot, "ACCESS_DENIED");
    assert!(reason.contains(&format!("signer:SignPayload on {arn}")), "{reason}");

    let quota = |value: u64| aws.flotilla("PutQuota", &json!({"name": "images-per-repository", "value": value}));
    quota(2);
    fails(&root, "LIMIT_EXCEEDED");
    assert_eq!(referrers(&root, image.digest()), [] as [Value; 0]);
    quota(100);
    push::image(&root, APP, "v1", &image);
    assert_signed_once(&aws, &root, image.digest());

    // A copy of a signature and an index of referrers are metadata, but an index of images is not.
    let signatures = referrers(&root, image.digest());
    let put = |tag: &str, media_type: &str, body: &[u8]| {
        let answer = root.request("PUT", &manifest_path(APP, tag), &[("Content-Type", media_type)], body);
        assert_eq!(answer.status, 201, "{}", answer.text());
        settled(&aws, answer.header("docker-content-digest").unwrap()).len()
    };
    let signature = root.get(&manifest_path(APP, signatures[0]["digest"].as_str().unwrap())).text();
    let (tag, of_images) = (image.digest().replace(':', "-"), Image::index(vec![image.clone()]));
    assert_eq!(put(&format!("{tag}.sig"), image.media_type, signature.as_bytes()), 0);
    let of_referrers = json!({"schemaVersion": 2, "mediaType": of_images.media_type, "manifests": signatures});
    assert_eq!(put(&tag, of_images.media_type, of_referrers.to_string().as_bytes()), 0);
    assert_eq!(put(&tag, of_images.media_type, &of_images.manifest.bytes()), 1);
    assert_eq!(put("ordinary", image.media_type, signature.as_bytes()), 1, "a gate demands a signature here");
}

#[test]
#[ignore = "waits for a standby and for retries"]
fn signing_outlasts_a_leader_that_cannot_store_blobs_a_disabled_key_and_a_lagging_node() {
    const CLOSED: &str = "team/closed";
    let cluster = push::cluster();
    let leader = cluster.leader(0);
    let (other, laggard, nodes) = ((leader + 1) % 3, (leader + 2) % 3, push::nodes(&cluster));
    let (aws, node) = (cluster.aws(other), &nodes[other]);
    let (key, images) = (aws.create_key(), [1, 2].map(|seed| Image::oci(seed, &[100])));
    let encryption = json!({"encryptionType": "KMS", "kmsKey": key});
    aws.ecr("CreateRepository", &json!({"repositoryName": CLOSED, "encryptionConfiguration": encryption}));
    for (repository, image) in [(APP, &images[0]), (APP, &images[1]), (CLOSED, &images[1])] {
        image.blobs.iter().for_each(|blob| push::blob(node, repository, blob));
    }

    // The push is already waiting at the frozen node when that node learns of the rule and the profile.
    cluster.freeze(laggard);
    aws.sign_pushes(&aws.create_signing_profile("release"), &["team/*"]);
    let (host, body) = (cluster.node(laggard).host(), images[0].manifest.bytes());
    let (path, authorization, len) = (manifest_path(APP, "v1"), push::authorization(&aws), body.len());
    let head =
        format!("PUT {path} HTTP/1.1\r\nHost: {host}\r\nAuthorization: {authorization}\r\nContent-Length: {len}");
    let (mut connection, mut status) = (TcpStream::connect(host).unwrap(), [0; 12]);
    connection.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    connection.write_all(&[head.as_bytes(), b"\r\n\r\n", &body[..]].concat()).unwrap();
    cluster.thaw(laggard);
    connection.read_exact(&mut status).unwrap();
    assert_eq!(String::from_utf8_lossy(&status), "HTTP/1.1 201");
    assert_signed_once(&aws, node, images[0].digest());

    let uploads = |index: usize| cluster.node(index).folder().join("blobs/uploads");
    (0..3).for_each(|index| fs::remove_dir_all(uploads(index)).unwrap());
    for repository in [APP, CLOSED] {
        assert_eq!(push::manifest(node, repository, "v2", &images[1]).status, 201);
    }
    aws.kms("DisableKey", &json!({"KeyId": key}));
    for index in [other, laggard] {
        fs::create_dir(uploads(index)).unwrap();
    }
    assert_signed_once(&aws, node, images[1].digest());
    assert_eq!(cluster.node(other).metrics().sum("flotilla_signing_waiting_images", &[]), Some(1.0));
    aws.kms("EnableKey", &json!({"KeyId": key}));
    aws.wait_until_signed(CLOSED, images[1].digest());
}

use std::{fs, path::PathBuf, time::Duration};

use bytes::Bytes;
use flotilla_base::{ByteLen, ClusterId, Epoch, NodeId};
use flotilla_consensus::{Consensus, ConsensusConfig, ConsensusParts};
use flotilla_oci::MediaType;
use flotilla_registry::image::ImageId;
use flotilla_runtime::{Host, MemoryDisk, read_file};
use flotilla_state::{MAX_LEVEL, View};
use flotilla_storage::{BlobStore, Keyring, data_folder::DataFolder};
use prometheus_client::registry::Registry;

use super::*;
use crate::{RunningNode, divergence_point::RejoinedCluster, test_node};

/// The digest of `abc`, the only blob of the test images.
const LAYER: &str = "sha256:ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
/// The tag and digest of each test image.
const IMAGES: [(&str, &str); 2] = [
    ("v1", "sha256:1d9b2145e3f2898ad73125eeaa8a1f29747658fe7502663a131167fb7892089a"),
    ("v2", "sha256:366329503eb22a6baf7fe41df1fdc6624127d56bf43a672a7f8bc08d551a9e93"),
];
const DIGEST: &str = IMAGES[0].1;

fn ci() -> PrincipalArn {
    PrincipalArn::user("000000000000", "ci")
}

/// Creates a repository and waits until it exists. On a busy disk the proposal may time out and still be applied.
async fn create(consensus: &Consensus, name: &str) {
    let name: Name = name.parse().unwrap();
    let op = Op::CreateRepository { name: name.clone(), settings: Box::default() };
    let _ = consensus.propose(&ci(), None, op).await;
    let is_there = |view: &View| view.tables().repository(&name).unwrap().is_some();
    let there = tokio::time::timeout(Duration::from_secs(60), consensus.view().wait_until(is_there)).await;
    there.expect("the repository must be created in time").unwrap();
}

fn push(tag: &str, digest: &str) -> Op {
    let config = format!(r#"{{"mediaType":"a/b","digest":"{LAYER}","size":3}}"#);
    let text = format!(r#"{{"schemaVersion":2,"config":{config},"layers":[],"annotations":{{"for":"{tag}"}}}}"#);
    Op::PushImage(Box::new(PushImage {
        repository: "own/app".parse().unwrap(),
        incarnation: 0,
        tag: Some(tag.parse().unwrap()),
        digest: digest.parse().unwrap(),
        media_type: MediaType(MediaType::OCI_MANIFEST.into()),
        len: ByteLen(text.len() as u64),
        bytes: Some(text.into()),
    }))
}

/// Sets up the folder of a node that missed a forced promotion, which happened after `own/early` was created. Returns
/// the promotion and the path of the log that was set aside.
async fn left_behind(host: &Host, dir: &Path) -> (Promotion, PathBuf) {
    let folder = DataFolder::acquire(host, dir).unwrap();
    let keyring = Keyring::open_or_create(host, &folder.join("keyring")).unwrap();
    // A busy machine can take seconds to sync, and a proposal times out after five. So write the log in memory and copy
    // it to disk at the end.
    let disk = MemoryDisk::default();
    let in_memory = Host { disk: Arc::new(disk.clone()), ..host.clone() };
    let parts = ConsensusParts::alone(folder.record.node, in_memory, dir.to_owned(), ConsensusConfig::default());
    let consensus = Consensus::start(parts, &mut Registry::default()).await.unwrap();
    test_node::found(host, &folder, &keyring, &consensus).await;
    create(&consensus, "own/early").await;
    let promotion = Promotion {
        cluster: ClusterId(1),
        epoch: Epoch(2),
        node: NodeId(4),
        // Use the view's index, because Raft's own metrics may lag behind.
        last: consensus.view().load().applied,
        last_made: (consensus.status().term, folder.record.node),
        at: host.clock.now(),
        authority: 1,
        signature: Bytes::new(),
    };

    create(&consensus, "own/app").await;
    // The pushes are in the log whether or not they are refused.
    for (tag, digest) in IMAGES {
        let _ = consensus.propose(&ci(), None, push(tag, digest)).await;
    }
    let (repository, tag): (Name, Tag) = ("own/app".parse().unwrap(), "v1".parse().unwrap());
    let images =
        vec![ImageId { digest: None, tag: Some(tag) }, ImageId { digest: Some(DIGEST.parse().unwrap()), tag: None }];
    let _ = consensus.propose(&ci(), None, Op::DeleteImages { repository, images }).await;
    consensus.stop().await;
    let raft = dir.join("raft");
    fs::create_dir_all(&raft).unwrap();
    for file in disk.list(&raft).unwrap() {
        fs::write(&file, read_file(&disk, &file, u64::MAX).unwrap().unwrap()).unwrap();
    }
    divergence_point::begin(host, dir, Epoch(1));
    let log = dir.join(format!("raft.former-{}", host.clock.now().0));
    host.disk.rename(&raft, &log).unwrap();
    (promotion, log)
}

/// Opens the node's blob store and adds the layer, as the push would have.
async fn with_layer(host: &Host, dir: &Path) -> BlobStore {
    let blobs = test_node::open_blobs(host, &dir.join("blobs")).await;
    let mut writer = blobs.begin(&LAYER.parse().unwrap(), ByteLen(3)).await.unwrap();
    writer.write(Bytes::from_static(b"abc")).await.unwrap();
    drop(writer.publish().await.unwrap());
    blobs
}

/// Starts the folder's node again, in a new cluster that has none of the earlier state.
async fn restart_in_new_cluster(host: &Host, dir: &Path) -> RunningNode {
    let folder = DataFolder::acquire(host, dir).unwrap();
    test_node::start(host.clone(), folder, test_node::REGION.into(), MAX_LEVEL).await.unwrap()
}

#[tokio::test]
async fn changes_logged_after_the_promotion_are_reported() {
    let (dir, host) = (tempfile::tempdir().unwrap(), Host::system());
    let (promotion, _) = left_behind(&host, dir.path()).await;
    let read = |after| read_divergence(dir.path(), after).unwrap().logs.remove(0);
    let early = read(None);
    assert_eq!((early.reason, early.changes.len()), (SetAsideReason::NotJoinedYet, 0));
    let all = read(Some(0));
    assert!(
        all.changes.iter().any(|change| change.resource == "repository/own/early"),
        "an explicit start index must be honoured"
    );

    let found = RejoinedCluster { epoch: Epoch(2), promotion: Some(promotion) };
    divergence_point::complete(&host, dir.path(), &found).unwrap();
    let log = read(None);
    let reported: Vec<_> = log
        .changes
        .iter()
        .map(|change| (change.change.as_str(), change.resource.as_str(), change.digest.as_deref()))
        .collect();
    assert_eq!(
        reported,
        [
            ("CreateRepository", "repository/own/app", None),
            ("PushImage", "repository/own/app:v1", Some(DIGEST)),
            ("PushImage", "repository/own/app:v2", Some(IMAGES[1].1)),
            ("DeleteImages", "repository/own/app:v1", None),
            ("DeleteImages", "repository/own/app", Some(DIGEST)),
        ]
    );
    assert!(log.changes.iter().all(|change| change.principal.ends_with(":user/ci")), "{log:?}");
    assert_eq!((log.reason, &log.trouble, log.gone_up_to), (SetAsideReason::Promotion, &None, None));
    let text = log.text();
    assert!(text.contains("in epoch 2") && text.contains(DIGEST), "{text}");
    assert!(read(Some(log.changes[4].log_index)).changes.is_empty());
}

#[tokio::test]
async fn a_damaged_log_segment_is_named_in_the_report() {
    let (dir, host) = (tempfile::tempdir().unwrap(), Host::system());
    let (_, log) = left_behind(&host, dir.path()).await;
    let files = host.disk.list(&log).unwrap();
    let segment = files.iter().find(|file| file.extension().is_some_and(|extension| extension == "seg")).unwrap();
    let mut bytes = fs::read(segment).unwrap();
    bytes[40] ^= 1;
    fs::write(segment, bytes).unwrap();
    let trouble = read_divergence(dir.path(), Some(0)).unwrap().logs.remove(0).trouble.unwrap();
    assert!(trouble.contains(&segment.display().to_string()), "{trouble}");
}

#[test]
fn a_folder_without_a_former_log_gives_an_empty_report() {
    let dir = tempfile::tempdir().unwrap();
    assert!(read_divergence(dir.path(), None).unwrap().logs.is_empty());
    assert!(read_divergence(&dir.path().join("none"), None).is_err());
    fs::create_dir(dir.path().join("raft.former-1")).unwrap();
    let log = read_divergence(dir.path(), None).unwrap().logs.remove(0);
    assert!(
        log.text().contains("promotion.lastIndex"),
        "a log without a divergence point must say how to find it: {}",
        log.text()
    );
}

#[tokio::test]
async fn replay_needs_no_layer_upload_and_overwrites_a_tag_only_if_forced() {
    let (dir, host) = (tempfile::tempdir().unwrap(), Host::system());
    let (promotion, _) = left_behind(&host, dir.path()).await;
    divergence_point::complete(&host, dir.path(), &RejoinedCluster { epoch: Epoch(2), promotion: Some(promotion) })
        .unwrap();
    // There may be no snapshot yet, so ignore errors.
    for name in ["state", "snapshot"] {
        let _ = host.disk.rename(&dir.path().join(name), &dir.path().join(format!("{name}.former")));
    }
    let client = connect(&ClientOptions::default(), Some(dir.path())).unwrap();
    let replay_statuses = async || {
        let mut found = read_divergence(dir.path(), None).unwrap();
        found.check_replayable(&client).await;
        found.logs[0].changes.iter().filter_map(|change| change.replay).collect::<Vec<_>>()
    };
    assert_eq!(
        replay_statuses().await,
        [ReplayStatus::Unknown; 2],
        "the replay status must be unknown while no node runs"
    );
    drop(with_layer(&host, dir.path()).await);
    let node = restart_in_new_cluster(&host, dir.path()).await;
    let consensus = &node.consensus;
    assert_eq!(replay_statuses().await, [ReplayStatus::Possible; 2]);

    let replay = async |image: &str, to: Option<&str>, force| {
        let (replay, to) = (Some(image.to_owned()), to.map(str::to_owned));
        let options = DivergenceOptions { replay, to, force, ..DivergenceOptions::default() };
        execute(dir.path(), &options, &ClientOptions::default()).await.map(|answer| answer.text)
    };
    assert!(
        matches!(replay("own/app:v1", None, false).await, Err(DivergenceError::Node(_))),
        "a replay into a missing repository must fail"
    );
    create(consensus, "own/app").await;
    let [(_, first), (_, second)] = IMAGES;
    // If a busy disk makes a call time out, the command retries and then finds the image present. So only check the
    // start of the output.
    let output = replay("own/app:v1", None, false).await.unwrap();
    assert!(output.starts_with(&format!("own/app:v1  {first}")), "{output}");
    assert_eq!(replay("own/app:v1", None, false).await.unwrap(), format!("own/app:v1  {first}  (already present)\n"));
    let taken = replay("own/app:v2", Some("own/app:v1"), false).await;
    assert!(matches!(taken, Err(DivergenceError::TagTaken { current, .. }) if current == first));
    let named = |tag: &str| {
        let (name, tag): (Name, Tag) = ("own/app".parse().unwrap(), tag.parse().unwrap());
        consensus.view().load().tables().tag(&name, &tag).unwrap().map(|tag| tag.digest.to_string())
    };
    assert_eq!((named("v1").as_deref(), named("v2")), (Some(first), None));
    replay("own/app:v2", Some("own/app:v1"), true).await.unwrap();
    assert_eq!(named("v1").as_deref(), Some(second));
    replay(&format!("own/app@{second}"), Some("own/app:v3"), false).await.unwrap();
    assert_eq!(named("v3").as_deref(), Some(second));

    let mut found = read_divergence(dir.path(), None).unwrap();
    let pushes = found.logs[0].changes.iter_mut().filter_map(|change| change.pushed.as_mut());
    pushes.for_each(|push| push.tag = "twice".parse().ok());
    let options = DivergenceOptions::default();
    let doubtful = replay::replay(&found, "own/app:twice", &options, &client).await;
    assert!(matches!(doubtful, Err(DivergenceError::Ambiguous(_))), "the lost side has created the repository");
    found.logs[0].has_set_mutability.clear();
    assert!(replay::replay(&found, "own/app:twice", &options, &client).await.unwrap().text().contains("several"));
    assert_eq!(named("twice").as_deref(), Some(second), "the latest push of a mutable tag counts");

    for unlisted in ["own/app:v9", "own/early:v1"] {
        assert!(matches!(replay(unlisted, None, false).await, Err(DivergenceError::Unlisted(_))), "{unlisted}");
    }
    for wrong in ["own/app", "own/app:", "own/app:v1@v2"] {
        assert!(matches!(replay(wrong, None, false).await, Err(DivergenceError::Name(_))), "{wrong}");
    }
}

#[tokio::test]
async fn the_layers_of_void_images_are_kept_for_a_week() {
    let (dir, host) = (tempfile::tempdir().unwrap(), Host::system());
    let (promotion, log) = left_behind(&host, dir.path()).await;
    let blobs = with_layer(&host, dir.path()).await;
    let stays = async || {
        retain_replayable_layers(&host, dir.path(), &blobs).await;
        blobs.is_retained(&LAYER.parse().unwrap())
    };
    assert!(stays().await, "the layer must be retained while the divergence point is unknown");
    divergence_point::complete(&host, dir.path(), &RejoinedCluster { epoch: Epoch(2), promotion: Some(promotion) })
        .unwrap();
    assert!(stays().await);
    let old = host.clock.now().0 - u64::try_from(retention::RETENTION.as_millis()).unwrap();
    host.disk.rename(&log, &dir.path().join(format!("raft.former-{old}"))).unwrap();
    assert!(!stays().await);
}

//! Tests of replicating images to another region, which consists of nodes 11 and 12.

use bytes::Bytes;
use flotilla_oci::{Digest, MediaType, Name};
use flotilla_registry::{
    ReplicationFailure,
    document::{Destination, DocumentId, Replication, ReplicationRule},
};
use flotilla_state::{BackfillStatus, MAX_REPLICATIONS, Op, PushBlob, PushImage, ReplicationState, View};
use flotilla_transfer::{COPIES, blob_key};

use super::{
    fleet::{FAR_REGION, content, digest_of},
    *,
};

const N11: NodeId = NodeId(11);
const N12: NodeId = NodeId(12);

/// The size of a blob that is sent in several pieces. `MIDDLE` is an offset a few pieces into it.
const LARGE: usize = 3_200_000;
const MIDDLE: usize = 2_500_000;

pub(super) fn name() -> Name {
    "own/app".parse().unwrap()
}

impl Fleet {
    /// Starts one node in the first region and two in the second. The latter have `room` bytes of storage each.
    async fn of_two_regions(room: ByteLen) -> Self {
        Self::founded(RepairConfig::default()).await.with_another_region(room).await
    }

    async fn with_another_region(mut self, room: ByteLen) -> Self {
        for node in [N11, N12] {
            self.set_capacity(node, room);
            self.join_in(FAR_REGION, node).await;
            self.wait_until_settled().await;
        }
        self.run(Op::CreateRepository { name: name(), settings: Box::default() });
        self
    }

    /// Deletes all replication rules.
    fn drop_rules(&self) {
        let id = DocumentId::of::<Replication>("");
        let expect_revision = self.view().documents.record(&id).unwrap().revision;
        self.run(Op::DeleteDocument { id, expect_revision });
    }

    pub(super) fn replicate_all(&self) {
        let destinations = vec![Destination { region: FAR_REGION.into(), account_id: "000000000000".into() }];
        let rule = ReplicationRule { destinations, prefixes: vec![], delete_replication: None };
        let document = Box::new(Replication { rules: vec![rule] }.into());
        self.run(Op::PutDocument { expect_revision: 0, document });
    }

    /// Pushes an image with two blobs, stored on the first node.
    pub(super) async fn push(&mut self) -> (Digest, Vec<Digest>) {
        let blobs = self.add_cached_blobs(N1, 2).await;
        (self.push_image_of(&blobs, LEN), blobs)
    }

    /// Pushes `blobs`, each `len` bytes long. Records the first node as storing them, whether or not it does.
    fn push_blobs(&self, blobs: &[Digest], len: u64) {
        let incarnation = self.view().tables().repository(&name()).unwrap().unwrap().incarnation;
        for digest in blobs {
            self.run(Op::PushBlob(Box::new(PushBlob {
                repository: name(),
                incarnation,
                digest: *digest,
                size: ByteLen(len),
                home: "r".into(),
                copies: vec![N1],
                from: None,
            })));
        }
    }

    /// Pushes an image made of `blobs`, as [`Fleet::push_blobs`] does.
    fn push_image_of(&self, blobs: &[Digest], len: u64) -> Digest {
        self.push_blobs(blobs, len);
        let of = |digest: &Digest| format!(r#"{{"mediaType":"a/b","digest":"{digest}","size":{len}}}"#);
        let (config, layer) = (of(&blobs[0]), of(&blobs[blobs.len() - 1]));
        let media_type = MediaType::OCI_MANIFEST;
        let manifest =
            format!(r#"{{"schemaVersion":2,"mediaType":"{media_type}","config":{config},"layers":[{layer}]}}"#);
        self.push_manifest(media_type, manifest)
    }

    /// Stores a blob on the first node.
    async fn store_blob(&self, bytes: Bytes) -> Digest {
        let digest = digest_of(&bytes);
        let mut writer = self.node(N1).blobs.begin(&digest, ByteLen(bytes.len() as u64)).await.unwrap();
        writer.write(bytes).await.unwrap();
        writer.publish().await.unwrap();
        digest
    }

    /// Pushes an image with one large blob and stalls its transfer to the other region partway. Returns the image, the
    /// blob and the receiving node.
    async fn push_and_stall(&self) -> (Digest, Digest, NodeId) {
        let stalled = self.hub.stall(MIDDLE);
        let blob = self.store_blob(content(1).repeat(LARGE / content(1).len()).into()).await;
        let image = self.push_image_of(&[blob], LARGE as u64);
        let (sender, receiver) =
            tokio::time::timeout(TEST_TIMEOUT, stalled).await.expect("the blob's transfer must start").unwrap();
        assert_eq!(sender, N1);
        (image, blob, receiver)
    }

    fn push_manifest(&self, media_type: &str, manifest: String) -> Digest {
        self.push_tagged(None, media_type, manifest)
    }

    fn push_tagged(&self, tag: Option<&str>, media_type: &str, manifest: String) -> Digest {
        let digest = digest_of(manifest.as_bytes());
        self.run(Op::PushImage(Box::new(PushImage {
            repository: name(),
            incarnation: self.view().tables().repository(&name()).unwrap().unwrap().incarnation,
            tag: tag.map(|tag| tag.parse().unwrap()),
            digest,
            media_type: MediaType(media_type.to_owned()),
            len: ByteLen(manifest.len() as u64),
            bytes: Some(manifest.into()),
        })));
        digest
    }

    /// Pushes an artifact with a blob of its own. Returns the digests of both.
    async fn push_artifact(&mut self, tag: Option<&str>, subject: Option<Digest>) -> (Digest, Digest) {
        let blob = self.add_cached_blobs(N1, 1).await[0];
        self.push_blobs(&[blob], LEN);
        let subject = subject.map(|digest| format!(r#","subject":{{"digest":"{digest}","size":1}}"#));
        let manifest = format!(r#"{{"config":{{"digest":"{blob}","size":{LEN}}}{}}}"#, subject.unwrap_or_default());
        (self.push_tagged(tag, MediaType::OCI_MANIFEST, manifest), blob)
    }

    /// Waits until the image's replication has the given state.
    async fn wait_for_state(&self, image: &Digest, state: ReplicationState) {
        let is = |view: &View| {
            let record = view.tables().replication(&name(), image, FAR_REGION).unwrap();
            record.is_some_and(|record| record.state == state)
        };
        self.until(is).await;
    }

    /// Waits until an attempt to replicate the image has failed.
    async fn wait_for_failed_attempt(&self, image: &Digest) {
        let tried = |view: &View| {
            let record = view.tables().replication(&name(), image, FAR_REGION).unwrap().unwrap();
            assert_eq!(record.state, ReplicationState::Waiting, "a failed attempt must leave the image waiting");
            record.attempts > 0
        };
        self.until(tried).await;
    }

    pub(super) async fn until(&self, is: impl FnMut(&View) -> bool) {
        let mut views = self.world().views.clone();
        tokio::time::timeout(TEST_TIMEOUT, views.wait_until(is))
            .await
            .expect("the state must meet the expected condition")
            .unwrap();
    }

    async fn assert_held_by_owners(&self, blobs: &[Digest]) {
        for blob in blobs {
            let view = self.view();
            let (owners, holders) =
                (view.cluster.map.owners(FAR_REGION, blob_key(blob), COPIES), self.holders(blob).await);
            assert!(owners.len() == 2 && owners.iter().all(|owner| holders.contains(&owner)), "{owners:?} {holders:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_image_is_complete_when_the_owners_of_the_region_hold_it() {
    let mut fleet = Fleet::of_two_regions(ByteLen::gib(1)).await;
    let (before, _) = fleet.push().await;
    fleet.replicate_all();
    let (image, blobs) = fleet.push().await;
    fleet.wait_for_state(&image, ReplicationState::Complete).await;
    fleet.assert_held_by_owners(&blobs).await;
    assert_eq!(fleet.view().tables().replication(&name(), &before, FAR_REGION).unwrap(), None);

    // An index is complete when its children are.
    let (child, blobs) = fleet.push().await;
    let media_type = MediaType::OCI_INDEX;
    let of = |digest: Digest| format!(r#"{{"mediaType":"{}","digest":"{digest}","size":1}}"#, MediaType::OCI_MANIFEST);
    let list = format!(r#"{{"schemaVersion":2,"mediaType":"{media_type}","manifests":[{}]}}"#, of(child));
    let list = fleet.push_manifest(media_type, list);
    fleet.wait_for_state(&list, ReplicationState::Complete).await;
    fleet.wait_for_state(&child, ReplicationState::Complete).await;
    fleet.assert_held_by_owners(&blobs).await;
    assert!(fleet.view().tables().waiting_regions().unwrap().is_empty());
    // Each of the four blobs was sent between the regions only once.
    let crossed = |node| {
        let metrics = fleet.node(node).metrics();
        let line = metrics.lines().find_map(|line| line.strip_prefix("flotilla_replication_bytes_total "));
        line.and_then(|bytes| bytes.parse::<u64>().ok()).unwrap_or_default()
    };
    assert_eq!(crossed(N11) + crossed(N12), 4 * LEN);
    fleet.assert_no_upstream_was_asked();
}

#[tokio::test(start_paused = true)]
async fn the_bandwidth_limit_applies_within_a_single_blob() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    fleet.set_bandwidth(ByteLen(LARGE as u64 / 10));
    let fleet = fleet.with_another_region(ByteLen::gib(1)).await;
    fleet.replicate_all();
    let blob = fleet.store_blob(content(1).repeat(LARGE / content(1).len()).into()).await;
    let began = tokio::time::Instant::now();
    let image = fleet.push_image_of(&[blob], LARGE as u64);
    fleet.wait_for_state(&image, ReplicationState::Complete).await;
    // One of the two nodes fetches the blob, with half of the region's bandwidth. Only the last, small piece is not
    // throttled.
    assert!(began.elapsed() >= Duration::from_secs(15), "{:?}", began.elapsed());
    fleet.assert_held_by_owners(&[blob]).await;
}

#[tokio::test(start_paused = true)]
async fn replicating_an_index_includes_children_pushed_before_the_rule() {
    let mut fleet = Fleet::of_two_regions(ByteLen::gib(1)).await;
    let (_, blobs) = fleet.push().await;
    let of = |media_type: &str, digest: &Digest, len: u64| {
        format!(r#"{{"mediaType":"{media_type}","digest":"{digest}","size":{len}}}"#)
    };
    let (layer, media_type) = (of("a/b", &blobs[0], LEN), MediaType::OCI_MANIFEST);
    let child = |n: usize| {
        let parts = format!(r#""config":{layer},"layers":[{layer}],"annotations":{{"n":"{n}"}}"#);
        fleet.push_manifest(media_type, format!(r#"{{"schemaVersion":2,"mediaType":"{media_type}",{parts}}}"#))
    };
    // Use one child more than a single operation can hold.
    let children: Vec<Digest> = (0..=MAX_REPLICATIONS).map(child).collect();
    fleet.replicate_all();
    let named: Vec<String> = children.iter().map(|child| of(media_type, child, 1)).collect();
    let (media_type, named) = (MediaType::OCI_INDEX, named.join(","));
    let list = format!(r#"{{"schemaVersion":2,"mediaType":"{media_type}","manifests":[{named}]}}"#);
    let list = fleet.push_manifest(media_type, list);
    fleet.wait_for_state(&list, ReplicationState::Complete).await;
    for child in &children {
        fleet.wait_for_state(child, ReplicationState::Complete).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_region_reports_the_failure_and_catches_up_when_it_has_room() {
    let mut fleet = Fleet::of_two_regions(ByteLen(LEN / 2)).await;
    fleet.replicate_all();
    let (image, blobs) = fleet.push().await;
    fleet.wait_for_state(&image, ReplicationState::Failed(ReplicationFailure::StorageFull)).await;
    for node in [N11, N12] {
        assert!(
            fleet.node(node).host.tasks.finish(Duration::from_secs(1)).await,
            "the replication job must not delay shutdown"
        );
        fleet.set_capacity(node, ByteLen::gib(1));
        fleet.restart(node).await;
    }
    fleet.advance_clock(Duration::from_secs(600));
    fleet.wait_for_state(&image, ReplicationState::Complete).await;
    fleet.assert_held_by_owners(&blobs).await;
}

#[tokio::test(start_paused = true)]
async fn missing_layers_are_reported_and_replicated_once_available() {
    let fleet = Fleet::of_two_regions(ByteLen::gib(1)).await;
    fleet.replicate_all();
    let bytes = content(1);
    let blob = digest_of(&bytes);
    let image = fleet.push_image_of(&[blob], LEN);
    fleet.wait_for_state(&image, ReplicationState::Failed(ReplicationFailure::LayersMissing)).await;
    fleet.store_blob(bytes).await;
    fleet.advance_clock(Duration::from_secs(60));
    fleet.wait_for_state(&image, ReplicationState::Complete).await;
    fleet.assert_held_by_owners(&[blob]).await;
}

/// Kills either the sender or the receiver in the middle of a blob.
#[tokio::test(start_paused = true)]
async fn a_transfer_resumes_after_its_sender_or_receiver_restarts() {
    for sender_dies in [true, false] {
        let mut fleet = Fleet::of_two_regions(ByteLen::gib(1)).await;
        fleet.replicate_all();
        let (image, blob, receiver) = fleet.push_and_stall().await;
        let dead = if sender_dies { N1 } else { receiver };
        fleet.kill(dead);
        fleet.wait_for_failed_attempt(&image).await;
        fleet.node(dead).host.tasks.finish(Duration::from_secs(1)).await;
        fleet.restart(dead).await;
        fleet.suspect(&[]);
        // Keep state time advancing: an attempt that was in flight may be recorded as failed after the first minute.
        let clock = async {
            loop {
                fleet.advance_clock(Duration::from_secs(60));
                tokio::time::sleep(Duration::from_secs(60)).await;
            }
        };
        tokio::select! {
            () = fleet.wait_for_state(&image, ReplicationState::Complete) => {}
            () = clock => {}
        }
        fleet.assert_held_by_owners(&[blob]).await;
        // Only the piece that was in flight may have been sent twice.
        let received = fleet.hub.received_bytes(receiver);
        assert!(received < LARGE + (1 << 20), "{received} of {LARGE} bytes came to {receiver}");
    }
}

#[tokio::test(start_paused = true)]
async fn deleting_the_rule_during_a_transfer_empties_the_queue() {
    let fleet = Fleet::of_two_regions(ByteLen::gib(1)).await;
    fleet.replicate_all();
    fleet.push_and_stall().await;
    fleet.drop_rules();
    fleet.until(|view| view.tables().waiting_regions().unwrap().is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn replication_is_retried_until_the_source_is_reachable() {
    let mut fleet = Fleet::of_two_regions(ByteLen::gib(1)).await;
    fleet.replicate_all();
    fleet.disconnect(N1);
    let (image, blobs) = fleet.push().await;
    fleet.wait_for_failed_attempt(&image).await;
    fleet.heal();
    fleet.advance_clock(Duration::from_secs(60));
    fleet.wait_for_state(&image, ReplicationState::Complete).await;
    fleet.assert_held_by_owners(&blobs).await;
}

#[tokio::test(start_paused = true)]
async fn a_backfill_replicates_images_pushed_before_the_rule() {
    let mut fleet = Fleet::of_two_regions(ByteLen::gib(1)).await;
    let (image, blobs) = fleet.push().await;
    fleet.replicate_all();
    fleet.run(Op::StartBackfill { region: FAR_REGION.into() });
    // The other repository that the rule covers has only cached blobs and no image.
    fleet.until(|view| view.tables().backfills().unwrap()[0].is_finished()).await;
    let backfill = fleet.view().tables().backfills().unwrap().remove(0);
    assert_eq!((backfill.status, backfill.completed), (BackfillStatus::Complete, 1));
    fleet.wait_for_state(&image, ReplicationState::Complete).await;
    fleet.assert_held_by_owners(&blobs).await;
}

#[tokio::test(start_paused = true)]
async fn deleting_the_rule_removes_failed_replications() {
    let mut fleet = Fleet::of_two_regions(ByteLen(LEN / 2)).await;
    fleet.replicate_all();
    let (image, _) = fleet.push().await;
    fleet.wait_for_state(&image, ReplicationState::Failed(ReplicationFailure::StorageFull)).await;
    fleet.drop_rules();
    fleet.until(|view| view.tables().replication(&name(), &image, FAR_REGION).unwrap().is_none()).await;
}

#[tokio::test(start_paused = true)]
async fn a_foreign_layer_is_replicated_once_it_is_uploaded() {
    let mut fleet = Fleet::of_two_regions(ByteLen::gib(1)).await;
    let (_, blobs) = fleet.push().await;
    let layer = fleet.store_blob(content(1_000)).await;
    fleet.replicate_all();
    let foreign = format!(r#"{{"digest":"{layer}","size":{LEN},"urls":["https://vendor.example.test/base"]}}"#);
    let manifest = format!(r#"{{"config":{{"digest":"{}","size":{LEN}}},"layers":[{foreign}]}}"#, blobs[0]);
    let image = fleet.push_manifest(MediaType::OCI_MANIFEST, manifest);
    fleet.wait_for_state(&image, ReplicationState::Complete).await;
    fleet.push_blobs(&[layer], LEN);
    fleet.wait_for_state(&image, ReplicationState::Complete).await;
    fleet.assert_held_by_owners(&[layer]).await;
}

#[tokio::test(start_paused = true)]
async fn signatures_older_than_the_rule_are_replicated_with_their_image() {
    for is_backfill in [false, true] {
        let mut fleet = Fleet::of_two_regions(ByteLen::gib(1)).await;
        let (child, _) = fleet.push().await;
        let index = format!(r#"{{"manifests":[{{"digest":"{child}","size":1}}]}}"#);
        let list = fleet.push_manifest(MediaType::OCI_INDEX, index.clone());
        let (referrer, of_child) = fleet.push_artifact(None, Some(child)).await;
        let (_, of_referrer) = fleet.push_artifact(None, Some(referrer)).await;
        let (_, by_tag) = fleet.push_artifact(Some(&format!("sha256-{}.sig", list.hex())), None).await;
        fleet.replicate_all();
        if is_backfill {
            fleet.run(Op::StartBackfill { region: FAR_REGION.into() });
        } else {
            fleet.push_tagged(Some("prod"), MediaType::OCI_INDEX, index);
        }
        let state = |view: &View| view.tables().replication_state(&name(), &list, FAR_REGION).unwrap();
        fleet.until(|view| state(view) == Some(ReplicationState::Complete)).await;
        fleet.assert_held_by_owners(&[of_child, of_referrer, by_tag]).await;
        let backfills = fleet.view().tables().backfills().unwrap();
        assert!(backfills.iter().all(|backfill| backfill.completed == 5), "{backfills:?}");
    }
}

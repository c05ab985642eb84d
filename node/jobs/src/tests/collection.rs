//! Tests that garbage collection deletes unreferenced blobs from every disk, and nothing else.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::{Digest, MediaType, Name};
use flotilla_registry::image::ImageId;
use flotilla_state::{MAX_LEVEL, MAX_LIFECYCLE_IMAGES, Op, Placement, PushBlob, PushImage, UNDELETE_WINDOW};
use flotilla_storage::{BlobLookup, UploadError};
use flotilla_transfer::BlobRequest;
use flotilla_upstream::Priority;

use super::{
    N1, N2, N3, TEST_TIMEOUT,
    fleet::{Fleet, LEN, content, digest_of},
    world::{GroupMember, World},
};
use crate::RepairConfig;

const MINUTE: Duration = Duration::from_secs(60);
/// The repositories that tests push to.
const BASE: &str = "own/base";
const APP: &str = "own/app";
/// The first seed for pushed content. Other blobs use seeds counting from 1.
const PUSHED: u64 = 1_000_000;

fn delete_repository(name: &str) -> Op {
    Op::DeleteRepository { name: name.parse().unwrap(), force: true }
}

impl Fleet {
    /// Starts a fleet of three nodes.
    async fn of_three() -> Self {
        let mut fleet = Self::founded(RepairConfig::default()).await;
        for node in [N2, N3] {
            fleet.join(node).await;
            fleet.wait_until_settled().await;
        }
        fleet
    }

    /// Runs the collection on each node in turn, starting with the leader.
    async fn collect(&self) {
        for node in [N1, N2, N3] {
            self.node(node).collection.run().await.unwrap();
        }
    }

    /// Starts a fleet of three nodes with the repositories for pushes.
    async fn for_pushes() -> Self {
        let fleet = Self::of_three().await;
        for name in [BASE, APP] {
            fleet.run(Op::CreateRepository { name: name.parse().unwrap(), settings: Box::default() });
        }
        fleet
    }

    /// Uploads a blob to the node `to`, which completes it but does not record it.
    pub(super) async fn upload(&self, to: NodeId, seed: u64) -> Result<Digest, UploadError> {
        let (bytes, blobs) = (content(seed), &self.node(to).blobs);
        let digest = digest_of(&bytes);
        let mut upload = blobs.upload(blobs.start_upload(Vec::new()).await?).await?;
        upload.write(bytes).await?;
        upload.publish(&digest).await?;
        Ok(digest)
    }

    /// Performs the rest of a push: makes a second copy and records the blob. Returns `false` if the client would have
    /// to upload it.
    async fn record(&self, on: NodeId, name: &str, digest: &Digest, from: Option<&str>) -> bool {
        let Ok(Some(copies)) = self.node(on).transfer.reach_write_quorum(digest, ByteLen(LEN)).await else {
            return false;
        };
        let (repository, incarnation) = self.repository(name);
        let push = PushBlob {
            repository,
            incarnation,
            digest: *digest,
            size: ByteLen(LEN),
            home: "r".into(),
            copies,
            from: from.map(|from| from.parse().unwrap()),
        };
        self.world().run(Op::PushBlob(Box::new(push))).is_ok()
    }

    fn repository(&self, name: &str) -> (Name, u64) {
        let name: Name = name.parse().unwrap();
        let held = self.view().tables().repository(&name).unwrap().expect("the repository must exist");
        (name, held.incarnation)
    }

    /// Returns the operation that pushes an image whose config is the blob `config`.
    fn image_of(&self, name: &str, config: &Digest) -> Op {
        self.image_with_layers(name, config, "")
    }

    /// Like [`Fleet::image_of`], with the descriptors of `layers` as JSON.
    fn image_with_layers(&self, name: &str, config: &Digest, layers: &str) -> Op {
        let kind = MediaType::OCI_MANIFEST;
        let config = format!(r#"{{"mediaType":"a/b","digest":"{config}","size":{LEN}}}"#);
        let bytes =
            Bytes::from(format!(r#"{{"schemaVersion":2,"mediaType":"{kind}","config":{config},"layers":[{layers}]}}"#));
        let (repository, incarnation) = self.repository(name);
        Op::PushImage(Box::new(PushImage {
            repository,
            incarnation,
            tag: None,
            digest: digest_of(&bytes),
            media_type: MediaType(kind.to_owned()),
            len: ByteLen(bytes.len() as u64),
            bytes: Some(bytes),
        }))
    }

    async fn is_stored(&self, digest: &Digest) -> bool {
        !self.holders(digest).await.is_empty()
    }

    fn is_known(&self, digest: &Digest) -> bool {
        self.view().tables().blob(digest).unwrap().is_some()
    }

    /// Advances time until the scheduled jobs have deleted the blobs and their records.
    async fn wait_until_collected(&self, digests: &[Digest]) {
        let gone = async {
            for digest in digests {
                while self.is_stored(digest).await || self.is_known(digest) {
                    self.advance_clock(MINUTE);
                    tokio::time::sleep(MINUTE).await;
                }
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, gone).await.expect("the blobs must be collected");
    }
}

#[tokio::test(start_paused = true)]
async fn unreferenced_blobs_are_deleted_from_every_disk_after_the_grace_period() {
    let mut fleet = Fleet::of_three().await;
    let mut blobs = fleet.add_cached_blobs(N1, 12).await;
    blobs.extend(fleet.add_durable_blobs(N2, 12).await);
    let (shared, own): (Vec<Digest>, Vec<Digest>) = blobs.iter().partition(|digest| digest.hash()[0] % 2 == 0);
    assert!(!shared.is_empty() && !own.is_empty());
    for digest in &shared {
        fleet.run(fleet.link("b", *digest, &[]));
    }
    fleet.run(delete_repository("hub/a"));
    fleet.advance_clock(MINUTE * 59);
    fleet.collect().await;
    for digest in &blobs {
        assert!(fleet.is_stored(digest).await && fleet.is_known(digest), "a blob must stay during the grace period");
    }
    fleet.advance_clock(MINUTE);
    fleet.wait_until_collected(&own).await;
    for digest in &shared {
        assert!(
            fleet.is_stored(digest).await && fleet.is_known(digest),
            "a blob that another repository links must stay"
        );
    }
    fleet.assert_no_upstream_was_asked();
}

#[tokio::test(start_paused = true)]
async fn open_and_recently_written_blobs_are_not_deleted() {
    let mut fleet = Fleet::of_three().await;
    let blobs = fleet.add_cached_blobs(N1, 3).await;
    let node = fleet.node(N1);
    let BlobLookup::Complete(reader) = node.blobs.find(&blobs[0]).await.unwrap() else {
        panic!("the node must store the blob")
    };
    fleet.run(delete_repository("hub/a"));
    fleet.advance_clock(MINUTE * 60);
    let hex = blobs[1].hex();
    let file = format!("/blobs/sealed/{}/sha256-{hex}", &hex[..2]);
    node.host.disk.set_modified(file.as_ref(), node.host.clock.now()).unwrap();
    fleet.collect().await;
    let held = async |digest| node.blobs.is_complete(digest).await.unwrap();
    assert_eq!([held(&blobs[0]).await, held(&blobs[1]).await, held(&blobs[2]).await], [true, true, false]);
    drop(reader);
    fleet.collect().await;
    assert!(!held(&blobs[0]).await);
}

#[tokio::test(start_paused = true)]
async fn a_returning_node_deletes_collected_blobs_instead_of_restoring_them() {
    let mut fleet = Fleet::of_three().await;
    let (cached, durable) = (fleet.add_cached_blobs(N3, 6).await, fleet.add_durable_blobs(N3, 6).await);
    fleet.disconnect(N3);
    fleet.run(delete_repository("hub/a"));
    fleet.advance_clock(MINUTE * 60);
    for node in [N1, N2, N1] {
        fleet.node(node).collection.run().await.unwrap();
    }
    for digest in &cached {
        assert!(!fleet.is_known(digest) && fleet.holders(digest).await == [N3]);
    }
    for digest in &durable {
        let record = fleet
            .view()
            .tables()
            .blob(digest)
            .unwrap()
            .expect("a durable blob's record must stay until its last copy is gone");
        assert!(record.condemned);
    }
    fleet.heal();
    for node in [N1, N2] {
        fleet.node(node).job.run_now();
    }
    fleet.wait_until_collected(&[cached, durable].concat()).await;
}

#[tokio::test(start_paused = true)]
async fn nothing_is_deleted_without_a_majority() {
    let mut fleet = Fleet::of_three().await;
    let blobs = fleet.add_cached_blobs(N2, 6).await;
    fleet.run(delete_repository("hub/a"));
    fleet.advance_clock(MINUTE * 60);
    fleet.set_quorum(false);
    let mut failures = 0;
    for node in [N1, N2, N3] {
        failures += usize::from(fleet.node(node).collection.run().await.is_err());
    }
    assert!(failures > 0, "a node that could not delete its copies must report that");
    for digest in &blobs {
        assert!(fleet.is_stored(digest).await);
    }
    fleet.set_quorum(true);
    fleet.wait_until_collected(&blobs).await;
}

#[tokio::test(start_paused = true)]
async fn a_blob_cached_without_a_majority_gets_time_to_be_recorded() {
    let fleet = Fleet::of_three().await;
    let walked_at = || fleet.node(N1).host.tasks.timetable().succeeded_at("disk_collection");
    let next_walk = async || {
        let before = walked_at();
        let walked = async {
            while walked_at() == before {
                fleet.advance_clock(MINUTE);
                tokio::time::sleep(MINUTE).await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, walked).await.expect("the disk must be walked");
    };
    next_walk().await;
    fleet.set_quorum(false);
    let (cached, abandoned) = (fleet.upload(N1, PUSHED).await.unwrap(), fleet.upload(N1, PUSHED + 1).await.unwrap());
    fleet.advance_clock(MINUTE * 60);
    fleet.advance_clock(MINUTE * 60);
    fleet.set_quorum(true);
    next_walk().await;
    assert!(fleet.is_stored(&cached).await, "the outage must not use up the grace period");
    fleet.run(fleet.link("a", cached, &[]));
    fleet.wait_until_collected(&[abandoned]).await;
    assert!(fleet.is_stored(&cached).await);
}

#[tokio::test(start_paused = true)]
async fn a_link_added_during_deletion_keeps_the_blob() {
    let mut fleet = Fleet::of_three().await;
    let blobs = fleet.add_cached_blobs(N1, 6).await;
    fleet.run(delete_repository("hub/a"));
    fleet.advance_clock(MINUTE * 60);
    // Link the blob again at the moment when its record is deleted and its file is hidden.
    fleet.run_at_next_barrier(fleet.link("b", blobs[0], &[]));
    fleet.collect().await;
    assert_eq!(fleet.holders(&blobs[0]).await, [N1]);
    fleet.wait_until_collected(&blobs[1..]).await;
    assert_eq!(fleet.holders(&blobs[0]).await.first(), Some(&N1));
}

#[tokio::test(start_paused = true)]
async fn a_non_owner_drops_a_durable_blob_once_all_owners_have_it() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    let blobs = fleet.add_durable_blobs(N1, 30).await;
    for node in (2..=5).map(NodeId) {
        fleet.join(node).await;
        fleet.wait_until_settled().await;
    }
    fleet.wait_for_placement(&blobs, &Placement::Placed).await;
    let (mut left, mut stays) = (0, 0);
    for digest in &blobs {
        let owners = fleet.durable_owners(digest);
        let leaves = async {
            while !fleet.holders(digest).await.iter().all(|holder| owners.contains(holder)) {
                tokio::time::sleep(MINUTE).await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, leaves).await.expect("nodes that do not own the blob must delete it");
        assert_eq!(fleet.holders(digest).await.len(), owners.len(), "every owner must keep its copy");
        if owners.contains(&N1) { stays += 1 } else { left += 1 }
    }
    assert!(left > 0 && stays > 0, "{left} {stays}");
    assert_eq!(fleet.node(N1).blobs.usage().used.0, stays * LEN);
}

/// When nodes return after a promotion, the ring has a single owner, which has every blob (invariant 7).
#[tokio::test(start_paused = true)]
async fn a_returning_node_keeps_its_blobs_until_it_is_on_the_ring() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    let blob = fleet.add_durable_blobs(N1, 1).await[0];
    fleet.admit("r", N2).await;
    assert_eq!(fleet.upload(N2, 1).await.unwrap(), blob);
    fleet.node(N2).collection.run().await.unwrap();
    assert_eq!(fleet.holders(&blob).await, [N1, N2]);
}

/// Returning nodes have new positions on the ring, or none yet (invariant 4).
#[tokio::test(start_paused = true)]
async fn a_pull_finds_a_durable_blob_on_a_node_outside_the_ring() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    fleet.admit("r", N2).await;
    let digest = fleet.upload(N2, PUSHED).await.unwrap();
    assert_eq!(fleet.holders(&digest).await, [N2], "only the returning node must have the blob");
    fleet.run(fleet.link("a", digest, &[N1]));
    assert!(fleet.view().tables().blob(&digest).unwrap().unwrap().is_durable());

    let wanted = BlobRequest {
        digest,
        len: Some(ByteLen(LEN)),
        origin: None,
        priority: Priority::default(),
        is_for_agent: false,
    };
    let mut body = fleet.node(N1).transfer.open(&wanted).await.unwrap().into_stream();
    let mut read = Vec::new();
    while let Some(chunk) = body.chunk().await {
        read.extend_from_slice(&chunk.unwrap());
    }
    assert!(content(PUSHED) == read, "the pull must return the blob's bytes");
    let ring: Vec<NodeId> = fleet.view().cluster.map.ring_members("r").iter().map(|node| node.id).collect();
    assert_eq!(ring, [N1], "the returning node must still be outside the ring");
}

/// The record is late if the second copy is slow, the leader changes, or the node is cut off after storing its copy.
#[tokio::test(start_paused = true)]
async fn the_copies_of_a_push_are_not_evicted_while_its_record_is_late() {
    let fleet = Fleet::for_pushes().await;
    let digest = fleet.upload(N1, PUSHED).await.unwrap();
    let mut copies = fleet.node(N1).transfer.reach_write_quorum(&digest, ByteLen(LEN)).await.unwrap().unwrap();
    copies.sort();
    let holders_after = async |delay| {
        tokio::time::sleep(delay).await;
        for node in &copies {
            let everything = flotilla_storage::EvictionRequest {
                goal: flotilla_storage::EvictionGoal::Everything,
                selection: None,
                is_dry_run: false,
                prefers_used_once: false,
                time_limit: MINUTE,
            };
            fleet.node(*node).blobs.evict(everything).await.unwrap();
        }
        fleet.holders(&digest).await
    };
    assert_eq!(holders_after(MINUTE).await, copies);
    assert_eq!(holders_after(MINUTE * 60).await, [], "an abandoned push must give up its room");
}

/// The pushes stop at different stages: after one copy, after two copies, and after recording the blob but before
/// responding.
#[tokio::test(start_paused = true)]
async fn blobs_of_interrupted_pushes_are_deleted_after_the_grace_period() {
    let mut fleet = Fleet::for_pushes().await;
    let alone = fleet.upload(N1, PUSHED).await.unwrap();
    let unrecorded = fleet.upload(N1, PUSHED + 1).await.unwrap();
    let copies = fleet.node(N1).transfer.reach_write_quorum(&unrecorded, ByteLen(LEN)).await.unwrap();
    assert_eq!(copies.map(|copies| copies.len()), Some(2));
    let unanswered = fleet.upload(N1, PUSHED + 2).await.unwrap();
    assert!(fleet.record(N1, APP, &unanswered, None).await);
    let named = fleet.upload(N1, PUSHED + 3).await.unwrap();
    assert!(fleet.record(N1, APP, &named, None).await);
    fleet.run(fleet.image_of(APP, &named));

    assert!(fleet.node(N1).host.tasks.finish(MINUTE).await);
    fleet.restart(N1).await;
    let left = [alone, unrecorded, unanswered];
    fleet.advance_clock(MINUTE * 59);
    fleet.collect().await;
    for digest in &left {
        assert!(fleet.is_stored(digest).await, "a blob must stay during the grace period");
    }
    fleet.advance_clock(MINUTE);
    fleet.wait_until_collected(&left).await;
    assert!(fleet.is_stored(&named).await && fleet.is_known(&named), "a blob that an image refers to must stay");
}

#[tokio::test(start_paused = true)]
async fn an_uploaded_foreign_layer_is_not_collected_before_or_after_the_upgrade() {
    for level in [10, MAX_LEVEL] {
        let fleet = Fleet::in_world(World::at_level(level), RepairConfig::default()).await;
        fleet.run(Op::CreateRepository { name: APP.parse().unwrap(), settings: Box::default() });
        let [config, layer, unused] = [0, 1, 2].map(|seed| digest_of(&content(PUSHED + seed)));
        for seed in 0..3 {
            let digest = fleet.upload(N1, PUSHED + seed).await.unwrap();
            assert!(fleet.record(N1, APP, &digest, None).await);
        }
        let foreign = format!(r#"{{"digest":"{layer}","size":{LEN},"urls":["https://vendor.example.test/base"]}}"#);
        fleet.run(fleet.image_with_layers(APP, &config, &foreign));
        fleet.wait_until_collected(&[unused]).await;
        let link = fleet.view().tables().link(&APP.parse().unwrap(), &layer).unwrap();
        assert!(link.is_some() && fleet.is_stored(&layer).await, "the layer was collected at level {level}");
    }
}

/// A blob whose push was acknowledged stays stored, at whichever stage of the collection the push arrives.
#[tokio::test(start_paused = true)]
async fn a_push_that_races_with_the_collection_keeps_its_blob() {
    let fleet = Fleet::for_pushes().await;
    for moment in 0..12 {
        let seed = PUSHED + moment;
        let digest = fleet.upload(N1, seed).await.unwrap();
        assert!(fleet.record(N1, BASE, &digest, None).await);
        // No manifest references the blob. On even rounds its link is now due for removal; on odd rounds its copies
        // are.
        fleet.advance_clock(MINUTE * 60);
        if moment % 2 == 1 {
            let links = vec![(BASE.parse().unwrap(), digest)];
            fleet.run(Op::UnlinkBlobs { links, older_than: Duration::ZERO });
            fleet.advance_clock(MINUTE * 60);
        }
        // Act like a client: try to mount the blob, otherwise upload it, and retry if the node was busy.
        let push = async {
            tokio::time::sleep(Duration::from_millis(5 * (moment / 2))).await;
            let mut is_kept = fleet.record(N2, APP, &digest, Some(BASE)).await;
            while !is_kept {
                is_kept = fleet.upload(N2, seed).await.is_ok() && fleet.record(N2, APP, &digest, None).await;
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        let push = async { tokio::time::timeout(TEST_TIMEOUT, push).await.expect("the push must succeed") };
        tokio::join!(fleet.collect(), push);
        fleet.collect().await;
        let record = fleet.view().tables().blob(&digest).unwrap().expect("the pushed blob must have a record");
        let holders = fleet.holders(&digest).await;
        assert!(!record.condemned && holders.len() >= 2, "moment {moment}: {record:?}, held by {holders:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_mass_deletion_expires_without_waiting_for_further_ticks() {
    let (fleet, name): (_, Name) = (Fleet::founded(RepairConfig::default()).await, APP.parse().unwrap());
    fleet.run(Op::CreateRepository { name: name.clone(), settings: Box::default() });
    fleet.replicate_all();
    let config = fleet.upload(N1, PUSHED).await.unwrap();
    assert!(fleet.record(N1, APP, &config, None).await);
    let push_and_delete = |spaces: usize| {
        fleet.run(fleet.image_with_layers(APP, &config, &" ".repeat(spaces)));
        let digest = Some(fleet.view().tables().images(&name, None, 1).unwrap()[0].digest);
        fleet.run(Op::DeleteImages { repository: name.clone(), images: vec![ImageId { digest, tag: None }] });
    };
    (1..=2 * MAX_LIFECYCLE_IMAGES + 1).for_each(push_and_delete);
    fleet.advance_clock(MINUTE * 60);
    push_and_delete(0);
    (1..UNDELETE_WINDOW.as_secs() / 3600).for_each(|_| fleet.advance_clock(MINUTE * 60));
    let restorable = || fleet.view().tables().deleted_images(&name, None, 1_000).unwrap().len();
    assert_eq!(restorable(), MAX_LIFECYCLE_IMAGES + 2, "one tick must remove only one batch");

    let group = Arc::new(GroupMember { node: N1, world: fleet.world().clone() });
    crate::spawn_expiry_job(&fleet.node(N1).host, group, fleet.world().views.clone());
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(restorable(), 1, "only the image that was deleted later must stay");
}

//! Images that rules want in another region. Nodes 11 and 12 are there.

use bytes::Bytes;
use flotilla_oci::{Digest, MediaType, Name};
use flotilla_registry::{
    ReplicationFailure,
    document::{Destination, DocumentId, Replication, ReplicationRule},
};
use flotilla_state::{BackfillStatus, Op, PushBlob, PushImage, REPLICATIONS_MAX, ReplicationState, View};
use flotilla_transfer::{COPIES, blob_key};

use super::{
    fleet::{FAR, content, digest_of},
    *,
};

const N11: NodeId = NodeId(11);
const N12: NodeId = NodeId(12);

/// Bytes of a blob that comes piece by piece, and a place behind some of them.
const LARGE: usize = 3_200_000;
const MIDDLE: usize = 2_500_000;

fn name() -> Name {
    "own/app".parse().unwrap()
}

impl Fleet {
    /// With a node here and two in the other region, each with so much room.
    async fn of_two_regions(room: ByteLen) -> Self {
        Self::founded(RepairConfig::default()).await.with_another_region(room).await
    }

    async fn with_another_region(mut self, room: ByteLen) -> Self {
        for node in [N11, N12] {
            self.room(node, room);
            self.join_in(FAR, node).await;
            self.settled().await;
        }
        self.run(Op::CreateRepository { name: name(), settings: Box::default() });
        self
    }

    /// No rule wants anything anywhere.
    fn drop_rules(&self) {
        let id = DocumentId::of::<Replication>("");
        let expect_revision = self.view().documents.record(&id).unwrap().revision;
        self.run(Op::DeleteDocument { id, expect_revision });
    }

    fn replicate_all(&self) {
        let destinations = vec![Destination { region: FAR.into(), account_id: "000000000000".into() }];
        let rule = ReplicationRule { destinations, prefixes: vec![], delete_replication: None };
        let document = Box::new(Replication { rules: vec![rule] }.into());
        self.run(Op::PutDocument { expect_revision: 0, document });
    }

    /// An image with two blobs, which the first node holds.
    async fn push(&mut self) -> (Digest, Vec<Digest>) {
        let blobs = self.blobs(N1, 2).await;
        (self.push_of(&blobs, LEN), blobs)
    }

    /// An image of these blobs, of `len` bytes each, of which it is said that the first node holds them.
    fn push_of(&self, blobs: &[Digest], len: u64) -> Digest {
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
        let of = |digest: &Digest| format!(r#"{{"mediaType":"a/b","digest":"{digest}","size":{len}}}"#);
        let (config, layer) = (of(&blobs[0]), of(&blobs[blobs.len() - 1]));
        let media_type = MediaType::OCI_MANIFEST;
        let manifest =
            format!(r#"{{"schemaVersion":2,"mediaType":"{media_type}","config":{config},"layers":[{layer}]}}"#);
        self.push_manifest(media_type, manifest)
    }

    /// Puts it on the disk of the first node.
    async fn hold(&self, bytes: Bytes) -> Digest {
        let digest = digest_of(&bytes);
        let mut writer = self.node(N1).blobs.begin(&digest, ByteLen(bytes.len() as u64)).await.unwrap();
        writer.write(bytes).await.unwrap();
        writer.publish().await.unwrap();
        digest
    }

    /// An image of one large blob, which has come to a node of the other region in part, and nothing more comes: image, blob,
    /// and that node.
    async fn push_half(&self) -> (Digest, Digest, NodeId) {
        let stalled = self.hub.stall(MIDDLE);
        let blob = self.hold(content(1).repeat(LARGE / content(1).len()).into()).await;
        let image = self.push_of(&[blob], LARGE as u64);
        let (sender, receiver) = tokio::time::timeout(AGES, stalled).await.expect("it is on its way").unwrap();
        assert_eq!(sender, N1);
        (image, blob, receiver)
    }

    fn push_manifest(&self, media_type: &str, manifest: String) -> Digest {
        let digest = digest_of(manifest.as_bytes());
        self.run(Op::PushImage(Box::new(PushImage {
            repository: name(),
            incarnation: self.view().tables().repository(&name()).unwrap().unwrap().incarnation,
            tag: None,
            digest,
            media_type: MediaType(media_type.to_owned()),
            len: ByteLen(manifest.len() as u64),
            bytes: Some(manifest.into()),
        })));
        digest
    }

    /// Waits until the image is so far.
    async fn is_there(&self, image: &Digest, state: ReplicationState) {
        let is = |view: &View| {
            let record = view.tables().replication(&name(), image, FAR).unwrap();
            record.is_some_and(|record| record.state == state)
        };
        self.until(is).await;
    }

    /// Waits until somebody has tried to bring the image, and could not.
    async fn is_tried(&self, image: &Digest) {
        let tried = |view: &View| {
            let record = view.tables().replication(&name(), image, FAR).unwrap().unwrap();
            assert_eq!(record.state, ReplicationState::Waiting, "nothing is wrong with it");
            record.attempts > 0
        };
        self.until(tried).await;
    }

    async fn until(&self, is: impl FnMut(&View) -> bool) {
        let mut views = self.world().views.clone();
        tokio::time::timeout(AGES, views.wait_until(is)).await.expect("it gets there").unwrap();
    }

    async fn assert_held_by_owners(&self, blobs: &[Digest]) {
        for blob in blobs {
            let view = self.view();
            let (owners, holders) = (view.cluster.map.owners(FAR, blob_key(blob), COPIES), self.holders(blob).await);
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
    fleet.is_there(&image, ReplicationState::Complete).await;
    fleet.assert_held_by_owners(&blobs).await;
    assert_eq!(fleet.view().tables().replication(&name(), &before, FAR).unwrap(), None);

    // A list is there when its children are.
    let (child, blobs) = fleet.push().await;
    let media_type = MediaType::OCI_INDEX;
    let of = |digest: Digest| format!(r#"{{"mediaType":"{}","digest":"{digest}","size":1}}"#, MediaType::OCI_MANIFEST);
    let list = format!(r#"{{"schemaVersion":2,"mediaType":"{media_type}","manifests":[{}]}}"#, of(child));
    let list = fleet.push_manifest(media_type, list);
    fleet.is_there(&list, ReplicationState::Complete).await;
    fleet.is_there(&child, ReplicationState::Complete).await;
    fleet.assert_held_by_owners(&blobs).await;
    assert!(fleet.view().tables().waiting_regions().unwrap().is_empty());
    // Each of the four blobs crossed once.
    let crossed = |node| {
        let metrics = fleet.node(node).metrics();
        let line = metrics.lines().find_map(|line| line.strip_prefix("flotilla_replication_bytes_total "));
        line.and_then(|bytes| bytes.parse::<u64>().ok()).unwrap_or_default()
    };
    assert_eq!(crossed(N11) + crossed(N12), 4 * LEN);
    fleet.assert_no_upstream_was_asked();
}

#[tokio::test(start_paused = true)]
async fn a_region_takes_no_more_than_its_bandwidth_within_a_blob_either() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    fleet.limit(ByteLen(LARGE as u64 / 10));
    let fleet = fleet.with_another_region(ByteLen::gib(1)).await;
    fleet.replicate_all();
    let blob = fleet.hold(content(1).repeat(LARGE / content(1).len()).into()).await;
    let began = tokio::time::Instant::now();
    let image = fleet.push_of(&[blob], LARGE as u64);
    fleet.is_there(&image, ReplicationState::Complete).await;
    // One of two nodes brings it, with half of the bandwidth; only the last piece, a small one, is not waited for.
    assert!(began.elapsed() >= Duration::from_secs(15), "{:?}", began.elapsed());
    fleet.assert_held_by_owners(&[blob]).await;
}

#[tokio::test(start_paused = true)]
async fn a_list_is_complete_with_all_that_it_names_though_they_came_before_the_rule() {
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
    // One more than a change takes at once.
    let children: Vec<Digest> = (0..=REPLICATIONS_MAX).map(child).collect();
    fleet.replicate_all();
    let named: Vec<String> = children.iter().map(|child| of(media_type, child, 1)).collect();
    let (media_type, named) = (MediaType::OCI_INDEX, named.join(","));
    let list = format!(r#"{{"schemaVersion":2,"mediaType":"{media_type}","manifests":[{named}]}}"#);
    let list = fleet.push_manifest(media_type, list);
    fleet.is_there(&list, ReplicationState::Complete).await;
    for child in &children {
        fleet.is_there(child, ReplicationState::Complete).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_region_says_so_and_catches_up_when_it_has_room() {
    let mut fleet = Fleet::of_two_regions(ByteLen(LEN / 2)).await;
    fleet.replicate_all();
    let (image, blobs) = fleet.push().await;
    fleet.is_there(&image, ReplicationState::Failed(ReplicationFailure::StorageFull)).await;
    for node in [N11, N12] {
        assert!(fleet.node(node).host.tasks.finish(Duration::from_secs(1)).await, "the job does not hold up the end");
        fleet.room(node, ByteLen::gib(1));
        fleet.restart(node).await;
    }
    fleet.pass(Duration::from_secs(600));
    fleet.is_there(&image, ReplicationState::Complete).await;
    fleet.assert_held_by_owners(&blobs).await;
}

#[tokio::test(start_paused = true)]
async fn what_no_node_has_is_told_and_comes_when_one_has_it() {
    let fleet = Fleet::of_two_regions(ByteLen::gib(1)).await;
    fleet.replicate_all();
    let bytes = content(1);
    let blob = digest_of(&bytes);
    let image = fleet.push_of(&[blob], LEN);
    fleet.is_there(&image, ReplicationState::Failed(ReplicationFailure::LayersMissing)).await;
    fleet.hold(bytes).await;
    fleet.pass(Duration::from_secs(60));
    fleet.is_there(&image, ReplicationState::Complete).await;
    fleet.assert_held_by_owners(&[blob]).await;
}

/// Killed in the middle of a blob: who sends it, or who takes it.
#[tokio::test(start_paused = true)]
async fn a_blob_goes_on_where_one_of_its_two_nodes_died() {
    for sender_dies in [true, false] {
        let mut fleet = Fleet::of_two_regions(ByteLen::gib(1)).await;
        fleet.replicate_all();
        let (image, blob, receiver) = fleet.push_half().await;
        let dead = if sender_dies { N1 } else { receiver };
        fleet.kill(dead);
        fleet.is_tried(&image).await;
        fleet.node(dead).host.tasks.finish(Duration::from_secs(1)).await;
        fleet.restart(dead).await;
        fleet.suspect(&[]);
        // State time has to go on: an attempt that was under way may be recorded as failed after the first minute.
        let clock = async {
            loop {
                fleet.pass(Duration::from_secs(60));
                tokio::time::sleep(Duration::from_secs(60)).await;
            }
        };
        tokio::select! {
            () = fleet.is_there(&image, ReplicationState::Complete) => {}
            () = clock => {}
        }
        fleet.assert_held_by_owners(&[blob]).await;
        // All but the piece that was under way came once.
        let received = fleet.hub.received_bytes(receiver);
        assert!(received < LARGE + (1 << 20), "{received} of {LARGE} bytes came to {receiver}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_rule_that_goes_in_the_middle_of_a_blob_leaves_nothing_that_waits() {
    let fleet = Fleet::of_two_regions(ByteLen::gib(1)).await;
    fleet.replicate_all();
    fleet.push_half().await;
    fleet.drop_rules();
    fleet.until(|view| view.tables().waiting_regions().unwrap().is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn who_cannot_be_reached_is_waited_for() {
    let mut fleet = Fleet::of_two_regions(ByteLen::gib(1)).await;
    fleet.replicate_all();
    fleet.cut(N1);
    let (image, blobs) = fleet.push().await;
    fleet.is_tried(&image).await;
    fleet.heal();
    fleet.pass(Duration::from_secs(60));
    fleet.is_there(&image, ReplicationState::Complete).await;
    fleet.assert_held_by_owners(&blobs).await;
}

#[tokio::test(start_paused = true)]
async fn what_came_before_a_rule_comes_by_a_backfill() {
    let mut fleet = Fleet::of_two_regions(ByteLen::gib(1)).await;
    let (image, blobs) = fleet.push().await;
    fleet.replicate_all();
    fleet.run(Op::StartBackfill { region: FAR.into() });
    // What the rule covers beside it is cached, and has no image.
    fleet.until(|view| view.tables().backfills().unwrap()[0].is_over()).await;
    let backfill = fleet.view().tables().backfills().unwrap().remove(0);
    assert_eq!((backfill.status, backfill.completed), (BackfillStatus::Complete, 1));
    fleet.is_there(&image, ReplicationState::Complete).await;
    fleet.assert_held_by_owners(&blobs).await;
}

#[tokio::test(start_paused = true)]
async fn without_its_rule_nothing_is_waited_for() {
    let mut fleet = Fleet::of_two_regions(ByteLen(LEN / 2)).await;
    fleet.replicate_all();
    let (image, _) = fleet.push().await;
    fleet.is_there(&image, ReplicationState::Failed(ReplicationFailure::StorageFull)).await;
    fleet.drop_rules();
    fleet.until(|view| view.tables().replication(&name(), &image, FAR).unwrap().is_none()).await;
}

//! What nobody needs any more goes, from every disk; nothing else does.

use std::time::Duration;

use bytes::Bytes;
use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::{Digest, MediaType, Name};
use flotilla_state::{Op, Placement, PushBlob, PushImage};
use flotilla_storage::{Found, UploadError};

use flotilla_transfer::Wanted;
use flotilla_upstream::Class;

use super::{
    AGES, N1, N2, N3,
    fleet::{Fleet, LEN, content, digest_of},
};
use crate::RepairConfig;

const MINUTE: Duration = Duration::from_secs(60);
/// Repositories for pushes.
const BASE: &str = "own/base";
const APP: &str = "own/app";
/// Of pushed content; others count from 1.
const PUSHED: u64 = 1_000_000;

fn without_repository(name: &str) -> Op {
    Op::DeleteRepository { name: name.parse().unwrap(), force: true }
}

impl Fleet {
    /// Of three nodes.
    async fn of_three() -> Self {
        let mut fleet = Self::founded(RepairConfig::default()).await;
        for node in [N2, N3] {
            fleet.join(node).await;
            fleet.settled().await;
        }
        fleet
    }

    /// One run after the other, the leader's first.
    async fn collect(&self) {
        for node in [N1, N2, N3] {
            self.node(node).collection.run().await.unwrap();
        }
    }

    /// With repositories for pushes.
    async fn for_pushes() -> Self {
        let fleet = Self::of_three().await;
        for name in [BASE, APP] {
            fleet.run(Op::CreateRepository { name: name.parse().unwrap(), settings: Box::default() });
        }
        fleet
    }

    /// Sends the bytes of a blob to the node, which seals them.
    async fn upload(&self, to: NodeId, seed: u64) -> Result<Digest, UploadError> {
        let (bytes, blobs) = (content(seed), &self.node(to).blobs);
        let digest = digest_of(&bytes);
        let mut upload = blobs.upload(blobs.start_upload().await?).await?;
        upload.write(bytes).await?;
        upload.publish(&digest).await?;
        Ok(digest)
    }

    /// What the node does next: a second copy, and the record. `false`: the client has to send the blob.
    async fn record(&self, on: NodeId, name: &str, digest: &Digest, from: Option<&str>) -> bool {
        let Ok(Some(copies)) = self.node(on).transfer.secure(digest, ByteLen(LEN)).await else { return false };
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
        let held = self.view().tables().repository(&name).unwrap().expect("it was created");
        (name, held.incarnation)
    }

    /// An image whose config is this blob.
    fn image_of(&self, name: &str, config: &Digest) -> Op {
        let kind = MediaType::OCI_MANIFEST;
        let config = format!(r#"{{"mediaType":"a/b","digest":"{config}","size":{LEN}}}"#);
        let bytes = Bytes::from(format!(r#"{{"schemaVersion":2,"mediaType":"{kind}","config":{config},"layers":[]}}"#));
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

    async fn is_held(&self, digest: &Digest) -> bool {
        !self.holders(digest).await.is_empty()
    }

    fn is_known(&self, digest: &Digest) -> bool {
        self.view().tables().blob(digest).unwrap().is_some()
    }

    /// By the jobs' own schedule.
    async fn gone(&self, digests: &[Digest]) {
        let gone = async {
            for digest in digests {
                while self.is_held(digest).await || self.is_known(digest) {
                    self.pass(MINUTE);
                    tokio::time::sleep(MINUTE).await;
                }
            }
        };
        tokio::time::timeout(AGES, gone).await.expect("it goes");
    }
}

#[tokio::test(start_paused = true)]
async fn what_nobody_refers_to_goes_from_every_disk_after_the_grace() {
    let mut fleet = Fleet::of_three().await;
    let mut blobs = fleet.blobs(N1, 12).await;
    blobs.extend(fleet.promised(N2, 12).await);
    let (shared, own): (Vec<Digest>, Vec<Digest>) = blobs.iter().partition(|digest| digest.hash()[0] % 2 == 0);
    assert!(!shared.is_empty() && !own.is_empty());
    for digest in &shared {
        fleet.run(fleet.link("b", *digest, &[]));
    }
    fleet.run(without_repository("hub/a"));
    fleet.pass(MINUTE * 59);
    fleet.collect().await;
    for digest in &blobs {
        assert!(fleet.is_held(digest).await && fleet.is_known(digest), "younger than the grace");
    }
    fleet.pass(MINUTE);
    fleet.gone(&own).await;
    for digest in &shared {
        assert!(fleet.is_held(digest).await && fleet.is_known(digest), "another repository has it");
    }
    fleet.assert_no_upstream_was_asked();
}

#[tokio::test(start_paused = true)]
async fn what_is_read_or_was_just_put_stays() {
    let mut fleet = Fleet::of_three().await;
    let blobs = fleet.blobs(N1, 3).await;
    let node = fleet.node(N1);
    let Found::Sealed(reader) = node.blobs.find(&blobs[0]).await.unwrap() else { panic!("it is held") };
    fleet.run(without_repository("hub/a"));
    fleet.pass(MINUTE * 60);
    let hex = blobs[1].hex();
    let file = format!("/blobs/sealed/{}/sha256-{hex}", &hex[..2]);
    node.host.disk.set_modified(file.as_ref(), node.host.clock.now()).unwrap();
    fleet.collect().await;
    let held = async |digest| node.blobs.is_sealed(digest).await.unwrap();
    assert_eq!([held(&blobs[0]).await, held(&blobs[1]).await, held(&blobs[2]).await], [true, true, false]);
    drop(reader);
    fleet.collect().await;
    assert!(!held(&blobs[0]).await);
}

#[tokio::test(start_paused = true)]
async fn who_was_away_removes_what_it_still_has_and_brings_nothing_back() {
    let mut fleet = Fleet::of_three().await;
    let (cached, promised) = (fleet.blobs(N3, 6).await, fleet.promised(N3, 6).await);
    fleet.cut(N3);
    fleet.run(without_repository("hub/a"));
    fleet.pass(MINUTE * 60);
    for node in [N1, N2, N1] {
        fleet.node(node).collection.run().await.unwrap();
    }
    for digest in &cached {
        assert!(!fleet.is_known(digest) && fleet.holders(digest).await == [N3]);
    }
    for digest in &promised {
        let record = fleet.view().tables().blob(digest).unwrap().expect("until its last copy is gone");
        assert!(record.condemned);
    }
    fleet.heal();
    for node in [N1, N2] {
        fleet.node(node).job.run_now();
    }
    fleet.gone(&[cached, promised].concat()).await;
}

#[tokio::test(start_paused = true)]
async fn without_a_majority_nothing_goes() {
    let mut fleet = Fleet::of_three().await;
    let blobs = fleet.blobs(N2, 6).await;
    fleet.run(without_repository("hub/a"));
    fleet.pass(MINUTE * 60);
    fleet.set_quorum(false);
    fleet.collect().await;
    for digest in &blobs {
        assert!(fleet.is_held(digest).await);
    }
    fleet.set_quorum(true);
    fleet.gone(&blobs).await;
}

#[tokio::test(start_paused = true)]
async fn a_link_that_comes_before_the_decision_wins() {
    let mut fleet = Fleet::of_three().await;
    let blobs = fleet.blobs(N1, 6).await;
    fleet.run(without_repository("hub/a"));
    fleet.pass(MINUTE * 60);
    // Its record is gone and its file hidden when somebody links it again.
    fleet.run_meanwhile(fleet.link("b", blobs[0], &[]));
    fleet.collect().await;
    assert_eq!(fleet.holders(&blobs[0]).await, [N1]);
    fleet.gone(&blobs[1..]).await;
    assert_eq!(fleet.holders(&blobs[0]).await.first(), Some(&N1));
}

#[tokio::test(start_paused = true)]
async fn what_was_promised_leaves_a_node_when_all_its_owners_have_it() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    let blobs = fleet.promised(N1, 30).await;
    for node in (2..=5).map(NodeId) {
        fleet.join(node).await;
        fleet.settled().await;
    }
    fleet.recorded(&blobs, &Placement::Placed).await;
    let (mut left, mut stays) = (0, 0);
    for digest in &blobs {
        let owners = fleet.keepers(digest);
        let leaves = async {
            while !fleet.holders(digest).await.iter().all(|holder| owners.contains(holder)) {
                tokio::time::sleep(MINUTE).await;
            }
        };
        tokio::time::timeout(AGES, leaves).await.expect("it leaves");
        assert_eq!(fleet.holders(digest).await.len(), owners.len(), "no owner lost it");
        if owners.contains(&N1) { stays += 1 } else { left += 1 }
    }
    assert!(left > 0 && stays > 0, "{left} {stays}");
    assert_eq!(fleet.node(N1).blobs.usage().used.0, stays * LEN);
}

/// As all that are left after a promotion come back: the ring has one owner then, which has everything (7).
#[tokio::test(start_paused = true)]
async fn a_node_that_comes_back_with_its_blobs_keeps_them_until_it_has_its_share() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    let blob = fleet.promised(N1, 1).await[0];
    fleet.admit("r", N2).await;
    assert_eq!(fleet.upload(N2, 1).await.unwrap(), blob);
    fleet.node(N2).collection.run().await.unwrap();
    assert_eq!(fleet.holders(&blob).await, [N1, N2]);
}

/// Nodes that come back have new places on the ring, or none yet (4).
#[tokio::test(start_paused = true)]
async fn a_pull_finds_what_was_promised_on_a_node_that_no_ring_names() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    fleet.admit("r", N2).await;
    let digest = fleet.upload(N2, PUSHED).await.unwrap();
    fleet.run(fleet.link("a", digest, &[N1]));
    let wanted = Wanted { digest, len: Some(ByteLen(LEN)), origin: None, class: Class::default() };
    fleet.node(N1).transfer.open(&wanted).await.map(drop).unwrap();
}

/// By how far each had come: one copy, a second one, the record of both without an answer.
#[tokio::test(start_paused = true)]
async fn what_pushes_left_whose_node_was_killed_goes_after_the_grace() {
    let mut fleet = Fleet::for_pushes().await;
    let alone = fleet.upload(N1, PUSHED).await.unwrap();
    let unrecorded = fleet.upload(N1, PUSHED + 1).await.unwrap();
    let copies = fleet.node(N1).transfer.secure(&unrecorded, ByteLen(LEN)).await.unwrap();
    assert_eq!(copies.map(|copies| copies.len()), Some(2));
    let unanswered = fleet.upload(N1, PUSHED + 2).await.unwrap();
    assert!(fleet.record(N1, APP, &unanswered, None).await);
    let named = fleet.upload(N1, PUSHED + 3).await.unwrap();
    assert!(fleet.record(N1, APP, &named, None).await);
    fleet.run(fleet.image_of(APP, &named));

    assert!(fleet.node(N1).host.tasks.finish(MINUTE).await);
    fleet.restart(N1).await;
    let left = [alone, unrecorded, unanswered];
    fleet.pass(MINUTE * 59);
    fleet.collect().await;
    for digest in &left {
        assert!(fleet.is_held(digest).await, "younger than the grace");
    }
    fleet.pass(MINUTE);
    fleet.gone(&left).await;
    assert!(fleet.is_held(&named).await && fleet.is_known(&named), "an image names it");
}

/// Whoever hears that his blob is kept finds it kept, whatever the collection was about to do with it.
#[tokio::test(start_paused = true)]
async fn a_push_that_meets_the_collection_has_its_blob() {
    let fleet = Fleet::for_pushes().await;
    for moment in 0..12 {
        let seed = PUSHED + moment;
        let digest = fleet.upload(N1, seed).await.unwrap();
        assert!(fleet.record(N1, BASE, &digest, None).await);
        // No manifest came: its link goes now, or went an hour ago and all its copies go now.
        fleet.pass(MINUTE * 60);
        if moment % 2 == 1 {
            let links = vec![(BASE.parse().unwrap(), digest)];
            fleet.run(Op::UnlinkBlobs { links, older_than: Duration::ZERO });
            fleet.pass(MINUTE * 60);
        }
        // As clients do it: mounted where that goes, else sent, and sent again when a node was busy.
        let push = async {
            tokio::time::sleep(Duration::from_millis(5 * (moment / 2))).await;
            let mut is_kept = fleet.record(N2, APP, &digest, Some(BASE)).await;
            while !is_kept {
                is_kept = fleet.upload(N2, seed).await.is_ok() && fleet.record(N2, APP, &digest, None).await;
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        let push = async { tokio::time::timeout(AGES, push).await.expect("it is pushed") };
        tokio::join!(fleet.collect(), push);
        fleet.collect().await;
        let record = fleet.view().tables().blob(&digest).unwrap().expect("a repository has it");
        let holders = fleet.holders(&digest).await;
        assert!(!record.condemned && holders.len() >= 2, "moment {moment}: {record:?}, held by {holders:?}");
    }
}

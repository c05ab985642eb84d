//! Tests the bucket as a holder of durable blobs.

mod deletion;
mod presence;
mod probes;
mod rot;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_admin::Integrity;
use flotilla_base::{ByteLen, ClusterId, Epoch, NodeId};
use flotilla_oci::Digest;
use flotilla_registry::{
    NodeState,
    kms::{KeyId, KeyManager, KeyState, KmsKey},
    repository::{Encryption, EncryptionKind, RepositorySettings},
};
use flotilla_runtime::BucketError;
use flotilla_service::{DataKeys, new_local_key};
use flotilla_state::{ObjectId, Op, Placement};
use flotilla_storage::Keyring;
use flotilla_transfer::{Availability, BlobRequest, TransferError, keep_lists};
use flotilla_upstream::Priority;
use tokio::time::{Instant, sleep};

use super::{
    N1, N2, N3,
    fleet::{FAR_REGION, Fleet, LEN, OBJECT_GRACE_HOURS, content, digest_of},
    world::World,
};
use crate::{RepairConfig, Scrub};

const HOUR: Duration = Duration::from_secs(3_600);
const URL: Option<&str> = Some("s3://test");

impl Fleet {
    async fn with_bucket(others: &[NodeId]) -> Self {
        let mut fleet = Self::with_bucket_url(World::new(), RepairConfig::default(), URL).await;
        for node in others {
            fleet.join(*node).await;
            fleet.wait_until_settled().await;
        }
        fleet
    }

    async fn wait_until(&self, what: &str, is_done: impl Fn() -> bool) {
        let deadline = Instant::now() + HOUR / 2;
        while !is_done() {
            assert!(Instant::now() < deadline, "timed out until {what}: {:?}", self.node(N1).transfer.bucket_report());
            sleep(Duration::from_millis(500)).await;
        }
    }

    async fn until_uploaded(&self, digests: &[Digest]) {
        let is_uploaded = |digest| {
            let view = self.view();
            view.has_current_object(digest, &view.tables().blob(digest).unwrap().unwrap())
        };
        self.wait_until("the blobs are uploaded", || digests.iter().all(is_uploaded)).await;
    }

    fn object_name(&self, digest: &Digest) -> String {
        self.view().tables().blob(digest).unwrap().unwrap().object().unwrap().id.name(digest)
    }

    fn object_names(&self) -> Vec<String> {
        self.bucket.objects().keys().filter(|name| name.starts_with("blobs/")).cloned().collect()
    }

    async fn remove_from_disks(&self, digests: &[Digest]) {
        // The copies that follow a push must have ended.
        sleep(Duration::from_secs(60)).await;
        for digest in digests {
            for node in self.holders(digest).await {
                self.node(node).blobs.remove(digest).await.unwrap();
            }
        }
    }

    async fn read(&self, node: NodeId, digest: &Digest) -> Result<Digest, String> {
        let (len, priority) = (Some(ByteLen(LEN)), Priority::Authenticated);
        let wanted = BlobRequest { digest: *digest, len, origin: None, priority, is_for_agent: false };
        let blob = self.node(node).transfer.open(&wanted).await.map_err(|error| error.to_string())?;
        let (mut body, mut bytes) = (blob.into_stream(), Vec::new());
        while let Some(chunk) = body.chunk().await {
            bytes.extend(chunk.map_err(|error| error.to_string())?);
        }
        Ok(digest_of(&bytes))
    }

    /// Lets both clocks advance by some hours, with a sweep in each.
    async fn pass_hours(&self, hours: u32) {
        for _ in 0..hours {
            self.advance_clock(HOUR);
            sleep(HOUR).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn disk_copies_become_a_cache_only_after_the_upload_and_a_rollout_reads_the_bucket_once() {
    let mut fleet = Fleet::with_bucket(&[N2, N3]).await;
    fleet.bucket.fail_with(Some(BucketError::Unavailable("down".into())));
    let blobs = fleet.add_durable_blobs(N1, 1).await;
    let report = || fleet.node(N1).transfer.bucket_report().unwrap();
    fleet.wait_until("the outage is reported", || report().error.is_some() && report().waiting.blobs == 1).await;
    assert_eq!(fleet.node(N1).may_evict(&blobs).await, [false]);

    fleet.bucket.fail_with(None);
    fleet.wait_until("the upload is reported", || report().error.is_none() && report().stored.blobs == 1).await;
    assert_eq!(fleet.node(N1).may_evict(&blobs).await, [true]);
    fleet.remove_from_disks(&blobs).await;
    let reads = futures_util::future::join_all([N1, N2, N3].map(|node| fleet.read(node, &blobs[0]))).await;
    assert!(reads.iter().all(|read| *read == Ok(blobs[0])), "{reads:?}");
    let has_read =
        |node, len| fleet.node(node).metrics().contains(&format!("flotilla_bucket_read_bytes_total {len}\n"));
    let counts = [0, LEN].map(|len| [N1, N2, N3].into_iter().filter(|node| has_read(*node, len)).count());
    assert_eq!(counts, [2, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_blob_that_only_the_bucket_has_is_mounted_drained_and_streamed_without_room() {
    let mut fleet = Fleet::with_bucket(&[N2, N3]).await;
    let blobs = fleet.add_durable_blobs(N1, 1).await;
    fleet.until_uploaded(&blobs).await;
    fleet.remove_from_disks(&blobs).await;
    let transfer = fleet.node(N2).transfer.clone();
    assert!(!transfer.is_missing_everywhere(&blobs[0]).await);
    assert_eq!(transfer.reach_write_quorum(&blobs[0], ByteLen(LEN)).await.unwrap(), Some(Vec::new()));
    fleet.set_state(N3, NodeState::Draining);
    fleet.wait_until_settled().await;
    assert!([N1, N2].iter().all(|node| fleet.node(*node).job.progress().load().lost_blobs == 0));

    for node in [N1, N2, N3] {
        fleet.node(node).host.tasks.begin_drain();
        fleet.set_capacity(node, ByteLen(LEN / 2));
        fleet.restart(node).await;
    }
    assert_eq!(fleet.read(N1, &blobs[0]).await, Ok(blobs[0]));
    fleet.bucket.fail_with(Some(BucketError::Unavailable("down".into())));
    assert_eq!(fleet.read(N1, &blobs[0]).await, Err("the bucket is unavailable: down".into()));
    sleep(Duration::from_secs(5)).await;
    let has_error = |node| fleet.node(node).transfer.bucket_report().unwrap().error.is_some();
    assert!(has_error(N1), "a failed read must show in the status before the next regular probe");
}

#[tokio::test(start_paused = true)]
async fn a_damaged_object_is_never_served_and_is_replaced_while_a_disk_has_the_blob() {
    let mut fleet = Fleet::with_bucket(&[]).await;
    let [on_disk, evicted]: [Digest; 2] = fleet.add_durable_blobs(N1, 2).await.try_into().unwrap();
    fleet.until_uploaded(&[on_disk, evicted]).await;
    fleet.remove_from_disks(&[evicted]).await;
    let [missing, rotten] = [on_disk, evicted].map(|digest| fleet.object_name(&digest));
    fleet.bucket.objects().remove(&missing);
    let intact = fleet.bucket.objects().insert(rotten.clone(), content(999)).unwrap();

    assert!(fleet.read(N1, &evicted).await.is_err());
    fleet.wait_until("the damage is recorded", || !fleet.view().is_in_bucket(&evicted)).await;
    assert!(fleet.node(N1).transfer.is_missing_everywhere(&evicted).await);
    fleet.pass_hours(2).await;
    assert_ne!(fleet.object_name(&on_disk), missing, "the sweep must notice a missing object");

    fleet.bucket.objects().insert(rotten, intact);
    fleet.until_uploaded(&[evicted]).await;
    assert_eq!(fleet.read(N1, &evicted).await, Ok(evicted));
}

#[tokio::test(start_paused = true)]
async fn the_sweep_deletes_only_what_nothing_needs() {
    let mut fleet = Fleet::with_bucket(&[N2]).await;
    let blobs = fleet.add_durable_blobs(N1, 2).await;
    fleet.until_uploaded(&blobs).await;
    let own = fleet.view().tables().blob(&blobs[0]).unwrap().unwrap().object().unwrap().id;
    let of_cluster = |id| ObjectId { cluster: ClusterId(id), epoch: Epoch(1), nonce: id, ..own }.name(&blobs[0]);
    let (backed_up, of_running, of_gone, foreign) =
        (own.name(&blobs[0]), of_cluster(50), of_cluster(51), "blobs/a.txt");
    let orphan = ObjectId { nonce: 1, ..own }.name(&blobs[1]);
    for name in [&of_running, &of_gone, foreign, &orphan] {
        fleet.bucket.objects().insert(name.to_owned(), Bytes::new());
    }
    keep_lists::write(&fleet.bucket, "keep/backup-1", [own.nonce]).await.unwrap();
    keep_lists::write(&fleet.bucket, &keep_lists::of_cluster(ClusterId(50), Epoch(1)), []).await.unwrap();
    let all = fleet.object_names();

    fleet.bucket.objects().insert("keep/backup-2".into(), Bytes::from_static(b"flotilla keep list 1\n"));
    fleet.pass_hours(2 + OBJECT_GRACE_HOURS).await;
    assert_eq!(fleet.object_names(), all, "a truncated keep list must prevent deletions");
    fleet.bucket.objects().remove("keep/backup-2");
    fleet.suspect(&[N2]);
    fleet.pass_hours(2 + OBJECT_GRACE_HOURS).await;
    assert_eq!(fleet.object_names(), all, "a node that is out of reach may have been promoted");
    fleet.suspect(&[]);
    fleet.pass_hours(1).await;
    assert_eq!(fleet.object_names(), all, "one sweep must not be enough");

    fleet.run(Op::DeleteRepository { name: "hub/a".parse().unwrap(), force: true });
    fleet.pass_hours(4 + OBJECT_GRACE_HOURS).await;
    let mut kept = vec![backed_up, of_running, foreign.to_owned()];
    kept.sort();
    assert_eq!(fleet.object_names(), kept);
    assert_eq!(fleet.node(N2).transfer.bucket_report().unwrap().other_clusters.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn turning_the_bucket_off_brings_every_blob_back_first() {
    for others in [&[][..], &[N2, N3]] {
        let (mut fleet, all) = (Fleet::with_bucket(others).await, [&[N1], others].concat());
        let blobs = fleet.add_durable_blobs(N1, 5).await;
        fleet.until_uploaded(&blobs).await;
        fleet.remove_from_disks(&blobs).await;
        fleet.bucket.fail_with(Some(BucketError::Unavailable("down".into())));
        fleet.bucket_url = None;
        for node in &all {
            fleet.node(*node).host.tasks.begin_drain();
            fleet.restart(*node).await;
        }
        sleep(Duration::from_secs(120)).await;
        let report = fleet.node(N1).transfer.bucket_report().unwrap();
        assert!(!report.is_on && report.stored.blobs == 5 && report.error.is_some(), "{report:?}");

        fleet.bucket.fail_with(None);
        fleet.wait_until("the bucket is forgotten", || fleet.node(N1).transfer.bucket_report().is_none()).await;
        fleet.wait_for_placement(&blobs, &Placement::Placed).await;
        for blob in &blobs {
            assert_eq!(fleet.holders(blob).await, all);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_region_that_does_not_ask_for_the_bucket_keeps_its_copies() {
    let mut fleet = Fleet::with_bucket(&[]).await;
    let blobs = fleet.add_durable_blobs(N1, 1).await;
    fleet.until_uploaded(&blobs).await;
    fleet.remove_from_disks(&blobs).await;
    fleet.bucket_url = None;
    fleet.join_in(FAR_REGION, N2).await;
    fleet.wait_until_settled().await;
    assert!(fleet.holders(&blobs[0]).await.contains(&N2));
    assert_eq!(fleet.node(N2).may_evict(&blobs).await, [false]);
    fleet.remove_from_disks(&blobs).await;
    assert_eq!(fleet.read(N2, &blobs[0]).await, Ok(blobs[0]));
    assert!(fleet.node(N2).metrics().contains("flotilla_bucket_read_bytes_total 0\n"), "it may have no access");
}

#[tokio::test(start_paused = true)]
async fn losing_the_region_that_uses_the_bucket_neither_turns_it_off_nor_fills_another() {
    let mut fleet = Fleet::with_bucket(&[N2]).await;
    let blobs = fleet.add_cached_blobs(N1, 3).await;
    for digest in &blobs {
        fleet.run(fleet.push_in("r", *digest, N1));
    }
    fleet.until_uploaded(&blobs).await;
    fleet.bucket_url = None;
    fleet.join_in(FAR_REGION, N3).await;
    fleet.wait_until_settled().await;
    fleet.remove_from_disks(&blobs).await;
    for node in [N1, N2] {
        fleet.kill(node);
        fleet.set_state(node, NodeState::Lost);
    }
    fleet.wait_until_settled().await;
    sleep(HOUR).await;
    let (report, survivor) = (fleet.node(N3).transfer.bucket_report().unwrap(), &fleet.node(N3).transfer);
    assert!(report.is_on && report.stored.blobs == 3 && report.error.is_none(), "{report:?}");
    assert!(!survivor.holds(&blobs[0]).await.unwrap());
    assert_eq!(fleet.read(N3, &blobs[0]).await, Ok(blobs[0]), "a pull must try the bucket itself");
}

#[tokio::test(start_paused = true)]
async fn a_scrub_reads_what_an_outage_has_hidden_as_soon_as_that_ends() {
    let mut fleet = Fleet::with_bucket(&[]).await;
    let blobs = fleet.add_durable_blobs(N1, 8).await;
    fleet.until_uploaded(&blobs).await;
    fleet.bucket.deny_reads(Some("blobs/"));
    let scrub = Scrub::start(fleet.node(N1).job.clone(), "/scrub.json".into()).await;
    let scrubbed = || fleet.node(N1).job.metrics.scrubbed_bytes.get();
    fleet.wait_until("the scrub has ended", || scrub.report().skipped > 0).await;
    sleep(HOUR / 4).await;
    assert_eq!((scrub.report().skipped, scrub.report().verified_at), (4, None), "the outage must use up no objects");

    fleet.bucket.deny_reads(None);
    fleet.wait_until("the scrub has read all objects", || scrub.report().verified_at.is_some()).await;
    assert_eq!((scrub.report().skipped, scrubbed()), (0, 8 * LEN), "the disk must be read only once");
}

#[tokio::test(start_paused = true)]
async fn a_bucket_that_lists_but_refuses_reads_counts_as_failing() {
    let mut fleet = Fleet::with_bucket(&[]).await;
    let blobs = fleet.add_durable_blobs(N1, 1).await;
    fleet.until_uploaded(&blobs).await;
    fleet.remove_from_disks(&blobs).await;
    let transfer = &fleet.node(N1).transfer;
    let is_failing = || transfer.bucket_report().unwrap().error.is_some();
    for (refused, is_pulled) in [("", false), ("blobs/", true)] {
        fleet.bucket.deny_reads(Some(refused));
        assert!(!is_pulled || fleet.read(N1, &blobs[0]).await.is_err());
        sleep(Duration::from_secs(120)).await;
        assert!(is_failing(), "reads of '{refused}' are refused");
        assert_eq!(transfer.availability(&blobs, Availability::Readable).await, [Availability::Unreadable]);
        fleet.bucket.deny_reads(None);
        fleet.wait_until("the bucket works again", || !is_failing()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_object_whose_record_is_void_rescues_a_blob_that_no_disk_has() {
    let mut fleet = Fleet::with_bucket(&[]).await;
    fleet.bucket.fail_with(Some(BucketError::Unavailable("down".into())));
    let blobs = fleet.add_durable_blobs(N1, 1).await;
    fleet.remove_from_disks(&blobs).await;
    let void = ObjectId { cluster: ClusterId(7), epoch: Epoch(0), began_at: fleet.view().meta.time, nonce: 1 };
    fleet.bucket.objects().insert(void.name(&blobs[0]), content(1));
    fleet.bucket.fail_with(None);
    fleet.until_uploaded(&blobs).await;
    assert_eq!(fleet.read(N1, &blobs[0]).await, Ok(blobs[0]));
    let unknown = fleet.node(N1).transfer.upload_object(&digest_of(b"x"), ByteLen(1)).await;
    assert!(matches!(unknown, Err(TransferError::NotFound(_))));
}

#[tokio::test(start_paused = true)]
async fn objects_follow_the_keys_of_their_blobs() {
    let mut fleet = Fleet::with_bucket(&[]).await;
    let (host, store) = (fleet.node(N1).host.clone(), fleet.node(N1).blobs.clone());
    let keyring = Arc::new(Keyring::open_or_create(&host, "/keyring".as_ref()).unwrap());
    let keys = DataKeys::start(&host, fleet.world().views.clone(), keyring.clone(), &store, None);
    keys.keep_copies(&host, "/blobs/keys".into(), Vec::new()).await;
    let doomed = KeyState::PendingDeletion { at: host.clock.now().plus(HOUR) };
    for (id, manager, state, repository) in [
        (0, KeyManager::Cluster, KeyState::Enabled, None),
        (1, KeyManager::Customer, doomed, Some("hub/a")),
        (2, KeyManager::Customer, KeyState::Enabled, Some("hub/b")),
    ] {
        let key = KmsKey { state, ..new_local_key(&host, &keyring, KeyId(id), manager) };
        fleet.run(Op::PutDocument { expect_revision: 0, document: Box::new(key.into()) });
        let encryption = Encryption { kind: EncryptionKind::Key { id: KeyId(id), is_dsse: false }, kms_key: None };
        let settings = Box::new(RepositorySettings { encryption, ..RepositorySettings::default() });
        if let Some(name) = repository {
            fleet.run(Op::CreateRepository { name: name.parse().unwrap(), settings });
        }
    }
    let [own, shared]: [Digest; 2] = fleet.add_durable_blobs(N1, 2).await.try_into().unwrap();
    fleet.until_uploaded(&[own, shared]).await;
    let stored = fleet.bucket.objects()[&fleet.object_name(&own)].clone();
    let plain = content(1);
    assert!(!stored.windows(16).any(|window| *window == plain[..16]));
    fleet.remove_from_disks(&[own, shared]).await;

    fleet.run(fleet.link("b", shared, &[]));
    fleet.until_uploaded(&[shared]).await;
    fleet.pass_hours(3 + OBJECT_GRACE_HOURS).await;
    assert_eq!(fleet.object_names(), [fleet.object_name(&shared)], "a deleted key must take its objects with it");
    fleet.remove_from_disks(&[shared]).await;
    assert_eq!(fleet.read(N1, &shared).await, Ok(shared));
}

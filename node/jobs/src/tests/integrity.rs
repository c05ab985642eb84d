//! Tests of damaged copies: the scrub finds them, and no node deletes a good copy while the others are damaged.

use std::{path::PathBuf, sync::Arc};

use flotilla_admin::Integrity;
use flotilla_oci::Digest;
use flotilla_transfer::{Removal, RemovalBarrier};
use tokio::time::{Instant, sleep, timeout};

use super::{fleet::FAR_REGION, *};
use crate::Scrub;

const N4: NodeId = NodeId(4);

/// A barrier that always succeeds. All test nodes share one state, so each is always up to date.
struct OpenBarrier;

impl RemovalBarrier for OpenBarrier {
    fn pass(&self) -> std::pin::Pin<Box<dyn Future<Output = bool> + Send + '_>> {
        Box::pin(async { true })
    }
}

/// A barrier that succeeds after a second.
struct SlowBarrier;

impl RemovalBarrier for SlowBarrier {
    fn pass(&self) -> std::pin::Pin<Box<dyn Future<Output = bool> + Send + '_>> {
        Box::pin(async {
            sleep(Duration::from_secs(1)).await;
            true
        })
    }
}

fn sealed_path(digest: &Digest) -> PathBuf {
    format!("/blobs/sealed/{}/sha256-{}", &digest.hex()[..2], digest.hex()).into()
}

pub(super) async fn until(what: &str, holds: impl AsyncFn() -> bool) {
    let wait = async {
        while !holds().await {
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(Duration::from_secs(60), wait).await.expect(what);
}

impl Fleet {
    fn flip_byte(&self, node: NodeId, digest: &Digest) {
        let (file, mut byte) = (self.node(node).host.disk.open(&sealed_path(digest)).unwrap(), [0]);
        file.read_at(7, &mut byte).unwrap();
        file.write_at(7, &[!byte[0]]).unwrap();
    }

    /// Checks the file directly, so that the node does not learn of any damage.
    fn is_intact(&self, node: NodeId, digest: &Digest) -> bool {
        let bytes = flotilla_runtime::read_file(&*self.node(node).host.disk, &sealed_path(digest), LEN).unwrap();
        bytes.is_some_and(|bytes| fleet::digest_of(&bytes) == *digest)
    }

    async fn scrub(&self, node: NodeId) -> Arc<Scrub> {
        Scrub::start(self.node(node).job.clone(), "/scrub.json".into()).await
    }

    pub(super) async fn with_nodes(nodes: &[(&str, NodeId)]) -> Self {
        let mut fleet = Self::founded(RepairConfig::default()).await;
        for (region, node) in nodes {
            fleet.join_in(region, *node).await;
            fleet.wait_until_settled().await;
        }
        fleet
    }

    /// Starts a fleet with a pushed blob that N1 and N2 own. N3, in another region, has an extra copy.
    async fn with_a_far_copy() -> (Self, Digest) {
        let mut fleet = Self::with_nodes(&[("r", N2), (FAR_REGION, N3)]).await;
        let digest = fleet.add_cached_blobs(N3, 1).await[0];
        fleet.node(N1).transfer.replicate(&digest, ByteLen(LEN), &[N3]).await.unwrap();
        fleet.run(fleet.push_in("r", digest, N1));
        until("the second owner must get a copy", async || fleet.is_intact(N2, &digest)).await;
        [N1, N2].iter().for_each(|node| fleet.node(*node).job.run_now());
        fleet.wait_for_placement(&[digest], &Placement::Placed).await;
        (fleet, digest)
    }
}

#[tokio::test(start_paused = true)]
async fn a_scrub_is_throttled_resumes_after_a_restart_and_repeats_periodically() {
    // A scheduled scrub then reads one blob per second, because small files count as 128 KiB.
    let config = RepairConfig { scrub_bytes_per_second: ByteLen::mib(2), ..RepairConfig::default() };
    let (period, mut fleet) = (Duration::from_secs(config.scrub_every_seconds), Fleet::founded(config).await);
    let mut blobs = fleet.add_cached_blobs(N1, 40).await;
    blobs.sort_unstable();
    let (scrub, begun) = (fleet.scrub(N1).await, Instant::now());
    until("the scrub must read half of the blobs", async || {
        scrub.report().scrub.is_some_and(|scrub| scrub.bytes_read >= 20 * LEN)
    })
    .await;
    assert!(begun.elapsed() > Duration::from_secs(15), "{:?}", begun.elapsed());
    assert!(fleet.node(N1).host.tasks.finish(Duration::from_secs(10)).await);

    [0, 39].iter().for_each(|number| fleet.flip_byte(N1, &blobs[*number]));
    fleet.restart(N1).await;
    let scrub = fleet.scrub(N1).await;
    until("the scrub ends", async || scrub.report().verified_at.is_some()).await;
    let report = scrub.report();
    assert_eq!(
        (report.damaged, report.blobs[0].digest),
        (1, blobs[39]),
        "the resumed scrub must not read the first half again"
    );

    let hour = Duration::from_secs(3_600);
    (1..period.as_secs() / 3_600).for_each(|_| fleet.advance_clock(hour));
    sleep(2 * hour).await;
    assert_eq!(scrub.report().damaged, 1);
    fleet.advance_clock(hour);
    sleep(2 * hour).await;
    assert_eq!(scrub.report().damaged, 2);
}

#[tokio::test(start_paused = true)]
async fn a_missing_file_is_replaced_within_one_repair_round() {
    let mut fleet = Fleet::with_nodes(&[("r", N2), ("r", N3)]).await;
    let digest = fleet.add_durable_blobs(N1, 1).await[0];
    until("three nodes must have a copy", async || fleet.holders(&digest).await.len() == 3).await;
    sleep(Duration::from_secs(60)).await;
    fleet.node(N2).host.disk.remove(&sealed_path(&digest)).unwrap();
    sleep(Duration::from_secs(RepairConfig::default().every_seconds)).await;
    assert!(fleet.is_intact(N2, &digest));
    assert!(fleet.node(N2).metrics().contains("flotilla_blobs_repaired_total 1"));
}

#[tokio::test(start_paused = true)]
async fn a_non_owner_removes_its_copy_only_once_the_owners_copies_are_intact() {
    let mut fleet = Fleet::with_nodes(&[("r", N2), ("r", N3), ("r", N4)]).await;
    // Let the collection that follows a settled ring finish. The next one is ten minutes away, so it cannot interfere.
    sleep(Duration::from_secs(60)).await;
    let blobs = fleet.add_durable_blobs(N1, 20).await;
    let digest = *blobs
        .iter()
        .find(|digest| !fleet.durable_owners(digest).contains(&N1))
        .expect("some blob must have only other owners");
    let owners = fleet.durable_owners(&digest);
    until("every owner must have an intact copy", async || owners.iter().all(|node| fleet.is_intact(*node, &digest)))
        .await;
    owners.iter().for_each(|node| fleet.node(*node).job.run_now());
    fleet.wait_for_placement(&[digest], &Placement::Placed).await;
    owners.iter().for_each(|node| fleet.flip_byte(*node, &digest));

    let remove = async || fleet.node(N1).transfer.remove_local(&[digest], &OpenBarrier).await;
    assert_eq!(remove().await, [Removal::Unconfirmed]);
    until("the owners' copies must be repaired", async || owners.iter().all(|node| fleet.is_intact(*node, &digest)))
        .await;
    until("the edge copy must be removed", async || remove().await == [Removal::Removed]).await;
}

/// A walk lists an upload that has no record yet, and the push may end before the walk does.
#[tokio::test(start_paused = true)]
async fn a_blob_that_was_recorded_after_its_listing_stays_readable_during_the_removal() {
    let mut fleet = Fleet::with_nodes(&[]).await;
    let listed = fleet.add_durable_blobs(N1, 1).await;
    sleep(Duration::from_secs(10)).await;
    let transfer = &fleet.node(N1).transfer;
    let (removed, opened) = tokio::join!(biased; transfer.remove_local(&listed, &SlowBarrier), async {
        sleep(Duration::from_millis(500)).await;
        transfer.open_local(&listed[0]).await.unwrap()
    });
    assert_eq!((removed, opened.is_some()), (vec![Removal::Needed], true));
}

#[tokio::test(start_paused = true)]
async fn a_copy_of_a_pushed_blob_is_not_evicted_while_the_owners_copies_are_damaged() {
    let (fleet, digest) = Fleet::with_a_far_copy().await;
    [N1, N2].iter().for_each(|node| fleet.flip_byte(*node, &digest));
    assert_eq!(fleet.node(N3).may_evict(&[digest]).await, [false]);
    until("the owners' copies must be repaired", async || [N1, N2].iter().all(|node| fleet.is_intact(*node, &digest)))
        .await;
    until("the edge copy must become evictable", async || fleet.node(N3).may_evict(&[digest]).await == [true]).await;
}

#[tokio::test(start_paused = true)]
async fn blobs_that_all_nodes_misread_for_a_while_come_back_by_themselves() {
    for others in [&[][..], &[("r", N2), ("r", N3)]] {
        let mut fleet = Fleet::with_nodes(others).await;
        let blobs = fleet.add_durable_blobs(N1, 12).await;
        let nodes = &[N1, N2, N3][..=others.len()];
        let copies = || nodes.iter().flat_map(|node| blobs.iter().map(move |digest| (*node, digest)));
        until("every node has all blobs", async || copies().all(|(node, digest)| fleet.is_intact(node, digest))).await;
        // An open file follows its move to the quarantine.
        let open = |(node, digest)| fleet.node(node).host.disk.open(&sealed_path(digest)).unwrap();
        let files: Vec<_> = copies().map(open).collect();
        let flip_all = || {
            for file in &files {
                let mut byte = [0];
                file.read_at(7, &mut byte).unwrap();
                file.write_at(7, &[!byte[0]]).unwrap();
            }
        };
        let all_report = |count: usize| {
            let line = format!("flotilla_blobs_unrecoverable {count}\n");
            nodes.iter().all(|node| fleet.node(*node).metrics().contains(&line))
        };
        flip_all();
        for (node, digest) in copies() {
            assert!(!fleet.node(node).blobs.verify(digest).await.unwrap());
        }
        until("every node reports the loss", async || all_report(blobs.len())).await;
        flip_all();
        until("every copy is back", async || copies().all(|(node, digest)| fleet.is_intact(node, digest))).await;
        until("no node reports a loss", async || all_report(0)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_scrub_reports_no_loss_of_a_blob_that_was_stored_again() {
    let mut fleet = Fleet::with_nodes(&[]).await;
    let digest = fleet.add_durable_blobs(N1, 1).await[0];
    let node = fleet.node(N1);
    let bytes = flotilla_runtime::read_file(&*node.host.disk, &sealed_path(&digest), LEN).unwrap().unwrap();
    fleet.flip_byte(N1, &digest);
    let scrub = fleet.scrub(N1).await;
    sleep(Duration::from_secs(300)).await;
    assert_eq!(scrub.report().unrecoverable, 1);

    let mut writer = node.blobs.begin(&digest, ByteLen(LEN)).await.unwrap();
    writer.write(bytes.into()).await.unwrap();
    writer.publish().await.unwrap();
    scrub.start_scrub();
    until("the scrub ends", async || scrub.report().scrub.is_none()).await;
    assert_eq!(scrub.report().unrecoverable, 0);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_waits_for_a_second_copy_starts_its_repair() {
    let mut fleet = Fleet::with_nodes(&[("r", N2)]).await;
    let digest = fleet.add_durable_blobs(N1, 1).await[0];
    until("the second owner must get a copy", async || fleet.is_intact(N2, &digest)).await;
    sleep(Duration::from_secs(60)).await;
    fleet.node(N2).blobs.remove(&digest).await.unwrap();
    sleep(Duration::from_secs(60)).await;
    assert!(!fleet.is_intact(N2, &digest), "no run is due");
    timeout(Duration::from_secs(10), fleet.node(N2).watch_second_copies()).await.unwrap();
    assert!(fleet.is_intact(N2, &digest));
}

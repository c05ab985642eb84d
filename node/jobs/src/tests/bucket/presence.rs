//! Tests that nothing relies on an object that has gone since the last probe.

use super::*;

impl Fleet {
    /// Returns blobs that are uploaded, and old enough to be evicted.
    async fn add_evictable_blobs(&mut self, node: NodeId, count: u64) -> Vec<Digest> {
        let blobs = self.add_durable_blobs(node, count).await;
        self.until_uploaded(&blobs).await;
        self.advance_clock(Duration::from_secs(130));
        sleep(Duration::from_secs(130)).await;
        blobs
    }
}

#[tokio::test(start_paused = true)]
async fn an_object_that_is_missing_or_refused_keeps_only_its_own_blob_on_the_disk() {
    for (at, is_refused) in [(0, false), (1, false), (2, false), (1, true)] {
        let mut fleet = Fleet::with_bucket(&[]).await;
        let blobs = fleet.add_evictable_blobs(N1, 3).await;
        let name = fleet.object_name(&blobs[at]);
        if is_refused {
            fleet.bucket.deny_reads(Some(&name));
        } else {
            fleet.bucket.objects().remove(&name);
        }
        fleet.evict_all(N1).await;
        assert_eq!(fleet.holders(&blobs[at]).await, [N1]);
        let later = fleet.add_evictable_blobs(N1, 1).await;
        fleet.evict_all(N1).await;
        assert_eq!(fleet.holders(&later[0]).await, []);
        assert_eq!(fleet.read(N1, &blobs[at]).await, Ok(blobs[at]));
    }
}

#[tokio::test(start_paused = true)]
async fn a_fill_of_a_full_disk_takes_room_only_from_blobs_that_the_bucket_has() {
    for is_emptied in [false, true] {
        let mut fleet = Fleet::with_bucket(&[]).await;
        fleet.node(N1).host.tasks.begin_drain();
        fleet.set_capacity(N1, ByteLen(3 * LEN));
        fleet.restart(N1).await;
        fleet.add_evictable_blobs(N1, 2).await;
        fleet.bucket.objects().retain(|_, _| !is_emptied);
        let blobs = &fleet.node(N1).blobs;
        let fill = blobs.begin(&digest_of(b"new"), ByteLen(2 * LEN)).await;
        assert_eq!((fill.is_ok(), blobs.usage().blobs), if is_emptied { (false, 2) } else { (true, 1) });
    }
}

#[tokio::test(start_paused = true)]
async fn a_push_cannot_skip_a_blob_whose_object_has_gone() {
    let mut fleet = Fleet::with_bucket(&[N2]).await;
    let blobs = fleet.add_evictable_blobs(N1, 2).await;
    fleet.remove_from_disks(&blobs).await;
    fleet.bucket.objects().remove(&fleet.object_name(&blobs[0]));
    let found = fleet.node(N2).transfer.availability(&blobs, Availability::RedundantHere).await;
    assert_eq!(found, [Availability::Unreadable, Availability::RedundantHere]);
}

#[tokio::test(start_paused = true)]
async fn a_drain_waits_while_neither_the_bucket_nor_another_disk_can_take_its_blobs() {
    let mut fleet = Fleet::with_bucket(&[N2]).await;
    let blobs = fleet.add_evictable_blobs(N2, 2).await;
    fleet.evict_all(N1).await;
    fleet.node(N1).host.tasks.begin_drain();
    fleet.set_capacity(N1, ByteLen(LEN / 2));
    fleet.restart(N1).await;
    fleet.bucket.fail_with(Some(BucketError::Unavailable("it does not exist".into())));
    fleet.set_state(N2, NodeState::Draining);
    let is_drained = || fleet.view().cluster.has_handed_over(fleet.view().cluster.get(N2).unwrap());
    sleep(HOUR / 4).await;
    assert_eq!((fleet.holders(&blobs[0]).await, is_drained()), (vec![N2], false));
    fleet.bucket.fail_with(None);
    fleet.wait_until("the node is drained", is_drained).await;
}

#[tokio::test(start_paused = true)]
async fn a_new_node_takes_a_second_copy_unless_the_bucket_delivers_the_object() {
    for (is_lost, has_room) in [(false, false), (true, false), (true, true)] {
        let mut fleet = Fleet::with_bucket(&[N2]).await;
        let blobs = fleet.add_evictable_blobs(N1, 3).await;
        fleet.node(N2).host.tasks.begin_drain();
        for digest in &blobs {
            fleet.node(N2).blobs.remove(digest).await.unwrap();
        }
        fleet.set_capacity(N2, ByteLen(if has_room { 100 * LEN } else { LEN / 2 }));
        fleet.restart(N2).await;
        if is_lost {
            fleet.bucket.fail_with(Some(BucketError::Unavailable("it does not exist".into())));
        }
        assert_eq!(fleet.node(N2).waits_for_copies().await, is_lost && !has_room, "{:?}", (is_lost, has_room));
        assert_eq!(fleet.holders(&blobs[1]).await.len(), 1 + usize::from(has_room));
    }
}

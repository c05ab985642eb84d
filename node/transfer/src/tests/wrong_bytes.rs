//! Tests how often an upstream is asked again after it has sent wrong bytes.

use std::{sync::atomic::Ordering, time::Duration};

use flotilla_base::ByteLen;
use tokio::time::sleep;

use super::{
    fake::{Reply, blob_of, read_all},
    fleet::{Fleet, Node},
    wanted,
};
use crate::{Blob, BlobRequest};

async fn is_pulled(node: &Node, wanted: &BlobRequest) -> bool {
    match node.transfer.open(wanted).await {
        Ok(Blob::Local(reader)) => read_all(reader).await.is_ok(),
        _ => false,
    }
}

#[tokio::test(start_paused = true)]
async fn wrong_bytes_once_fail_at_most_one_pull_on_any_node() {
    // The second wrong answer has another length.
    for (wrong_len, through) in [(1_000, 0), (1_000, 2), (999, 0), (999, 2)] {
        let (fleet, bytes) = (Fleet::new(3).await, blob_of(1, 1_000));
        let wanted = BlobRequest { len: Some(ByteLen(1_000)), ..wanted(&bytes, "a") };
        fleet.fetch.trust("a");
        fleet.fetch.script("a", [Reply::body(&blob_of(2, wrong_len)), Reply::body(&bytes)]);
        let node = fleet.node(fleet.candidates(&wanted.digest)[through]);
        is_pulled(node, &wanted).await;
        sleep(Duration::from_millis(10)).await;
        assert!(is_pulled(node, &wanted).await, "{wrong_len} wrong bytes, pulled through node {through}");
        assert_eq!(fleet.fetch.opened().len(), 2);
    }
}

/// A node at the end of a rollout still has the start of the wrong blob when the head tries again.
#[tokio::test(start_paused = true)]
async fn the_attempt_after_wrong_bytes_continues_no_part_of_another_node() {
    const LEN: usize = 3 << 20;
    let (fleet, bytes, wrong) = (Fleet::new(5).await, blob_of(1, LEN), blob_of(2, LEN));
    let wanted = wanted(&bytes, "a");
    fleet.fetch.trust("a");
    fleet.fetch.script("a", [Reply::body(&wrong), Reply::body(&bytes), Reply::body(&bytes)]);
    let order = fleet.candidates(&wanted.digest);
    let (head, behind) = (fleet.node(order[0]), fleet.node(order[3]));
    assert!(!is_pulled(head, &wanted).await);
    sleep(Duration::from_secs(1)).await;
    let mut start = behind.blobs.begin(&wanted.digest, ByteLen(LEN as u64)).await.unwrap();
    start.write(wrong.slice(..2 << 20)).await.unwrap();

    assert!(is_pulled(head, &wanted).await);
    assert_eq!(fleet.fetch.opened().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_wrong_start_from_an_earlier_fill_fails_no_pull_if_a_node_has_the_blob() {
    const LEN: usize = 3 << 20;
    let (bytes, len) = (blob_of(1, LEN), ByteLen(LEN as u64));
    // The last candidate has the blob. The first is the region head, and the second gets a growing blob from it.
    for (through, known_len, is_start_wrong) in
        [(0, Some(len), true), (0, None, true), (1, Some(len), true), (1, None, true), (0, Some(len), false)]
    {
        let fleet = Fleet::new(3).await;
        let wanted = BlobRequest { len: known_len, ..wanted(&bytes, "a") };
        let order = fleet.candidates(&wanted.digest);
        let (node, holder) = (fleet.node(order[through]), fleet.node(order[2]));
        let mut complete = holder.blobs.begin(&wanted.digest, len).await.unwrap();
        complete.write(bytes.clone()).await.unwrap();
        complete.publish().await.unwrap();
        let mut start = node.blobs.begin(&wanted.digest, len).await.unwrap();
        start.write(blob_of(if is_start_wrong { 2 } else { 1 }, LEN).slice(..2 << 20)).await.unwrap();
        start.abandon().await;

        assert!(is_pulled(node, &wanted).await, "pull through candidate {through}, with length {known_len:?}");
        let received = node.transfer.core.cluster.received.load(Ordering::Relaxed);
        assert_eq!(received == 1 << 20, !is_start_wrong, "only a right start is kept; {received} bytes arrived");
        assert!(fleet.fetch.opened().is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn an_upstream_that_always_sends_wrong_bytes_is_soon_asked_once_a_minute() {
    let fleet = Fleet::new(3).await;
    let wanted = wanted(&blob_of(1, 1_000), "a");
    fleet.fetch.trust("a");
    fleet.fetch.script("a", (0..100).map(|_| Reply::body(&blob_of(2, 1_000))));
    let began = tokio::time::Instant::now();
    while began.elapsed() < Duration::from_secs(180) {
        for node in &fleet.nodes {
            assert!(!is_pulled(node, &wanted).await);
            sleep(Duration::from_millis(500)).await;
        }
    }
    assert_eq!(fleet.fetch.opened().len(), 6, "the upstream must be asked only after 0, 0, 5, 25, 85 and 145 s");
}

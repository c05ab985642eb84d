//! Tests how often an upstream is asked again after it has sent wrong bytes.

use std::time::Duration;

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
        let wanted = BlobRequest { len: Some(flotilla_base::ByteLen(1_000)), ..wanted(&bytes, "a") };
        fleet.fetch.trust("a");
        fleet.fetch.script("a", [Reply::body(&blob_of(2, wrong_len)), Reply::body(&bytes)]);
        let node = fleet.node(fleet.candidates(&wanted.digest)[through]);
        is_pulled(node, &wanted).await;
        sleep(Duration::from_millis(10)).await;
        assert!(is_pulled(node, &wanted).await, "{wrong_len} wrong bytes, pulled through node {through}");
        assert_eq!(fleet.fetch.opened().len(), 2);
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

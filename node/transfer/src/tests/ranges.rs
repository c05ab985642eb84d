//! Tests of ranges that lie far ahead of a fill.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use flotilla_base::{ByteRange, NodeId};
use flotilla_runtime::StreamError;
use futures_util::future::join_all;
use tokio::{
    sync::mpsc,
    time::{Instant, timeout},
};

use super::{
    LEN, expect_local,
    fake::{Reply, blob_of, digest_of, read_all, store_blob},
    fleet::{Fleet, Node},
    ignore_delivery, wanted,
};
use crate::{
    BlobRequest, Reader,
    ranges::{BlobRange, RangeRequest, Sources},
};

const MIB: usize = 1 << 20;

fn range(start: usize, end: usize) -> ByteRange {
    ByteRange { start: start as u64, end: end as u64 }
}

/// Makes origin `a` answer range requests at once, and send the whole blob only through the returned channel.
fn stall(fleet: &Fleet, bytes: &Bytes) -> mpsc::Sender<Result<Bytes, StreamError>> {
    let (reply, feed) = Reply::fed(bytes.len());
    fleet.fetch.script("a", [reply]);
    fleet.fetch.serve_ranges("a", bytes);
    feed
}

async fn open(node: &Node, bytes: &Bytes, rule: &str) -> Reader {
    expect_local(node.transfer.open(&wanted(bytes, rule)).await.unwrap())
}

/// Reads until the range ends or has to wait for the fill.
async fn read_available(reader: &mut Reader) -> Vec<u8> {
    let mut bytes = Vec::new();
    while let Ok(Some(chunk)) = timeout(Duration::from_secs(2), reader.chunk()).await {
        bytes.extend_from_slice(&chunk.unwrap());
    }
    bytes
}

async fn footer(reader: Reader) -> Vec<u8> {
    read_available(&mut reader.range_ahead(range(LEN - 50, LEN))).await
}

#[tokio::test(start_paused = true)]
async fn a_crowd_gets_the_footer_after_two_upstream_round_trips_and_one_range_request() {
    let (fleet, bytes) = (Fleet::new(8).await, blob_of(1, LEN));
    let (feed, round_trip) = (stall(&fleet, &bytes), Duration::from_millis(200));
    fleet.fetch.set_round_trip(round_trip);
    fleet.set_delay(Duration::from_millis(1));
    let begun = Instant::now();
    let footers = join_all(fleet.nodes.iter().map(async |node| footer(open(node, &bytes, "a").await).await)).await;
    assert!(footers.iter().all(|footer| *footer == bytes[LEN - 50..]));
    assert_eq!(begun.elapsed().as_millis() / round_trip.as_millis(), 2, "{:?}", begun.elapsed());
    assert_eq!(footer(open(&fleet.nodes[0], &bytes, "a").await).await, bytes[LEN - 50..]);
    assert_eq!(
        fleet.fetch.ranges(),
        [("a".to_owned(), range(LEN - 50, LEN))],
        "a later request must share the fetched range"
    );
    feed.send(Ok(bytes.clone())).await.unwrap();
    for node in &fleet.nodes {
        assert!(fleet.eventually_stores(node.id, &digest_of(&bytes)).await);
    }
    assert_eq!(fleet.fetch.opened().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_range_near_the_fill_waits_for_it() {
    let (fleet, bytes) = (Fleet::new(1).await, blob_of(2, LEN));
    let feed = stall(&fleet, &bytes);
    let mut reader = open(&fleet.nodes[0], &bytes, "a").await.range_ahead(range(MIB - 1, LEN));
    assert!(read_available(&mut reader).await.is_empty());
    feed.send(Ok(bytes.clone())).await.unwrap();
    assert!(read_all(reader).await.unwrap() == bytes[MIB - 1..]);
    assert_eq!(fleet.fetch.ranges(), []);
}

#[tokio::test(start_paused = true)]
async fn a_range_that_is_refused_or_cut_continues_from_the_fill() {
    for sent in [None, Some(1_000)] {
        let (fleet, bytes) = (Fleet::new(3).await, blob_of(3, LEN));
        let (reply, feed) = Reply::fed(LEN);
        fleet.fetch.script("a", [reply]);
        if let Some(sent) = sent {
            fleet.fetch.serve_ranges("a", &bytes.slice(..2 * MIB + sent));
        }
        let node = fleet.node(fleet.candidates(&digest_of(&bytes))[2]);
        let mut reader = open(node, &bytes, "a").await.range_ahead(range(2 * MIB, LEN));
        let mut got = read_available(&mut reader).await;
        assert_eq!(got.len(), sent.unwrap_or(0));
        assert!(node.has_metric("flotilla_range_ahead_fallbacks_total 1"));
        feed.send(Ok(bytes.clone())).await.unwrap();
        got.extend(read_all(reader).await.unwrap());
        assert!(got == bytes[2 * MIB..]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_range_returns_to_the_fill_and_is_charged_only_until_then() {
    let (fleet, bytes) = (Fleet::new(1).await, blob_of(4, 7 * MIB));
    let (feed, node, charged) = (stall(&fleet, &bytes), &fleet.nodes[0], Arc::new(AtomicU64::new(0)));
    let (mut reader, counter) = (open(node, &bytes, "a").await, charged.clone());
    reader.charge_ahead_with(move |len| _ = counter.fetch_add(len.0, Ordering::Relaxed));
    let mut reader = reader.reopen().range_ahead(range(MIB, 7 * MIB));
    let first = timeout(Duration::from_secs(2), reader.chunk()).await.unwrap().unwrap().unwrap();
    feed.send(Ok(bytes.clone())).await.unwrap();
    assert!(node.transfer.wait_for_fill(&digest_of(&bytes)).await);
    assert!([first, read_all(reader).await.unwrap()].concat() == bytes[MIB..]);
    assert_eq!(fleet.fetch.ranges(), [("a".to_owned(), range(MIB, 5 * MIB))]);
    assert_eq!(charged.load(Ordering::Relaxed), 4 << 20);
}

#[tokio::test(start_paused = true)]
async fn a_slow_range_request_does_not_delay_bytes_that_the_fill_has() {
    let (fleet, bytes) = (Fleet::new(1).await, blob_of(5, LEN));
    let feed = stall(&fleet, &bytes);
    let reader = open(&fleet.nodes[0], &bytes, "a").await;
    fleet.fetch.set_round_trip(Duration::from_secs(20));
    let (got, ()) = tokio::join!(footer(reader), async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        feed.send(Ok(bytes.clone())).await.unwrap();
    });
    assert_eq!((got.as_slice(), fleet.fetch.ranges().len()), (&bytes[LEN - 50..], 1));
}

#[tokio::test(start_paused = true)]
async fn parallel_ranges_on_every_node_cost_the_upstream_at_most_one_more_copy() {
    let len = 12 * MIB;
    let (fleet, bytes) = (Fleet::new(5).await, blob_of(6, len));
    let _feed = stall(&fleet, &bytes);
    // Each node uses different offsets, so no request can be shared.
    for (shift, node) in fleet.nodes.iter().enumerate() {
        let mut ahead = 0;
        for start in [2, 5, 8].map(|at| at * MIB + shift) {
            let got = read_available(&mut open(node, &bytes, "a").await.range_ahead(range(start, len))).await;
            assert!(bytes[start..].starts_with(&got));
            ahead += got.len();
        }
        assert!(ahead <= 8 * MIB, "{ahead}");
    }
    let fetched: u64 = fleet.fetch.ranges().iter().map(|(_, range)| range.len()).sum();
    assert!((8 << 20..=len as u64).contains(&fetched), "{fetched}");
}

#[tokio::test(start_paused = true)]
async fn a_copy_in_another_region_is_used_before_the_upstream() {
    let nodes = [(NodeId(1), "r"), (NodeId(2), "r"), (NodeId(3), "r"), (NodeId(4), "far")];
    let (fleet, bytes) = (Fleet::with_nodes(&nodes).await, blob_of(7, LEN));
    store_blob(&fleet.node(NodeId(4)).blobs, &bytes).await;
    let head = fleet.node(fleet.candidates(&digest_of(&bytes))[0]);
    let core = &fleet.node(fleet.candidates(&digest_of(&bytes))[2]).transfer.core;
    let BlobRequest { digest, origin, priority, .. } = wanted(&bytes, "a");
    let origin = origin.unwrap();
    let read = async |sources| {
        let wanted =
            BlobRange { digest, len: flotilla_base::ByteLen(LEN as u64), range: range(LEN - 50, LEN), sources };
        core.request_range(head.id, &RangeRequest { wanted, priority }).await.unwrap().chunk().await
    };
    assert_eq!(read(Sources::Nodes).await.unwrap(), bytes[LEN - 50..]);
    assert_eq!(read(Sources::NodesOrOrigin(origin.clone())).await.unwrap(), bytes[LEN - 50..]);
    assert_eq!((fleet.fetch.ranges(), fleet.nodes_storing(&digest).await), (vec![], vec![NodeId(4)]));
    assert_eq!(read(Sources::Store).await, None);
    store_blob(&head.blobs, &bytes).await;
    assert_eq!(read(Sources::Store).await.unwrap(), bytes[LEN - 50..]);
    assert_eq!(
        read(Sources::OnlyOrigin(origin)).await,
        None,
        "an origin without a proof must get no stored or shared bytes"
    );
}

#[tokio::test(start_paused = true)]
async fn each_origin_supplies_only_its_own_clients() {
    let (fleet, bytes, forged) = (Fleet::new(1).await, blob_of(8, LEN), blob_of(9, LEN));
    let (feed, node) = (stall(&fleet, &bytes), &fleet.nodes[0]);
    fleet.fetch.serve_ranges("b", &forged);
    let first = open(node, &bytes, "a").await;
    assert_eq!(footer(open(node, &bytes, "b").await).await, forged[LEN - 50..]);
    assert_eq!(footer(first.reopen()).await, bytes[LEN - 50..]);
    feed.send(Ok(bytes.clone())).await.unwrap();
    assert!(read_all(first).await.unwrap() == bytes, "a fetched range must not enter the store");
}

#[tokio::test(start_paused = true)]
async fn an_unproven_origin_gets_its_own_bytes_although_a_node_has_the_blob() {
    let (fleet, secret, forged) = (Fleet::new(3).await, blob_of(10, LEN), blob_of(11, LEN));
    let candidates = fleet.candidates(&digest_of(&secret));
    store_blob(&fleet.node(candidates[0]).blobs, &secret).await;
    let _feed = stall(&fleet, &forged);
    let wanted = wanted(&secret, "a");
    let opened =
        fleet.node(candidates[2]).transfer.open_unproven(&wanted, &wanted.priority.into(), &ignore_delivery()).await;
    assert_eq!(footer(expect_local(opened.unwrap().unwrap())).await, forged[LEN - 50..]);
}

#[tokio::test(start_paused = true)]
async fn readers_beyond_the_limit_wait_for_the_fill() {
    let (fleet, bytes) = (Fleet::new(1).await, blob_of(12, LEN));
    let _feed = stall(&fleet, &bytes);
    let reader = open(&fleet.nodes[0], &bytes, "a").await;
    let idle: Vec<_> = (0..256).map(|_| reader.reopen().range_ahead(range(LEN - 1, LEN))).collect();
    assert!(footer(reader.reopen()).await.is_empty());
    drop(idle);
    assert_eq!(footer(reader).await, bytes[LEN - 50..]);
}

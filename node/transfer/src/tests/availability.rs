//! Tests the search for the copies on which a push relies.

use flotilla_base::NodeId;
use flotilla_oci::Digest;
use tokio::time::Instant;

use super::{
    fake::{data_path, digest_of, store_blob},
    fleet::Fleet,
    *,
};
use crate::Availability::{self, Readable, Redundant, RedundantHere, Unreadable};

const NODES: [(NodeId, &str); 4] = [(NodeId(1), "r"), (NodeId(2), "r"), (NodeId(3), "far"), (NodeId(4), "far")];

async fn stored_on(fleet: &Fleet, seed: u64, nodes: &[NodeId]) -> Digest {
    let bytes = blob_of(seed, 100);
    for node in nodes {
        store_blob(&fleet.node(*node).blobs, &bytes).await;
    }
    digest_of(&bytes)
}

async fn search(fleet: &Fleet, node: NodeId, digests: &[Digest]) -> (Vec<Availability>, Duration) {
    let began = Instant::now();
    (fleet.node(node).transfer.availability(digests, RedundantHere).await, began.elapsed())
}

#[tokio::test(start_paused = true)]
async fn only_the_copies_of_nodes_that_answer_count_and_the_wait_for_the_others_is_bounded() {
    let (fleet, [one, two, three, four]) = (Fleet::with_nodes(&NODES).await, NODES.map(|node| node.0));
    let mut digests = Vec::new();
    for (seed, nodes) in (1..).zip([&[][..], &[one], &[three], &[three, four], &[two, three], &[one, two]]) {
        digests.push(stored_on(&fleet, seed, nodes).await);
    }
    let healthy = [Unreadable, Readable, Readable, Redundant, RedundantHere, RedundantHere];
    assert_eq!(search(&fleet, one, &digests).await.0, healthy);

    let without_far = vec![Unreadable, Readable, Unreadable, Unreadable, Readable, RedundantHere];
    [three, four].into_iter().for_each(|node| fleet.silence(node, one));
    let (found, took) = search(&fleet, one, &digests).await;
    assert!(found == without_far && took <= Duration::from_millis(3_500), "{found:?} after {took:?}");
    assert_eq!(search(&fleet, one, &digests[5..]).await, (vec![RedundantHere], Duration::ZERO));
    fleet.suspect(&[three, four]);
    assert_eq!(search(&fleet, one, &digests).await, (without_far, Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn many_blobs_take_one_round_trip() {
    let (fleet, delay) = (Fleet::new(3).await, Duration::from_millis(40));
    let mut digests = Vec::new();
    for seed in 1..=20 {
        let owners = fleet.candidates(&digest_of(&blob_of(seed, 100)));
        digests.push(stored_on(&fleet, seed, &owners[..2]).await);
    }
    fleet.set_delay(delay);
    let (found, took) = search(&fleet, NodeId(1), &digests).await;
    assert!(found == [RedundantHere; 20] && took <= 2 * delay, "{found:?} after {took:?}");
}

#[tokio::test(start_paused = true)]
async fn the_copies_of_a_durable_blob_are_found_beyond_its_owners() {
    let fleet = Fleet::new(8).await;
    let nodes = fleet.candidates(&digest_of(&blob_of(1, 100)));
    let digest = stored_on(&fleet, 1, &nodes[5..7]).await;
    assert_eq!(search(&fleet, nodes[7], &[digest]).await.0, [Unreadable]);
    fleet.record_push(digest, ByteLen(100), Vec::new());
    fleet.silence(nodes[0], nodes[7]);
    let (found, took) = search(&fleet, nodes[7], &[digest]).await;
    assert!(found == [RedundantHere] && took < Duration::from_secs(1), "{found:?} after {took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_blob_that_has_not_reached_its_owners_takes_one_round_trip() {
    let (fleet, delay) = (Fleet::new(4).await, Duration::from_millis(10));
    let nodes = fleet.candidates(&digest_of(&blob_of(1, 100)));
    let digest = stored_on(&fleet, 1, &nodes[2..4]).await;
    fleet.record_push(digest, ByteLen(100), nodes[2..4].to_vec());
    fleet.set_delay(delay);
    let (found, took) = search(&fleet, nodes[3], &[digest]).await;
    assert!(found == [RedundantHere] && took <= 2 * delay, "{found:?} after {took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_file_that_was_deleted_while_its_node_has_it_open_does_not_count() {
    let (fleet, nodes) = (Fleet::new(2).await, [NodeId(1), NodeId(2)]);
    for (seed, deleted_on, expected) in
        [(1, &nodes[..1], Readable), (2, &nodes[1..], Readable), (3, &nodes, Unreadable)]
    {
        let digest = stored_on(&fleet, seed, &nodes).await;
        assert_eq!(search(&fleet, nodes[0], &[digest]).await.0, [RedundantHere]);
        for node in deleted_on {
            let path = data_path("/blobs".as_ref(), digest.to_string().trim_start_matches("sha256:"));
            fleet.node(*node).host.disk.remove(&path).unwrap();
        }
        assert_eq!(search(&fleet, nodes[0], &[digest]).await.0, [expected], "deleted on {deleted_on:?}");
    }
}

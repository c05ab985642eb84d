//! Tests copying replicas between nodes (`docs/protocols.md#replica-repair`).

use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::Digest;
use flotilla_storage::BlobLookup;

use super::{
    LEN,
    fake::{Reply, blob_of, store_blob},
    fleet::Fleet,
    pull_blob, wanted,
};
use crate::StoreOutcome;

#[tokio::test(start_paused = true)]
async fn a_replica_is_copied_from_a_holder_without_any_upstream_request() {
    let fleet = Fleet::new(4).await;
    let bytes = blob_of(1, LEN);
    let digest = wanted(&bytes, "a").digest;
    let len = ByteLen(LEN as u64);
    let candidates = fleet.candidates(&digest);
    let [to, from, other, far] = candidates[..] else { panic!("{candidates:?}") };
    store_blob(&fleet.node(from).blobs, &bytes).await;
    let transfer = &fleet.node(to).transfer;
    let surveyed = transfer.survey(&[digest]).await.remove(0);
    assert_eq!((surveyed.holders.as_slice(), surveyed.is_complete), ([from].as_slice(), true));
    transfer.replicate(&digest, len, &[other, from]).await.unwrap();
    assert_eq!(fleet.nodes_storing(&digest).await.len(), 2);
    assert!(transfer.holds(&digest).await.unwrap());

    // Neither this node nor the named holder has the blob. The copy fails without trying other nodes.
    let error = fleet.node(other).transfer.replicate(&digest, len, &[far]).await.unwrap_err();
    assert!(!error.is_disk_full(), "{error}");
    assert!(matches!(fleet.node(other).blobs.peek(&digest).await.unwrap(), BlobLookup::Absent));
    assert!(fleet.fetch.opened().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_dead_holder_is_skipped_for_the_next() {
    let fleet = Fleet::new(3).await;
    let bytes = blob_of(1, LEN);
    let digest = wanted(&bytes, "a").digest;
    for node in [NodeId(1), NodeId(2)] {
        store_blob(&fleet.node(node).blobs, &bytes).await;
    }
    fleet.kill(NodeId(1));
    let transfer = &fleet.node(NodeId(3)).transfer;
    let surveyed = transfer.survey_all_nodes(&[digest]).await.remove(0);
    assert_eq!(
        (surveyed.holders.as_slice(), surveyed.is_complete),
        ([].as_slice(), true),
        "a survey of all nodes must ask only nodes that have a record"
    );
    let surveyed = transfer.survey(&[digest]).await.remove(0);
    assert_eq!((surveyed.holders.as_slice(), surveyed.is_complete), ([NodeId(2)].as_slice(), false));
    fleet.suspect(&[NodeId(1)]);
    assert_eq!(transfer.survey(&[digest]).await.remove(0), surveyed, "a suspect node must leave the survey incomplete");
    transfer.replicate(&digest, ByteLen(LEN as u64), &[NodeId(1), NodeId(2)]).await.unwrap();
    assert!(fleet.nodes_storing(&digest).await.contains(&NodeId(3)));
}

#[tokio::test(start_paused = true)]
async fn a_client_that_joins_a_copy_gets_the_blob_even_when_the_copy_fails() {
    let fleet = Fleet::new(3).await;
    let bytes = blob_of(1, LEN);
    let wanted = wanted(&bytes, "a");
    let owner = fleet.candidates(&wanted.digest)[0];
    fleet.fetch.script("a", [Reply::body(&bytes)]);
    let transfer = fleet.node(owner).transfer.clone();
    let copy = tokio::spawn({
        let (transfer, digest) = (transfer.clone(), wanted.digest);
        let non_holder = fleet.candidates(&digest)[1];
        async move { transfer.replicate(&digest, ByteLen(LEN as u64), &[non_holder]).await }
    });
    let got = pull_blob(&transfer, &wanted).await;
    assert_eq!(got, bytes);
    // The copy may fail, or may succeed through the client's fill. Either result is fine.
    let _ = copy.await.unwrap();
    assert_eq!(fleet.fetch.opened().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_node_asked_to_store_a_blob_reports_the_outcome() {
    let [holder, empty, small] = [1, 2, 3].map(NodeId);
    let nodes = [(holder, "r"), (empty, "r"), (small, "r")];
    let len = ByteLen(LEN as u64);
    let fleet = Fleet::with_store_sizes(&nodes, |node| if node == small { ByteLen(1) } else { ByteLen::gib(1) }).await;
    let (bytes, other) = (blob_of(1, LEN), blob_of(2, LEN));
    let digest = wanted(&bytes, "a").digest;
    store_blob(&fleet.node(holder).blobs, &bytes).await;
    let transfer = &fleet.node(holder).transfer;
    assert_eq!(transfer.store_on(holder, &digest, len, &[]).await, StoreOutcome::Stored);
    assert_eq!(transfer.store_on(small, &digest, len, &[holder]).await, StoreOutcome::Full);
    assert_eq!(transfer.store_on(empty, &wanted(&other, "a").digest, len, &[holder]).await, StoreOutcome::Failed);
    assert_eq!(
        transfer.store_on(empty, &digest, len, &[small, holder]).await,
        StoreOutcome::Stored,
        "the node must copy from the second holder"
    );
    assert_eq!(fleet.nodes_storing(&digest).await, [holder, empty]);

    let leads = |fleet: &Fleet| nodes.iter().filter(|(id, _)| fleet.node(*id).transfer.leads_region(&digest)).count();
    let first = fleet.candidates(&digest)[0];
    assert!(leads(&fleet) == 1 && fleet.node(first).transfer.leads_region(&digest));
    fleet.kill(first);
    fleet.suspect(&[first]);
    let next = fleet.candidates(&digest)[1];
    assert!(fleet.node(next).transfer.leads_region(&digest), "the next candidate must lead the region");
    assert_eq!(fleet.node(next).transfer.store_on(first, &digest, len, &[holder]).await, StoreOutcome::Unreachable);
}

#[tokio::test(start_paused = true)]
async fn a_census_counts_complete_copies_and_drops_unresponsive_nodes() {
    let fleet = Fleet::new(4).await;
    let bytes = blob_of(1, LEN);
    let (digest, len) = (wanted(&bytes, "a").digest, Some(ByteLen(LEN as u64)));
    for node in [1, 2, 4].map(NodeId) {
        store_blob(&fleet.node(node).blobs, &bytes).await;
    }
    fleet.kill(NodeId(4));
    // Use more digests than fit into one request.
    let mut blobs = vec![(Digest::Sha256([0; 32]), None); 1_500];
    blobs.extend([(digest, len), (digest, None), (digest, Some(ByteLen(1)))]);
    let mut nodes = (1..=4).map(NodeId).collect();
    let holders = fleet.node(NodeId(1)).transfer.census(&mut nodes, &blobs).await;
    let both = vec![NodeId(1), NodeId(2)];
    assert!(holders[..1_500].iter().all(Vec::is_empty));
    assert_eq!(holders[1_500..], [both.clone(), both, vec![]]);
    assert_eq!(nodes, (1..=3).map(NodeId).collect());
}

#[tokio::test(start_paused = true)]
async fn a_draining_node_takes_the_second_copy_only_if_a_single_node_stays() {
    for (nodes, expected) in [(2, Some(vec![NodeId(1), NodeId(2)])), (3, None)] {
        let (mut fleet, bytes) = (Fleet::new(nodes).await, blob_of(1, 100));
        fleet.drain(NodeId(2));
        fleet.suspect(&[NodeId(3)]);
        let (node, digest) = (fleet.node(NodeId(1)), wanted(&bytes, "a").digest);
        store_blob(&node.blobs, &bytes).await;
        assert_eq!(node.transfer.reach_write_quorum(&digest, ByteLen(100)).await.unwrap(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn the_second_copy_of_a_push_goes_to_another_zone() {
    let mut fleet = Fleet::new(6).await;
    fleet.use_two_zones();
    let node = fleet.node(NodeId(1));
    for bytes in (0..12).map(|seed| blob_of(seed, 100)) {
        store_blob(&node.blobs, &bytes).await;
        let copies =
            node.transfer.reach_write_quorum(&wanted(&bytes, "a").digest, ByteLen(100)).await.unwrap().unwrap();
        assert!(copies.iter().any(|copy| copy.0 % 2 == 0), "{copies:?}");
    }
}

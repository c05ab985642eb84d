//! Fills over several nodes (`protocols.md` §1). Time is paused: it goes on when all nodes wait.

use std::{sync::Arc, time::Duration};

use flotilla_base::{ByteLen, ByteRange, LogIndex, NodeId};
use flotilla_upstream::UpstreamError;
use tokio::{task::JoinSet, time::Instant};

use super::{
    LEN,
    fake::{Reply, blob_of, data_of, drained, drained_stream, seal, through},
    fleet::Fleet,
    local, origin, pulled, unheard, wanted,
};
use crate::{
    Blob, Removal, TransferError, Wanted,
    cluster::{
        protocol::{WantMode, WantRequest},
        want::PeerCut,
    },
    fill::Standing,
};

async fn open_unproven(fleet: &Fleet, node: NodeId, wanted: &Wanted) -> Result<Option<Blob>, TransferError> {
    fleet.node(node).transfer.open_unproven(wanted, &wanted.class.into(), &unheard()).await
}

#[tokio::test(start_paused = true)]
async fn sixty_askers_on_three_nodes_cost_one_fetch_and_the_owners_keep_it() {
    let fleet = Fleet::of(3).await;
    let bytes = blob_of(1, LEN);
    fleet.fetch.script("a", [Reply::body(&bytes)]);
    let wanted = wanted(&bytes, "a");
    let mut askers = JoinSet::new();
    for n in 0..60 {
        let (transfer, wanted) = (fleet.nodes[n % 3].transfer.clone(), wanted.clone());
        askers.spawn(async move { pulled(&transfer, &wanted).await });
    }
    while let Some(got) = askers.join_next().await {
        assert_eq!(got.unwrap(), bytes);
    }
    assert_eq!(fleet.fetch.opened(), [("a".to_owned(), 0)]);
    for node in &fleet.nodes {
        assert!(fleet.comes_to_keep(node.id, &wanted.digest).await);
    }
}

#[tokio::test(start_paused = true)]
async fn one_asker_leaves_a_copy_with_each_owner() {
    let fleet = Fleet::of(5).await;
    let bytes = blob_of(2, LEN);
    fleet.fetch.script("a", [Reply::body(&bytes)]);
    let wanted = wanted(&bytes, "a");
    let order = fleet.candidates(&wanted.digest);
    let asker = fleet.node(order[4]);
    let got = pulled(&asker.transfer, &wanted).await;
    assert_eq!(got, bytes);
    for owner in [order[0], order[1], order[4]] {
        assert!(fleet.comes_to_keep(owner, &wanted.digest).await, "{owner}");
    }
    let mut holders = vec![order[0], order[1], order[4]];
    holders.sort();
    assert_eq!(fleet.sealed_on(&wanted.digest).await, holders);
    // Another asker: nobody asks an upstream, with the head gone too.
    fleet.kill(order[0]);
    fleet.suspect(&[order[0]]);
    let other = Wanted { origin: None, ..wanted };
    let got = pulled(&fleet.node(order[3]).transfer, &other).await;
    assert_eq!((got, fleet.fetch.opened().len()), (bytes, 1));
}

#[tokio::test(start_paused = true)]
async fn what_a_source_said_lately_keeps_nobody_from_what_other_nodes_have() {
    let fleet = Fleet::of(4).await;
    let bytes = blob_of(12, LEN);
    let wanted = wanted(&bytes, "a");
    let order = fleet.candidates(&wanted.digest);
    let asker = &fleet.node(order[3]).transfer;
    fleet.fetch.script("a", [Reply::Throttled]);
    assert!(asker.open(&wanted).await.is_err());
    seal(&fleet.node(order[1]).blobs, &bytes).await;
    assert_eq!(pulled(asker, &wanted).await, bytes);
    assert_eq!(fleet.fetch.opened().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_range_is_read_through_another_node() {
    let fleet = Fleet::of(3).await;
    let bytes = blob_of(3, LEN);
    fleet.fetch.script("a", [Reply::body(&bytes)]);
    let wanted = wanted(&bytes, "a");
    let asker = fleet.node(fleet.candidates(&wanted.digest)[2]);
    let reader = local(asker.transfer.open(&wanted).await.unwrap());
    let range = ByteRange { start: 1_000_000, end: 2_500_000 };
    assert_eq!(drained(reader.range(range)).await.unwrap(), bytes.slice(1_000_000..2_500_000));
    assert_eq!(fleet.fetch.opened().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_head_that_dies_in_the_middle_is_replaced_and_no_byte_is_fetched_twice() {
    let fleet = Fleet::of(5).await;
    let bytes = blob_of(4, LEN);
    let (reply, feed) = Reply::fed(LEN);
    fleet.fetch.script("a", [reply, Reply::body(&bytes)]);
    let wanted = wanted(&bytes, "a");
    let order = fleet.candidates(&wanted.digest);
    let mut reader = local({
        let transfer = fleet.node(order[4]).transfer.clone();
        let opening = tokio::spawn({
            let wanted = wanted.clone();
            async move { transfer.open(&wanted).await.unwrap() }
        });
        feed.send(Ok(bytes.slice(..2_200_000))).await.unwrap();
        opening.await.unwrap()
    });
    let mut got = Vec::new();
    while got.len() < 2 << 20 {
        got.extend_from_slice(&reader.chunk().await.unwrap().unwrap());
    }
    fleet.kill(order[0]);
    let begun = Instant::now();
    got.extend_from_slice(&drained(reader).await.unwrap());
    assert_eq!(got, bytes);
    assert!(begun.elapsed() < Duration::from_secs(5), "{:?}", begun.elapsed());
    let opened = fleet.fetch.opened();
    assert_eq!(opened.len(), 2, "{opened:?}");
    assert!(opened[1].1 >= 2 << 20, "what others have is not fetched again: {opened:?}");
    assert!(!fleet.node(order[4]).metric("flotilla_fills_ungoverned_total 1"));
}

#[tokio::test(start_paused = true)]
async fn a_head_that_is_known_to_be_dead_costs_no_time_and_one_that_is_not_costs_its_silence() {
    for (suspected, within) in [(true, Duration::from_millis(300)), (false, Duration::from_millis(1_500))] {
        let fleet = Fleet::of(5).await;
        let bytes = blob_of(5, LEN);
        fleet.fetch.script("a", [Reply::body(&bytes)]);
        let wanted = wanted(&bytes, "a");
        let order = fleet.candidates(&wanted.digest);
        fleet.kill(order[0]);
        if suspected {
            fleet.suspect(&[order[0]]);
        }
        let begun = Instant::now();
        let asker = fleet.node(order[4]);
        assert_eq!(pulled(&asker.transfer, &wanted).await, bytes);
        assert!(begun.elapsed() < within, "{:?}", begun.elapsed());
        assert!(asker.metric(&format!("flotilla_fill_lost_peers_total {}", u8::from(!suspected))));
    }
}

#[tokio::test(start_paused = true)]
async fn two_nodes_that_disagree_about_the_head_fetch_once() {
    let fleet = Fleet::of(5).await;
    let bytes = blob_of(7, LEN);
    let (reply, feed) = Reply::fed(LEN);
    fleet.fetch.script("a", [reply]);
    let wanted = wanted(&bytes, "a");
    let order = fleet.candidates(&wanted.digest);
    // One believes that the first is dead.
    fleet.node(order[4]).suspect(&[order[0]]);
    let mut askers = JoinSet::new();
    for asker in [order[3], order[4]] {
        let (transfer, wanted) = (fleet.node(asker).transfer.clone(), wanted.clone());
        askers.spawn(async move { pulled(&transfer, &wanted).await });
    }
    for at in (0..LEN).step_by(500_000) {
        tokio::time::sleep(Duration::from_millis(100)).await;
        feed.send(Ok(bytes.slice(at..LEN.min(at + 500_000)))).await.unwrap();
    }
    while let Some(got) = askers.join_next().await {
        assert_eq!(got.unwrap(), bytes);
    }
    assert_eq!(fleet.fetch.opened().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn absence_is_said_to_those_alone_whose_own_source_said_so() {
    let fleet = Fleet::of(3).await;
    let bytes = blob_of(8, LEN);
    fleet.fetch.script("absent", [Reply::Absent]);
    fleet.fetch.script("busy", [Reply::Throttled]);
    let order = fleet.candidates(&wanted(&bytes, "a").digest);
    let open = async |node: usize, rule: &str| fleet.node(order[node]).transfer.open(&wanted(&bytes, rule)).await.err();
    assert!(matches!(open(1, "absent").await, Some(TransferError::Nowhere(_))));
    let Some(TransferError::Upstream(error)) = open(2, "busy").await else { panic!("it was throttled") };
    assert!(matches!(&*error, UpstreamError::Throttled { .. }), "{error}");
    // Both were told by the head and are remembered by it.
    assert!(matches!(open(2, "absent").await, Some(TransferError::Nowhere(_))));
    assert_eq!(fleet.fetch.opened().len(), 2);
    fleet.fetch.script("b", [Reply::body(&bytes)]);
    let got = fleet.node(order[1]).transfer.open(&wanted(&bytes, "b")).await.unwrap();
    assert_eq!(drained(local(got)).await.unwrap(), bytes);
}

#[tokio::test(start_paused = true)]
async fn a_blob_that_is_nowhere_is_nowhere_without_an_origin_too() {
    let fleet = Fleet::of(3).await;
    let bytes = blob_of(9, 10);
    let nowhere = Wanted { origin: None, ..wanted(&bytes, "a") };
    for node in &fleet.nodes {
        let opened = node.transfer.open(&nowhere).await;
        assert!(matches!(opened, Err(TransferError::Nowhere(_))));
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_majority_that_lives_a_node_goes_on_alone_and_it_is_counted() {
    let fleet = Fleet::of(3).await;
    let bytes = blob_of(10, LEN);
    fleet.fetch.script("a", [Reply::body(&bytes)]);
    let wanted = wanted(&bytes, "a");
    let order = fleet.candidates(&wanted.digest);
    fleet.kill(order[0]);
    fleet.kill(order[1]);
    fleet.suspect(&order[..2]);
    let begun = Instant::now();
    let alone = fleet.node(order[2]);
    assert_eq!(pulled(&alone.transfer, &wanted).await, bytes);
    assert!(begun.elapsed() < Duration::from_secs(2), "{:?}", begun.elapsed());
    assert!(alone.metric("flotilla_fills_ungoverned_total 1"));
}

/// Makes a node send wrong bytes, as one of an earlier release may. Adding the polynomial of CRC-32 keeps the checksums right,
/// and the hashes of the pieces were checked a moment ago.
fn damage_unnoticed(host: &flotilla_runtime::Host, wanted: &Wanted, at: u64) {
    let file = host.disk.open(&data_of(std::path::Path::new("/blobs"), &wanted.digest.hex())).unwrap();
    let mut bytes = [0; 8];
    file.read_at(at, &mut bytes).unwrap();
    file.write_at(at, &(u64::from_le_bytes(bytes) ^ 0x1_db71_0641).to_le_bytes()).unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_node_that_sends_wrong_bytes_is_left_and_no_client_notices() {
    let fleet = Fleet::of(5).await;
    let bytes = blob_of(11, LEN);
    fleet.fetch.script("a", [Reply::body(&bytes)]);
    let wanted = wanted(&bytes, "a");
    let order = fleet.candidates(&wanted.digest);
    let first = fleet.node(order[0]);
    assert_eq!(pulled(&first.transfer, &wanted).await, bytes);
    assert!(fleet.comes_to_keep(order[1], &wanted.digest).await);
    damage_unnoticed(&first.host, &wanted, 1_500_000);
    let asker = fleet.node(order[4]);
    assert_eq!(pulled(&asker.transfer, &wanted).await, bytes);
    assert!(asker.metric("flotilla_fill_wrong_peers_total 1"));
    assert_eq!(fleet.fetch.opened().len(), 1);
}

/// A copy that is known by its root is hashed once, piece by piece, and never as a whole: what is wrong stops before it is
/// written, whoever sends it (2).
#[tokio::test(start_paused = true)]
async fn no_wrong_piece_reaches_a_client_whose_copy_is_known_by_its_root() {
    let fleet = Fleet::of(5).await;
    let bytes = blob_of(20, LEN);
    fleet.fetch.script("a", [Reply::body(&bytes)]);
    let wanted = wanted(&bytes, "a");
    let order = fleet.candidates(&wanted.digest);
    let first = fleet.node(order[0]);
    assert_eq!(pulled(&first.transfer, &wanted).await, bytes);
    assert!(fleet.comes_to_keep(order[1], &wanted.digest).await);
    let Ok(flotilla_storage::Found::Sealed(held)) = first.blobs.look(&wanted.digest).await else {
        panic!("it is here")
    };
    let root = held.root().unwrap();
    drop(held);
    fleet.record_root(wanted.digest, root);
    for (holder, at) in [(order[0], 1_500_000), (order[1], 2_500_000)] {
        damage_unnoticed(&fleet.node(holder).host, &wanted, at);
    }
    let asker = fleet.node(order[4]);
    let mut reader = local(asker.transfer.open(&wanted).await.unwrap());
    let mut at = 0;
    while let Some(chunk) = reader.chunk().await {
        let chunk = chunk.unwrap();
        assert_eq!(chunk, bytes.slice(at..at + chunk.len()), "{at}");
        at += chunk.len();
    }
    assert_eq!(at, LEN);
    assert!(asker.metric("flotilla_fill_wrong_peers_total 2"));
    assert_eq!(fleet.fetch.opened().len(), 1, "each piece is right on one of them");
}

#[tokio::test(start_paused = true)]
async fn a_full_head_leaves_the_fill_to_the_next() {
    let fleet = Fleet::of(5).await;
    let bytes = blob_of(12, LEN);
    fleet.fetch.script("a", [Reply::body(&bytes)]);
    let wanted = wanted(&bytes, "a");
    let order = fleet.candidates(&wanted.digest);
    fleet.tell_full(order[0]);
    let asker = fleet.node(order[4]);
    assert_eq!(pulled(&asker.transfer, &wanted).await, bytes);
    assert!(fleet.comes_to_keep(order[1], &wanted.digest).await);
}

#[tokio::test(start_paused = true)]
async fn two_regions_share_one_fetch() {
    let nodes = [1, 2, 3, 4, 5, 6].map(|id| (NodeId(id), if id < 4 { "r" } else { "s" }));
    let fleet = Fleet::over(&nodes).await;
    fleet.set_delay(Duration::from_millis(40));
    let bytes = blob_of(13, LEN);
    fleet.fetch.script("a", [Reply::body(&bytes)]);
    let wanted = wanted(&bytes, "a");
    let mut askers = JoinSet::new();
    for node in &fleet.nodes {
        let (transfer, wanted) = (node.transfer.clone(), wanted.clone());
        askers.spawn(async move { pulled(&transfer, &wanted).await });
    }
    while let Some(got) = askers.join_next().await {
        assert_eq!(got.unwrap(), bytes);
    }
    assert_eq!(fleet.fetch.opened().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn what_an_unbelieved_origin_sends_feeds_no_other_node() {
    let fleet = Fleet::of(3).await;
    let bytes = blob_of(14, LEN);
    let (hostile, feed) = Reply::fed(LEN);
    fleet.fetch.script("hostile", [hostile, Reply::Absent]);
    fleet.fetch.script("a", [Reply::body(&bytes)]);
    let order = fleet.candidates(&wanted(&bytes, "a").digest);
    let unproven = wanted(&bytes, "hostile");
    let leading = {
        let (transfer, unproven) = (fleet.node(order[2]).transfer.clone(), unproven.clone());
        tokio::spawn(async move {
            let turn = flotilla_upstream::Turn::from(unproven.class);
            let done: crate::Delivered = Arc::new(|_| ());
            transfer.open_unproven(&unproven, &turn, &done).await
        })
    };
    feed.send(Ok(bytes.slice(..1_500_000))).await.unwrap();
    fleet.fetch.asked("hostile").await;
    let asker = fleet.node(order[1]);
    let got = asker.transfer.open(&wanted(&bytes, "a")).await.unwrap();
    assert_eq!(drained(local(got)).await.unwrap(), bytes);
    drop(feed);
    if let Ok(Ok(Some(blob))) = leading.await {
        assert!(drained_stream(blob.into_stream()).await.is_err());
    }
    assert_eq!(fleet.fetch.opened().iter().filter(|(rule, _)| rule == "a").count(), 1);
}

#[tokio::test(start_paused = true)]
async fn who_asked_an_unbelieved_origin_gets_nobody_elses_bytes_when_its_fill_gives_way() {
    let fleet = Fleet::of(3).await;
    let bytes = blob_of(18, LEN);
    let (reply, _feed) = Reply::fed(LEN);
    fleet.fetch.script("hostile", [reply, Reply::Absent]);
    fleet.fetch.script("a", [Reply::body(&bytes)]);
    let order = fleet.candidates(&wanted(&bytes, "a").digest);
    let hostile = open_unproven(&fleet, order[2], &wanted(&bytes, "hostile")).await.unwrap().unwrap();
    let got = fleet.node(order[1]).transfer.open(&wanted(&bytes, "a")).await.unwrap();
    assert_eq!(drained(local(got)).await.unwrap(), bytes);
    assert!(drained(local(hostile)).await.is_err(), "the cluster holds it, and that proves nothing (6)");
}

/// Else two nodes wait for each other: the lease went to the one that copies, and the other one copies from it.
#[tokio::test(start_paused = true)]
async fn who_copies_from_a_fill_that_lost_its_lease_gets_no_more_of_it() {
    let fleet = Fleet::of(3).await;
    let bytes = blob_of(19, LEN);
    let (reply, feed) = Reply::fed(LEN);
    fleet.fetch.script("a", [reply]);
    let wanted = wanted(&bytes, "a");
    let order = fleet.candidates(&wanted.digest);
    let holder = &fleet.node(order[0]).transfer;
    feed.send(Ok(bytes.slice(..1_500_000))).await.unwrap();
    let _follower = holder.open(&wanted).await.unwrap();
    let request = WantRequest {
        digest: wanted.digest,
        len: None,
        origins: vec![origin("a")],
        class: wanted.class,
        from: 0,
        mode: WantMode::Copy,
        seen: LogIndex(0),
    };
    let remote = fleet.node(order[1]).transfer.core.cluster.want(order[0], &request).await.unwrap();
    let mut copy = remote.body;
    copy.part().await.unwrap().unwrap();
    holder.core.fill_of(&wanted.digest).unwrap().stand(Standing::Undecided);
    let cut = async {
        loop {
            if let Err(cut) = copy.part().await.unwrap() {
                break cut;
            }
        }
    };
    let cut = tokio::time::timeout(Duration::from_secs(30), cut).await.expect("an end");
    assert!(matches!(cut, PeerCut::Short(_)), "{cut}");
}

#[tokio::test(start_paused = true)]
async fn a_ring_that_moves_under_a_fill_makes_no_second_one() {
    let nodes: Vec<(NodeId, &str)> = (1..=5).map(|id| (NodeId(id), "r")).collect();
    let mut fleet = Fleet::over(&nodes).await;
    let bytes = blob_of(15, LEN);
    let (reply, feed) = Reply::fed(LEN);
    fleet.fetch.script("a", [reply]);
    let wanted = wanted(&bytes, "a");
    let order = fleet.candidates(&wanted.digest);
    let first = {
        let (transfer, wanted) = (fleet.node(order[4]).transfer.clone(), wanted.clone());
        tokio::spawn(async move { pulled(&transfer, &wanted).await })
    };
    feed.send(Ok(bytes.slice(..1_200_000))).await.unwrap();
    fleet.fetch.asked("a").await;
    // The head leaves the ring; it serves on.
    let left: Vec<_> = nodes.iter().copied().filter(|(node, _)| *node != order[0]).collect();
    fleet.rering(&left);
    tokio::time::sleep(Duration::from_secs(4)).await;
    let second = {
        let (transfer, wanted) = (fleet.node(order[3]).transfer.clone(), wanted.clone());
        tokio::spawn(async move { pulled(&transfer, &wanted).await })
    };
    tokio::time::sleep(Duration::from_secs(2)).await;
    feed.send(Ok(bytes.slice(1_200_000..))).await.unwrap();
    assert_eq!((first.await.unwrap(), second.await.unwrap()), (bytes.clone(), bytes));
    assert_eq!(fleet.fetch.opened().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn what_does_not_fit_passes_through_from_the_node_that_keeps_it() {
    let bytes = blob_of(17, LEN);
    let wanted = wanted(&bytes, "a");
    let nodes: Vec<(NodeId, &str)> = (1..=5).map(|id| (NodeId(id), "r")).collect();
    let last = Fleet::over(&nodes).await.candidates(&wanted.digest)[4];
    let room = |node| if node == last { ByteLen::mib(1) } else { ByteLen::gib(1) };
    let fleet = Fleet::sized(&nodes, room).await;
    fleet.fetch.script("a", [Reply::body(&bytes)]);
    for _ in 0..2 {
        let (len, body) = through(fleet.node(last).transfer.open(&wanted).await.unwrap());
        assert_eq!((len, drained_stream(body).await.unwrap()), (ByteLen(LEN as u64), bytes.clone()));
    }
    assert_eq!(fleet.fetch.opened().len(), 1);
    fleet.fetch.trust("b");
    let unproven = open_unproven(&fleet, last, &super::wanted(&bytes, "b")).await.unwrap();
    assert!(unproven.is_none(), "whose upstream has not spoken gets nothing of what others hold (6)");
}

/// The state is as new as it can be, or nobody can say.
struct Governed(bool);

impl crate::Barrier for Governed {
    fn pass(&self) -> flotilla_runtime::BoxFuture<'_, bool> {
        Box::pin(std::future::ready(self.0))
    }
}

#[tokio::test(start_paused = true)]
async fn what_nobody_counts_on_is_removed_and_what_is_read_or_young_is_not() {
    let fleet = Fleet::of(3).await;
    let bytes = blob_of(16, LEN);
    fleet.fetch.script("a", [Reply::body(&bytes)]);
    let wanted = wanted(&bytes, "a");
    let node = &fleet.nodes[0];
    let reader = local(node.transfer.open(&wanted).await.unwrap());
    let batch = [wanted.digest, super::fake::digest_of(b"nowhere")];
    assert_eq!(drained(reader.again()).await.unwrap(), bytes);
    assert!(node.transfer.sealed(&wanted.digest).await);
    // Until nobody copies from it any more.
    tokio::time::sleep(Duration::from_secs(10)).await;
    let removed = node.transfer.remove_local(&batch, &Governed(true)).await;
    assert_eq!(removed, [Removal::InUse, Removal::Absent]);
    drop(reader);
    // A disk in memory knows no time of its own.
    let path = data_of(std::path::Path::new("/blobs"), &wanted.digest.hex());
    node.host.disk.set_modified(&path, node.host.clock.now()).unwrap();
    assert_eq!(node.transfer.remove_local(&batch[..1], &Governed(true)).await, [Removal::Young]);
    node.host.disk.set_modified(&path, flotilla_base::Timestamp(0)).unwrap();
    assert_eq!(node.transfer.remove_local(&batch[..1], &Governed(false)).await, [Removal::Unsure]);
    assert!(node.transfer.held(&wanted.digest).await.unwrap().is_some(), "shown again");
    let offered = || node.transfer.surplus(0, 10).unwrap().blobs.len();
    assert_eq!(offered(), 1);
    node.blobs.guard([wanted.digest].into());
    assert_eq!(offered(), 0);
    assert_eq!(node.transfer.remove_local(&batch[..1], &Governed(true)).await, [Removal::Young]);
    node.blobs.guard([].into());
    assert_eq!(node.transfer.remove_local(&batch[..1], &Governed(true)).await, [Removal::Removed]);
    assert!(node.transfer.held(&wanted.digest).await.unwrap().is_none());
}

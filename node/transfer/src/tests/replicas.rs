//! Copies that owners take from each other (`protocols.md` §3.7).

use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::Digest;
use flotilla_storage::Found;

use super::{
    LEN,
    fake::{Reply, blob_of, seal},
    fleet::Fleet,
    pulled, wanted,
};
use crate::Kept;

#[tokio::test(start_paused = true)]
async fn a_copy_comes_from_a_holder_and_no_upstream_hears_of_it() {
    let fleet = Fleet::of(4).await;
    let bytes = blob_of(1, LEN);
    let digest = wanted(&bytes, "a").digest;
    let len = ByteLen(LEN as u64);
    let candidates = fleet.candidates(&digest);
    let [to, from, other, far] = candidates[..] else { panic!("{candidates:?}") };
    seal(&fleet.node(from).blobs, &bytes).await;
    let transfer = &fleet.node(to).transfer;
    let surveyed = transfer.survey(&[digest]).await.remove(0);
    assert_eq!((surveyed.holders.as_slice(), surveyed.is_complete), ([from].as_slice(), true));
    transfer.replicate(&digest, len, &[other, from]).await.unwrap();
    assert_eq!(fleet.sealed_on(&digest).await.len(), 2);
    assert!(transfer.holds(&digest).await.unwrap());

    // Not here, and from nobody who has it: it fails, and asks nobody else.
    let error = fleet.node(other).transfer.replicate(&digest, len, &[far]).await.unwrap_err();
    assert!(!error.is_disk_full(), "{error}");
    assert!(matches!(fleet.node(other).blobs.look(&digest).await.unwrap(), Found::Absent));
    assert!(fleet.fetch.opened().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_holder_that_dies_is_left_for_the_next() {
    let fleet = Fleet::of(3).await;
    let bytes = blob_of(1, LEN);
    let digest = wanted(&bytes, "a").digest;
    for node in [NodeId(1), NodeId(2)] {
        seal(&fleet.node(node).blobs, &bytes).await;
    }
    fleet.kill(NodeId(1));
    let transfer = &fleet.node(NodeId(3)).transfer;
    let surveyed = transfer.survey_everybody(&[digest]).await.remove(0);
    assert_eq!((surveyed.holders.as_slice(), surveyed.is_complete), ([].as_slice(), true), "no record names anybody");
    let surveyed = transfer.survey(&[digest]).await.remove(0);
    assert_eq!((surveyed.holders.as_slice(), surveyed.is_complete), ([NodeId(2)].as_slice(), false));
    fleet.suspect(&[NodeId(1)]);
    assert_eq!(transfer.survey(&[digest]).await.remove(0), surveyed, "who is suspect is not asked, and not forgotten");
    transfer.replicate(&digest, ByteLen(LEN as u64), &[NodeId(1), NodeId(2)]).await.unwrap();
    assert!(fleet.sealed_on(&digest).await.contains(&NodeId(3)));
}

#[tokio::test(start_paused = true)]
async fn a_client_that_joins_a_copy_gets_the_blob_even_when_the_copy_fails() {
    let fleet = Fleet::of(3).await;
    let bytes = blob_of(1, LEN);
    let wanted = wanted(&bytes, "a");
    let owner = fleet.candidates(&wanted.digest)[0];
    fleet.fetch.script("a", [Reply::body(&bytes)]);
    let transfer = fleet.node(owner).transfer.clone();
    let copy = tokio::spawn({
        let (transfer, digest) = (transfer.clone(), wanted.digest);
        let nobody = fleet.candidates(&digest)[1];
        async move { transfer.replicate(&digest, ByteLen(LEN as u64), &[nobody]).await }
    });
    let got = pulled(&transfer, &wanted).await;
    assert_eq!(got, bytes);
    // By its own means, or by the client's.
    let _ = copy.await.unwrap();
    assert_eq!(fleet.fetch.opened().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn who_is_told_to_keep_a_blob_says_what_came_of_it() {
    let [holder, empty, small] = [1, 2, 3].map(NodeId);
    let nodes = [(holder, "r"), (empty, "r"), (small, "r")];
    let len = ByteLen(LEN as u64);
    let fleet = Fleet::sized(&nodes, |node| if node == small { ByteLen(1) } else { ByteLen::gib(1) }).await;
    let (bytes, other) = (blob_of(1, LEN), blob_of(2, LEN));
    let digest = wanted(&bytes, "a").digest;
    seal(&fleet.node(holder).blobs, &bytes).await;
    let transfer = &fleet.node(holder).transfer;
    assert_eq!(transfer.keep_at(holder, &digest, len, &[]).await, Kept::Held);
    assert_eq!(transfer.keep_at(small, &digest, len, &[holder]).await, Kept::Full);
    assert_eq!(transfer.keep_at(empty, &wanted(&other, "a").digest, len, &[holder]).await, Kept::Failed);
    assert_eq!(transfer.keep_at(empty, &digest, len, &[small, holder]).await, Kept::Held, "the second one has it");
    assert_eq!(fleet.sealed_on(&digest).await, [holder, empty]);

    let leads = |fleet: &Fleet| nodes.iter().filter(|(id, _)| fleet.node(*id).transfer.leads_region(&digest)).count();
    let first = fleet.candidates(&digest)[0];
    assert!(leads(&fleet) == 1 && fleet.node(first).transfer.leads_region(&digest));
    fleet.kill(first);
    fleet.suspect(&[first]);
    let next = fleet.candidates(&digest)[1];
    assert!(fleet.node(next).transfer.leads_region(&digest), "somebody does it");
    assert_eq!(fleet.node(next).transfer.keep_at(first, &digest, len, &[holder]).await, Kept::Unreached);
}

#[tokio::test(start_paused = true)]
async fn a_census_counts_whole_copies_and_gives_up_who_does_not_answer() {
    let fleet = Fleet::of(4).await;
    let bytes = blob_of(1, LEN);
    let (digest, len) = (wanted(&bytes, "a").digest, Some(ByteLen(LEN as u64)));
    for node in [1, 2, 4].map(NodeId) {
        seal(&fleet.node(node).blobs, &bytes).await;
    }
    fleet.kill(NodeId(4));
    // More than one question holds.
    let mut blobs = vec![(Digest::Sha256([0; 32]), None); 1_500];
    blobs.extend([(digest, len), (digest, None), (digest, Some(ByteLen(1)))]);
    let mut nodes = (1..=4).map(NodeId).collect();
    let holders = fleet.node(NodeId(1)).transfer.census(&mut nodes, &blobs).await;
    let both = vec![NodeId(1), NodeId(2)];
    assert!(holders[..1_500].iter().all(Vec::is_empty));
    assert_eq!(holders[1_500..], [both.clone(), both, vec![]]);
    assert_eq!(nodes, (1..=3).map(NodeId).collect());
}

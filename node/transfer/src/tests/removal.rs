//! Tests the deletion of blobs from one node (`docs/protocols.md#deleting-a-blob`).

use std::time::Duration;

use flotilla_base::{ByteLen, Timestamp};
use flotilla_oci::Digest;
use flotilla_runtime::BoxFuture;

use super::{
    LEN, expect_local,
    fake::{Reply, blob_of, data_path, store_blob},
    fleet::Fleet,
    read_all, wanted,
};
use crate::{Removal, RemovalBarrier};

/// A read barrier that takes a second, with a fixed result: whether the state is up to date.
struct FixedBarrier(bool);

impl RemovalBarrier for FixedBarrier {
    fn pass(&self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            self.0
        })
    }
}

/// Sets when the first node last used a blob. The in-memory disk has no clock.
fn set_used_at(fleet: &Fleet, digest: &Digest, time: Timestamp) {
    let path = data_path(std::path::Path::new("/blobs"), &digest.hex());
    fleet.nodes[0].host.disk.set_modified(&path, time).unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_unreferenced_blob_is_removed_unless_it_is_open_recent_or_guarded() {
    let fleet = Fleet::new(3).await;
    let bytes = blob_of(16, LEN);
    fleet.fetch.script("a", [Reply::body(&bytes)]);
    let wanted = wanted(&bytes, "a");
    let node = &fleet.nodes[0];
    let reader = expect_local(node.transfer.open(&wanted).await.unwrap());
    let batch = [wanted.digest, super::fake::digest_of(b"nowhere")];
    assert_eq!(read_all(reader.reopen()).await.unwrap(), bytes);
    assert!(node.transfer.wait_for_fill(&wanted.digest).await);
    // Wait until the other nodes have finished copying from this one.
    tokio::time::sleep(Duration::from_secs(10)).await;
    let removed = node.transfer.remove_local(&batch, &FixedBarrier(true)).await;
    assert_eq!(removed, [Removal::InUse, Removal::Absent]);
    drop(reader);
    set_used_at(&fleet, &wanted.digest, node.host.clock.now());
    assert_eq!(node.transfer.remove_local(&batch[..1], &FixedBarrier(true)).await, [Removal::TooRecent]);
    set_used_at(&fleet, &wanted.digest, Timestamp(0));
    assert_eq!(node.transfer.remove_local(&batch[..1], &FixedBarrier(false)).await, [Removal::Unconfirmed]);
    assert!(
        node.transfer.open_local(&wanted.digest).await.unwrap().is_some(),
        "a blob that was kept must be readable again"
    );
    let offered = || node.transfer.surplus(0, 10).unwrap().blobs.len();
    assert_eq!(offered(), 1);
    node.blobs.set_retained([wanted.digest].into());
    assert_eq!(offered(), 0);
    assert_eq!(node.transfer.remove_local(&batch[..1], &FixedBarrier(true)).await, [Removal::TooRecent]);
    node.blobs.set_retained([].into());
    assert_eq!(node.transfer.remove_local(&batch[..1], &FixedBarrier(true)).await, [Removal::Removed]);
    assert!(node.transfer.open_local(&wanted.digest).await.unwrap().is_none());
}

/// Between its upload and its record, a pushed blob looks like garbage.
#[tokio::test(start_paused = true)]
async fn a_recent_blob_stays_readable_during_a_collection() {
    let (fleet, bytes) = (Fleet::new(3).await, blob_of(1, LEN));
    let (node, digest) = (&fleet.nodes[0], [wanted(&bytes, "a").digest]);
    store_blob(&node.blobs, &bytes).await;
    set_used_at(&fleet, &digest[0], node.host.clock.now());
    let (removed, opened) = tokio::join!(biased; node.transfer.remove_local(&digest, &FixedBarrier(true)), async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        node.transfer.open_local(&digest[0]).await.unwrap()
    });
    assert_eq!((removed, opened.is_some()), (vec![Removal::TooRecent], true));
}

#[tokio::test(start_paused = true)]
async fn a_push_waits_for_the_decision_about_a_hidden_blob() {
    let (fleet, bytes) = (Fleet::new(3).await, blob_of(1, LEN));
    let (node, digest) = (&fleet.nodes[0], [wanted(&bytes, "a").digest]);
    store_blob(&node.blobs, &bytes).await;
    set_used_at(&fleet, &digest[0], Timestamp(0));
    let (removed, copies) = tokio::join!(biased; node.transfer.remove_local(&digest, &FixedBarrier(false)), async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        node.transfer.reach_write_quorum(&digest[0], ByteLen(LEN as u64)).await.unwrap()
    });
    assert_eq!((removed, copies.map(|nodes| nodes.len())), (vec![Removal::Unconfirmed], Some(2)));
}

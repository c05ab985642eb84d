//! Tests that no wait or time limit depends on a blob's size. A slow link, or a disk that holds back its reads, stands
//! in for the size. Tests with such a disk run in real time, because a paused clock waits for the disk.

use std::path::Path;

use flotilla_base::NodeId;
use flotilla_runtime::Disk;
use tokio::time::timeout;

use super::{
    fake::{data_path, digest_of, store_blob},
    fleet::{Fleet, Pace},
    hanging_disk::READABLE_BYTES,
    *,
};

const TIMEOUT: Duration = Duration::from_secs(25);
const BYTE_LEN: ByteLen = ByteLen(LEN as u64);

#[tokio::test]
async fn a_mount_neither_waits_for_a_check_of_the_blob_nor_copies_it() {
    let (fleet, bytes) = (Fleet::new(3).await, blob_of(1, LEN));
    let digest = digest_of(&bytes);
    let [first, second, other] = fleet.candidates(&digest)[..] else { panic!("the fleet has three nodes") };
    let mut held = Vec::new();
    for node in [first, second].map(|node| fleet.node(node)) {
        store_blob(&node.blobs, &bytes).await;
        held.push(node.disk.hold_reads());
    }
    for asked in [first, other] {
        let quorum = timeout(TIMEOUT, fleet.node(asked).transfer.reach_write_quorum(&digest, BYTE_LEN)).await;
        let copies = quorum.expect("the mount must not wait for a pass over the blob").unwrap().unwrap();
        assert!(copies == [first, second] || copies == [second, first], "{copies:?}");
    }
    assert_eq!(fleet.nodes_storing(&digest).await.len(), 2);

    let file = fleet.node(second).disk.open(&data_path(Path::new("/blobs"), &digest.hex())).unwrap();
    file.write_at(READABLE_BYTES as u64, b"damage").unwrap();
    drop(held);
    timeout(TIMEOUT, fleet.node(second).blobs.damage_found()).await.expect("the check must go on after the mount");
}

#[tokio::test]
async fn a_repeated_upload_does_not_wait_for_the_check_of_the_stored_copy_and_replaces_a_damaged_one() {
    let (fleet, bytes) = (Fleet::new(1).await, blob_of(2, LEN));
    let (node, digest) = (&fleet.nodes[0], digest_of(&bytes));
    store_blob(&node.blobs, &bytes).await;
    let file = node.disk.open(&data_path(Path::new("/blobs"), &digest.hex())).unwrap();
    file.write_at(READABLE_BYTES as u64, b"damage").unwrap();
    let held = node.disk.hold_reads();
    let mut upload = node.blobs.upload(node.blobs.start_upload(Vec::new()).await.unwrap()).await.unwrap();
    upload.write(bytes.clone()).await.unwrap();
    let published = timeout(TIMEOUT, upload.publish(&digest)).await;
    assert_eq!(published.expect("the upload must not wait for a pass over the stored copy").unwrap(), BYTE_LEN);

    drop(held);
    timeout(TIMEOUT, node.blobs.damage_found()).await.unwrap();
    assert!(fleet.eventually_stores(node.id, &digest).await);
    assert!(pull_blob(&node.transfer, &wanted(&bytes, "a")).await == bytes);
}

#[tokio::test]
async fn a_node_that_rebuilds_an_outboard_still_reports_the_blob_and_opens_others() {
    let (fleet, bytes) = (Fleet::new(2).await, blob_of(3, LEN));
    let (holder, other, digest) = (&fleet.nodes[0], &fleet.nodes[1], digest_of(&bytes));
    // Blobs whose hashes begin with the same byte share a lock.
    let mut small = (0..).map(|seed| blob_of(seed, 100));
    let neighbour = small.find(|small| digest_of(small).hash()[0] == digest.hash()[0]).unwrap();
    for bytes in [&bytes, &neighbour] {
        store_blob(&holder.blobs, bytes).await;
    }
    holder.disk.remove(&data_path(Path::new("/blobs"), &digest.hex()).with_extension("pieces")).unwrap();
    holder.blobs.close_idle();
    let held = holder.disk.hold_reads();
    let pulls = [holder, holder].map(|node| {
        let (transfer, wanted) = (node.transfer.clone(), wanted(&bytes, "a"));
        tokio::spawn(async move { pull_blob(&transfer, &wanted).await })
    });
    assert_eq!(other.transfer.survey(&[digest]).await[0].holders, [holder.id]);
    let pulled = timeout(TIMEOUT, pull_blob(&holder.transfer, &wanted(&neighbour, "a"))).await;
    assert_eq!(pulled.expect("other blobs must not wait for the rebuild"), neighbour);
    drop(held);
    for pull in pulls {
        assert!(pull.await.unwrap() == bytes);
    }
}

#[tokio::test]
async fn a_resumed_fill_serves_its_first_bytes_while_it_checks_the_later_ones() {
    let (fleet, bytes) = (Fleet::new(1).await, blob_of(4, 2 * LEN));
    let (node, len) = (&fleet.nodes[0], ByteLen(bytes.len() as u64));
    let mut earlier = node.blobs.begin(&digest_of(&bytes), len).await.unwrap();
    earlier.write(bytes.slice(..LEN)).await.unwrap();
    earlier.abandon().await;
    fleet.fetch.script("a", [Reply::body(&bytes)]);
    let held = node.disk.hold_reads();
    let first_bytes = async {
        let wanted = BlobRequest { len: Some(len), ..wanted(&bytes, "a") };
        let mut reader = expect_local(node.transfer.open(&wanted).await.unwrap());
        assert!(bytes.starts_with(&reader.chunk().await.unwrap().unwrap()));
        reader
    };
    let reader = timeout(TIMEOUT, first_bytes).await.expect("the client must not wait for a pass over the file");
    drop(held);
    assert!(read_all(reader.reopen()).await.unwrap() == bytes);
    assert_eq!(fleet.fetch.opened(), [("a".to_owned(), LEN as u64)]);
}

/// The piece hashes of a blob of 20 GB take 600 kB, and precede its first byte.
#[tokio::test(start_paused = true)]
async fn a_copy_waits_for_piece_hashes_that_arrive_slowly() {
    let (fleet, bytes) = (Fleet::new(2).await, blob_of(5, LEN));
    let (holder, other) = (&fleet.nodes[0], &fleet.nodes[1]);
    store_blob(&holder.blobs, &bytes).await;
    fleet.set_pace(|arrived| if arrived < 100 { 4 } else { LEN });
    other.transfer.replicate(&digest_of(&bytes), BYTE_LEN, &[holder.id]).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_push_waits_for_the_recovery_region_exactly_while_bytes_arrive_there() {
    let paces: [(Pace, bool); 2] = [(|_| 10_000, true), (|arrived| if arrived < LEN { 10_000 } else { 1 }, false)];
    for (pace, is_synced) in paces {
        let fleet = Fleet::with_nodes(&[(NodeId(1), "r"), (NodeId(2), "dr")]).await;
        let (node, bytes) = (&fleet.nodes[0], blob_of(6, 3 * LEN));
        store_blob(&node.blobs, &bytes).await;
        fleet.set_pace(pace);
        let blobs = [(digest_of(&bytes), ByteLen(bytes.len() as u64))];
        assert_eq!(node.transfer.sync_regions_unless_stalled(&blobs, Duration::from_secs(40)).await, is_synced);
    }
}

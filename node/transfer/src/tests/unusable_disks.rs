//! Tests a cluster in which one node's disk has trouble. A disk hangs in real time, because a paused clock does not
//! advance while a thread waits for the disk.

use std::time::Duration;

use flotilla_base::ByteLen;
use flotilla_storage::DiskHealth;
use tokio::time::{sleep, timeout};

use super::{
    fake::{Reply, blob_of, store_blob},
    fleet::Fleet,
    pull_blob, wanted,
};
use crate::StoreOutcome;

const TIMEOUT: Duration = Duration::from_secs(25);

#[tokio::test]
async fn a_push_gets_its_second_copy_elsewhere_even_if_the_hung_node_reports_nothing() {
    let (fleet, bytes) = (Fleet::new(3).await, blob_of(1, 1_000));
    let digest = wanted(&bytes, "a").digest;
    let [hung, healthy, pushed_to] = fleet.candidates(&digest)[..] else { panic!("the fleet has three nodes") };
    store_blob(&fleet.node(pushed_to).blobs, &bytes).await;
    let _hang = fleet.node(hung).disk.hang();
    let quorum = timeout(TIMEOUT, fleet.node(pushed_to).transfer.reach_write_quorum(&digest, ByteLen(1_000))).await;
    assert_eq!(quorum.expect("the push must not wait for the hung node").unwrap(), Some(vec![pushed_to, healthy]));
}

#[tokio::test]
async fn a_node_whose_disk_hangs_gives_up_its_fills_and_recovers() {
    let (fleet, bytes, stored) = (Fleet::new(3).await, blob_of(2, 1_000), blob_of(3, 1_000));
    let (missed, stored_request) = (wanted(&bytes, "a"), wanted(&stored, "a"));
    let order = fleet.candidates(&missed.digest);
    let (hung, healthy) = (fleet.node(order[0]), fleet.node(order[2]));
    fleet.fetch.trust("a");
    fleet.fetch.script("a", [Reply::body(&bytes), Reply::body(&bytes)]);
    store_blob(&hung.blobs, &stored).await;
    hung.blobs.close_idle();
    hung.blobs.watch_disk();
    let hang = hung.disk.hang();
    let pulled = timeout(TIMEOUT, pull_blob(&healthy.transfer, &missed)).await;
    assert_eq!(pulled.expect("the miss must not wait for the hung region head"), bytes);
    assert_eq!(hung.blobs.disk_health(), DiskHealth::Hung);
    let len = ByteLen(1_000);
    let store = || healthy.transfer.store_on(hung.id, &missed.digest, len, std::slice::from_ref(&healthy.id));
    assert_eq!(timeout(TIMEOUT, store()).await.expect("the hung node must refuse a copy"), StoreOutcome::Failed);
    assert_eq!(pull_blob(&hung.transfer, &stored_request).await, stored, "a disk that can be read must be read");
    drop(hang);
    let recovered = async {
        while hung.blobs.disk_health() != DiskHealth::Working || store().await != StoreOutcome::Stored {
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(TIMEOUT, recovered).await.expect("the node must store blobs again");
}

#[tokio::test(start_paused = true)]
async fn a_node_that_reports_disk_trouble_is_the_last_choice_for_copies_and_reads() {
    let (fleet, bytes) = (Fleet::new(3).await, blob_of(4, 1_000));
    let digest = wanted(&bytes, "a").digest;
    let [troubled, healthy, pushed_to] = fleet.candidates(&digest)[..] else { panic!("the fleet has three nodes") };
    let transfer = &fleet.node(pushed_to).transfer;
    store_blob(&fleet.node(pushed_to).blobs, &bytes).await;
    fleet.report_disk_full(troubled);
    assert_eq!(transfer.reach_write_quorum(&digest, ByteLen(1_000)).await.unwrap(), Some(vec![pushed_to, healthy]));
    fleet.cut(pushed_to, healthy);
    assert_eq!(transfer.reach_write_quorum(&digest, ByteLen(1_000)).await.unwrap(), Some(vec![pushed_to, troubled]));
    fleet.heal();
    for (last, first) in [(troubled, healthy), (healthy, troubled)] {
        fleet.report_disk_full(last);
        assert_eq!(transfer.survey(&[digest]).await[0].holders, [first, last]);
    }
}

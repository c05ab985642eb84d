//! Tests the probe of the blob disk. `flotilla-transfer` tests a disk that hangs.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_disk_is_unusable_only_while_it_keeps_failing() {
    let disk = MemoryDisk::default();
    let store = open(&disk).await;
    store.watch_disk();
    let lasting = |kind| Some(Fault { step: 1, is_permanent: true, kind });
    for (fault, expected) in [
        (Some(Fault::once(1, io::ErrorKind::Other)), DiskHealth::Working),
        (lasting(io::ErrorKind::StorageFull), DiskHealth::Working),
        (lasting(io::ErrorKind::ReadOnlyFilesystem), DiskHealth::ReadOnly),
        (lasting(io::ErrorKind::Other), DiskHealth::Failing),
        (None, DiskHealth::Working),
    ] {
        disk.fail(fault);
        for step in 0..50 {
            tokio::time::sleep(Duration::from_millis(100)).await;
            assert!(
                step < 25 && fault.is_none_or(|fault| fault.is_permanent) || store.disk_health() == expected,
                "{fault:?}"
            );
        }
    }
}

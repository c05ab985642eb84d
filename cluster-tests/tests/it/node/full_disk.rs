//! Tests a full disk: clients are still served, the partial file is deleted, and a metric reports the pass-through.

use std::{path::Path, process::Command, time::Duration};

use cluster_tests::{
    Image, Upstream,
    clients::{is_root, required, run},
    upstream::{Fault, On, Times},
    wait_for,
};

use crate::support::common::{APP, MIB, WAIT_TIMEOUT, assert_complete, blob_path, client, pull, server_with_hub};

/// A temporary tmpfs mount. Mounting it requires root.
pub(crate) struct Tmpfs(tempfile::TempDir);

impl Tmpfs {
    pub(crate) fn mount(size: &str) -> Option<Self> {
        let folder = tempfile::tempdir().unwrap();
        let options = format!("size={size}");
        let mounted = is_root()
            && Command::new("mount")
                .args(["-t", "tmpfs", "-o", &options, "tmpfs"])
                .arg(folder.path())
                .status()
                .unwrap()
                .success();
        required(mounted.then_some(Self(folder)), "the right to mount a tmpfs")
    }

    pub(crate) fn path(&self) -> &Path {
        self.0.path()
    }

    /// Shrinks the file system so that only `spare_bytes` stay free. No process may write more than that during the
    /// call, because the kernel refuses to shrink a tmpfs below its content.
    pub(crate) fn shrink_to_leave(&self, spare_bytes: u64) {
        let used = run(Command::new("df").args(["--output=used", "-B1"]).arg(self.path()));
        let used: u64 = used.lines().nth(1).unwrap().trim().parse().unwrap();
        self.resize(&(used + spare_bytes).to_string());
    }

    pub(crate) fn resize(&self, size: &str) {
        run(Command::new("mount").args(["-o", &format!("remount,size={size}")]).arg(self.path()));
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(self.path()).status();
    }
}

#[test]
fn a_disk_that_fills_up_during_a_fill_does_not_fail_the_client() {
    let Some(disk) = Tmpfs::mount("12g") else { return };
    let image = Image::oci(360, &[256 * MIB, 1000]);
    let hub = Upstream::start();
    hub.put("library/app", "latest", &image);
    let (layer, small) = (&image.layers()[0], &image.layers()[1]);
    // The fill takes five seconds, and the disk becomes full after about one.
    let step = Fault::Trickle { step_bytes: MIB, every: Duration::from_millis(20) };
    hub.fault(On::blob(layer.digest()).by("GET"), Times::Always, step);
    let flotilla = server_with_hub(&hub).data(&disk.path().join("data")).start();
    let client = client(&flotilla);
    std::thread::scope(|scope| {
        let fetches: Vec<_> = (0..3).map(|_| scope.spawn(|| client.fetch(&blob_path(APP, layer), &[]))).collect();
        wait_for("the fill to be under way", WAIT_TIMEOUT, || hub.blob_bytes_sent(layer.digest()) > 40 * MIB);
        flotilla.freeze();
        hub.heal();
        disk.shrink_to_leave(4 * MIB);
        flotilla.thaw();
        for fetch in fetches {
            assert_complete(&fetch.join().unwrap(), layer);
        }
    });
    let passed = flotilla.metrics().sum("flotilla_passthrough_total", &[]);
    assert!(passed.is_some_and(|blobs| blobs > 0.0), "the passthrough must be counted: {passed:?}");
    wait_for("the partial to go", WAIT_TIMEOUT, || {
        let files = cluster_tests::process::files_below(flotilla.folder());
        files.iter().all(|file| file.metadata().map_or(0, |meta| meta.len()) < 32 * MIB)
    });
    let warnings = || flotilla.log().iter().filter(|line| line.contains("no room for blobs")).count();
    wait_for("a warning that says so", WAIT_TIMEOUT, || warnings() > 0);
    // The node keeps serving with a full disk.
    assert_complete(&client.fetch(&blob_path(APP, layer), &[]), layer);
    assert_complete(&client.fetch(&blob_path(APP, small), &[]), small);
    assert!(warnings() <= 3, "the node must not warn for each pull: {} warnings", warnings());
    assert_eq!(client.get("/readyz").status, 200);
}

#[test]
fn a_disk_that_is_smaller_than_the_reserve_passes_blobs_through() {
    let Some(disk) = Tmpfs::mount("256m") else { return };
    let image = Image::oci(361, &[300 * MIB]);
    let hub = Upstream::start();
    hub.put("library/app", "latest", &image);
    let flotilla = server_with_hub(&hub).data(&disk.path().join("data")).start();
    let client = client(&flotilla);
    pull(&client, APP, "latest", &image);
    pull(&client, APP, "latest", &image);
    assert_eq!(client.get("/healthz").status, 200);
}

//! Tests that memory use is bounded: it may grow with the number of streams, but never with the size of the blobs
//! (invariant 12).
#![expect(clippy::print_stdout, reason = "reports the measurements of passing tests too")]

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::Duration,
};

use cluster_tests::{
    Flotilla, Image, Upstream,
    aws::Aws,
    upstream::{Fault, On, Times},
    wait_for,
};

use crate::{
    node::serve::ServeFixture,
    support::common::{
        APP, DOCKER_HUB, MIB, assert_complete, assert_fetched_once, blob_path, client, create_rule, server_with_hub,
    },
};

const MEMORY_BOUND: u64 = 200 * MIB;
const GIB: u64 = 1 << 30;

/// Returns the server's peak anonymous memory, in bytes, while `work` runs. Samples every 5 ms.
fn peak(flotilla: &Flotilla, work: impl FnOnce()) -> u64 {
    /// Sets the flag when dropped, so that the sampling thread also stops if `work` panics.
    struct SetOnDrop<'a>(&'a AtomicBool);
    impl Drop for SetOnDrop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let (peak, done) = (AtomicU64::new(0), AtomicBool::new(false));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                peak.fetch_max(flotilla.memory().anonymous, Ordering::Relaxed);
                std::thread::sleep(Duration::from_millis(5));
            }
        });
        let _done = SetOnDrop(&done);
        work();
    });
    let peak = peak.into_inner();
    println!("peak of anonymous memory: {} MiB", peak / MIB);
    peak
}

/// 32 clients pull two 1 GiB blobs at full speed, so 30 of them follow a fill that another client started. The next
/// test covers 32 separate fills; combining the two would need 32 GiB of disk.
#[test]
fn thirty_two_clients_of_uncached_1_gib_blobs_stay_within_200_mib() {
    let image = Image::oci(350, &[GIB; 2]);
    let hub = Upstream::start();
    hub.put("library/app", "latest", &image);
    let flotilla = server_with_hub(&hub).start();
    let client = client(&flotilla);
    let peak = peak(&flotilla, || {
        std::thread::scope(|scope| {
            for i in 0..32 {
                let (client, layer) = (&client, &image.layers()[i % 2]);
                scope.spawn(move || {
                    let path = blob_path(APP, layer);
                    if i < 2 {
                        assert_complete(&client.fetch(&path, &[]), layer);
                    } else {
                        // Only count the bytes, because hashing 32 streams would starve the server of CPU.
                        assert_eq!(count_body_bytes(client, &path), layer.len());
                    }
                });
            }
        });
    });
    assert!(peak < MEMORY_BOUND, "{} MiB", peak / MIB);
    for layer in image.layers() {
        assert_fetched_once(&hub, layer);
    }
}

fn count_body_bytes(client: &cluster_tests::Client, path: &str) -> u64 {
    let mut connection = client.connect().unwrap();
    assert_eq!(connection.send("GET", path, &[], b"").unwrap().status, 200);
    let (mut buffer, mut received) = (vec![0; 256 << 10], 0);
    loop {
        match connection.read_body(&mut buffer).unwrap() {
            0 => return received,
            n => received += n as u64,
        }
    }
}

/// Runs 32 fills at the same time and stalls each after 20 MiB. Together they have then received three times the memory
/// bound. The upstream concurrency limit is raised so that no fill is queued.
#[test]
fn thirty_two_different_fills_at_once_stay_within_200_mib() {
    const RECEIVED: u64 = 20 * MIB;
    // Only the received bytes could be buffered, so larger layers would just take longer to generate.
    let image = Image::oci(351, &[3 * RECEIVED; 32]);
    let site = ServeFixture::new("[access.anonymous]\npull = true\n[upstream]\nconcurrency = 96");
    site.hub().put("library/app", "latest", &image);
    site.hub().fault(On::blobs().by("GET"), Times::Always, Fault::Stall { after_bytes: RECEIVED });
    let flotilla = site.builder().arg("--init").start();
    create_rule(&Aws::root(&flotilla), "docker-hub", DOCKER_HUB);
    let client = client(&flotilla);
    let received = AtomicU64::new(0);
    let peak = peak(&flotilla, || {
        std::thread::scope(|scope| {
            for layer in image.layers() {
                let (client, received) = (client.clone(), &received);
                scope.spawn(move || {
                    let mut connection = client.connect().unwrap();
                    assert_eq!(connection.send("GET", &blob_path(APP, layer), &[], b"").unwrap().status, 200);
                    let (mut buffer, mut mine) = (vec![0; 256 << 10], 0);
                    // The node may withhold the most recent piece, so stop a little early.
                    while mine < RECEIVED - 2 * MIB {
                        let n = connection.read_body(&mut buffer).unwrap() as u64;
                        assert!(n > 0);
                        mine += n;
                    }
                    received.fetch_add(1, Ordering::Relaxed);
                    wait_for("the others", Duration::from_secs(180), || received.load(Ordering::Relaxed) == 32);
                });
            }
        });
    });
    assert!(peak < MEMORY_BOUND, "{} MiB", peak / MIB);
}

//! Tests recovery from `kill -9`: acknowledged writes survive, and a partial blob is never served as complete.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use cluster_tests::{
    Image, Upstream,
    aws::{Aws, AwsError},
    upstream::{Fault, On, Times},
    wait_for,
};
use serde_json::json;

use crate::support::common::{
    APP, MIB, WAIT_TIMEOUT, assert_complete, blob_path, client, pull, server_with_hub, with_image,
};

#[test]
fn a_node_killed_during_a_fill_serves_the_right_bytes_after_a_restart() {
    let image = Image::oci(220, &[64 * MIB]);
    let (hub, mut flotilla) = with_image(&image);
    let layer = &image.layers()[0];
    let path = blob_path(APP, layer);
    // Each round resumes the fill and receives 9 MiB more, so the 64 MiB blob is still incomplete at every kill.
    for _ in 0..4 {
        hub.forget_requests();
        let part = Fault::Stall { after_bytes: 9 * MIB };
        hub.fault(On::blob(layer.digest()).by("GET"), Times::Always, part);
        let client = client(&flotilla);
        std::thread::scope(|scope| {
            let pull = scope.spawn(|| client.fetch(&path, &[]));
            wait_for("the fill to be under way", WAIT_TIMEOUT, || hub.blob_bytes_sent(layer.digest()) > 8 * MIB);
            flotilla.kill();
            assert!(!pull.join().unwrap().complete);
        });
        hub.heal();
        flotilla.start_again();
    }
    assert_complete(&client(&flotilla).fetch(&path, &[]), layer);
    pull(&client(&flotilla), APP, "latest", &image);
}

/// Complete blobs are not downloaded again. The node may still send a HEAD request to prove the link, because the kill
/// can come between a blob's last byte and the recording of its link.
#[test]
fn a_node_killed_right_after_a_pull_keeps_the_blobs() {
    let image = Image::oci(221, &[2 * MIB, 1000]);
    let (hub, mut flotilla) = with_image(&image);
    pull(&client(&flotilla), APP, "latest", &image);
    wait_for("the fills to end", WAIT_TIMEOUT, || flotilla.metrics().sum("flotilla_fills_in_flight", &[]) == Some(0.0));
    flotilla.kill();
    hub.forget_requests();
    flotilla.start_again();
    pull(&client(&flotilla), APP, "latest", &image);
    for blob in &image.blobs {
        assert_eq!(hub.blob_bytes_sent(blob.digest()), 0);
    }
}

/// Runs two servers in parallel to save time: one can start up while the other waits for its disk.
#[test]
fn two_hundred_kills_under_writes_lose_nothing_acknowledged() {
    std::thread::scope(|scope| {
        let servers = [(); 2].map(|()| scope.spawn(a_hundred_kills_under_writes));
        servers.into_iter().for_each(|server| server.join().expect("a server that lost nothing"));
    });
}

/// Kills and restarts a server 100 times while three threads create repositories. The number of writes before the kill
/// varies from round to round.
fn a_hundred_kills_under_writes() {
    const ROUNDS: u64 = 100;
    // On a slow disk, run fewer rounds, because the test runner kills a test after ten minutes.
    const MAX_DURATION: Duration = Duration::from_secs(400);
    let (begun, mut rounds) = (Instant::now(), 0);
    let hub = Upstream::start();
    let mut flotilla = server_with_hub(&hub).arg("--no-default-rules").start();
    let mut acknowledged: Vec<String> = Vec::new();
    for round in (0..ROUNDS).take_while(|_| begun.elapsed() < MAX_DURATION) {
        rounds = round + 1;
        let aws = Aws::root(&flotilla);
        let count = AtomicU64::new(0);
        let written = std::thread::scope(|scope| {
            let writers: Vec<_> = (0..3)
                .map(|writer| {
                    let (aws, count) = (&aws, &count);
                    scope.spawn(move || {
                        let mut written = Vec::new();
                        for i in 0..1000 {
                            let name = format!("round-{round}/w{writer}-{i}");
                            match aws.try_ecr("CreateRepository", &json!({"repositoryName": name})) {
                                Ok(_) => {
                                    written.push(name);
                                    count.fetch_add(1, Ordering::Relaxed);
                                }
                                Err(AwsError::NoAnswer(_)) => break,
                                // The write timed out on a busy disk. It was not acknowledged, so it may be lost.
                                Err(AwsError::Refused { status: 503, .. }) => {}
                                Err(refused) => panic!("{name}: {refused}"),
                            }
                        }
                        written
                    })
                })
                .collect();
            wait_for("some writes", WAIT_TIMEOUT, || count.load(Ordering::Relaxed) >= round % 8);
            flotilla.kill();
            writers.into_iter().flat_map(|writer| writer.join().unwrap()).collect::<Vec<_>>()
        });
        flotilla.start_again();
        // Check after every round, so that a failure identifies the round that lost a write.
        let surviving = count_repositories(&Aws::root(&flotilla), &written);
        assert_eq!(
            surviving,
            written.len(),
            "round {round}: of {} acknowledged writes {surviving} are there",
            written.len()
        );
        acknowledged.extend(written);
    }
    assert!(acknowledged.len() as u64 >= rounds * 3, "too few writes to say anything: {}", acknowledged.len());
    assert_eq!(count_repositories(&Aws::root(&flotilla), &acknowledged), acknowledged.len());
}

/// Returns how many of the repositories in `names` exist. Panics if any is missing.
fn count_repositories(aws: &Aws, names: &[String]) -> usize {
    let found = |names: &[String]| aws.ecr("DescribeRepositories", &json!({"repositoryNames": names}));
    names.chunks(100).map(|names| found(names)["repositories"].as_array().unwrap().len()).sum()
}

use std::{
    ops::Range,
    path::Path,
    sync::atomic::{AtomicUsize, Ordering},
    time::{Duration, Instant},
};

use cluster_tests::Image;
use serde_json::json;

use super::{REPOSITORY, filling, start_nodes};
use crate::{
    Effort, load,
    table::{Bound, Row, Table},
};

const REPOSITORIES: usize = 10_000;
const CONNECTIONS: usize = 64;
/// The number of threads that create repositories.
const CALLERS: usize = 48;
/// With up to this many tags, a node must start within one second.
const MAX_TAGS_FOR_FAST_START: usize = 100_000;

/// Measures the manifest request rate and the startup time as the number of tags grows. One node is enough, because
/// reads are local.
pub fn tags(flotilla: &Path, effort: Effort, table: &mut Table) {
    let image = Image::oci(6, &[1000]);
    let (_hub, mut cluster) = start_nodes(flotilla, &image, 1);
    let path = format!("/v2/{REPOSITORY}/manifests/v1");
    assert_eq!(cluster.client(0).get(&path).status, 200);
    let aws = cluster.aws(0);
    for_each_parallel(0..REPOSITORIES, |number| {
        aws.ecr("CreateRepository", &json!({"repositoryName": format!("own/r{number}")}));
    });
    let mut reads =
        Row::new(format!("manifest HEAD by tag, {CONNECTIONS} connections, tags in the state"), "requests/s");
    let mut starts = Row::new(format!("start with {REPOSITORIES} repositories, tags in the state"), "s");
    let (mut made, mut smallest) = (0, String::new());
    for count in effort.tags {
        assert!(cluster.node_mut(0).terminate().success(), "the node must stop cleanly");
        let begun = Instant::now();
        filling::tags(cluster.node(0).folder(), "docker-hub", REPOSITORY, "v1", made..*count);
        println!("{} tags more in {:.0} s", count - made, begun.elapsed().as_secs_f64());
        cluster.restart(0);
        let last = cluster.client(0).get(&format!("/v2/{REPOSITORY}/manifests/t{}", count - 1));
        assert_eq!(last.status, 200, "{}", last.text());
        made = *count;
        let duration = Duration::from_secs(effort.manifest_seconds);
        let rate = load::requests(cluster.client(0).address(), "HEAD", &path, CONNECTIONS, duration);
        let name = format!("{count} tags");
        reads.figure(&name, rate.per_second, 0, String::new());
        assert!(cluster.node_mut(0).terminate().success(), "the node must stop cleanly");
        let begun = Instant::now();
        cluster.restart(0);
        let started = begun.elapsed().as_secs_f64();
        println!("{name}: {:.0} requests/s, started again in {started:.2} s", rate.per_second);
        starts.figure(&name, started, 2, String::new());
        if *count <= MAX_TAGS_FOR_FAST_START {
            starts.check_at_most(&name, 1.0);
        }
        if smallest.is_empty() {
            smallest = name;
        } else {
            reads.check_relative(&name, &smallest, Bound::MinRatio(0.8));
        }
    }
    table.add(reads);
    table.add(starts);
}

/// Calls `work` once for each number, from `CALLERS` threads.
fn for_each_parallel(numbers: Range<usize>, work: impl Fn(usize) + Sync) {
    let next = AtomicUsize::new(numbers.start);
    std::thread::scope(|scope| {
        for _ in 0..CALLERS {
            scope.spawn(|| {
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= numbers.end {
                        return;
                    }
                    work(number);
                }
            });
        }
    });
}

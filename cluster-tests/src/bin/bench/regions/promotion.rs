use std::{
    path::Path,
    time::{Duration, Instant},
};

use cluster_tests::{Cluster, Image, wait_for, wait_for_some};
use serde_json::json;

use super::{BITS_PER_SECOND, FAR, HOME, HOME_NODE, create_repository, link, replicate_all, sender, two_regions_of};
use crate::{
    Effort,
    table::{Row, Table},
};

const NODES: usize = 6;
/// This case pushes this many times as many images as `bench push`.
const IMAGE_COUNT_FACTOR: usize = 10;
/// The layer size. Each image has its own blobs, because a promotion first asks the surviving nodes about every blob.
const LAYER_BYTES: u64 = 1_000;
const CALLERS: usize = 32;
const MAX_SECONDS: f64 = 10.0;
/// A generous timeout for steps that should always finish.
const DEADLINE: Duration = Duration::from_secs(1_200);

/// Kills the home region and runs `dr promote`. Measures the time until the far region accepts a change, and until all
/// its nodes serve again. Nodes restart with the production drain delay for load balancers.
pub fn after_a_loss(flotilla: &Path, effort: Effort, table: &mut Table) {
    let mut cluster = two_regions_of(flotilla, NODES).http("").shaped(9).start();
    let count = effort.images * IMAGE_COUNT_FACTOR;
    replicate_all(&cluster);
    push_images(&cluster, count);
    link(&cluster, BITS_PER_SECOND);
    wait_until_safe(&cluster);
    let left = cluster.in_region(FAR);
    cluster.in_region(HOME).into_iter().for_each(|node| cluster.kill(node));
    let lost = Instant::now();
    // Retry, because the promotion is refused for the first few seconds after the loss.
    let (node, asked) = wait_for_some("one that goes on", DEADLINE, || {
        left.iter().find_map(|node| {
            let asked = Instant::now();
            promote(&cluster, *node).then_some((*node, asked))
        })
    });
    let aws = cluster.aws(node);
    wait_for("a change to be taken", DEADLINE, || {
        match aws.try_ecr("CreateRepository", &json!({"repositoryName": "own/after"})) {
            Ok(_) => true,
            Err(error) => error.code() == "RepositoryAlreadyExistsException",
        }
    });
    let took = asked.elapsed().as_secs_f64();
    let mut row = Row::new(format!("from `dr promote` to the next change, {count} images"), "s");
    row.figure("flotilla", took, 1, format!("{:.0} after the loss", lost.elapsed().as_secs_f64()));
    row.check_at_most("flotilla", MAX_SECONDS);
    table.add(row);

    let (mut pushes, mut refused) = (0, 0);
    wait_for("all that are left to serve", DEADLINE, || {
        pushes += 1;
        let image = Image::oci((count + pushes) as u64, &[LAYER_BYTES]);
        refused += usize::from(sender(&aws).image("after", &image).is_err());
        left.iter().all(|node| {
            let seen = cluster.nodes_seen_by(*node).unwrap_or_default();
            seen.len() == left.len() && seen.iter().all(|node| node["state"] == "ACTIVE")
        })
    });
    let mut row = Row::new(format!("from `dr promote` until all {} nodes there serve", left.len()), "s");
    let meanwhile = format!("{refused} of {pushes} pushes failed meanwhile");
    row.figure("flotilla", asked.elapsed().as_secs_f64(), 1, meanwhile);
    table.add(row);
}

/// Pushes `count` images from `CALLERS` threads.
fn push_images(cluster: &Cluster, count: usize) {
    create_repository(cluster);
    let root = cluster.aws(HOME_NODE);
    std::thread::scope(|scope| {
        for caller in 0..CALLERS {
            let mut sender = sender(&root);
            scope.spawn(move || {
                for number in (0..count).skip(caller).step_by(CALLERS) {
                    let image = Image::oci(number as u64, &[LAYER_BYTES]);
                    sender.image(&format!("t{number}"), &image).expect("a push that is taken");
                }
            });
        }
    });
}

fn wait_until_safe(cluster: &Cluster) {
    wait_for("the far region to have everything", DEADLINE, || {
        // Poll slowly, because each status request keeps all nodes busy for a second or two.
        std::thread::sleep(Duration::from_secs(5));
        let status = cluster.aws(HOME_NODE).flotilla("GetRecoveryStatus", &json!({}));
        let mut regions = status["regions"].as_array().into_iter().flatten();
        regions.any(|region| region["region"] == FAR && region["safe"] == true)
    });
}

/// Runs `flotilla dr promote` on `node`, and returns whether it succeeded.
fn promote(cluster: &Cluster, node: usize) -> bool {
    let folder = cluster.node(node).folder().display().to_string();
    let mut command = cluster.node(node).command(&["dr", "promote", "--yes", "--region", FAR, "--data", &folder]);
    command.output().expect("the binary runs").status.success()
}

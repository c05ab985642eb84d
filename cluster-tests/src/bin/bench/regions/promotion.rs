use std::{
    path::Path,
    time::{Duration, Instant},
};

use cluster_tests::{Cluster, Image, wait_for, wait_for_some};
use serde_json::json;

use super::{AT_HOME, BITS_PER_SECOND, FAR, HOME, create_repository, link, replicate_all, sender, two_regions_of};
use crate::{
    Effort,
    table::{Row, Table},
};

const NODES: usize = 6;
/// For each that `bench push` sends.
const IMAGES: usize = 10;
/// Of an image. Each has blobs of its own: before a promotion the nodes that are left are asked for all of them.
const LAYER_BYTES: u64 = 1_000;
const CALLERS: usize = 32;
const MOST_SECONDS: f64 = 10.0;
/// For what ends by itself.
const DEADLINE: Duration = Duration::from_secs(1_200);

/// From the operator's command, when home is lost, to the first change that the far region takes, and until all its nodes serve
/// again. Nodes stop as they do in production, with time for load balancers.
pub fn after_a_loss(flotilla: &Path, effort: Effort, table: &mut Table) {
    let mut cluster = two_regions_of(flotilla, NODES).http("").shaped(9).start();
    let count = effort.images * IMAGES;
    replicate_all(&cluster);
    fill(&cluster, count);
    link(&cluster, BITS_PER_SECOND);
    wait_until_safe(&cluster);
    let left = cluster.in_region(FAR);
    cluster.in_region(HOME).into_iter().for_each(|node| cluster.kill(node));
    let lost = Instant::now();
    // For some seconds the others count as away only.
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
    row.limit("flotilla", MOST_SECONDS);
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

/// Pushes so many images, by many callers.
fn fill(cluster: &Cluster, count: usize) {
    create_repository(cluster);
    let root = cluster.aws(AT_HOME);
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
        // Each answer keeps all nodes busy for a second or two.
        std::thread::sleep(Duration::from_secs(5));
        let status = cluster.aws(AT_HOME).flotilla("GetRecoveryStatus", &json!({}));
        let mut regions = status["regions"].as_array().into_iter().flatten();
        regions.any(|region| region["region"] == FAR && region["safe"] == true)
    });
}

/// As the operator of the node does it.
fn promote(cluster: &Cluster, node: usize) -> bool {
    let folder = cluster.node(node).folder().display().to_string();
    let mut command = cluster.node(node).command(&["dr", "promote", "--yes", "--region", FAR, "--data", &folder]);
    command.output().expect("the binary runs").status.success()
}

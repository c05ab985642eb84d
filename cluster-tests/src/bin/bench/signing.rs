//! `bench signing`: the cost of a gate that demands a signature, and of signing on push.
//!
//! One node serves both of the compared repositories in many short turns, because two processes or two moments can
//! differ by more than these features cost.

use std::{
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use cluster_tests::{Cluster, Image, cluster::Builder};
use serde_json::json;

use crate::{
    Case, Effort,
    access::basic,
    load,
    push::Pusher,
    table::{Bound, Row, Table, median},
    weigh::CONNECTIONS,
};

pub const CASES: &[(&str, Case)] = &[("gate", gate), ("push", push)];

/// The pushes to the first repository are signed. The names have the same length.
const REPOSITORIES: [&str; 2] = ["signed/app", "normal/app"];
const TURN: Duration = Duration::from_millis(250);
/// The pause between the changes that make a node judge the image again.
const CHANGE_INTERVAL: Duration = Duration::from_millis(10);

fn start(program: &Path, nodes: usize) -> (Cluster, String, [Pusher; 2]) {
    let cluster = Builder::new(program, nodes).start();
    let root = cluster.aws(0);
    let login = basic(&root.access_key_id, &root.secret);
    root.sign_pushes(&root.create_signing_profile("release"), &REPOSITORIES[..1]);
    let pushers = REPOSITORIES.map(|name| {
        root.ecr("CreateRepository", &json!({"repositoryName": name}));
        Pusher::new(&root.client, Some(login.clone())).expect("a node that listens").to(name)
    });
    (cluster, login, pushers)
}

fn gate(program: &Path, effort: Effort, table: &mut Table) {
    let (cluster, login, mut pushers) = start(program, 1);
    let (root, address, image) = (cluster.aws(0), cluster.client(0).address(), Image::oci(1, &[1000]));
    pushers.iter_mut().for_each(|pusher| pusher.image("v1", &image).expect("a push"));
    root.wait_until_signed(REPOSITORIES[0], image.digest());
    let paths = REPOSITORIES.map(|name| format!("/v2/{name}/manifests/v1"));
    let status = || cluster.client(0).with("Authorization", &login).get(&paths[0]).status;
    root.create_signing_profile("other");
    for (profile, expected) in [("other", 403), ("release", 200)] {
        let signatures = json!({"signers": [{"profileName": profile}]});
        root.flotilla(
            "PutScanGate",
            &json!({"repositoryName": "signed/", "severity": "NONE", "signatures": signatures}),
        );
        assert_eq!(status(), expected, "the gate must decide by the signer");
    }
    let turns = 8 * effort.rounds * effort.manifest_seconds as usize;
    for (case, changes) in [("an idle state", false), ("a change every 10 ms", true)] {
        let (mut rates, is_done) = ([0.0; 2], AtomicBool::new(!changes));
        thread::scope(|scope| {
            scope.spawn(|| {
                let input = json!({"repositoryName": REPOSITORIES[1], "imageTagMutability": "MUTABLE"});
                while !is_done.load(Ordering::Relaxed) {
                    root.ecr("PutImageTagMutability", &input);
                    thread::sleep(CHANGE_INTERVAL);
                }
            });
            for at in [0, 1, 1, 0].into_iter().cycle().take(turns) {
                let request = load::request("GET", address, &paths[at], Some(&login));
                rates[at] += load::repeat(address, &request, CONNECTIONS, TURN).per_second / (turns / 2) as f64;
            }
            is_done.store(true, Ordering::Relaxed);
        });
        let mut row = Row::new(format!("manifest GET by tag, {CONNECTIONS} connections, {case}"), "requests/s");
        row.figure("with the gate", rates[0], 0, String::new());
        row.figure("without it", rates[1], 0, String::new());
        row.check_relative("with the gate", "without it", Bound::MinRatio(0.95));
        row.check(status() == 200, "the image is served");
        table.add(row);
    }
}

/// Measures the manifest's PUT on three nodes, and the time from its answer to the status `COMPLETE`.
fn push(program: &Path, effort: Effort, table: &mut Table) {
    let (cluster, _, mut pushers) = start(program, 3);
    let (mut answers, mut signings) = ([Vec::new(), Vec::new()], Vec::new());
    for (seed, at) in (0..).zip([0, 1, 1, 0].into_iter().cycle().take(effort.images / 2)) {
        let image = Image::oci(seed, &[1000]);
        image.blobs.iter().for_each(|blob| pushers[at].blob(blob).expect("an upload"));
        let begun = Instant::now();
        pushers[at].manifest(&format!("v{seed}"), &image).expect("a push");
        answers[at].push(begun.elapsed().as_secs_f64() * 1e3);
        if at == 0 {
            let answered = Instant::now();
            cluster.aws(0).wait_until_signed(REPOSITORIES[0], image.digest());
            signings.push(answered.elapsed().as_secs_f64() * 1e3);
        }
    }
    let mut row = Row::new("manifest PUT on three nodes".to_owned(), "ms");
    row.figure("signed", median(&answers[0]), 2, format!("complete {:.0} ms later", median(&signings)));
    row.figure("unsigned", median(&answers[1]), 2, String::new());
    row.compare("signed", "unsigned");
    table.add(row);
}

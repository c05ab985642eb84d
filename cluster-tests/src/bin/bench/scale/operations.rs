//! The operations that read or change much of the registry.

use std::{
    collections::{BTreeMap, HashSet},
    fs,
    path::{Path, PathBuf},
    thread,
    time::Instant,
};

use cluster_tests::{
    Content, Flotilla,
    aws::Aws,
    process::{ANY_DISK, Builder, Memory, files_below},
    wait_for,
};
use serde_json::json;
use tempfile::TempDir;

use super::{
    Size,
    catalogue::{EXPIRING, name},
    registry::{Registry, Session, fresh_rng},
    watch::{Failures, MAX_MEMORY_MIB, measure_idle, seconds, watch, with_peak},
};
use crate::table::{Bound, Row, Table, median};

pub const COLLECTION_GRACE: &str = "FLOTILLA_COLLECTION_GRACE_SECONDS";
pub const COLLECTION_INTERVAL: &str = "FLOTILLA_COLLECTION_EVERY_SECONDS";
/// The padding of a manifest that fills the log. The manifest still fits into one entry.
const PADDING_BYTES: u64 = 40_000;

pub fn snapshot(registry: &mut Registry, table: &mut Table) {
    measure_idle(registry, table);
    let wait_for_end = provoke_snapshot(registry);
    table.add(watch(registry, wait_for_end).row(registry, "a snapshot"));
}

/// Makes the first node begin a snapshot, and returns a function that waits for its end.
///
/// No command asks for a snapshot, so this fills the log by pushing manifests and deleting them again.
pub fn provoke_snapshot(registry: &Registry) -> impl FnOnce() {
    let (node, Size { catalogue, timeout, .. }) = (registry.cluster.node(0), registry.size);
    wait_for("an earlier snapshot to end", timeout, || has_settled_snapshot(node));
    let (before, start) = (snapshot_files(node), Instant::now());
    registry.clients(16, |session, rng| {
        while snapshot_files(node) == before {
            assert!(start.elapsed() < timeout, "no snapshot began within {timeout:?}");
            let manifest = catalogue.manifest(0, &hex::encode(Content::seeded(rng.draw(), PADDING_BYTES / 2).bytes()));
            let path = catalogue.manifest_path(0, manifest.digest());
            session.put(&path, &manifest).and_then(|()| session.ask("DELETE", &path, 202)).expect("a change");
        }
    });
    move || {
        let is_new = |file: &PathBuf| is_complete(file) && !before.contains(file);
        wait_for("the snapshot to end", timeout, || snapshot_files(node).iter().any(is_new));
    }
}

pub fn has_settled_snapshot(node: &Flotilla) -> bool {
    snapshot_files(node).iter().all(|file| is_complete(file))
}

fn is_complete(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "snapshot")
}

fn snapshot_files(node: &Flotilla) -> HashSet<PathBuf> {
    files_below(&node.folder().join("snapshot")).into_iter().collect()
}

/// Measures a command, whose own peak memory `run` returns.
fn measure_command(registry: &mut Registry, table: &mut Table, title: &str, run: impl FnOnce(&Registry) -> f64) {
    measure_idle(registry, table);
    let mut peak = 0.0;
    let mut row = watch(registry, || peak = run(registry)).row(registry, title);
    row.figure("the command's peak MiB", peak, 0, String::new());
    row.check(peak <= MAX_MEMORY_MIB, "the command's memory");
    table.add(row);
}

pub fn backup(registry: &mut Registry, table: &mut Table) {
    remove_backup(registry);
    measure_command(registry, table, "a backup", write_backup);
    registry.command(&["backup", "verify", &registry.file("backup")]);
}

pub fn write_backup(registry: &Registry) -> f64 {
    let (backup, passphrase) = (registry.file("backup"), registry.file("passphrase"));
    fs::write(&passphrase, "correct horse battery staple").expect("a passphrase file");
    let data = registry.cluster.node(0).folder().to_string_lossy();
    registry.command(&["backup", "--to", &backup, "--data", &data, "--passphrase-file", &passphrase])
}

pub fn remove_backup(registry: &Registry) {
    let _ = fs::remove_dir_all(registry.file("backup"));
}

/// Restores the backup beside the running cluster, and pulls from the restored node.
pub fn restore(registry: &mut Registry, table: &mut Table) {
    let folder = TempDir::new().expect("a temporary folder");
    let (file, data) = (folder.path().join("flotilla.toml"), folder.path().join("data").display().to_string());
    let (backup, passphrase) = (registry.file("backup"), registry.file("passphrase"));
    let arguments = ["restore", "--from", &backup, "--passphrase-file", &passphrase, "--data", &data];
    measure_command(registry, table, "a restore", |registry| registry.command(&arguments));
    remove_backup(registry);
    let config = format!(
        "[node]\nname = 'n1'\ndata_dir = {data:?}\n[http]\nlisten = ['127.0.0.1:0']\n\
         [scanning]\nenabled = false\n{ANY_DISK}"
    );
    fs::write(&file, config).expect("a configuration file");
    let start = Instant::now();
    let node = Builder::new(&registry.program).serve(&file).start();
    let mut row = Row::new("the first start of the restored node".to_owned(), "s");
    row.figure("ready", start.elapsed().as_secs_f64(), 2, String::new());
    let (mut session, mut rng) = (Session::new(&Aws { client: node.client(), ..registry.aws() }), fresh_rng());
    (0..500).for_each(|_| registry.pull_one(&mut session, &mut rng).expect("a pull from the restored node"));
    table.add(row);
}

pub fn scrub(registry: &mut Registry, table: &mut Table) {
    measure_command(registry, table, "a scrub", |registry| registry.command(&["scrub", "--wait"]));
    assert_eq!(registry.cluster.sum("flotilla_blobs_damaged_total", &[]), 0.0, "the scrub must find no damage");
}

pub fn join(registry: &mut Registry, table: &mut Table) {
    measure_idle(registry, table);
    let (token, leader) = (registry.cluster.token(&json!({})), registry.cluster.leader(0));
    registry.cluster.node(leader).take_log();
    let (index, builder) = registry.cluster.newcomer(&token);
    registry.newcomer = Some((registry.cluster.name(index).to_owned(), builder.spawn()));
    let (_, node) = registry.newcomer.as_ref().expect("the new node");
    let is_ready = || {
        let log = node.log();
        assert!(Memory::of(node.pid()).is_ok(), "the new node has exited: {:?}", log.last());
        log.iter().any(|line| line.starts_with("ready "))
    };
    let watched = watch(registry, || registry.wait("the new node to be ready", is_ready));
    let mut row = watched.row(registry, "a join, until the node is ready");
    row.figure("µs per image", watched.seconds * 1e6 / registry.filled as f64, 0, String::new());
    let warnings = registry.cluster.node(leader).log().iter().filter(|line| line.contains("not answering")).count();
    row.check(warnings == 0, &format!("the leader logged \"not answering\" {warnings} times"));
    table.add(row);
    let mut row = Row::new("a push while a node joins".to_owned(), "ms");
    // The mean shows slow pushes in one phase of the join, which the many fast ones would keep out of the median.
    for (label, watched) in [("joining", &watched), ("idle", registry.idle.as_ref().expect("the idle latencies"))] {
        let times = &watched.pushes_ms;
        let mean = times.iter().sum::<f64>() / times.len() as f64;
        row.figure(label, mean, 1, format!("mean; median {:.1}", median(times)));
    }
    row.check_relative("joining", "idle", Bound::MaxRatio(1.5));
    table.add(row);
    table.add(watch(registry, || registry.wait_until_settled()).row(registry, "then, until it has its blobs"));
}

pub fn drain(registry: &mut Registry, table: &mut Table) {
    let name = registry.newcomer.as_ref().expect("a node must have joined").0.clone();
    measure_command(registry, table, "a drain", |registry| registry.command(&["node", "drain", &name, "--wait"]));
}

/// Fills a registry with the binary `old`, upgrades it to `new`, and raises its level.
pub fn level(old: &Path, new: &Path, size: Size, table: &mut Table) {
    let mut registry = Registry::start(old, size);
    registry.fill(10, table);
    registry.program = new.to_owned();
    let mut row = Row::new("restarting all nodes with the new binary".to_owned(), "s");
    row.figure("time", seconds(|| registry.restart_with(&[])), 2, format!("{:.0} MiB afterwards", registry.memory()));
    table.add(row);
    registry.cluster.wait_until_healthy();
    measure_idle(&mut registry, table);
    let level = |node| registry.status(node)["cluster"]["level"].take();
    let before = level(0);
    let watched = watch(&registry, || {
        registry.command(&["upgrade", "finalize"]);
        assert_ne!(level(0), before, "FLOTILLA_RELEASED must have a lower level than the measured binary");
        registry.wait("all nodes to have the level", || (0..size.nodes).all(|node| level(node) != before));
    });
    table.add(watched.row(&registry, &format!("raising the level from {before} to {}", level(0))));
}

pub fn lifecycle(registry: &mut Registry, table: &mut Table) {
    measure_idle(registry, table);
    let (failures, mut expired) = (set_policies(registry, EXPIRING), 0);
    let mut row = watch(registry, || expired = run_policies(registry)).row(registry, "a lifecycle run");
    // The count is lower if the hourly job happened to do a part of the work.
    row.check(expired == registry.filled / 2, &format!("expired {expired} of {} images", registry.filled));
    failures.report(&mut row);
    table.add(row);
}

/// Gives each repository a policy that expires the catalogue's images with a tag that begins with `prefix`.
fn set_policies(registry: &Registry, prefix: &str) -> Failures {
    let (catalogue, aws, failures) = (registry.size.catalogue, registry.aws(), Failures::default());
    let selection =
        json!({"tagStatus": "tagged", "tagPrefixList": [prefix], "countType": "imageCountMoreThan", "countNumber": 1});
    let policy = json!({"rules": [{"rulePriority": 1, "selection": selection, "action": {"type": "expire"}}]});
    let kept = (0..catalogue.images).filter(|image| !catalogue.expires(*image));
    let one_of_each: BTreeMap<_, _> = kept.map(|image| (catalogue.repository(image), image)).collect();
    registry.for_each(&Vec::from_iter(one_of_each), &failures, |session, &(repository, image)| {
        // A policy must spare at least the newest image, so each repository gets one for that purpose.
        let tag = format!("{prefix}newest");
        session.put(&catalogue.manifest_path(image, &tag), &catalogue.manifest(image, &tag))?;
        let input = json!({"repositoryName": name(repository), "lifecyclePolicyText": policy.to_string()});
        aws.ecr("PutLifecyclePolicy", &input);
        Ok(())
    });
    failures
}

/// Runs one policy after the other, as the hourly job does. Returns the number of expired images.
fn run_policies(registry: &Registry) -> usize {
    let (aws, start) = (registry.aws(), Instant::now());
    let run = |repository| {
        assert!(start.elapsed() < registry.size.timeout, "the lifecycle run timed out at repository {repository}");
        let output = aws.try_flotilla("RunLifecycle", &json!({"repositoryName": name(repository)}));
        output.expect("a lifecycle run")["expired"].as_u64().expect("a count") as usize
    };
    (0..registry.size.catalogue.repositories).map(run).sum()
}

/// Measures the time until the blobs of the expired images have left all disks.
pub fn collection(registry: &mut Registry, table: &mut Table) {
    let expired = registry.blobs.keys().filter(|blob| blob.expires());
    let names: HashSet<_> = expired.map(|blob| blob.content().digest().replace("sha256:", "")).collect();
    let is_garbage = |file: &PathBuf| file.to_string_lossy().split(['/', '.', '-']).any(|part| names.contains(part));
    let files = registry.nodes().flat_map(|node| files_below(&node.folder().join("blobs")));
    let mut files: Vec<_> = files.filter(is_garbage).collect();
    assert!(!files.is_empty(), "the expired images must have blobs on disk");
    let title = format!("the collection of {} blobs, after a restart, with a grace period of 10 s", names.len());
    registry.restart_with(&[(COLLECTION_GRACE, "10"), (COLLECTION_INTERVAL, "5")]);
    let are_gone = || {
        while files.pop_if(|file| !file.exists()).is_some() {}
        files.is_empty()
    };
    table.add(watch(registry, || registry.wait("the blobs to be deleted", are_gone)).row(registry, &title));
}

/// Checks that a backup and a snapshot succeed while all remaining images of the catalogue are deleted.
pub fn purge(registry: &mut Registry, table: &mut Table) {
    let (failures, mut expired) = (set_policies(registry, "v"), 0);
    remove_backup(registry);
    let wait_for_end = provoke_snapshot(registry);
    let (times, peak) = with_peak(registry, || {
        thread::scope(|scope| {
            let deletion = scope.spawn(|| seconds(|| expired = run_policies(registry)));
            let snapshot = scope.spawn(|| seconds(wait_for_end));
            let backup = scope.spawn(|| seconds(|| _ = write_backup(registry)));
            [("deletion", deletion.join()), ("snapshot", snapshot.join()), ("backup", backup.join())]
        })
    });
    let mut row = Row::new(format!("a snapshot and a backup during the deletion of {expired} images"), "s");
    for (label, time) in times {
        match time {
            Ok(time) => row.figure(label, time, 2, String::new()),
            Err(_) => row.fail(&format!("the {label}; its error is printed above")),
        }
    }
    row.check(peak <= MAX_MEMORY_MIB, &format!("peak {peak:.0} MiB (≤ {MAX_MEMORY_MIB})"));
    failures.report(&mut row);
    table.add(row);
    registry.command(&["backup", "verify", &registry.file("backup")]);
}

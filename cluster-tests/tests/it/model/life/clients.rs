//! The clients that run beside the steps: builds that push, hosts that pull, and a real docker.

use std::{
    collections::BTreeSet,
    fs,
    path::PathBuf,
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use cluster_tests::{Content, Image, Rng, clients::Docker};
use parking_lot::{Mutex, RwLock};
use serde_json::{Value, json};

use super::{
    ledger::{Entry, Ledger, Promise, Uptime},
    plan::{Region, pick},
    timers::PROMPTLY,
};
use crate::{
    model::{
        client::{Attempt, Node, ensure, put_manifest, send, upload},
        compare::Files,
    },
    support::common::{blob_path, manifest_path},
};

/// The repositories of the builds. A push to the second mounts its base layer from the first.
pub const PUSHED: [&str; 2] = ["team/app", "team/tool"];
/// The name of the cached repository, in the cluster and at its upstream.
pub const CACHED: [&str; 2] = ["docker-hub/library/app", "library/app"];
/// The addresses of the test's networks.
pub const NETWORKS: &str = "198.18.0.0/15";
const LAYER_BYTES: u64 = 4_000;

pub struct Clients {
    pub nodes: Vec<Node>,
    pub folders: Vec<PathBuf>,
    pub regions: Vec<Region>,
    pub ledger: Mutex<Ledger>,
    /// Each push of a build holds this for reading, so that a step can pause the builds.
    pub pushes: RwLock<()>,
    /// The tags of the upstream that no client has asked for yet.
    pub upstream_tags: Mutex<Vec<(String, Image)>>,
    pub has_ended: AtomicBool,
}

/// Starts a docker that speaks plain HTTP to the nodes.
pub fn start_docker() -> Option<Docker> {
    Docker::start_with(|folder| {
        let file = folder.join("daemon.json");
        let mut config: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
        config["insecure-registries"] = json!([NETWORKS]);
        fs::write(file, config.to_string()).unwrap();
    })
}

impl Clients {
    /// Pushes to the region's nodes, and to any other node after a failure. A base layer serves for a few builds.
    pub fn build(&self, region: Region, mut rng: Rng) {
        let (mut base, mut has_failed) = (self.layer(LAYER_BYTES), false);
        while self.pause(2_500) {
            let is_near = |node: &usize| self.regions[*node] == region && !has_failed;
            let running: Vec<_> = self.ledger.lock().running.keys().copied().collect();
            let near: Vec<_> = running.iter().copied().filter(is_near).collect();
            let Some(node) = pick(&mut rng, &near).or_else(|| pick(&mut rng, &running)) else { continue };
            let _unpaused = self.pushes.read();
            has_failed = self.push(node, PUSHED[usize::from(rng.chance(0.25))], &base, rng.chance(0.5)).is_err();
            if !has_failed && rng.chance(0.4) {
                base = self.layer(LAYER_BYTES);
            }
        }
    }

    /// Pulls a new tag of the upstream through any node.
    pub fn import(&self, mut rng: Rng) {
        while self.pause(2_000) {
            let Some((node, uptime)) = self.any_node(&mut rng) else { continue };
            let Some((tag, image)) = self.upstream_tags.lock().pop() else { continue };
            let entry = Entry { is_cached: true, ..self.entry(node, CACHED[0], tag, image, rng.chance(0.7)) };
            // A node without room passes the blobs through, and promises nothing about them.
            let is_kept = self.pull(node, &entry).is_ok() && self.pause(200) && self.has_blobs(node, &entry);
            let mut ledger = self.ledger.lock();
            if is_kept && ledger.is_still(node, uptime) && !ledger.left_behind.contains(&node) {
                ledger.counts.add("images cached", 1);
                ledger.entries.insert(entry.id, entry);
            }
        }
    }

    /// Pulls any image from any node.
    pub fn deploy(&self, mut rng: Rng) {
        while self.pause(300) {
            let Some((node, uptime)) = self.any_node(&mut rng) else { continue };
            let Some(entry) = pick(&mut rng, &self.ledger.lock().select(|entry| !entry.is_cold)) else { continue };
            self.insist(node, uptime, &entry, || self.pull(node, &entry));
        }
    }

    /// Pulls with docker from a node that holds the image, and removes the image again.
    pub fn run_docker(&self, docker: &Docker, mut rng: Rng) {
        while self.pause(3_000) {
            let Some((node, uptime)) = self.any_node(&mut rng) else { continue };
            let known = self.ledger.lock().select(|entry| !entry.is_cold && entry.known_to.contains(&node));
            let Some(entry) = pick(&mut rng, &known).filter(|entry| self.has_blobs(node, entry)) else { continue };
            let name = format!("{}/{}:{}", self.nodes[node].aws.client.address(), entry.repository, entry.tag);
            self.insist(node, uptime, &entry, || {
                let pull = docker.command(&["pull", &name]);
                let mut command = Command::new("timeout");
                command.arg("20").arg(pull.get_program()).args(pull.get_args());
                let output =
                    command.envs(pull.get_envs().map(|(name, value)| (name, value.unwrap()))).output().unwrap();
                let is_pulled = String::from_utf8_lossy(&output.stdout).contains(entry.image.digest());
                let is_pulled = is_pulled && output.status.success();
                self.count(if is_pulled { "docker pulls" } else { "docker pulls that failed" });
                ensure(is_pulled, || format!("docker pull {name}: {}", String::from_utf8_lossy(&output.stderr)))
            });
            let _ = docker.command(&["rmi", "--force", &name]).output();
        }
    }

    /// Repeats a pull for as long as the node must serve it, and reports a node that does not.
    pub fn insist(&self, node: usize, uptime: Uptime, entry: &Entry, pull: impl Fn() -> Attempt) {
        let begun = Instant::now();
        loop {
            let was_serving = self.ledger.lock().serving.contains(&node);
            let Err(error) = pull() else { return };
            let has_blobs = self.has_blobs(node, entry);
            let mut ledger = self.ledger.lock();
            let Some(current) = ledger.entries.get(&entry.id).filter(|_| ledger.is_still(node, uptime)) else { return };
            let is_known = entry.known_to.contains(&node) && current.known_to.contains(&node);
            let breach = format!("n{} fails to serve {entry}: {error}", node + 1);
            if was_serving && error.contains("Connection refused") {
                ledger.report(Promise::NodeStaysUp, breach.clone());
            }
            let is_denied = is_known && !entry.is_cached && error.contains("status 404");
            if is_denied || error.contains("wrong bytes") || (is_known && has_blobs && begun.elapsed() > PROMPTLY) {
                return ledger.report(Promise::NodeServes, breach);
            }
            let is_reported = ledger.is_broken(Promise::NodeServes);
            drop(ledger);
            if !is_known || !has_blobs || is_reported || !self.pause(500) {
                return;
            }
        }
    }

    /// Pushes a new image on top of `base` as docker does, which skips each blob that the node claims to have.
    pub fn push(&self, node: usize, repository: &'static str, base: &Content, is_cold: bool) -> Attempt<Entry> {
        let number = self.ledger.lock().number();
        let image = Image::of_layers(number, vec![base.clone(), self.layer(LAYER_BYTES)]);
        let entry = self.entry(node, repository, format!("v{number}"), image, is_cold);
        let mount_from = (repository == PUSHED[1]).then_some(PUSHED[0]);
        let pushed = self.nodes[node].pusher(repository, mount_from).and_then(|client| {
            entry.image.blobs.iter().try_for_each(|blob| upload(&client, repository, blob, mount_from))?;
            put_manifest(&client, repository, &entry.tag, &entry.image)
        });
        self.count(if pushed.is_ok() { "pushes" } else { "pushes that failed" });
        pushed?;
        self.check_sync(&entry);
        let mut ledger = self.ledger.lock();
        if !ledger.left_behind.contains(&node) && PUSHED.contains(&repository) {
            // The node's disk may have been replaced since it answered, so only a pull shows that it knows the image.
            ledger.entries.insert(entry.id, Entry { known_to: BTreeSet::new(), ..entry.clone() });
        }
        Ok(entry)
    }

    fn check_sync(&self, entry: &Entry) {
        if !self.ledger.lock().guard.is_some_and(|guard| guard.syncs) {
            return;
        }
        let machines = Vec::from_iter((0..self.nodes.len()).filter(|node| self.regions[*node] == Region::Recovery));
        let files = Files::in_folders(&Vec::from_iter(machines.iter().map(|node| self.folders[*node].clone())));
        // One machine of each region is spare.
        let wanted = (machines.len() - 1).min(2);
        self.count("checks of SyncedPushIsThere");
        if entry.image.blobs.iter().any(|blob| files.holders(blob).len() < wanted) {
            self.ledger
                .lock()
                .report(Promise::SyncedPushIsThere, format!("{entry} lacks copies in the recovery region"));
        }
    }

    /// Pulls the manifest by its tag, and then the blobs.
    pub fn pull(&self, node: usize, entry: &Entry) -> Attempt {
        let pulled = self.pull_manifest(node, entry).and_then(|()| {
            entry.image.blobs.iter().try_for_each(|blob| self.get(node, &blob_path(entry.repository, blob), blob))
        });
        self.count(if pulled.is_ok() { "pulls" } else { "pulls that failed" });
        pulled
    }

    pub fn pull_manifest(&self, node: usize, entry: &Entry) -> Attempt {
        let uptime = self.ledger.lock().running.get(&node).copied();
        self.get(node, &manifest_path(entry.repository, &entry.tag), &entry.image.manifest)?;
        let mut ledger = self.ledger.lock();
        if uptime.is_some_and(|uptime| ledger.is_still(node, uptime)) {
            ledger.serving.insert(node);
            ledger.entries.entry(entry.id).and_modify(|entry| _ = entry.known_to.insert(node));
        }
        Ok(())
    }

    fn get(&self, node: usize, path: &str, content: &Content) -> Attempt {
        let answer = send(&self.nodes[node].anonymous(), "GET", path, &[200])?;
        ensure(answer.body == content.bytes(), || format!("{path} has wrong bytes"))
    }

    pub fn has_blobs(&self, node: usize, entry: &Entry) -> bool {
        let files = Files::in_folders(&self.folders[node..=node]);
        entry.image.blobs.iter().all(|blob| !files.holders(blob).is_empty())
    }

    /// Returns a layer that no other image has.
    pub fn layer(&self, len_bytes: u64) -> Content {
        let number = self.ledger.lock().number();
        Content::layer(&format!("file-{number}"), number, len_bytes)
    }

    pub fn count(&self, kind: &str) {
        self.ledger.lock().counts.add(kind, 1);
    }

    fn entry(&self, origin: usize, repository: &'static str, tag: String, image: Image, is_cold: bool) -> Entry {
        let (id, known_to) = (self.ledger.lock().number() as usize, BTreeSet::from([origin]));
        Entry { id, repository, tag, image, origin, is_cached: false, is_cold, is_settled: false, known_to }
    }

    fn any_node(&self, rng: &mut Rng) -> Option<(usize, Uptime)> {
        pick(rng, &Vec::from_iter(self.ledger.lock().running.clone()))
    }

    /// Sleeps, and returns whether the run goes on.
    fn pause(&self, milliseconds: u64) -> bool {
        thread::sleep(Duration::from_millis(milliseconds));
        !self.has_ended.load(Ordering::Relaxed)
    }
}

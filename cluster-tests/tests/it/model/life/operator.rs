//! The operator's procedures. The operator follows the manual, and acts on good news at once.

use std::{
    thread::{self, JoinHandle},
    time::Duration,
};

use rustix::process::Signal;
use serde_json::{Value, json};

use super::{
    checks::{list, voters},
    clients::{CACHED, PUSHED},
    ledger::Promise,
    plan::{Fault, Guard, Nodes, Plan, Procedure, Region, pick},
    timers::{IN_THE_END, PROMPTLY},
    world::World,
};
use crate::{
    model::client::{Attempt, done_if, ensure, send},
    support::common::DOCKER_HUB,
};

/// The repository whose lifecycle policy keeps one image.
pub const EXPIRING: &str = "nightly";
/// The Helm chart's `minReadySeconds`, in which a new node is meant to get its vote.
const MIN_READY: Duration = Duration::from_secs(35);
/// How long the operator waits for a region to become safe before a disaster.
const SAFETY_PATIENCE: Duration = Duration::from_secs(8);

/// A procedure that has been started.
pub struct Pending {
    procedure: Procedure,
    /// The first attempt of a promotion, which runs while faults interrupt it.
    command: Option<JoinHandle<Attempt<String>>>,
}

impl World<'_> {
    /// Creates the rules and repositories, and pushes images that take a new node some seconds to copy.
    pub fn prepare(&mut self, plan: &Plan) -> Attempt {
        let aws = self.clients.nodes[0].aws.clone();
        let prefix = CACHED[0].split('/').next();
        aws.ecr(
            "CreatePullThroughCacheRule",
            &json!({"ecrRepositoryPrefix": prefix, "upstreamRegistryUrl": DOCKER_HUB}),
        );
        aws.ecr("PutAccountSetting", &json!({"name": "BLOB_MOUNTING", "value": "ENABLED"}));
        for repository in PUSHED.into_iter().chain([EXPIRING]) {
            aws.ecr("CreateRepository", &json!({"repositoryName": repository}));
        }
        let selection = json!({"tagStatus": "any", "countType": "imageCountMoreThan", "countNumber": 1});
        let policy = json!({"rules": [{"rulePriority": 1, "selection": selection, "action": {"type": "expire"}}]});
        aws.ecr("PutLifecyclePolicy", &json!({"repositoryName": EXPIRING, "lifecyclePolicyText": policy.to_string()}));
        if plan.replicates {
            let to = json!([{"region": Region::Far.name(), "registryId": "000000000000"}]);
            aws.ecr(
                "PutReplicationConfiguration",
                &json!({"replicationConfiguration": {"rules": [{"destinations": to}]}}),
            );
        }
        if let Some(Guard { has_fence, syncs }) = plan.guard {
            self.ask(0, &format!("dr update --fence {} --sync={syncs}", if has_fence { "10s" } else { "operator" }))?;
            self.clients.ledger.lock().guard = plan.guard;
        }
        (0..12).try_for_each(|at| self.push_anew(at % plan.founders, PUSHED[0], 120_000, at % 4 != 0))
    }

    /// Pushes an image with a new base layer of this size, and retries until the node acknowledges it.
    pub fn push_anew(&mut self, node: usize, repository: &'static str, len_bytes: u64, is_cold: bool) -> Attempt {
        let base = self.clients.layer(len_bytes);
        self.within(PROMPTLY, |world| world.clients.push(node, repository, &base, is_cold)).map(drop)
    }

    pub fn start_procedure(&mut self, procedure: &Procedure) -> Attempt {
        let mut command = None;
        match procedure {
            Procedure::Join(node) => {
                self.members.insert(*node);
                self.enforce();
            }
            Procedure::Drain(node) => {
                self.established.remove(node);
                self.within(IN_THE_END, |world| {
                    world.ask_another(*node, &format!("node drain {}", world.name(*node)))
                })?;
            }
            Procedure::Promote(survivors) => {
                let (node, line) = (self.clients.nodes[survivors[0]].clone(), self.promotion(survivors[0], survivors));
                command = Some(thread::spawn(move || node.run(&line)));
            }
        }
        self.pending = Some(Pending { procedure: procedure.clone(), command });
        Ok(())
    }

    pub fn finish_procedure(&mut self) -> Attempt {
        let Pending { procedure, command } = self.pending.take().expect("a procedure has been started");
        command.into_iter().for_each(|command| _ = command.join());
        match procedure {
            Procedure::Join(node) => self.within(IN_THE_END, |world| world.is_active(node)),
            Procedure::Drain(node) => self.finish_drain(node),
            Procedure::Promote(survivors) => self.finish_promotion(&survivors),
        }
    }

    fn finish_drain(&mut self, node: usize) -> Attempt {
        let name = self.name(node).to_owned();
        self.within(IN_THE_END, |world| {
            let (listed, status) = world.listing(node)?;
            // A node that was lost during its drain returns as an active one.
            if listed["state"] == "ACTIVE" {
                world.ask_another(node, &format!("node drain {name}"))?;
            }
            let waits = &status["cluster"]["ringWaitsFor"];
            ensure(listed["drained"] == true, || format!("{name} is not drained; the ring waits for {waits}: {listed}"))
        })?;
        self.members.remove(&node);
        self.destroy(node, Signal::KILL);
        self.remove(node)
    }

    pub fn remove(&mut self, node: usize) -> Attempt {
        let remove = format!("node remove {}", self.name(node));
        self.within(IN_THE_END, |world| done_if("ResourceNotFound", world.ask_another(node, &remove)))
    }

    /// Promotes one survivor after another until they have a leader, because only one may have all changes.
    fn finish_promotion(&mut self, survivors: &[usize]) -> Attempt {
        let mut candidates = survivors.iter().copied().cycle();
        self.within(IN_THE_END, |world| {
            let node = candidates.next().unwrap();
            if world.ask(node, "dr status")?["hasLeader"] == true {
                return Ok(());
            }
            let said = world.clients.nodes[node].run(&world.promotion(node, survivors))?;
            Err(format!("{} has no leader after its promotion: {said}", world.name(node)))
        })?;
        let safe = std::mem::take(&mut self.called_safe);
        let entries = self.clients.ledger.lock().select(|entry| safe.contains(&entry.id));
        self.expect_all(Promise::SafeRegionHasAll, IN_THE_END, entries, |world, entry| {
            world.clients.pull(survivors[entry.id % survivors.len()], entry)
        });
        Ok(())
    }

    fn promotion(&self, node: usize, survivors: &[usize]) -> String {
        let names: Vec<_> = survivors.iter().map(|survivor| self.name(*survivor)).collect();
        format!("dr promote --yes --data {} --nodes {}", self.site.machines[node].data().display(), names.join(","))
    }

    /// Takes all nodes but `survivors` away. What was pushed since the cluster was last whole may become void, unless
    /// `dr status` calls the survivors' region safe.
    pub fn disaster(&mut self, survivors: &Nodes, fault: &Fault, destroys: bool) {
        // A push after the answer would be in no promise, and its blobs would be missing for good.
        let clients = self.clients.clone();
        let _paused = clients.pushes.write();
        let (region, others) = (self.regions[survivors[0]], fault.nodes());
        let is_region = others.iter().all(|node| self.regions[*node] != region);
        let ask = |world: &mut Self| world.is_safe(others[0], region);
        let is_safe = is_region && self.within(SAFETY_PATIENCE, ask).is_ok();
        let mut ledger = clients.ledger.lock();
        ledger.left_behind.extend(others);
        ledger.entries.retain(|_, entry| entry.is_settled || (is_safe && !entry.is_cached));
        // The last audit has heard that a recovery region is safe with the bucket.
        let was_safe = is_safe || region == Region::Recovery && self.storage.is_some();
        self.called_safe = ledger.select(|entry| was_safe && !entry.is_cached).iter().map(|entry| entry.id).collect();
        ledger.counts.add("regions trusted to be safe", is_safe.into());
        drop(ledger);
        self.begin(fault);
        if is_safe && destroys {
            others.iter().for_each(|node| self.destroy(*node, Signal::KILL));
        }
    }

    /// Checks that `dr status` on the node `asked` calls the region safe.
    pub fn is_safe(&self, asked: usize, region: Region) -> Attempt {
        let status = self.ask(asked, "dr status")?;
        let is_safe = list(&status["regions"]).any(|it| it["region"] == region.name() && it["safe"] == true);
        ensure(is_safe && status["hasLeader"] == true, || format!("{} is not safe: {status}", region.name()))
    }

    /// Replaces the node's machine as a Kubernetes upgrade with local disks does.
    pub fn replace(&mut self, node: usize) -> Attempt {
        let before = self.within(PROMPTLY, |world| world.ask_another(node, "status"))?;
        self.destroy(node, Signal::TERM);
        self.enforce();
        self.within(IN_THE_END, |world| world.is_ready(node))?;
        self.within(MIN_READY, |world| {
            let (listed, status) = world.listing(node)?;
            let is_new = list(&before["nodes"]).all(|old| old["nodeId"] != listed["nodeId"]);
            let has_votes = voters(&status).count() >= voters(&before).count();
            ensure(is_new && has_votes, || format!("a vote is missing: {}", status["nodes"]))
        })
    }

    /// Replaces the machine `old` as an autoscaling group does, in which nobody removes its node.
    pub fn exchange(&mut self, old: usize, new: usize) -> Attempt {
        self.members.remove(&old);
        self.destroy(old, Signal::KILL);
        self.members.insert(new);
        self.enforce();
        self.within(IN_THE_END, |world| world.is_ready(new))
    }

    pub fn rotate_authority(&mut self) {
        let running = self.running();
        let has_rotated = running.into_iter().take(2).any(|node| self.ask(node, "ca rotate").is_ok());
        self.clients.ledger.lock().counts.add("steps of rotations", has_rotated.into());
    }

    /// Asks any running node. One without a majority gets half of the way.
    pub fn rotate_key(&mut self) {
        let running = self.running();
        let has_rotated = pick(&mut self.rng, &running).is_some_and(|it| self.ask(it, "key rotate --cluster").is_ok());
        self.clients.count(if has_rotated { "rotations of the key" } else { "rotations of the key that failed" });
    }

    /// Returns the node's `status`, and finishes a rotation of the authority if that asks for it.
    pub fn heed_status(&self, asked: usize) -> Attempt<Value> {
        let status = self.ask(asked, "status")?;
        if status["warnings"].to_string().contains("`flotilla ca rotate` retires") {
            self.ask(asked, "ca rotate")?;
        }
        let advised = list(&status["warnings"]).filter_map(|it| it.as_str()?.split_once("delete the file "));
        for (storage, (_, advice)) in advised.filter_map(|advice| self.storage.as_ref().zip(Some(advice))) {
            storage.delete(advice.split(' ').next().unwrap_or_default());
            self.clients.count("warnings that ended with a deleted file");
        }
        Ok(status)
    }

    /// Destroys the node's disk as soon as `status` warns of nothing, and shows enough voters and copies.
    pub fn lose_disk(&mut self, node: usize) -> Attempt {
        self.within(IN_THE_END, |world| {
            let asked = world.another(node)?;
            let status = world.heed_status(asked)?;
            let lacks_copies = status["cluster"]["underReplicatedBlobs"].as_u64().unwrap_or_default() > 0;
            let is_well = list(&status["warnings"]).count() == 0 && voters(&status).count() >= 3 && !lacks_copies;
            ensure(is_well, || format!("status finds a problem: {} {}", status["warnings"], status["cluster"]))
        })?;
        self.destroy(node, Signal::KILL);
        self.enforce();
        Ok(())
    }

    pub fn is_ready(&self, node: usize) -> Attempt {
        let answer = send(&self.clients.nodes[node].anonymous(), "GET", "/readyz", &[200]);
        answer
            .map(drop)
            .map_err(|error| format!("{} is not ready: {error}; {}", self.name(node), self.last_words(node)))
    }

    fn is_active(&mut self, node: usize) -> Attempt {
        self.is_ready(node)?;
        let (listed, _) = self.listing(node)?;
        ensure(listed["state"] == "ACTIVE", || format!("the node is not active: {listed}"))
    }

    /// Returns the node's row in another node's status, and that status.
    fn listing(&mut self, node: usize) -> Attempt<(Value, Value)> {
        let status = self.ask_another(node, "status")?;
        let listed = list(&status["nodes"]).find(|it| it["nodeName"] == self.name(node) && it["state"] != "LOST");
        let listed = listed.ok_or_else(|| format!("{} is not listed; {}", self.name(node), self.last_words(node)))?;
        Ok((listed.clone(), status))
    }

    fn ask_another(&mut self, node: usize, line: &str) -> Attempt<Value> {
        let asked = self.another(node)?;
        self.ask(asked, line)
    }

    fn another(&mut self, node: usize) -> Attempt<usize> {
        let left_behind = self.clients.ledger.lock().left_behind.clone();
        let is_other = |other: &usize| *other != node && !left_behind.contains(other);
        let others: Nodes = self.running().into_iter().filter(is_other).collect();
        Ok(pick(&mut self.rng, &others).ok_or("no other node runs")?)
    }

    fn last_words(&self, node: usize) -> String {
        format!("its last log line is {:?}", self.logs[node].last().map_or("", String::as_str))
    }
}

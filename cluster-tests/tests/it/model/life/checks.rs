//! Checks the promises. A check keeps the current faults in place while it waits, so its bound can be generous.

use std::{thread, time::Duration};

use serde_json::Value;

use super::{
    clients::PUSHED,
    ledger::{Entry, Promise},
    operator::EXPIRING,
    plan::{Fault, Nodes, Region, pick},
    timers::{IN_THE_END, PROMPTLY},
    world::World,
};
use crate::model::{
    client::{Attempt, ensure, send},
    compare::Files,
};

/// The number of images that a probe pulls from each node.
const PROBED_IMAGES: usize = 6;
/// The share of the settled images that each episode pulls again. The disks are checked for all of them.
const AUDITED_SHARE: f64 = 0.1;

pub fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// Returns the active voters that a node's status lists as reachable.
pub fn voters(status: &Value) -> impl Iterator<Item = &Value> {
    let votes = |node: &&Value| node["role"] == "LEADER" || node["role"] == "VOTER";
    list(&status["nodes"]).filter(votes).filter(|node| node["state"] == "ACTIVE" && node["suspect"] != true)
}

impl World<'_> {
    /// Checks what the nodes promise during the current faults.
    pub fn probe(&mut self) {
        self.probe_pulls();
        self.probe_other_copies();
        self.probe_failover();
        if let Some(node) = self.node_of_majority() {
            let base = self.clients.layer(1_000);
            self.expect(Promise::MajorityTakesPushes, PROMPTLY, |world| {
                world.clients.push(node, PUSHED[0], &base, true).map(drop)
            });
        }
        // A node that does not serve breaks another promise.
        let serving = self.clients.ledger.lock().serving.clone();
        let asked: Nodes = self.established.intersection(&serving).copied().collect();
        for node in asked.iter().copied() {
            self.expect(Promise::NodeChecksLogins, PROMPTLY, |world| {
                let token = world.clients.nodes[node].pusher(PUSHED[0], None);
                token.map(drop).map_err(|error| format!("{}: {error}", world.name(node)))
            });
        }
        for node in [(); 2].map(|()| pick(&mut self.rng, &asked)).into_iter().flatten() {
            self.expect(Promise::AbsenceIsReported, PROMPTLY, |world| world.reports_absences(node));
        }
    }

    fn probe_pulls(&mut self) {
        let (clients, files) = (self.clients.clone(), Files::of(&self.site));
        let running = clients.ledger.lock().running.clone();
        thread::scope(|scope| {
            for (node, uptime) in running {
                let has_blobs = |entry: &Entry| entry.image.blobs.iter().all(|it| files.holders(it).contains(&node));
                let held = clients.ledger.lock().select(|entry| entry.known_to.contains(&node) && has_blobs(entry));
                let entries: Vec<_> = (0..PROBED_IMAGES).filter_map(|_| pick(&mut self.rng, &held)).collect();
                let clients = &clients;
                scope.spawn(move || {
                    entries.iter().for_each(|it| clients.insist(node, uptime, it, || clients.pull(node, it)));
                });
            }
        });
    }

    /// Pulls through each node an image that it must copy from another one.
    fn probe_other_copies(&mut self) {
        let (clients, files) = (self.clients.clone(), Files::of(&self.site));
        let usable = {
            let ledger = clients.ledger.lock();
            &(&self.established & &ledger.serving) - &ledger.left_behind
        };
        for node in usable.iter().copied() {
            let near = Nodes::from_iter(usable.iter().copied().filter(|other| self.are_connected(node, *other)));
            let is_near = |files: &Files, entry: &Entry| {
                entry.image.blobs.iter().all(|blob| files.holders(blob).iter().any(|holder| near.contains(holder)))
            };
            let lacks = |entry: &Entry| entry.image.blobs.iter().any(|blob| !files.holders(blob).contains(&node));
            let entries = clients.ledger.lock().select(|it| it.is_settled && lacks(it) && is_near(&files, it));
            let Some(entry) = pick(&mut self.rng, &entries) else { continue };
            self.expect(Promise::AnyCopyServes, PROMPTLY, |world| match clients.pull(node, &entry) {
                Err(error) if is_near(&Files::of(&world.site), &entry) => {
                    Err(format!("n{} reaches the machines {near:?}, but fails to serve {entry}: {error}", node + 1))
                }
                _ => Ok(()),
            });
        }
    }

    /// Pushes through each node an image whose base layer another node took. The node may refuse that.
    fn probe_failover(&mut self) {
        let clients = self.clients.clone();
        let left_behind = clients.ledger.lock().left_behind.clone();
        let pushed: Vec<_> = thread::scope(|scope| {
            let nodes = self.running().into_iter().filter(|node| !left_behind.contains(node));
            let pushes = nodes.filter_map(|node| {
                let is_remote = |entry: &Entry| !entry.is_cached && !self.are_connected(node, entry.origin);
                let remote = clients.ledger.lock().select(is_remote);
                let base = pick(&mut self.rng, &remote[remote.len().saturating_sub(4)..])?.image.layers()[0].clone();
                let (clients, repository) = (&clients, PUSHED[usize::from(self.rng.chance(0.3))]);
                Some(scope.spawn(move || clients.push(node, repository, &base, true)))
            });
            pushes.collect::<Vec<_>>().into_iter().filter_map(|push| push.join().unwrap().ok()).collect()
        });
        for entry in pushed {
            self.expect(Promise::PushCanBePulled, PROMPTLY, |world| {
                world.clients.pull(entry.origin, &entry).map_err(|error| format!("{entry}: {error}"))
            });
        }
    }

    /// Returns a node that must accept pushes, if the faults are sure to have left a majority.
    fn node_of_majority(&mut self) -> Option<usize> {
        let is_full = self.faults.iter().any(|fault| matches!(fault, Fault::Full(_)));
        if is_full || !self.clients.ledger.lock().left_behind.is_empty() {
            return None;
        }
        let is_in_majority = |node: &usize| {
            let apart: Nodes =
                self.members.iter().copied().filter(|other| !self.are_connected(*node, *other)).collect();
            let is_home = |node: &usize| self.regions[*node] == Region::Home;
            let is_home_whole = self.is_home_intact && is_home(node) && !apart.iter().any(is_home);
            is_home_whole || (apart.len() <= 1 && self.members.len() >= 3)
        };
        let nodes: Nodes = self.running().into_iter().filter(|node| self.established.contains(node)).collect();
        let nodes: Nodes = nodes.into_iter().filter(is_in_majority).filter(|node| !self.must_wait(*node)).collect();
        pick(&mut self.rng, &nodes)
    }

    /// Returns whether the node's changes need more recovery nodes than it reaches.
    fn must_wait(&self, node: usize) -> bool {
        let recovery_nodes = self.members.iter().filter(|other| self.regions[**other] == Region::Recovery);
        let (reached, others): (Vec<&usize>, Vec<_>) =
            recovery_nodes.partition(|other| self.are_connected(node, **other));
        self.clients.ledger.lock().guard.is_some() && reached.len() <= others.len()
    }

    pub fn expect_refusals(&mut self) {
        let (clients, waiting) =
            (self.clients.clone(), self.running().into_iter().filter(|node| self.must_wait(*node)));
        for node in waiting {
            clients.count("checks of ChangesWaitForRecovery");
            if let Ok(entry) = clients.push(node, PUSHED[0], &clients.layer(100), true) {
                clients.ledger.lock().report(Promise::ChangesWaitForRecovery, format!("{entry} was acknowledged"));
            }
        }
    }

    fn reports_absences(&self, asked: usize) -> Attempt {
        let is_missing = |node: &usize| self.established.contains(node) && !self.are_connected(asked, *node);
        let unexcused: Nodes = self.members.difference(&self.excused).copied().filter(is_missing).collect();
        if !unexcused.is_empty() {
            let warnings = self.ask(asked, "status")?["warnings"].to_string();
            for name in unexcused.iter().map(|node| self.name(*node)) {
                let is_named = warnings.split(|c: char| !c.is_alphanumeric()).any(|word| word == name);
                ensure(is_named, || format!("{} does not warn of {name}: {warnings}", self.name(asked)))?;
            }
        }
        for region in Region::ALL.into_iter().filter(|region| self.regions.contains(region)) {
            if self.members.iter().filter(|node| self.regions[**node] == region).all(is_missing) {
                let regions = &self.ask(asked, "dr status")?["regions"];
                let is_listed = list(regions).any(|it| it["region"] == region.name() && it["safe"] != true);
                ensure(is_listed, || format!("{} does not miss {}: {regions}", self.name(asked), region.name()))?;
            }
        }
        Ok(())
    }

    /// Waits until every node is ready, finds all members active and enough of them voting, and warns of nothing.
    pub fn await_whole(&mut self) -> Attempt {
        let status = self.within(IN_THE_END, |world| {
            world.members.iter().try_for_each(|node| world.is_ready(*node))?;
            let statuses: Attempt<Vec<_>> = world.members.iter().map(|node| world.sees_whole(*node)).collect();
            Ok(statuses?.remove(0))
        })?;
        let at_home = voters(&status).filter(|voter| voter["region"] == Region::Home.name()).count();
        self.is_home_intact = 2 * at_home > voters(&status).count();
        self.established = self.members.clone();
        self.excused.clear();
        self.clients.ledger.lock().left_behind.clear();
        Ok(())
    }

    fn sees_whole(&self, asked: usize) -> Attempt<Value> {
        let status = self.heed_status(asked)?;
        let is_well =
            |it: &&Value| it["state"] == "ACTIVE" && it["suspect"] != true && it["maintenanceUntil"].is_null();
        let expected_voters = match self.members.iter().filter(|node| self.regions[**node] != Region::Recovery).count()
        {
            ..3 => 1,
            3 | 4 => 3,
            _ => 5,
        };
        let is_whole = list(&status["nodes"]).filter(is_well).count() == self.members.len()
            && voters(&status).count() == expected_voters
            && list(&status["cluster"]["unsettledEpochs"]).count() == 0
            && list(&status["warnings"]).count() == 0;
        ensure(is_whole, || {
            let row = |it: &Value| format!("{} {} {}", it["nodeName"], it["state"], it["role"]).replace('"', "");
            let (nodes, name): (Vec<_>, _) = (list(&status["nodes"]).map(row).collect(), self.name(asked));
            format!("{name} sees {nodes:?}, the warnings {} and {}", status["warnings"], status["cluster"])
        })?;
        Ok(status)
    }

    /// Checks in a whole cluster that it has kept every image. With `is_last`, all of them are pulled.
    pub fn audit(&mut self, is_last: bool) -> Attempt {
        let (clients, members) = (self.clients.clone(), self.running());
        let entries = clients.ledger.lock().select(|_| true);
        let ids: Vec<_> = entries.iter().map(|entry| entry.id).collect();
        let (cached, pushed): (Vec<_>, Vec<_>) = entries.into_iter().partition(|entry| entry.is_cached);
        let mut files = Files::of(&self.site);
        self.expect_all(Promise::PushSurvives, PROMPTLY, pushed.clone(), |world, entry| {
            let has_object = |blob| world.storage.as_ref().is_some_and(|storage| storage.has_object(blob));
            let is_kept = |files: &Files| {
                entry.image.blobs.iter().all(|it| files.holders(it).len() >= members.len().min(2) || has_object(it))
            };
            if !is_kept(&files) {
                files = Files::of(&world.site);
            }
            let holders: Vec<_> = entry.image.blobs.iter().map(|blob| files.holders(blob)).collect();
            ensure(is_kept(&files), || format!("its blobs are only on the machines {holders:?}"))
        });
        let mut is_due = |entry: &Entry| is_last || !entry.is_settled || self.rng.chance(AUDITED_SHARE);
        let [cached, pushed] = [cached, pushed].map(|all| all.into_iter().filter(&mut is_due).collect::<Vec<_>>());
        let any_member = |entry: &Entry| members[entry.id % members.len()];
        self.expect_all(Promise::PushSurvives, PROMPTLY, pushed, |_, entry| clients.pull(any_member(entry), entry));
        self.begin(&Fault::UpstreamDown);
        self.expect_all(Promise::CachedImageStays, PROMPTLY, cached, |_, entry| {
            // Another node knows the image only once it is recorded.
            let other = members.iter().rfind(|node| **node != entry.origin).unwrap_or(&entry.origin);
            clients.pull(*other, entry).and_then(|()| clients.pull(entry.origin, entry))
        });
        self.end(&Fault::UpstreamDown);
        // A node that knows a later image has applied the changes of all these.
        let base = clients.layer(100);
        let latest = self.within(PROMPTLY, |_| clients.push(members[0], PUSHED[0], &base, false))?;
        self.within(PROMPTLY, |_| members.iter().try_for_each(|node| clients.pull(*node, &latest)))?;
        for id in ids {
            clients.ledger.lock().entries.entry(id).and_modify(|entry| entry.is_settled = true);
        }
        if self.regions.contains(&Region::Recovery) {
            let _paused = clients.pushes.write();
            self.within(IN_THE_END, |world| world.is_safe(members[0], Region::Recovery))?;
        }
        Ok(())
    }

    pub fn expect_expiry(&mut self) {
        let client = self.clients.nodes[self.running()[0]].root();
        self.expect(Promise::LifecyclePolicyRuns, 2 * PROMPTLY, |_| {
            let tags = &send(&client, "GET", &format!("/v2/{EXPIRING}/tags/list"), &[200])?.json()["tags"];
            ensure(list(tags).count() == 1, || format!("the policy keeps one image, but the tags are {tags}"))
        });
    }

    /// Reports the promise as broken unless `check` passes in time.
    pub fn expect(&mut self, promise: Promise, bound: Duration, check: impl FnMut(&mut Self) -> Attempt) {
        if self.clients.ledger.lock().is_broken(promise) {
            return;
        }
        self.clients.count(&format!("checks of {promise:?}"));
        if let Err(breach) = self.within(bound, check) {
            self.clients.ledger.lock().report(promise, breach);
        }
    }

    /// Like [`World::expect`], for each of the images. Those that fail are forgotten, so that the run can go on.
    pub fn expect_all(
        &mut self,
        promise: Promise,
        bound: Duration,
        mut entries: Vec<Entry>,
        mut check: impl FnMut(&mut Self, &Entry) -> Attempt,
    ) {
        let count = entries.len();
        self.clients.ledger.lock().counts.add(&format!("checks of {promise:?}"), count as u64);
        let checked = self.within(bound, |world| {
            while let Some(entry) = entries.last() {
                if world.clients.ledger.lock().entries.contains_key(&entry.id) {
                    check(world, entry).map_err(|error| format!("{entry}: {error}"))?;
                }
                entries.pop();
            }
            Ok(())
        });
        if let Err(breach) = checked {
            let mut ledger = self.clients.ledger.lock();
            ledger.entries.retain(|id, _| entries.iter().all(|entry| entry.id != *id));
            ledger.report(promise, format!("after {} of {count} images, {breach}", count - entries.len()));
        }
    }
}

//! The last phase of a run, after all faults have ended. It checks that required replicas are created, stored blobs are
//! served, and deleted content stays deleted.

use std::time::Duration;

use flotilla_base::NodeId;
use flotilla_oci::Digest;
use flotilla_registry::NodeState;
use flotilla_state::Op;
use flotilla_transfer::Removal;
use tokio::time::{Instant, sleep};

use crate::{
    client::{LinkState, PullRequest},
    invariants, links,
    node::REPAIR_INTERVAL,
    push, tags,
    world::{RULES, World, origin},
};

/// How long rings may take to settle and replicas to reach their owners. A failed repair is retried at each repair
/// interval, up to three times for a cached blob.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(8 * REPAIR_INTERVAL.as_secs());
/// The time after which unreachable nodes are suspect and restarted nodes grant leases again.
pub const DETECTION_TIME: Duration = Duration::from_secs(6);

impl World {
    /// Waits until only one ring epoch is left and every durable blob is on its owners (invariant 17).
    ///
    /// # Errors
    /// Describes what is still missing after the timeout.
    pub async fn wait_until_settled(&self) -> Result<(), String> {
        let started = Instant::now();
        while let Err(missing) = invariants::settled(self).await {
            if started.elapsed() > SETTLE_TIMEOUT {
                return Err(missing);
            }
            sleep(Duration::from_millis(500)).await;
            // Advance the clocks as well, because work that failed repeatedly backs off for minutes.
            self.advance_time(Duration::from_secs(10));
        }
        self.trace.note(format_args!("settled after {:?}", started.elapsed()));
        Ok(())
    }

    /// Partitions the regions and requires each to serve the blobs that it stores, even without a leader (invariant 4).
    ///
    /// # Errors
    /// Fails if a pull does not finish.
    pub async fn check_partitioned_regions_serve(&mut self) -> Result<(), String> {
        let layout = self.env.layout;
        if !layout.is_multi_region() {
            return Ok(());
        }
        self.env.upstream.set_off(true);
        self.wait_until_converged().await;
        self.trace.note("the regions are cut off from each other and from upstream");
        self.partition_regions();
        sleep(DETECTION_TIME).await;
        let (stored, nodes) = (self.stored_blobs().await, self.members());
        for region in layout.regions {
            let near: Vec<NodeId> = nodes.iter().copied().filter(|node| layout.region_of(*node) == *region).collect();
            for (request, _) in stored.iter().filter(|(_, holders)| holders.iter().any(|holder| near.contains(holder)))
            {
                near.iter().for_each(|node| self.pull_must_succeed(*node, request.clone()));
            }
        }
        self.wait_for_pulls().await?;
        self.heal_network();
        Ok(())
    }

    /// Requires a blob to be served if any reachable node stores it, even without an upstream or a leader (invariant
    /// 4).
    ///
    /// # Errors
    /// Fails if a pull does not finish.
    pub async fn check_stored_blobs_are_served(&mut self) -> Result<(), String> {
        // Wait until pings have cleared all suspicions and restarted nodes grant leases again.
        sleep(DETECTION_TIME).await;
        self.trace.note("upstream is gone for good");
        self.env.upstream.set_off(true);
        // Nodes remember upstream errors for a while. Let the earlier ones expire.
        sleep(DETECTION_TIME).await;
        let nodes = self.members();
        for (request, _) in self.stored_blobs().await {
            nodes.iter().for_each(|node| self.pull_must_succeed(*node, request.clone()));
        }
        self.wait_for_pulls().await?;

        let stored = self.stored_blobs().await;
        if stored.is_empty() {
            return Ok(());
        }
        let (request, holders) = self.rng.pick(&stored).clone();
        let holder = *self.rng.pick(&holders);
        let others: Vec<NodeId> = nodes.iter().copied().filter(|node| *node != holder).collect();
        let node = *self.rng.pick(&others);
        self.trace.note(format_args!("nobody leads, and {node} reaches {holder} alone"));
        self.env.raft.set_leaderless(true);
        for one in [node, holder] {
            let far = nodes.iter().filter(|far| ![node, holder].contains(far));
            far.for_each(|far| self.env.network.cut(one, *far));
        }
        sleep(DETECTION_TIME).await;
        self.pull_must_succeed(node, request);
        self.wait_for_pulls().await?;
        self.env.raft.set_leaderless(false);
        self.heal_network();
        sleep(DETECTION_TIME).await;
        Ok(())
    }

    /// Returns the nodes that are running and have joined the cluster.
    fn members(&self) -> Vec<NodeId> {
        self.running_nodes().map(|node| node.id).filter(|node| self.serving(*node).is_some()).collect()
    }

    /// Starts a pull that must succeed (invariant 4).
    pub fn pull_must_succeed(&mut self, node: NodeId, request: PullRequest) {
        let pull = self.start_pull(node, request);
        self.required_pulls.extend(pull);
    }

    /// Returns a request for each blob that is stored on a node of its read set, together with those nodes.
    pub async fn stored_blobs(&self) -> Vec<(PullRequest, Vec<NodeId>)> {
        let cached = self.blobs.iter().map(|(digest, truth)| {
            let (digest, expected) = (*digest, truth.clone());
            PullRequest {
                digest,
                expected,
                is_len_known: false,
                origin: Some(origin(RULES[0])),
                link_state: LinkState::Linked,
            }
        });
        let pushed = self.pushes.iter().filter(|push| push.is_acknowledged()).map(push::Push::pull_request);
        let mut stored = Vec::new();
        for request in cached.chain(pushed) {
            let mut holders = Vec::new();
            for node in self.read_set(&request.digest) {
                if self.has_complete_blob(node, &request.digest).await {
                    holders.push(node);
                }
            }
            if !holders.is_empty() {
                stored.push((request, holders));
            }
        }
        stored
    }

    /// Deletes everything while one node is down, restarts that node with its old data, and checks that nothing
    /// reappears (invariant 16).
    ///
    /// # Errors
    /// Names the repository, node or blob that reappeared.
    pub async fn check_deletions_are_final(&mut self) -> Result<(), String> {
        let nodes = self.members();
        let away = *self.rng.pick(&nodes);
        let here = *nodes.iter().find(|node| **node != away).ok_or("a node alone")?;
        self.trace.note(format_args!("everything is deleted while {away} is away"));
        let env = self.env.clone();
        if let Some(node) = self.nodes.get_mut(&away) {
            node.kill(&env);
        }
        let names = links::repositories().chain([push::repository(), tags::repository()]);
        for name in names.collect::<Vec<_>>() {
            if let Some(deletion) = self.delete_repository(here, name) {
                deletion.await.map_err(|error| error.to_string())?;
            }
        }
        self.skip_grace_period(here).await;
        let digests: Vec<Digest> =
            self.blobs.iter().map(|(digest, _)| *digest).chain(self.pushes.iter().map(|push| push.digest)).collect();
        self.must_propose(here, Op::Condemn(digests.clone())).await;
        self.must_propose(here, Op::SetNodeState { node: away, state: NodeState::Removed }).await;
        self.collect_garbage(&digests).await;

        if let Some(node) = self.nodes.get_mut(&away) {
            node.start(&env).await;
        }
        // The node does not know yet that it was removed, and tries to register itself again.
        let back = Op::PutNode(Box::new(self.env.layout.record(away.0)));
        if let Some(process) = self.process(away) {
            let _ = process.consensus.propose(back).await;
        }
        self.wait_until_converged().await;
        self.running_nodes().filter_map(|node| node.process.as_ref()).for_each(|process| process.job.run_now());
        sleep(DETECTION_TIME).await;
        invariants::after_deletion(self, &digests, away).await?;
        self.collect_garbage(&digests).await;
        invariants::after_collection(self, &digests).await
    }

    /// Runs garbage collection for `digests` on every running node.
    async fn collect_garbage(&self, digests: &[Digest]) {
        for process in self.running_nodes().filter_map(|node| node.process.as_ref()) {
            // Try twice: a scrub may be reading a blob, or the node may not have applied the deletion yet.
            for _ in 0..2 {
                let removals = process.transfer.remove_local(digests, &process.consensus).await;
                self.trace.note(format_args!("{} removes {removals:?}", process.replica.node));
                if !removals
                    .iter()
                    .any(|removal| matches!(removal, Removal::InUse | Removal::Needed | Removal::Unconfirmed))
                {
                    break;
                }
                sleep(Duration::from_secs(3)).await;
            }
        }
    }

    pub async fn has_complete_blob(&self, node: NodeId, digest: &Digest) -> bool {
        match self.process(node) {
            Some(process) => process.stored_bytes(digest).await.1,
            None => false,
        }
    }
}

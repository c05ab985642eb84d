//! How a world ends, once nothing fails any more: what is owed is paid, what is held is served, what was deleted is gone.

use std::time::Duration;

use flotilla_base::NodeId;
use flotilla_oci::Digest;
use flotilla_registry::NodeState;
use flotilla_state::Op;
use flotilla_transfer::Removal;
use tokio::time::{Instant, sleep};

use crate::{
    client::{Ask, Right},
    invariants, links,
    node::REPAIR,
    push, tags,
    world::{RULES, World, origin},
};

/// For rings to settle and copies to be where they belong: a run that fails is tried again with each look, three times
/// for what is only cached.
const SETTLED: Duration = Duration::from_secs(8 * REPAIR.as_secs());
/// Until nodes that are gone are suspect, and members of a lease grant again.
pub const SUSPECTED: Duration = Duration::from_secs(6);

impl World {
    /// Invariant 17: waits until one ring is left, and what was promised is with its owners.
    ///
    /// # Errors
    /// What is still owed.
    pub async fn settles(&self) -> Result<(), String> {
        let begun = Instant::now();
        while let Err(owed) = invariants::settled(self).await {
            if begun.elapsed() > SETTLED {
                return Err(owed);
            }
            sleep(Duration::from_millis(500)).await;
            // What came to nothing again and again is tried after minutes.
            self.pass(Duration::from_secs(10));
        }
        self.trace.note(format_args!("settled after {:?}", begun.elapsed()));
        Ok(())
    }

    /// Invariant 4 with the regions cut off from each other: what one has is served there, also where nobody leads.
    ///
    /// # Errors
    /// The pull that does not end.
    pub async fn serves_region_by_region(&mut self) -> Result<(), String> {
        let layout = self.around.layout;
        if !layout.is_wide() {
            return Ok(());
        }
        self.around.upstream.set_off(true);
        self.converged().await;
        self.trace.note("the regions are cut off from each other and from upstream");
        self.part_regions();
        sleep(SUSPECTED).await;
        let (held, nodes) = (self.held().await, self.members());
        for region in layout.regions {
            let near: Vec<NodeId> = nodes.iter().copied().filter(|node| layout.region_of(*node) == *region).collect();
            for (ask, _) in held.iter().filter(|(_, holders)| holders.iter().any(|holder| near.contains(holder))) {
                near.iter().for_each(|node| self.owe(*node, ask.clone()));
            }
        }
        self.all_ended().await?;
        self.heal_network();
        Ok(())
    }

    /// Invariant 4: whatever the upstream does, and whether anybody leads, what a node has that can be reached is served.
    ///
    /// # Errors
    /// The pull that does not end.
    pub async fn serves_what_it_holds(&mut self) -> Result<(), String> {
        // Suspicions go with the next pings, warming with the time.
        sleep(SUSPECTED).await;
        self.trace.note("upstream is gone for good");
        self.around.upstream.set_off(true);
        // What an upstream failed with is remembered for a while.
        sleep(SUSPECTED).await;
        let nodes = self.members();
        for (ask, _) in self.held().await {
            nodes.iter().for_each(|node| self.owe(*node, ask.clone()));
        }
        self.all_ended().await?;

        let held = self.held().await;
        if held.is_empty() {
            return Ok(());
        }
        let (ask, holders) = self.dice.pick(&held).clone();
        let holder = *self.dice.pick(&holders);
        let others: Vec<NodeId> = nodes.iter().copied().filter(|node| *node != holder).collect();
        let node = *self.dice.pick(&others);
        self.trace.note(format_args!("nobody leads, and {node} reaches {holder} alone"));
        self.around.order.set_off(true);
        for one in [node, holder] {
            let far = nodes.iter().filter(|far| ![node, holder].contains(far));
            far.for_each(|far| self.around.network.cut(one, *far));
        }
        sleep(SUSPECTED).await;
        self.owe(node, ask);
        self.all_ended().await?;
        self.around.order.set_off(false);
        self.heal_network();
        sleep(SUSPECTED).await;
        Ok(())
    }

    /// Nodes that live and have joined.
    fn members(&self) -> Vec<NodeId> {
        self.living().map(|node| node.id).filter(|node| self.serving(*node).is_some()).collect()
    }

    /// A pull that has to succeed (invariant 4).
    pub fn owe(&mut self, node: NodeId, ask: Ask) {
        let pull = self.ask(node, ask);
        self.owed.extend(pull);
    }

    /// What some node has that others ask for it, and which.
    pub async fn held(&self) -> Vec<(Ask, Vec<NodeId>)> {
        let cached = self.blobs.iter().map(|(digest, truth)| {
            let (digest, truth) = (*digest, truth.clone());
            Ask { digest, truth, with_len: false, origin: Some(origin(RULES[0])), right: Right::Linked }
        });
        let pushed = self.pushes.iter().filter(|push| push.is_acknowledged()).map(push::Push::ask);
        let mut held = Vec::new();
        for ask in cached.chain(pushed) {
            let mut holders = Vec::new();
            for node in self.read_set(&ask.digest) {
                if self.holds(node, &ask.digest).await {
                    holders.push(node);
                }
            }
            if !holders.is_empty() {
                held.push((ask, holders));
            }
        }
        held
    }

    /// Invariant 16: everything is deleted while one node is away, which then comes back with all that it had.
    ///
    /// # Errors
    /// What comes back to life.
    pub async fn forgets_what_was_deleted(&mut self) -> Result<(), String> {
        let nodes = self.members();
        let away = *self.dice.pick(&nodes);
        let here = *nodes.iter().find(|node| **node != away).ok_or("a node alone")?;
        self.trace.note(format_args!("everything is deleted while {away} is away"));
        let around = self.around.clone();
        if let Some(node) = self.nodes.get_mut(&away) {
            node.kill(&around);
        }
        let names = links::repositories().chain([push::repository(), tags::repository()]);
        for name in names.collect::<Vec<_>>() {
            if let Some(deletion) = self.delete_repository(here, name) {
                deletion.await.map_err(|error| error.to_string())?;
            }
        }
        self.grace_passes(here).await;
        let digests: Vec<Digest> =
            self.blobs.iter().map(|(digest, _)| *digest).chain(self.pushes.iter().map(|push| push.digest)).collect();
        self.ok(here, Op::Condemn(digests.clone())).await;
        self.ok(here, Op::SetNodeState { node: away, state: NodeState::Removed }).await;
        self.collect(&digests).await;

        if let Some(node) = self.nodes.get_mut(&away) {
            node.start(&around).await;
        }
        // It does not know yet that it is no member any more.
        let back = Op::PutNode(Box::new(self.around.layout.record(away.0)));
        if let Some(process) = self.process(away) {
            let _ = process.seat.propose(back).await;
        }
        self.converged().await;
        self.living().filter_map(|node| node.process.as_ref()).for_each(|process| process.job.run_now());
        sleep(SUSPECTED).await;
        invariants::after_deletion(self, &digests, away).await?;
        self.collect(&digests).await;
        invariants::after_collection(self, &digests).await
    }

    /// Every node removes what may go.
    async fn collect(&self, digests: &[Digest]) {
        for process in self.living().filter_map(|node| node.process.as_ref()) {
            // A scrub may be reading a blob, or the node may not have heard of the deletion yet. The next run takes those.
            for _ in 0..2 {
                let removals = process.transfer.remove_local(digests, &process.seat).await;
                self.trace.note(format_args!("{} removes {removals:?}", process.replica.node));
                if !removals.iter().any(|removal| matches!(removal, Removal::InUse | Removal::Unsure)) {
                    break;
                }
                sleep(Duration::from_secs(3)).await;
            }
        }
    }

    pub async fn holds(&self, node: NodeId, digest: &Digest) -> bool {
        match self.process(node) {
            Some(process) => process.held(digest).await.1,
            None => false,
        }
    }
}

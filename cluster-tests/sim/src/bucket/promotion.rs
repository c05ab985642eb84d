//! Splits a world in two. One node is promoted and gets new peers, while the majority knows nothing of that. Both sides
//! go on pushing and deleting, and sweep the same bucket.

use std::time::Duration;

use bytes::Bytes;
use flotilla_base::{Epoch, NodeId};
use flotilla_registry::NodeState;
use flotilla_runtime::Bucket;
use flotilla_state::{Op, Promotion};
use flotilla_transfer::keep_lists;

use super::{
    jobs::{Evictions, SWEEP_INTERVAL},
    scenario::Run,
};
use crate::{
    World,
    network::Network,
    node::{Environment, START},
    rng::SeededRng,
    world::CLUSTER,
};

/// The nodes that join the promoted one. Each region gets two.
const NEW_NODES: [u64; 4] = [11, 12, 13, 14];

impl Run<'_> {
    /// Cuts a node off for a while, and promotes it. From then on, `self.world` is the promoted side.
    pub(super) async fn promote(&mut self) -> Result<(), String> {
        self.world.heal_with_bucket().await;
        self.push_all().await?;
        let survivor = self.world.any_node();
        let promoted = self.world.split_off(survivor);
        self.pass(self.world.rng.millis(0, 10_000)).await?;
        let majority = std::mem::replace(self.world, promoted);
        // The majority may have deleted the objects that it no longer names, before it could see the new keep list.
        let named = majority.object_names();
        let forfeited = self.world.object_names().into_iter().filter(|name| !named.contains(name));
        majority.setup().server.state().damaged.extend(forfeited);
        // The majority deletes nothing while a node is out of reach, so its operator gives that node up.
        majority.env.raft.remove_voter(survivor);
        let removal = Op::SetNodeState { node: survivor, state: NodeState::Removed };
        majority.must_propose(majority.any_node(), removal).await;
        self.world.rebuild_around(survivor).await;
        // With these nodes given up too, only the keep lists protect each side's objects.
        for node in majority.nodes.keys().copied() {
            self.world.must_propose(survivor, Op::SetNodeState { node, state: NodeState::Removed }).await;
        }
        self.majority = Some(majority);
        Ok(())
    }

    /// Lets each side delete and sweep, without faults, the images that the other keeps. Then switches the majority off
    /// for good, and deletes its keep list, as the operator must.
    pub(super) async fn retire_majority(&mut self) -> Result<(), String> {
        if self.majority.is_none() {
            return Ok(());
        }
        for (side, world) in self.worlds().enumerate() {
            world.heal_with_bucket().await;
            for blob in world.pushes.iter().skip(side).step_by(2) {
                world.start_proposal(world.any_node(), world.deletion(blob));
            }
        }
        self.pass(5 * SWEEP_INTERVAL).await?;
        let Some(mut majority) = self.majority.take() else { return Ok(()) };
        majority.trace.note("the majority is gone for good");
        majority.nodes.values_mut().for_each(|node| node.kill(&majority.env));
        let server = &majority.setup().server;
        // A late PUT would bring the keep list back.
        while server.state().pending > 0 {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        server.memory().delete(&keep_lists::of_cluster(CLUSTER, Epoch(1))).await.expect("a bucket in memory");
        Ok(())
    }
}

impl World {
    /// Moves `survivor` into a world of its own, whose log ends with its promotion. The node does not run yet.
    fn split_off(&mut self, survivor: NodeId) -> Self {
        let (seed, replica) = (!self.seed, self.process(survivor).expect("a running node").replica.clone());
        let mut node = self.nodes.remove(&survivor).expect("a node of this world");
        node.kill(&self.env);
        let promotion = Promotion {
            cluster: CLUSTER,
            epoch: Epoch(2),
            node: survivor,
            last: replica.view.load().applied,
            last_made: (1, survivor),
            at: START,
            authority: 0,
            signature: Bytes::new(),
        };
        let network = Network::new(SeededRng::new(seed ^ 1), self.env.layout);
        let raft = self.env.raft.fork(network.clone(), &replica, Op::Promote(Box::new(promotion)));
        let mut world =
            Self::empty(seed, self.trace.clone(), Environment { network, raft, ..self.env.with_own_clock() });
        world.setup_mut().evictions = Evictions::default();
        world.nodes.insert(survivor, node);
        (world.seed, world.flaw) = (self.seed, self.flaw);
        (world.pushes, world.damaged) = (self.pushes.clone(), self.damaged.clone());
        world
    }

    /// Starts the promoted node and its new peers, and deletes the images that were only on the other nodes' disks.
    async fn rebuild_around(&mut self, survivor: NodeId) {
        self.trace.note(format_args!("{survivor} is promoted"));
        self.restart(survivor).await;
        self.env.raft.elect(survivor);
        for blob in self.needed_blobs() {
            if self.object_name(&blob.digest).is_none() && self.intact_copies(&blob.digest, &blob.bytes).is_empty() {
                self.must_propose(survivor, self.deletion(&blob)).await;
            }
        }
        for number in NEW_NODES.into_iter().take(2 * self.env.layout.regions.len()) {
            self.add_node(number).await;
            self.must_propose(survivor, Op::PutNode(Box::new(self.env.layout.record(number)))).await;
        }
    }
}

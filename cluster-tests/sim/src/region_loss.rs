//! The scenario in which all nodes of the first region die at once. The remaining nodes must keep serving the blobs
//! that they store, and must accept changes if they are a majority.

use flotilla_base::NodeId;
use flotilla_registry::repository::RepositorySettings;
use flotilla_state::Op;
use tokio::time::sleep;

use crate::{
    client::{LinkState, PullRequest},
    final_checks::DETECTION_TIME,
    invariants,
    world::{RULES, World},
};

/// The number of rounds of pulls around the moment of the loss.
const PULL_ROUNDS: usize = 6;

impl World {
    /// Runs the scenario.
    ///
    /// # Errors
    /// Describes the first violated invariant.
    pub async fn run_region_loss(&mut self) -> Result<(), String> {
        self.populate_regions().await?;
        let lost = self.nodes_in(self.env.layout.regions[0]);
        let left: Vec<NodeId> = self.nodes.keys().copied().filter(|node| !lost.contains(node)).collect();
        self.env.upstream.set_off(true);
        let stored = self.stored_blobs().await;
        for number in 0..PULL_ROUNDS {
            // A node with its own copy must serve it at once, before it has detected the loss.
            self.pull_all_must_succeed(&left, &stored, |node, holders| holders.contains(&node));
            if number == 1 {
                self.trace.note(format_args!("{lost:?} are lost, and {left:?} are left"));
                self.kill_all(&lost);
            }
            sleep(self.rng.millis(0, 1_500)).await;
        }
        sleep(DETECTION_TIME).await;
        let stored = self.stored_blobs().await;
        self.pull_all_must_succeed(&left, &stored, |_, _| true);
        self.wait_for_pulls().await?;
        self.check_writes_need_majority(&left).await?;

        self.heal().await;
        self.wait_until_settled().await?;
        self.wait_until_converged().await;
        self.sample_nodes().await;
        self.check_stored_blobs_are_served().await?;
        invariants::at_the_end(self).await
    }

    /// Fills every region with replicated images and with blobs that its clients pulled.
    async fn populate_regions(&mut self) -> Result<(), String> {
        for _ in 0..2 {
            let len = 10_000 + self.rng.below(1 << 20);
            self.add_blob(len);
        }
        for region in self.env.layout.regions {
            let near = self.nodes_in(region);
            for blob in 0..self.blobs.len() {
                self.pull(near[0], blob, RULES[0], LinkState::Linked);
            }
            self.push_image_and_wait(near[0], near[1]).await?;
        }
        self.wait_for_pulls().await?;
        self.wait_until_settled().await?;
        self.wait_until_converged().await;
        self.sample_nodes().await;
        invariants::after_a_step(self).await
    }

    fn pull_all_must_succeed(
        &mut self,
        nodes: &[NodeId],
        stored: &[(PullRequest, Vec<NodeId>)],
        is_asked: impl Fn(NodeId, &[NodeId]) -> bool,
    ) {
        for (request, holders) in stored {
            for node in nodes.iter().filter(|node| is_asked(**node, holders)) {
                self.pull_must_succeed(*node, request.clone());
            }
        }
    }

    fn kill_all(&mut self, nodes: &[NodeId]) {
        let env = self.env.clone();
        for (_, node) in self.nodes.iter_mut().filter(|(id, _)| nodes.contains(id)) {
            node.kill(&env);
        }
    }

    /// Checks that the nodes in `left` accept a change and an image push if they are a majority, and reject the change
    /// otherwise.
    async fn check_writes_need_majority(&mut self, left: &[NodeId]) -> Result<(), String> {
        let is_majority = left.len() * 2 > self.nodes.len();
        let consensus = self.process(left[0]).ok_or("a node that was left is gone")?.consensus.clone();
        let (name, settings) = ("own/after".parse().expect("a name"), Box::new(RepositorySettings::default()));
        let answer = consensus.propose(Op::CreateRepository { name, settings }).await;
        let is_done = matches!(answer, Ok((_, Ok(_))));
        if is_done != is_majority {
            return Err(format!("17: {left:?} of {} nodes were asked for a change: {answer:?}", self.nodes.len()));
        }
        if is_majority {
            let near = self.nodes_in(self.env.layout.region_of(left[0]));
            self.push_image_and_wait(near[0], near[1]).await?;
        }
        Ok(())
    }

    /// Pushes an image and waits for the result. Fails unless all blob pushes so far were acknowledged.
    async fn push_image_and_wait(&mut self, node: NodeId, second_node: NodeId) -> Result<(), String> {
        let push = self.push_image(node, second_node).ok_or("a node does not serve")?;
        push.await.map_err(|error| error.to_string())?;
        let refused = self.pushes.iter().find(|push| !push.is_acknowledged());
        refused.map_or(Ok(()), |push| Err(format!("17: {} was not taken", push.digest)))
    }
}

//! Detects when this node, after starting, has applied everything that the cluster committed while it was down.

use std::time::Duration;

use flotilla_runtime::{Published, Publisher};
use tokio::sync::watch;

use crate::{Consensus, proposal::leader_client::LeaderClient};

/// How often to check whether the node is isolated (cut off from any leader that has a majority).
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Publishes `true` once, when the node has caught up with a leader.
pub(crate) async fn run(leader_client: LeaderClient, caught_up: Publisher<bool>, mut stopping: watch::Receiver<bool>) {
    let catch_up = async {
        let index = leader_client.read_index().await;
        leader_client.view.clone().wait_until(|view| view.applied >= index).await
    };
    tokio::select! {
        _ = stopping.wait_for(|stopping| *stopping) => {}
        Some(_) = catch_up => caught_up.publish(true),
    }
}

impl Consensus {
    /// Becomes `true` when this node has caught up with a leader for the first time since it started.
    pub fn caught_up(&self) -> Published<bool> {
        self.caught_up.clone()
    }

    /// Returns whether the node is ready to serve. It becomes ready when it has caught up with the leader. If there is
    /// no leader, it becomes ready without catching up.
    ///
    /// A ready node stays ready, even if a leader appears later. Otherwise all nodes that started without a leader
    /// would become unready at that moment, and a load balancer would drop them all at once.
    pub fn is_ready(&self) -> bool {
        if !*self.caught_up.load() && self.is_isolated() {
            let _ = self.was_isolated.set(());
        }
        *self.caught_up.load() || self.was_isolated.get().is_some()
    }

    /// Waits until [`Consensus::is_ready`]. Cancel safe.
    pub async fn until_ready(&self) {
        let mut caught_up = self.caught_up();
        while !self.is_ready() {
            tokio::select! {
                Some(_) = caught_up.wait_until(|caught_up| *caught_up) => {}
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
            }
        }
    }
}

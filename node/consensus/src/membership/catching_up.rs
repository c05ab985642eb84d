//! Tracks the members that are catching up. Raft does not show them: a member answers no append while it gets a
//! snapshot, and acknowledges entries before it has applied them.

use std::{collections::BTreeMap, time::Duration};

use flotilla_base::NodeId;
use flotilla_peer::Peers;
use tokio::{
    task::JoinSet,
    time::{Instant, timeout},
};

use crate::{CatchUpProgress, network::protocol::AskProgress};

/// How long a member's report is valid.
const REPORT_LIFETIME: Duration = Duration::from_secs(5);
/// How long a snapshot may get no further than it has been, before its receiver counts as silent.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Default)]
pub(super) struct CatchingUp(BTreeMap<NodeId, Report>);

struct Report {
    heard_at: Instant,
    /// The furthest progress of a snapshot, and the time at which it was first reported.
    furthest: Option<(CatchUpProgress, Instant)>,
}

impl CatchingUp {
    /// Asks `nodes` for their progress, and waits at most `patience` for them.
    pub(super) async fn ask(&mut self, peers: &Peers, nodes: Vec<NodeId>, patience: Duration) {
        let mut calls = JoinSet::new();
        for node in nodes {
            let peers = peers.clone();
            calls.spawn(async move { (node, timeout(patience, peers.call::<AskProgress>(node, &())).await) });
        }
        while let Some(called) = calls.join_next().await {
            if let Ok((node, Ok(Ok(answer)))) = called {
                self.record(node, answer.head);
            }
        }
        self.0.retain(|_, report| report.heard_at.elapsed() < REPORT_LIFETIME);
    }

    fn record(&mut self, node: NodeId, progress: Option<CatchUpProgress>) {
        let Some(progress) = progress else {
            self.0.remove(&node);
            return;
        };
        let now = Instant::now();
        let report = self.0.entry(node).or_insert_with(|| {
            tracing::info!(%node, "a member is catching up: {progress}");
            Report { heard_at: now, furthest: None }
        });
        report.heard_at = now;
        let is_snapshot = !matches!(progress, CatchUpProgress::Replaying { .. });
        if is_snapshot && report.furthest.is_none_or(|(furthest, _)| progress > furthest) {
            report.furthest = Some((progress, now));
        }
    }

    pub(super) fn contains(&self, node: NodeId) -> bool {
        self.0.contains_key(&node)
    }

    pub(super) fn is_getting_snapshot(&self, node: NodeId) -> bool {
        self.0.get(&node).and_then(|report| report.furthest).is_some_and(|(_, at)| at.elapsed() < STALL_TIMEOUT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_install_excuses_silence_for_as_long_as_it_advances() {
        let (mut members, node) = (CatchingUp::default(), NodeId(2));
        for minute in 0..30 {
            members.record(node, Some(CatchUpProgress::Installing { done: minute.min(20), len: 100 }));
            assert_eq!(members.is_getting_snapshot(node), minute < 22, "minute {minute}");
            tokio::time::advance(Duration::from_secs(60)).await;
        }
    }
}

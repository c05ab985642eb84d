//! Tracks the members that are catching up. Raft does not show them: a member answers no append while it gets a
//! snapshot, and acknowledges entries before it has applied them.

use std::{collections::BTreeMap, time::Duration};

use flotilla_base::NodeId;
use flotilla_peer::Peers;
use tokio::{
    task::JoinSet,
    time::{Instant, timeout_at},
};

use crate::{CatchUpProgress, network::protocol::AskProgress};

/// How long a member's report is valid.
const REPORT_LIFETIME: Duration = Duration::from_secs(5);
/// How long a snapshot may get no further than it has been, before its receiver counts as silent.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Default)]
pub(super) struct CatchingUp {
    reports: BTreeMap<NodeId, Report>,
    /// The running questions. The deadline of [`AskProgress`] limits them to a few for each member.
    calls: JoinSet<Option<(NodeId, Option<CatchUpProgress>)>>,
}

struct Report {
    heard_at: Instant,
    /// The furthest progress of a snapshot, and the time at which it was first reported.
    furthest: Option<(CatchUpProgress, Instant)>,
}

impl CatchingUp {
    /// Asks `nodes` for their progress, and waits at most `patience` for them. The next call takes the later answers,
    /// because a snapshot can fill a member's link.
    pub(super) async fn ask(&mut self, peers: &Peers, nodes: Vec<NodeId>, patience: Duration) {
        for node in nodes {
            let peers = peers.clone();
            self.calls.spawn(async move { Some((node, peers.call::<AskProgress>(node, &()).await.ok()?.head)) });
        }
        let deadline = Instant::now() + patience;
        while let Ok(Some(called)) = timeout_at(deadline, self.calls.join_next()).await {
            if let Ok(Some((node, progress))) = called {
                self.record(node, progress);
            }
        }
        self.reports.retain(|_, report| report.heard_at.elapsed() < REPORT_LIFETIME);
    }

    fn record(&mut self, node: NodeId, progress: Option<CatchUpProgress>) {
        let Some(progress) = progress else {
            self.reports.remove(&node);
            return;
        };
        let now = Instant::now();
        let report = self.reports.entry(node).or_insert_with(|| {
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
        self.reports.contains_key(&node)
    }

    pub(super) fn is_getting_snapshot(&self, node: NodeId) -> bool {
        self.reports.get(&node).and_then(|report| report.furthest).is_some_and(|(_, at)| at.elapsed() < STALL_TIMEOUT)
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

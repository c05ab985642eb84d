//! Tells the nodes where the agent's bytes came from, and why it cannot share. A lost report costs only statistics.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use flotilla_fleet::{Ask, Received};
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::{Agent, Nodes};

/// How long a report waits for more to say, so that a pull's layers and ranges share one request.
const GATHERING: Duration = Duration::from_millis(500);
/// Number of times in a row that no partner is reached, before an agent that has reached one counts as cut off.
const MAX_FAILED_DIALS: u32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Obstacle {
    PlainAnswers,
    CutOff,
    NoCache,
}

impl Obstacle {
    /// Returns the reason for the status, and the advice for the log.
    const fn texts(self) -> (&'static str, &'static str) {
        match self {
            Self::PlainAnswers => (
                "gets whole blobs instead of partners",
                "the node is older or its disk is full, or a proxy caches blobs or drops the header flotilla-agent",
            ),
            Self::CutOff => (
                "reaches no other agent",
                "unless those have stopped, open the agents' port in the firewall, or set --peer-advertise behind NAT",
            ),
            Self::NoCache => ("cannot write its cache", "check the folder of --data, its free space and --cache-size"),
        }
    }
}

#[derive(Default)]
pub(crate) struct Reports(Mutex<State>);

#[derive(Default)]
struct State {
    /// The bytes of the report that is about to be sent.
    pending: Option<Received>,
    obstacles: BTreeSet<Obstacle>,
    dials_left: u32,
}

impl Reports {
    pub(crate) fn has(&self, obstacle: Obstacle) -> bool {
        self.0.lock().obstacles.contains(&obstacle)
    }

    /// Records whether an obstacle exists, and returns whether that is news.
    pub(crate) fn set(&self, obstacle: Obstacle, exists: bool) -> bool {
        let (obstacles, (reason, advice)) = (&mut self.0.lock().obstacles, obstacle.texts());
        let is_news = if exists { obstacles.insert(obstacle) } else { obstacles.remove(&obstacle) };
        match (is_news, exists) {
            (true, true) => tracing::warn!("this agent shares little or nothing, because it {reason}: {advice}"),
            (true, false) => tracing::info!(obstacle = reason, "an obstacle to sharing has gone"),
            (false, _) => {}
        }
        is_news
    }

    /// Records whether a fill has reached any partner, and returns whether that changes an obstacle.
    pub(crate) fn count_dials(&self, has_reached: bool) -> bool {
        let mut state = self.0.lock();
        state.dials_left = if has_reached { MAX_FAILED_DIALS } else { state.dials_left.saturating_sub(1) };
        let is_cut_off = state.dials_left == 0;
        drop(state);
        self.set(Obstacle::CutOff, is_cut_off)
    }
}

impl Agent {
    pub(crate) fn report(self: &Arc<Self>, nodes: Arc<dyn Nodes>, more: Received) {
        let pending = &mut self.reports.0.lock().pending;
        let (agent, sum) = (self.clone(), pending.unwrap_or_default());
        let sum =
            Received { agents: sum.agents + more.agents, nodes: sum.nodes + more.nodes, cache: sum.cache + more.cache };
        if pending.replace(sum).is_some() {
            return;
        }
        self.host.tasks.spawn_for_request("report", async move {
            agent.host.tasks.drain().unless_begun(sleep(GATHERING)).await;
            let contact = agent.contact().await;
            let received = agent.reports.0.lock().pending.take().unwrap_or_default();
            let obstacle = agent.reports.0.lock().obstacles.first().map(|obstacle| obstacle.texts().0.to_owned());
            let _ = nodes.ask(&Ask::Done { contact, received, obstacle }, 0).await;
        });
    }
}

//! Tells the nodes how far the agent's downloads are, where its bytes came from, and why it cannot share. A lost report
//! costs only statistics.

mod downloads;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use flotilla_fleet::{Ask, Received};
use flotilla_oci::Digest;
use parking_lot::Mutex;
use tokio::time::sleep;

pub(crate) use self::downloads::Delivery;
use self::downloads::{Batch, Downloads};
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
    pending: Option<(Arc<dyn Nodes>, Received)>,
    downloads: Downloads,
    is_reporting: bool,
    obstacles: BTreeSet<Obstacle>,
    dials_left: u32,
}

impl Reports {
    /// Counts bytes of a blob that have come from an agent or from a node.
    pub(crate) fn count_source(&self, blob: Digest, bytes: u64, is_from_agent: bool) {
        self.0.lock().downloads.count(blob, bytes, is_from_agent);
    }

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
        let mut state = self.reports.0.lock();
        let sum = state.pending.take().map(|(_, sum)| sum).unwrap_or_default();
        let sum =
            Received { agents: sum.agents + more.agents, nodes: sum.nodes + more.nodes, cache: sum.cache + more.cache };
        state.pending = Some((nodes, sum));
        self.start_reporting(&mut state);
    }

    /// Starts the task that sends reports until there is nothing more to say, unless it is running.
    fn start_reporting(self: &Arc<Self>, state: &mut State) {
        if std::mem::replace(&mut state.is_reporting, true) {
            return;
        }
        let (agent, drain) = (self.clone(), self.host.tasks.drain());
        self.host.tasks.spawn_for_request("report", async move {
            let mut next = Some(GATHERING);
            while let Some(pause) = next {
                drain.unless_begun(sleep(pause)).await;
                agent.send_reports().await;
                let mut state = agent.reports.0.lock();
                next = state.downloads.pause().filter(|_| !drain.is_begun());
                next = next.or(state.pending.as_ref().map(|_| GATHERING));
                state.is_reporting = next.is_some();
            }
        });
    }

    async fn send_reports(&self) {
        let contact = self.contact().await;
        let (nodes, mut received) = self.reports.0.lock().pending.take().unzip();
        let obstacle = self.reports.0.lock().obstacles.first().map(|obstacle| obstacle.texts().0.to_owned());
        let mut batches = self.reports.0.lock().downloads.batches();
        if batches.is_empty() {
            batches.extend(nodes.map(|nodes| Batch { nodes, repository: String::new(), downloads: Vec::new() }));
        }
        for batch in batches {
            let (contact, obstacle, downloads) = (contact.clone(), obstacle.clone(), batch.downloads.clone());
            let ask = Ask::Done { contact, received: received.take().unwrap_or_default(), obstacle, downloads };
            let has_arrived = batch.nodes.ask(&ask, 0).await.is_ok();
            self.reports.0.lock().downloads.settle(&batch, has_arrived);
        }
    }
}

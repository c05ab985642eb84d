//! Dials a fill's partners, and asks the tracker for others when too many are lost.

use std::{convert::Infallible, sync::Arc, time::Duration};

use flotilla_base::NodeId;
use flotilla_fleet::{Ask, MAX_SKIPPED, Partner, Place, Skip, SkipReason};
use flotilla_runtime::Backoff;
use futures_util::future::join_all;
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};

use super::Fill;
use crate::{NodeReply, exchange, reports::Obstacle};

/// How long a fill waits for its partners' first notes, before it turns to the nodes. An agent whose link is busy with
/// other blobs loses nothing by waiting longer.
const SETTLE_WAIT: (Duration, u32) = (Duration::from_millis(250), 8);
/// How long a connection may take. It covers a lost packet on a full link.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// How long fills do not wait for an agent that has not answered.
const UNREACHED_FOR: Duration = Duration::from_secs(600);
const AVOIDED_FOR: Duration = Duration::from_secs(3600);
const ASK_PAUSES: Backoff = Backoff { first: Duration::from_millis(250), max: Duration::from_secs(30) };

impl Fill {
    /// Gives up a partner for this fill, and a faulty one for all.
    pub(crate) fn skip(&self, agent: NodeId, reason: SkipReason) {
        self.agent.metrics.count_skip(reason);
        if reason != SkipReason::Gone {
            tracing::info!(digest = %self.blob.digest, %agent, ?reason, "avoiding a partner");
            self.agent.avoided.put(agent, (), AVOIDED_FOR);
        }
        let mut state = self.state.lock();
        state.skipped.insert(0, Skip { agent, reason });
        state.skipped.truncate(MAX_SKIPPED);
        state.unreported += 1;
    }
}

pub(super) async fn maintain(fill: &Arc<Fill>, place: Option<Place>) -> Infallible {
    let place = match place {
        Some(place) => Some(place),
        None => ask(fill).await,
    };
    let mut answered = dial_all(fill, place.unwrap_or_default());
    for _ in 0..SETTLE_WAIT.1 {
        let before = fill.agent.intake.lock().bytes;
        if timeout(SETTLE_WAIT.0, answered.recv()).await.is_ok() || fill.agent.intake.lock().bytes == before {
            break;
        }
    }
    fill.state.lock().is_settled = true;
    fill.moved.notify_waiters();
    let mut pause = ASK_PAUSES.first;
    loop {
        sleep(pause).await;
        let has_lost_many = {
            let state = fill.state.lock();
            3 * state.unreported > state.exchanges.len()
        };
        if has_lost_many || knows_faulty(fill) {
            pause = ASK_PAUSES.next(pause);
            ask(fill).await.map(|place| dial_all(fill, place));
        }
    }
}

fn knows_faulty(fill: &Fill) -> bool {
    let state = fill.state.lock();
    state.skipped.iter().take(state.unreported).any(|skip| skip.reason != SkipReason::Gone)
}

pub(super) async fn report_faulty(fill: &Fill) {
    if knows_faulty(fill) {
        ask(fill).await;
    }
}

async fn ask(fill: &Fill) -> Option<Place> {
    let (contact, from) = (fill.agent.contact().await, fill.blob.blocks.range(fill.span.start).start);
    let (skipped, reported) = fill.change(|state, _| (state.skipped.clone(), state.unreported));
    let reply = fill.blob.callers.ask(&Ask::Partners { contact, from, skipped }, 0).await;
    let Ok(NodeReply::Answer(answer)) = reply else { return None };
    let place =
        answer.place.filter(|_| answer.unproven_for.is_none() || answer.unproven_for == fill.blob.unproven_for)?;
    fill.change(|state, _| {
        state.unreported -= reported;
        state.plan.place(place.member);
    });
    Some(place)
}

/// Dials the new partners of `place`. The channel closes once all that are worth waiting for have answered or failed.
fn dial_all(fill: &Arc<Fill>, place: Place) -> mpsc::Receiver<Infallible> {
    let (fill, (waiting, answered)) = (fill.clone(), mpsc::channel(1));
    let connected = Vec::from_iter(fill.state.lock().plan.partners().map(|member| member.id));
    // A short fill ends before a firewall is noticed, so this has a task of its own.
    fill.agent.host.tasks.clone().spawn_for_request("dial", async move {
        let (agent, is_cut_off) = (fill.agent.clone(), fill.agent.reports.has(Obstacle::CutOff));
        let is_new = |it: &Partner| !connected.contains(&it.member.id) && agent.avoided.get(&it.member.id).is_none();
        let dials = join_all(place.partners.into_iter().filter(is_new).map(|partner| {
            let is_awaited = !is_cut_off && agent.unreached.get(&partner.member.id).is_none();
            dial(&fill, partner, is_awaited.then(|| waiting.clone()))
        }));
        drop(waiting);
        let reached = agent.host.tasks.drain().unless_begun(dials).await.unwrap_or_default();
        if !reached.is_empty() && agent.reports.count_dials(!connected.is_empty() || reached.contains(&true)) {
            fill.blob.callers.latest().into_iter().for_each(|nodes| agent.report(nodes, Default::default()));
        }
    });
    answered
}

/// Starts an exchange, and returns whether the partner was reached.
async fn dial(fill: &Arc<Fill>, partner: Partner, waiting: Option<mpsc::Sender<Infallible>>) -> bool {
    let (agent, id) = (&fill.agent, partner.member.id);
    let mut connecting = agent.network.connect(&partner);
    let mut connected = timeout(SETTLE_WAIT.0, &mut connecting).await;
    if connected.is_err() {
        agent.unreached.put(id, (), UNREACHED_FOR);
        connected = timeout(CONNECT_TIMEOUT, connecting).await;
    }
    let Ok(Ok(connection)) = connected else {
        tracing::debug!(address = %partner.address, "cannot reach a partner");
        fill.skip(id, SkipReason::Gone);
        return false;
    };
    agent.unreached.remove(&id);
    agent
        .host
        .tasks
        .spawn_for_request("exchange", Box::pin(exchange::open(fill.clone(), partner, connection, waiting)));
    true
}

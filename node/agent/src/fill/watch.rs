//! Decides when a fill gives up its source. Nothing that a parent says about itself can keep its child waiting.
//!
//! A low rate alone does not show whether the upstream, an earlier agent, the parent or this machine is the limit. The
//! fill therefore compares with its *alternative*, which is normally the parent's parent. If that one pulls ahead, a
//! short download from it decides.

use std::{sync::atomic::Ordering, time::Duration};

use flotilla_base::NodeId;
use flotilla_fleet::{Parent, SkipReason};
use flotilla_runtime::ByteStream;
use flotilla_storage::PIECE_BYTES;
use futures_util::{StreamExt, stream::FuturesUnordered};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{
    Stop,
    parents::{CONNECT_TIMEOUT, NoReply, Parents, Source},
};
use crate::{ParentReply, Purpose};

const PERIOD: Duration = Duration::from_secs(1);
/// The alternative must be at least this far ahead to be tested.
const MIN_LEAD_BYTES: u64 = 256 << 10;
/// It must also be this many periods ahead, at the fill's rate.
const MIN_LEAD_PERIODS: u64 = 4;
/// At this rate of all fills together, in bytes per second, no parent is tested. This machine's processor may be the
/// limit, and a test costs less of it than a fill.
const FAST_ENOUGH: f64 = 100e6;
const TEST_TIME: Duration = Duration::from_millis(400);
/// A test must be this many times as fast as all of the agent's fills together.
const MIN_SPEEDUP: f64 = 3.0;
/// A parent that sends anything must lose two tests, this far apart. Streams that share a link take turns unevenly.
const SECOND_TEST_PAUSE: Duration = Duration::from_secs(2);
/// The pause after a test that found nothing. It doubles each time, because a test slows other agents down.
const FIRST_TEST_PAUSE: Duration = Duration::from_secs(4);
/// How long a parent that arrived later may need to reach this agent's offset. It outlasts a rollout's first wave.
const CATCH_UP_TIME: Duration = Duration::from_secs(6);
/// How long any source may send nothing of a piece that the nodes have, and how much longer for each agent of the
/// rollout. This frees a fill whose parent and alternative both stall.
const MAX_SILENCE: (Duration, Duration) = (Duration::from_secs(10), Duration::from_millis(20));

/// Watches `source`, and returns once it should be left. Cancel safe.
pub(super) async fn watch(parents: &mut Parents<'_>, source: &Source) -> Stop {
    if matches!(source, Source::NodesMeanwhile) && can_reach_any(parents).await {
        parents.note_connected();
        return Stop::Rejoin;
    }
    let (agent, fill, began) = (parents.agent, parents.fill, Instant::now());
    let (mut last_byte, mut next_test, mut test_pause) = (began, began, FIRST_TEST_PAUSE);
    // How far the alternative was ahead at the last look.
    let mut last_lead = None;
    let mut has_lost_test = false;
    loop {
        let (since, offset, received) = (Instant::now(), fill.offset(), agent.metrics.received());
        let do_nodes_have_more = fill.hashes.covered() > offset;
        sleep(PERIOD).await;
        let (gained, is_held_up) = (fill.offset() - offset, fill.is_held_up.load(Ordering::Relaxed));
        let rate = (agent.metrics.received() - received) as f64 / since.elapsed().as_secs_f64();
        if gained > 0 || is_held_up || !do_nodes_have_more {
            last_byte = Instant::now();
        }
        if source.parent().is_none() && last_byte <= since && !parents.waits_for_node {
            // This node's copy is behind another's.
            return Stop::Cut;
        }
        if last_byte.elapsed() > max_silence(parents, source) {
            // Many agents may have been put before this one since it got its place.
            if parents.moves_with_new_place().await {
                return Stop::Rejoin;
            } else if last_byte.elapsed() > max_silence(parents, source) {
                return Stop::Skip(SkipReason::Gone);
            }
        }
        let Some(parent) = source.parent().filter(|_| !is_held_up) else { continue };
        if agent.avoided.get(&parent.id).is_some() {
            return Stop::Skip(SkipReason::Gone);
        }
        if gained == 0 {
            match parents.call(parent, Purpose::Status, CONNECT_TIMEOUT).await {
                _ if fill.offset() > offset => continue,
                Ok((ParentReply::Has(has), _)) if has <= offset && began.elapsed() < CATCH_UP_TIME => continue,
                Ok((ParentReply::Has(_), _)) => {}
                Ok(_) | Err(NoReply::Gone) => return Stop::Skip(SkipReason::Gone),
                Err(NoReply::Unreachable | NoReply::Silent) => return Stop::Skip(SkipReason::Slow),
            }
        }
        if rate >= FAST_ENOUGH || Instant::now() < next_test {
            continue;
        }
        let Some(other) = alternative(parents, parent).await else { continue };
        let Some(has) = alternative_has(parents, &other).await else { continue };
        let lead = has.saturating_sub(fill.offset());
        // An agent that merely arrived earlier keeps its lead, but does not extend it.
        let is_pulling_ahead = last_lead.replace(lead).is_some_and(|last| has == fill.len.0 || lead >= last + gained);
        if is_pulling_ahead && lead >= MIN_LEAD_BYTES.min(fill.len.0 - offset).max(MIN_LEAD_PERIODS * gained) {
            // Other agents may have been put before the parent since, and the test needs a ticket that is valid.
            if parents.moves_with_new_place().await {
                return Stop::Rejoin;
            }
            let Some(other) = alternative(parents, parent).await.filter(|now| now.id() == other.id()) else {
                last_lead = None;
                continue;
            };
            let is_slow = test_alternative(parents, &other, lead).await.is_some_and(|test| test > rate * MIN_SPEEDUP);
            if gained == 0 && fill.offset() > offset {
                // The bytes were on their way.
                continue;
            } else if is_slow && (has_lost_test || gained == 0) {
                return Stop::Skip(SkipReason::Slow);
            }
            has_lost_test = is_slow;
            next_test = Instant::now() + if is_slow { SECOND_TEST_PAUSE } else { test_pause };
            if !is_slow {
                (last_lead, test_pause) = (None, test_pause.saturating_mul(2).min(PERIOD * 3600));
            }
        } else {
            has_lost_test = false;
        }
    }
}

fn max_silence(parents: &Parents<'_>, source: &Source) -> Duration {
    let members = source.parent().and(parents.place.as_ref()).map_or(0, |place| place.members);
    MAX_SILENCE.0 + MAX_SILENCE.1 * members
}

/// Returns whether any possible parent's machine answers, and records it if none does.
async fn can_reach_any(parents: &Parents<'_>) -> bool {
    let mut attempts: FuturesUnordered<_> =
        parents.candidates().map(|parent| parents.agent.network.connect(parent)).collect();
    let is_reached = timeout(2 * CONNECT_TIMEOUT, attempts.next()).await.is_ok();
    if !is_reached && !parents.agent.is_cut_off.swap(true, Ordering::Relaxed) {
        tracing::warn!(
            tried = ?Vec::from_iter(parents.candidates().map(|parent| parent.address)),
            "other agents cannot be reached, so blobs come from the nodes; check the firewall for their port"
        );
    }
    is_reached
}

enum Alternative {
    Agent(Box<Parent>),
    Nodes,
}

impl Alternative {
    fn id(&self) -> Option<NodeId> {
        match self {
            Self::Agent(agent) => Some(agent.id),
            Self::Nodes => None,
        }
    }
}

/// Returns the source with which `current` can fairly be compared. A parent that is still receiving the blob answers
/// only for its distance to the agent before it.
async fn alternative(parents: &Parents<'_>, current: &Parent) -> Option<Alternative> {
    let find = |id| parents.candidates().find(|parent| Some(parent.id) == id);
    let as_alternative = |parent: &Parent| Alternative::Agent(Box::new(parent.clone()));
    if let Some(previous) = find(find(Some(current.id)).and_then(|current| current.follows)) {
        return Some(as_alternative(previous));
    }
    if parents.place.as_ref()?.is_near_nodes && parents.candidates().last().is_some_and(|last| last.id == current.id) {
        return Some(Alternative::Nodes);
    }
    let other = parents.candidates().find(|parent| parent.id != current.id)?;
    let (reply, _) = parents.call(current, Purpose::Status, CONNECT_TIMEOUT).await.ok()?;
    (reply == ParentReply::Has(parents.fill.len.0)).then(|| as_alternative(other))
}

/// Returns how many bytes the alternative has.
async fn alternative_has(parents: &Parents<'_>, other: &Alternative) -> Option<u64> {
    match other {
        Alternative::Agent(other) => match parents.call(other, Purpose::Status, CONNECT_TIMEOUT).await {
            Ok((ParentReply::Has(has), _)) => Some(has.min(parents.fill.len.0)),
            _ => None,
        },
        Alternative::Nodes => {
            parents.fill.hashes.refresh();
            // The node that feeds the parent may be a piece behind the one that answered.
            let covered = parents.fill.hashes.covered();
            Some(if covered == parents.fill.len.0 { covered } else { covered.saturating_sub(PIECE_BYTES) })
        }
    }
}

/// Downloads at most `lead` bytes from the alternative for a moment, and returns their rate in bytes per second.
async fn test_alternative(parents: &mut Parents<'_>, other: &Alternative, lead: u64) -> Option<f64> {
    let mut units: ByteStream = match other {
        Alternative::Agent(other) => parents.call(other, Purpose::Test, CONNECT_TIMEOUT).await.ok()?.1,
        Alternative::Nodes => parents.feed(false).await.ok()?,
    };
    let (began, mut bytes) = (Instant::now(), 0);
    while bytes < lead
        && let Ok(Some(Ok(chunk))) = timeout_at(began + TEST_TIME, units.chunk()).await
    {
        bytes += chunk.len() as u64;
    }
    Some(bytes as f64 / began.elapsed().as_secs_f64().max(0.001))
}

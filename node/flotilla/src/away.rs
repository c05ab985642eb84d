//! A clean stop is maintenance: for a while the node is not taken for lost, keeps its vote, and nothing that it holds is
//! repaired (`requirements.md` B, "Maintenance is not drain").

use std::{sync::Arc, time::Duration};

use flotilla_base::{NodeId, Timestamp};
use flotilla_consensus::Consensus;
use flotilla_registry::access::PrincipalArn;
use flotilla_runtime::{Backoff, Host};
use flotilla_state::{Op, View};
use tokio::time::{sleep, timeout};

/// For a restart, an upgrade, a new disk.
const AWAY: Duration = Duration::from_secs(15 * 60);
/// What a stop waits for it, at most: without a majority nobody hears it.
const TOLD_WITHIN: Duration = Duration::from_secs(1);
const RETRY: Backoff = Backoff { first: Duration::from_secs(1), max: Duration::from_secs(60) };

/// Tells the others that this node will be back, unless an operator has told them so for longer.
pub(crate) async fn leave(host: &Host, consensus: &Consensus, node: NodeId) {
    let (view, until) = (consensus.view().load(), host.clock.now().plus(AWAY));
    if view.cluster.present().count() <= 1 || told(&view, node).is_some_and(|told| told >= until) {
        return;
    }
    let (by, op) = (PrincipalArn::system(), Op::SetMaintenance { node, until: Some(until) });
    let telling = timeout(TOLD_WITHIN, consensus.propose(&by, None, op));
    if !matches!(telling.await, Ok(Ok(_))) {
        tracing::info!("the other nodes were not told that this one will be back");
    }
}

/// Ends what [`leave`] began. What an operator has set meanwhile, or for longer, stays.
pub(crate) fn come_back(host: &Host, consensus: &Arc<Consensus>, node: NodeId) {
    let left = told(&consensus.view().load(), node).filter(|until| *until <= host.clock.now().plus(AWAY));
    let Some(left) = left else { return };
    let (consensus, drain) = (consensus.clone(), host.tasks.drain());
    host.tasks.spawn("back", async move {
        let work = async {
            let mut pause = RETRY.first;
            while told(&consensus.view().load(), node) == Some(left) {
                let op = Op::SetMaintenance { node, until: None };
                if let Err(error) = consensus.propose(&PrincipalArn::system(), None, op).await {
                    tracing::debug!(%error, "the cluster does not know yet that this node is back");
                    sleep(pause).await;
                    pause = RETRY.next(pause);
                }
            }
        };
        tokio::select! {
            () = work => {}
            () = drain.begun() => {}
        }
    });
}

fn told(view: &View, node: NodeId) -> Option<Timestamp> {
    view.cluster.get(node)?.member.as_ref()?.maintenance_until
}

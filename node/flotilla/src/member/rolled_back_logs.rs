//! Tells the audit log and the pull log when other nodes reveal that this node's disk was rolled back. A copy of a
//! stopped node looks complete to the logs themselves.

use flotilla_peer::PeerRefusal;
use flotilla_runtime::Host;
use flotilla_service::Services;

use crate::assemble::peer_port::Refusals;

pub(crate) fn watch(host: &Host, refusals: Refusals, services: &Services) {
    let (drain, audit, pull_log) = (host.tasks.drain(), services.audit.clone(), services.pull_log.clone());
    host.tasks.spawn("rolled-back logs", async move {
        drain.unless_begun(refusals.wait()).await;
        if refusals.current() == Some(PeerRefusal::RolledBack) {
            tokio::join!(audit.note_rollback(), pull_log.note_rollback());
        }
    });
}

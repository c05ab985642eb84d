//! Scans images for vulnerabilities. See `docs/design/scanning.md`.
//!
//! - Each node that has Trivy runs one `worker`. It keeps the node's `databases` current, claims the next task from the
//!   replicated queue, and runs that `task`.
//! - The leader runs the `scheduler`, which queues the images that must be scanned again because of a new database or a
//!   new rule.
//!
//! All progress is in the replicated state, so the worker and the scheduler can be interrupted anywhere.

mod alerts;
mod databases;
mod layers;
mod metrics;
mod scheduler;
mod task;
mod worker;

use std::{path::PathBuf, sync::Arc};

use flotilla_base::{ByteLen, NodeId, Timestamp, store::StoreError};
use flotilla_peer::Health;
use flotilla_runtime::{Host, Published};
use flotilla_scanner::ScanningConfig;
use flotilla_service::ScanInputs;
use flotilla_state::{ScannerRecord, View};
use flotilla_transfer::Transfer;
use prometheus_client::registry::Registry;

use self::metrics::Metrics;
use crate::{RaftGroup, leader::spawn_leader_job};

pub struct ScanningParts {
    pub node: NodeId,
    pub host: Host,
    pub view: Published<View>,
    pub health: Published<Health>,
    pub group: Arc<dyn RaftGroup>,
    pub transfer: Arc<Transfer>,
    pub inputs: Arc<ScanInputs>,
    /// The folder for the unpacked databases and the files of the running scan.
    pub dir: PathBuf,
    /// The free disk space that scans must leave.
    pub reserve: ByteLen,
    pub config: ScanningConfig,
}

/// Starts the worker and the scheduler, which run until the node stops.
pub fn spawn_scanning_jobs(parts: ScanningParts, registry: &mut Registry) {
    let parts = Arc::new(parts);
    let metrics = Metrics::register(registry, &parts);
    spawn_leader_job(&parts.host, parts.group.clone(), "scan schedule", parts.clone(), scheduler::run);
    parts.host.tasks.spawn_job("scanning", (parts.clone(), metrics), |(parts, metrics)| async move {
        parts.host.tasks.drain().unless_begun(Box::pin(worker::run(parts.clone(), metrics))).await;
    });
}

impl ScanningParts {
    /// Returns the scanners of the nodes that are not suspected to be down.
    fn reachable_scanners(&self, view: &View) -> Result<Vec<(NodeId, ScannerRecord)>, StoreError> {
        let (mut scanners, health) = (view.tables().scanners()?, self.health.load());
        scanners.retain(|(node, _)| *node == self.node || !health.is_suspect(*node));
        Ok(scanners)
    }
}

/// Returns the build time of the newest database that one of `scanners` uses.
fn newest_database(scanners: &[(NodeId, ScannerRecord)]) -> Option<Timestamp> {
    scanners.iter().filter_map(|(_, scanner)| scanner.database).max()
}

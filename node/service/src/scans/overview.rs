//! The state of scanning in the whole cluster, for `flotilla status` and `flotilla doctor`.

use std::time::Duration;

use flotilla_base::Timestamp;
use flotilla_registry::document::Scanning;
use flotilla_state::ScannerRecord;

use super::{Scans, missing_scanner};
use crate::{Permit, ServiceError};

/// A database that is older than this causes a warning. A new one is published every six hours.
const MAX_DATABASE_AGE: Duration = Duration::from_secs(3 * 24 * 3600);

pub struct ScanningOverview {
    /// The nodes that have Trivy, by name.
    pub scanners: Vec<(String, ScannerRecord)>,
    /// Why the cluster cannot scan at all.
    pub missing: Option<String>,
    /// The build time of the newest database that a node uses.
    pub database: Option<Timestamp>,
    pub queued: u64,
    pub warnings: Vec<String>,
}

impl Scans {
    /// Summarizes the state of scanning. There are no warnings while scanning is neither configured nor used.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn overview(&self, _: Permit<'_>) -> Result<ScanningOverview, ServiceError> {
        let (view, health) = (self.view.load(), self.health.load());
        let (records, missing) = (view.tables().scanners()?, missing_scanner(&view)?);
        let database = records.iter().filter_map(|(_, scanner)| scanner.database).max();
        let mut warnings: Vec<String> = missing.iter().map(|why| format!("Images are not scanned. {why}")).collect();
        if !records.is_empty() && records.iter().all(|(node, _)| health.is_suspect(*node)) {
            warnings.push("Images are not scanned, because no node that has Trivy is reachable.".to_owned());
        }
        if let Some(age) =
            database.map(|built_at| self.clock.now().since(built_at)).filter(|age| *age > MAX_DATABASE_AGE)
        {
            let days = age.as_secs() / (24 * 3600);
            warnings.push(format!("The vulnerability database is {days} days old, so scans miss newer advisories."));
        }
        let mut scanners = Vec::new();
        for (node, scanner) in records {
            let name = view.cluster.get(node).map_or_else(|| node.to_string(), |node| node.record.name.clone());
            warnings.extend(scanner.problem.iter().map(|problem| format!("Node {name}: {problem}")));
            if !scanner.has_landlock && scanner.database.is_some() {
                warnings.push(format!("The kernel of node {name} lacks Landlock, so Trivy can read the node's keys."));
            }
            scanners.push((name, scanner));
        }
        scanners.sort_by(|a, b| a.0.cmp(&b.0));
        let is_used = view.documents.only::<Scanning>().is_some_and(|scanning| !scanning.rules.is_empty())
            || view.documents.has_findings_gates()
            || view.templates.iter().any(|template| template.settings.scan_on_push)
            || !view.tables().image_scans(None, 1)?.is_empty();
        warnings.retain(|_| is_used);
        Ok(ScanningOverview { scanners, missing, database, queued: view.tables().queued_scans()?, warnings })
    }
}

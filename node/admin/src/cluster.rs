//! Cluster administration: the status of this node and the cluster, operator actions on both, and the account settings.

mod account;
mod backlog;
mod backup_status;
mod broken_links;
mod bucket;
mod cache;
mod config_warnings;
mod conversion;
mod empty_regions;
mod fence;
mod integrity;
mod key_access;
mod keys;
mod keys_ahead;
mod levels;
mod local;
mod metrics;
mod nodes;
mod overdue_jobs;
mod overview;
mod recovery;
mod report;
mod rotation;
mod size;
#[cfg(test)]
mod tests;
mod tokens;
mod upstreams;

pub use account::Account;
pub use backlog::{BacklogSource, CopyProgress, ReplicaBacklog};
pub use backup_status::BackupStatus;
use broken_links::GetSilentPeers;
pub use bucket::BucketOverview;
use bucket::{GetBucketNotes, GetHeldBack};
pub use cache::{CacheReport, Caches, Evict, EvictCacheRequest, GetCacheReport, NodeCache, RuleCache};
use config_warnings::GetConfigWarnings;
use conversion::GetConversionReport;
pub use conversion::{ConversionReport, ConversionSource};
pub use fence::{Fence, RecoveryUpdate};
use flotilla_peer::Router;
use flotilla_runtime::Host;
use flotilla_service::ServiceError;
pub use integrity::{DamagedBlob, GetIntegrityReport, Integrity, IntegrityReport, NodeIntegrity, ScrubProgress};
use key_access::GetFailingKeys;
pub use keys::{ChangeKeys, GetKeys, KeyChange};
pub use levels::{ClusterLevels, SupportedLevel};
pub use local::LocalNode;
pub(crate) use metrics::register_gauges;
pub use nodes::{NodeRole, NodeView, Nodes};
use overdue_jobs::GetOverdueJobs;
pub use overview::Overview;
pub use recovery::{DisasterRecovery, PromotionOptions, PromotionOutcome, RecoveryStatus, RegionStatus};
pub use report::{Counts, GetNodeReport, NodeReport, NodeStatus, Reports};
use report::{GetDiskHealth, GetHalt};
pub use rotation::{AuthorityRotation, CompromisedRemoval, ExposedCredentials, KeyRotation, Rotation};
pub(crate) use size::spawn_size_check;
pub use tokens::{JoinTokenOptions, Joining, NewJoinToken};
use tokio::sync::oneshot;
use upstreams::GetUpstreamReport;
pub use upstreams::UpstreamHealth;

use crate::Admin;

impl Admin {
    /// Registers the handlers for requests from other nodes, and starts the task that keeps this node's keyring in sync
    /// with theirs.
    #[must_use]
    pub fn mount(&self, router: Router) -> Router {
        self.rotation.spawn_key_sync();
        router
            .mount::<GetNodeReport>(&self.reports)
            .mount::<GetDiskHealth>(&self.reports)
            .mount::<GetHalt>(&self.reports)
            .mount::<GetOverdueJobs>(&self.reports)
            .mount::<GetSilentPeers>(&self.reports)
            .mount::<GetConfigWarnings>(&self.reports)
            .mount::<GetConversionReport>(&self.reports)
            .mount::<GetFailingKeys>(&self.reports)
            .mount::<GetBucketNotes>(&self.reports)
            .mount::<GetHeldBack>(&self.reports)
            .mount::<GetUpstreamReport>(&self.reports)
            .mount::<GetIntegrityReport>(&self.reports)
            .mount::<GetCacheReport>(&self.caches)
            .mount::<Evict>(&self.caches)
            .mount::<crate::backups::scheduled::GetBackupList>(&self.backups)
            .mount::<crate::backups::agreement::GetBackupSettings>(&self.backups)
            .mount::<ChangeKeys>(&self.rotation)
            .mount::<GetKeys>(&self.rotation)
    }
}

/// Runs `work` in a task of its own, so that it completes even if the client disconnects.
async fn run_detached<T: Send + 'static>(
    host: &Host,
    name: &'static str,
    work: impl Future<Output = Result<T, ServiceError>> + Send + 'static,
) -> Result<T, ServiceError> {
    let (done, outcome) = oneshot::channel();
    host.tasks.spawn_for_request(name, async move {
        let _requester_gone = done.send(work.await);
    });
    outcome.await.unwrap_or_else(|_| Err(ServiceError::NotNow("this node is shutting down: try again".to_owned())))
}

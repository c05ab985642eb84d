//! Cluster administration: the status of this node and the cluster, operator actions on both, and the account settings.

mod backlog;
mod cache;
mod conversion;
mod fence;
mod integrity;
mod keys;
mod levels;
mod nodes;
mod overview;
mod recovery;
mod report;
mod rotation;
#[cfg(test)]
mod tests;
mod tokens;
mod upstreams;

use std::{
    path::PathBuf,
    sync::{Arc, OnceLock},
};

pub use backlog::{BacklogSource, CopyProgress, ReplicaBacklog};
pub use cache::{CacheReport, Evict, EvictCacheRequest, GetCacheReport, NodeCache, RuleCache};
use conversion::GetConversionReport;
pub use conversion::{ConversionReport, ConversionSource};
pub use fence::{Fence, RecoveryUpdate};
use flotilla_base::Timestamp;
use flotilla_consensus::{Consensus, ConsensusHealth};
use flotilla_peer::{Peers, Router};
use flotilla_registry::{RepositoryCreation, Settings};
use flotilla_runtime::{Host, Published};
use flotilla_service::{NodeIdentity, Parts, Permit, Proposer, ServiceError};
use flotilla_state::{Op, View};
use flotilla_storage::BlobStore;
use flotilla_transfer::{Origins, Transfer};
use flotilla_upstream::Upstreams;
pub use integrity::{DamagedBlob, GetIntegrityReport, Integrity, IntegrityReport, NodeIntegrity, ScrubProgress};
pub use keys::{ChangeKeys, GetKeys, KeyChange};
pub use levels::{ClusterLevels, SupportedLevel};
pub use nodes::{CompromisedRemoval, NodeRole, NodeView};
pub use overview::Overview;
pub use recovery::{PromotionOptions, PromotionOutcome, RecoveryStatus, RegionStatus};
pub use report::{GetNodeReport, NodeReport};
pub use rotation::{AuthorityRotation, ExposedCredentials, KeyRotation};
pub use tokens::{JoinTokenOptions, NewJoinToken};
use tokio::sync::Semaphore;
use upstreams::GetUpstreamReport;
pub use upstreams::UpstreamHealth;

use crate::Authorities;

/// Account settings and the defaults that AWS returns for an account that never set them.
const DEFAULT_SETTINGS: [(&str, &str); 6] = [
    ("BASIC_SCAN_TYPE_VERSION", "AWS_NATIVE"),
    ("REGISTRY_POLICY_SCOPE", "V2"),
    ("BLOB_MOUNTING", "DISABLED"),
    // This setting exists only in Flotilla. It says who may import an image from an upstream by pulling it. With
    // `CALLER`, the caller needs an explicit permission to import, as in AWS.
    ("PULL_THROUGH_IMPORT_PERMISSION", "CALLER"),
    (Settings::OFFLINE, "DISABLED"),
    (Settings::AES256, "DISABLED"),
];

const REPOSITORY_CREATION: &str = "PULL_THROUGH_REPOSITORY_CREATION";

pub struct Cluster {
    node: NodeIdentity,
    host: Host,
    started_at: Timestamp,
    view: Published<View>,
    peers: Peers,
    health: Published<flotilla_peer::Health>,
    consensus: Arc<Consensus>,
    transfer: Arc<Transfer>,
    origins: Arc<Origins>,
    upstreams: Upstreams,
    blobs: BlobStore,
    authorities: Authorities,
    work: OnceLock<BacklogSource>,
    integrity: OnceLock<Arc<dyn Integrity>>,
    conversion: OnceLock<ConversionSource>,
    bootstrap_secret_file: OnceLock<PathBuf>,
    /// Allows only one rotation of the cluster key at a time.
    rotating: Semaphore,
    proposer: Proposer,
}

#[derive(Clone, Debug)]
pub struct NodeStatus {
    pub node: NodeIdentity,
    pub started_at: Timestamp,
    pub raft: flotilla_consensus::ConsensusStatus,
    pub storage: flotilla_storage::BlobUsage,
    pub counts: Counts,
    /// The upstreams of all cache rules, ordered by host.
    pub upstreams: Vec<UpstreamHealth>,
    pub fills_in_flight: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub rules: u64,
    pub templates: u64,
    pub repositories: u64,
}

impl Cluster {
    pub(crate) fn new(parts: &Parts, authorities: Authorities, proposer: Proposer) -> Self {
        Self {
            node: parts.node.clone(),
            host: parts.host.clone(),
            started_at: parts.host.clock.now(),
            view: parts.view.clone(),
            peers: parts.peers.clone(),
            health: parts.health.clone(),
            consensus: parts.consensus.clone(),
            transfer: parts.transfer.clone(),
            origins: parts.origins.clone(),
            upstreams: parts.upstreams.clone(),
            blobs: parts.blobs.clone(),
            authorities,
            work: OnceLock::new(),
            integrity: OnceLock::new(),
            conversion: OnceLock::new(),
            bootstrap_secret_file: OnceLock::new(),
            rotating: Semaphore::new(1),
            proposer,
        }
    }

    /// Registers the handlers for requests from other nodes, and starts the task that keeps this node's keyring in sync
    /// with theirs.
    #[must_use]
    pub fn mount(self: &Arc<Self>, router: Router) -> Router {
        self.spawn_key_sync();
        let router = router.mount::<GetNodeReport>(self).mount::<GetCacheReport>(self).mount::<Evict>(self);
        let router = router
            .mount::<report::GetDiskHealth>(self)
            .mount::<GetConversionReport>(self)
            .mount::<GetUpstreamReport>(self);
        router.mount::<ChangeKeys>(self).mount::<GetKeys>(self).mount::<GetIntegrityReport>(self)
    }

    /// Returns this node's status.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn status(&self, _: Permit<'_>) -> Result<NodeStatus, ServiceError> {
        let view = self.view.load();
        Ok(NodeStatus {
            node: self.node.clone(),
            started_at: self.started_at,
            raft: self.consensus.status(),
            storage: self.blobs.usage(),
            counts: Counts {
                rules: view.rules.iter().count() as u64,
                templates: view.templates.iter().count() as u64,
                repositories: view.tables().repository_count()?,
            },
            upstreams: self.own_upstreams(),
            fills_in_flight: self.transfer.fills_in_flight(),
        })
    }

    pub fn node(&self) -> &NodeIdentity {
        &self.node
    }

    /// Returns the Raft status. It takes no authorization (`Permit`), because it is meant for the node's own log and
    /// health checks.
    pub fn raft(&self) -> flotilla_consensus::ConsensusStatus {
        self.consensus.status()
    }

    /// Checks that this node is ready to serve.
    ///
    /// After starting, a node becomes ready when it has caught up with the cluster. If it is cut off from the leader,
    /// it becomes ready anyway and serves what it has.
    ///
    /// It stays ready even if the leader, upstreams or other nodes fail. It stops being ready only if its state machine
    /// stops, because its state would then silently go stale, or while its blob disk cannot be used.
    ///
    /// # Errors
    /// Returns the reason why the node is not ready.
    pub fn ready(&self) -> Result<(), &'static str> {
        if !self.view.load().is_founded() {
            return Err("no cluster is founded here yet");
        }
        if let Some(fault) = self.blobs.disk_health().fault() {
            return Err(fault);
        }
        match self.consensus.status().health {
            ConsensusHealth::Healthy if self.consensus.is_ready() => Ok(()),
            ConsensusHealth::Healthy => Err("catching up with the cluster"),
            ConsensusHealth::Stopped(_) => Err("the state machine has stopped; see the log"),
        }
    }

    /// Returns when this node's peer certificate expires, or `None` if it has none.
    pub fn certificate_ends_at(&self) -> Option<Timestamp> {
        let view = self.view.load();
        let member = view.cluster.get(self.node.node)?.member.as_ref()?;
        // `authority` is the id of the certificate's issuer. 0 means that there is no certificate, because the node
        // created its cluster without a port for other nodes.
        (member.authority > 0).then_some(member.certificate_not_after)
    }

    pub fn account_id(&self) -> String {
        self.view.load().settings.account_id.clone()
    }

    pub fn home_region(&self) -> String {
        self.view.load().settings.home_region.clone()
    }

    /// Sets an account setting.
    ///
    /// # Errors
    /// `Refused(BadSetting)` for an unknown name or value.
    pub async fn put_setting(&self, permit: Permit<'_>, name: &str, value: &str) -> Result<(), ServiceError> {
        let op = Op::PutAccountSetting { name: name.to_owned(), value: value.to_owned() };
        self.proposer.propose(permit, op).await?;
        Ok(())
    }

    /// Returns the stored value of an account setting, or its default. Returns `None` for an unknown setting.
    pub fn setting(&self, _: Permit<'_>, name: &str) -> Option<String> {
        let settings = self.view.load().settings.clone();
        if name == REPOSITORY_CREATION {
            let value = match settings.repository_creation {
                RepositoryCreation::Defaults => "DEFAULTS",
                RepositoryCreation::TemplateRequired => "TEMPLATE_REQUIRED",
            };
            return Some(value.to_owned());
        }
        let default =
            || DEFAULT_SETTINGS.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned());
        settings.account_settings.get(name).cloned().or_else(default)
    }
}

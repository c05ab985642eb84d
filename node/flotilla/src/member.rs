//! Decides at startup whether this node runs standalone, founds a cluster or joins one.
//!
//! This module also creates or receives the node's credentials, before the rest of the node starts. They are stored in
//! the data folder, in `identity/`, `members` and `keyring/`.
//!
//! After a crash at any step, the next start can continue. That works because the node's key is written first and never
//! changes, and its certificate is written last.

mod bootstrap;
mod config_drift;
mod directory;
mod enrolment;
mod fixed_folder;
pub(crate) mod foreign_seeds;
mod founding;
mod inquiring;
mod introducing;
mod joining;
pub(crate) mod maintenance;
mod next_state;
mod promotion_notifier;
mod rejoining;
mod resuming;
pub(crate) mod rolled_back_logs;
mod seed_peers;
pub(crate) mod settling_in;
mod upkeep;

use std::{net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use bootstrap::Bootstrap;
pub(crate) use bootstrap::{find_member_or_empty_seeds, forget_membership};
pub(crate) use config_drift::drift_warnings;
pub(crate) use directory::MemberDirectory;
use enrolment::EnrolmentClient;
use flotilla_admin::Authorities;
use flotilla_aws::flotilla::InvalidJoinToken;
use flotilla_base::{NodeId, codec};
use flotilla_consensus::{Consensus, DownloadError, ProposeError};
use flotilla_peer::{BindError, EnrolError, IDENTITY_FOLDER, IdentityError, NodeIdentity, NodeKey};
use flotilla_registry::Refusal;
use flotilla_runtime::{Host, TASKS_DEADLINE};
use flotilla_service::ServiceError;
use flotilla_state::View;
use flotilla_storage::{
    KeyringError,
    data_folder::{DataFolder, FolderError},
};
pub(crate) use joining::token as join_token;
use next_state::NextState;
use prometheus_client::registry::Registry;
pub use rejoining::Rejoin;
pub(crate) use seed_peers::{KnownPeers, SeedPeer};
use tokio::time::timeout;
pub(crate) use upkeep::MembershipUpkeep;

use crate::{Config, StartError, assemble};

/// How often a starting node repeats the log message that says what it is waiting for.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
pub enum MemberError {
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("cannot {operation} {}", path.display())]
    Io { operation: &'static str, path: PathBuf, source: std::io::Error },
    #[error("{} cannot be read: if a newer flotilla wrote the folder, run that one", path.display())]
    Record { path: PathBuf, source: codec::CodecError },
    #[error(transparent)]
    Folder(#[from] FolderError),
    #[error("cannot store the keys received from the cluster")]
    Keyring(#[from] KeyringError),
    #[error("cannot make this node the first of a cluster")]
    Found(#[source] ProposeError),
    #[error("cannot get a certificate for this node")]
    Certify(#[source] ServiceError),
    #[error("joining needs a token: cluster.join_token_file, --token-file, or cluster.bootstrap_secret_file")]
    NoToken,
    #[error("{} holds no join token", path.display())]
    Token { path: PathBuf, source: InvalidJoinToken },
    #[error("the cluster refused to admit this node")]
    Refused(#[source] Refusal),
    #[error("the cluster does not recognise this node")]
    Unproven,
    #[error(
        "the promoted cluster has never heard of this node, and has another cluster key: save the void changes that \
         you need, empty the folder and join again"
    )]
    UnknownAfterPromotion,
    #[error("this node received a certificate of another cluster")]
    OtherCluster,
    #[error("cannot send the join request")]
    Enrol(#[source] EnrolError),
    #[error(transparent)]
    Bind(#[from] BindError),
    #[error("cannot get the cluster's state")]
    Download(#[from] DownloadError),
    #[error("the cluster's answer cannot be read: is it of a newer flotilla?")]
    Answer(#[source] codec::CodecError),
    #[error("the cluster is at level {cluster} and this program at {own}: it needs a newer flotilla")]
    Newer { cluster: u16, own: u16 },
    #[error("the cluster is at a higher level than this program knows: it needs a newer flotilla")]
    TooOld,
    #[error("{seed} already belongs to a cluster: join it, or remove it from cluster.join")]
    SeedInCluster { seed: String },
    #[error(
        "{} belongs to a cluster of several nodes, but this node's certificate is missing: empty the folder \
         and join again",
        .0.display()
    )]
    NoCertificate(PathBuf),
}

impl MemberError {
    fn refused(refusal: Refusal) -> Self {
        match refusal {
            Refusal::BadSetting(setting) if setting == "cluster_version" => Self::TooOld,
            refusal => Self::Refused(refusal),
        }
    }

    /// Returns whether every start will fail the same way until an operator provides a new join token.
    pub(crate) fn needs_token(&self) -> bool {
        match self {
            Self::NoToken | Self::Token { .. } => true,
            Self::Refused(refusal) => matches!(
                refusal,
                Refusal::NoJoinToken
                    | Refusal::JoinTokenExpired
                    | Refusal::JoinTokenUsedUp
                    | Refusal::JoinTokenOfAnother
            ),
            _ => false,
        }
    }
}

/// A member's certificate and key, and the peers that it contacts first.
pub struct NodeCredentials {
    pub(crate) identity: NodeIdentity,
    /// The other nodes, from the `members` file.
    pub(crate) seed_peers: Vec<SeedPeer>,
}

/// The addresses at which other nodes and clients reach this node.
#[derive(Clone, Debug, Default)]
pub struct Addresses {
    /// Peer addresses, as `host:port`.
    pub peer: Vec<String>,
    /// URLs of the HTTP API.
    pub http: Vec<String>,
}

impl Addresses {
    /// Returns the configured addresses to advertise. Falls back to the bound addresses, except wildcard ones.
    pub fn of(config: &Config, bound: &[SocketAddr]) -> Self {
        let scheme = if config.http.tls.is_some() { "https" } else { "http" };
        let usable = |address: &&SocketAddr| !address.ip().is_unspecified();
        let peer = match config.peer.advertise.as_slice() {
            [] => config.peer.listen.iter().filter(usable).map(ToString::to_string).collect(),
            advertised => advertised.to_vec(),
        };
        let http = match (config.http.advertise.as_slice(), &config.http.public_url) {
            ([], None) => bound.iter().filter(usable).map(|address| format!("{scheme}://{address}")).collect(),
            ([], Some(url)) => vec![url.clone()],
            (advertised, _) => advertised.to_vec(),
        };
        Self { peer, http }
    }
}

/// The result of [`establish_membership`].
pub struct Membership {
    /// The node's credentials, or `None` for a standalone node without a peer port.
    pub node_credentials: Option<NodeCredentials>,
    /// Whether this start created the cluster.
    pub founded: bool,
}

/// The inputs that decide whether a node with an empty folder founds or joins a cluster.
pub struct MembershipOptions<'a> {
    pub config: &'a Config,
    pub addresses: &'a Addresses,
    /// The file that root's keys are read from, or written to, when a cluster is created.
    pub credentials: &'a std::path::Path,
    pub init: bool,
    /// The highest level that this program supports.
    pub max_level: u16,
}

/// Loads the credentials that make this node a member of its cluster. If the node has none yet, it gets them in one of
/// three ways:
/// - It founds a new cluster.
/// - It joins an existing cluster.
/// - If it ran standalone so far, it becomes the first member of its own cluster.
///
/// Joining may wait indefinitely. Cancel safe, because each completed step is on disk.
///
/// # Errors
/// Fails if the node's files cannot be read or written, or if founding or joining fails.
pub async fn establish_membership(
    host: &Host,
    folder: &mut DataFolder,
    options: &MembershipOptions<'_>,
) -> Result<Membership, StartError> {
    let config = options.config;
    if config.peer.listen.is_empty() {
        // Without a peer port, the node runs alone and needs no certificate. If it has no cluster yet, `assemble`
        // creates one later.
        return Ok(Membership { node_credentials: None, founded: false });
    }
    let (opener, dir) = (host.clone(), folder.join(IDENTITY_FOLDER));
    let key =
        Arc::new(host.blocking.run(move || NodeKey::open_or_create(&opener, &dir)).await.map_err(MemberError::from)?);
    NextState::in_folder(host, folder.path()).switch(folder, key.clone()).await?;
    let (reader, path, own_key) = (host.clone(), folder.path().to_owned(), key.clone());
    let read = move || {
        let identity = NodeIdentity::load(&reader, &path.join(IDENTITY_FOLDER), own_key)?;
        Ok::<_, MemberError>((identity, seed_peers::read(&reader, &path)?))
    };
    let (identity, seed_peers) = host.blocking.run(read).await?;
    // A certificate that has expired is renewed later, so that the node serves meanwhile.
    if let Some(identity) = identity {
        return Ok(Membership { node_credentials: Some(NodeCredentials { identity, seed_peers }), founded: false });
    }
    let group = LocalGroup::start(host, options, folder).await?;
    let is_founded = group.consensus.view().load().is_founded();
    let cluster = &config.cluster;
    // A node that knows other members has been removed, or was interrupted while it joined. It must join again.
    let returns = !seed_peers.is_empty() && cluster.bootstrap_secret_file.is_some();
    if is_founded || (!returns && (options.init || (cluster.join.is_empty() && cluster.seeds.is_empty()))) {
        if !is_founded && !options.init {
            group.stop().await;
            return Err(StartError::NotFounded(folder.path().to_owned()));
        }
        let membership = group.become_first_member(host, folder, options, key).await;
        group.stop().await;
        return membership;
    }
    group.stop().await;
    let uses_token = cluster.join_token_file.is_some() && cluster.seeds.is_empty() && !returns;
    let node_credentials = match cluster.bootstrap_secret_file.as_ref().filter(|_| !uses_token) {
        None => joining::join(host, folder, options, key).await?,
        Some(secret_file) => {
            match bootstrap::run(host, folder, options, secret_file, &seed_peers, key.clone()).await? {
                Bootstrap::Joined(node_credentials) => node_credentials,
                Bootstrap::MustFound => {
                    let group = LocalGroup::start(host, options, folder).await?;
                    let membership = group.become_first_member(host, folder, options, key).await;
                    group.stop().await;
                    return membership;
                }
            }
        }
    };
    Ok(Membership { node_credentials: Some(node_credentials), founded: false })
}

/// A temporary Raft group whose only member is this node. A node without a certificate cannot start normally, so it
/// uses this group to read its stored state and to found a cluster.
struct LocalGroup {
    host: Host,
    consensus: Arc<Consensus>,
}

impl LocalGroup {
    async fn start(host: &Host, options: &MembershipOptions<'_>, folder: &DataFolder) -> Result<Self, StartError> {
        // This Raft group is temporary. Give it its own set of tasks, so that they can be stopped before the node
        // starts normally.
        let host = Host { tasks: flotilla_runtime::Tasks::default(), ..host.clone() };
        let mut parts = flotilla_consensus::ConsensusParts::alone(
            folder.record.node,
            host.clone(),
            folder.path().to_owned(),
            options.config.raft.clone(),
        );
        parts.max_level = options.max_level;
        let consensus = Consensus::start(parts, &mut Registry::default()).await?;
        Ok(Self { host, consensus })
    }

    async fn become_first_member(
        &self,
        host: &Host,
        folder: &DataFolder,
        options: &MembershipOptions<'_>,
        key: Arc<NodeKey>,
    ) -> Result<Membership, StartError> {
        let view = self.consensus.view();
        let founds = !view.load().is_founded();
        if !founds && view.load().cluster.present().count() > 1 {
            return Err(MemberError::NoCertificate(folder.path().to_owned()).into());
        }
        let keyring = crate::keyring::open(host, folder, &view.load()).await?;
        if founds {
            // Without `init`, the seeds have decided, and the addresses in `cluster.join` were probed with them.
            if options.init {
                joining::refuse_second_cluster(host, &options.config.cluster.join, &key).await?;
            }
            assemble::found_cluster(options.config, host, folder, options.credentials, &keyring, &self.consensus)
                .await?;
        }
        assemble::raise_level(folder, &self.consensus).await?;
        let authorities = Authorities::new(host, &self.consensus, &keyring);
        let addresses = options.addresses;
        let identity = founding::certify(host, folder, addresses, &self.consensus, &authorities, key).await?;
        Ok(Membership { node_credentials: Some(NodeCredentials { identity, seed_peers: vec![] }), founded: founds })
    }

    async fn stop(self) {
        self.consensus.stop().await;
        if !self.host.tasks.finish(TASKS_DEADLINE).await {
            tracing::warn!("some tasks of the temporary Raft group did not stop in time");
        }
    }
}

/// Waits until this node has applied the log entry that made it a member, and may serve. This keeps a new node from
/// serving an old state of the cluster. Logs a message periodically while nothing arrives. Cancel safe.
pub(crate) async fn wait_for_state(consensus: &Consensus, node: NodeId) {
    let mut view = consensus.view();
    while timeout(LOG_INTERVAL, view.wait_until(|view| has_own_record(view, node))).await.is_err() {
        if consensus.progress_of(node).await.is_none() {
            let applied = view.load().seen().index.0;
            tracing::info!(applied, "waiting for the cluster's state: no leader has sent all of it yet");
        }
    }
    consensus.until_may_serve().await;
}

fn has_own_record(view: &View, node: NodeId) -> bool {
    view.cluster.get(node).is_some()
}

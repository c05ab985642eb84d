//! How the node of a folder came to be what it is: alone, the founder of a cluster, or one that joined.
//!
//! Its papers (`identity/`, `members`, `keyring/`) are what makes it a member. They are made or received here, before
//! anything is assembled on them; each step may be the last one before a crash, and the next start goes on from there:
//! the key comes first and stays, the certificate is written last.

mod bootstrap;
mod directory;
mod founding;
mod joining;
mod life;
mod place;
mod rejoining;
mod telling;

use std::{net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use flotilla_admin::Authorities;
use flotilla_aws::flotilla::InvalidJoinToken;
use flotilla_base::{NodeId, codec};
use flotilla_consensus::{Consensus, ProposeError};
use flotilla_peer::{EnrolError, IDENTITY_FOLDER, IdentityError, NodeIdentity, NodeKey};
use flotilla_registry::Refusal;
use flotilla_runtime::{Host, Published, TASKS_DEADLINE};
use flotilla_service::ServiceError;
use flotilla_state::View;
use flotilla_storage::{
    KeyringError,
    data_folder::{DataFolder, FolderError},
};
use prometheus_client::registry::Registry;
use tokio::time::timeout;

use crate::{Config, StartError, assemble};

pub(crate) use bootstrap::Told;
pub(crate) use directory::Members;
pub(crate) use joining::token as join_token;
pub(crate) use life::Life;
pub(crate) use place::warn_if_moved;
pub(crate) use rejoining::{others, rejoin};

/// What somebody who watches a start wants to hear again.
const SAY_EVERY: Duration = Duration::from_secs(30);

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
    #[error("the keys that the cluster gave cannot be kept")]
    Keyring(#[from] KeyringError),
    #[error("cannot make this node the first of a cluster")]
    Found(#[source] ProposeError),
    #[error("cannot get a certificate for this node")]
    Certify(#[source] ServiceError),
    #[error("joining needs a token: cluster.join_token_file, or --token-file")]
    NoToken,
    #[error("{} holds no join token", path.display())]
    Token { path: PathBuf, source: InvalidJoinToken },
    #[error("the cluster does not let this node in")]
    Refused(#[source] Refusal),
    #[error("the cluster takes this node for a stranger")]
    Unproven,
    #[error("the papers that were given to this node are of another cluster than its own")]
    OtherCluster,
    #[error("cannot ask to be let in")]
    Enrol(#[source] EnrolError),
    #[error("the cluster's answer cannot be read: is it of a newer flotilla?")]
    Answer(#[source] codec::CodecError),
    #[error("the cluster is at level {cluster} and this program at {own}: it needs a newer flotilla")]
    Newer { cluster: u16, own: u16 },
    #[error("{seed} answers as a node of a cluster: join it, or take it off cluster.join")]
    SeedAnswers { seed: String },
    #[error(
        "{} is of a cluster of several nodes, and this node's certificate is gone from it: empty the folder and join again",
        .0.display()
    )]
    NoCertificate(PathBuf),
}

impl MemberError {
    /// Every start ends like this one until somebody makes another token.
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

/// What makes a node one of a cluster.
pub struct Papers {
    pub(crate) identity: NodeIdentity,
    /// The others, as of when it joined.
    pub(crate) told: Vec<Told>,
}

/// Where the others and clients reach this node.
#[derive(Clone, Debug, Default)]
pub struct Addresses {
    /// `host:port`.
    pub peer: Vec<String>,
    /// URLs.
    pub http: Vec<String>,
}

impl Addresses {
    /// What the file says, or else what was bound as far as others can use it.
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

/// What a folder is of, once it is of something.
pub struct Standing {
    /// `None` without a peer port.
    pub papers: Option<Papers>,
    /// A cluster was founded just now.
    pub founded: bool,
}

/// What decides over an empty folder.
pub struct Wish<'a> {
    pub config: &'a Config,
    pub addresses: &'a Addresses,
    /// Root's keys when a cluster is founded: taken from there, or written to it.
    pub credentials: &'a std::path::Path,
    pub init: bool,
    /// The highest level of the replicated state that this program applies.
    pub speaks: u16,
}

/// Finds a node's papers, or gets them: by founding, by joining, or, for a node that was alone until now, by making it
/// the first that others can join. Waits as long as a cluster that is to be joined makes it wait. Cancel safe: what was
/// reached is on disk.
///
/// # Errors
/// [`StartError`].
pub async fn take_place(host: &Host, folder: &mut DataFolder, wish: &Wish<'_>) -> Result<Standing, StartError> {
    let config = wish.config;
    if config.peer.listen.is_empty() {
        // Founded where it is assembled, if it is to be.
        return Ok(Standing { papers: None, founded: false });
    }
    let (opener, dir) = (host.clone(), folder.join(IDENTITY_FOLDER));
    let open = move || {
        let key = Arc::new(NodeKey::open_or_create(&opener, &dir)?);
        let identity = NodeIdentity::load(&opener, &dir, key.clone())?;
        Ok::<_, MemberError>((key, identity))
    };
    let (key, identity) = host.blocking.run(open).await?;
    if let Some(mut identity) = identity {
        let (reader, path) = (host.clone(), folder.path().to_owned());
        let told = host.blocking.run(move || bootstrap::read(&reader, &path)).await?;
        if identity.not_after() <= host.clock.now() && !told.is_empty() {
            identity = match rejoining::renew(host, folder, identity, wish.speaks, &told, &config.cluster.join).await {
                // It was off for so long that it counts as lost.
                Err(MemberError::Refused(Refusal::NodeGone(_))) => {
                    let papers = rejoin(host, folder, wish.addresses, wish.speaks, told, true, None).await?;
                    return Ok(Standing { papers: Some(papers), founded: false });
                }
                renewed => renewed?,
            };
        }
        return Ok(Standing { papers: Some(Papers { identity, told }), founded: false });
    }
    let alone = Alone::start(host, wish, folder).await?;
    let is_founded = alone.consensus.view().load().is_founded();
    if is_founded || wish.init || config.cluster.join.is_empty() {
        let standing = alone.settle(host, folder, wish, key).await;
        alone.stop().await;
        return standing;
    }
    alone.stop().await;
    let papers = joining::join(host, folder, wish, key).await?;
    Ok(Standing { papers: Some(papers), founded: false })
}

/// The node's own state, for as long as there is nobody to share it with.
struct Alone {
    host: Host,
    consensus: Arc<Consensus>,
}

impl Alone {
    async fn start(host: &Host, wish: &Wish<'_>, folder: &DataFolder) -> Result<Self, StartError> {
        // Tasks of its own: they end before the node begins.
        let host = Host { tasks: flotilla_runtime::Tasks::default(), ..host.clone() };
        let mut parts = flotilla_consensus::Parts::alone(
            folder.record.node,
            host.clone(),
            folder.path().to_owned(),
            wish.config.raft.clone(),
        );
        parts.speaks = wish.speaks;
        let consensus = Consensus::start(parts, &mut Registry::default()).await?;
        Ok(Self { host, consensus })
    }

    async fn settle(
        &self,
        host: &Host,
        folder: &DataFolder,
        wish: &Wish<'_>,
        key: Arc<NodeKey>,
    ) -> Result<Standing, StartError> {
        let view = self.consensus.view();
        let founds = !view.load().is_founded();
        if founds && !wish.init {
            return Err(StartError::NotFounded(folder.path().to_owned()));
        }
        if !founds && view.load().cluster.present().count() > 1 {
            return Err(MemberError::NoCertificate(folder.path().to_owned()).into());
        }
        let keyring = Arc::new(host.blocking.run(folder.keyring(host)).await?);
        if founds {
            joining::refuse_second_cluster(host, &wish.config.cluster.join, &key).await?;
            assemble::found(wish.config, host, folder, wish.credentials, &keyring, &self.consensus).await?;
        }
        assemble::raise_level(folder, &self.consensus).await?;
        let authorities = Authorities::new(host, &self.consensus, &keyring);
        let addresses = wish.addresses;
        let identity = founding::certify(host, folder, addresses, &self.consensus, &authorities, key).await?;
        Ok(Standing { papers: Some(Papers { identity, told: vec![] }), founded: founds })
    }

    async fn stop(self) {
        self.consensus.stop().await;
        if !self.host.tasks.finish(TASKS_DEADLINE).await {
            tracing::warn!("tasks of the founding are still at work");
        }
    }
}

/// Until this node has applied that it is a member, and so all that came before: from then on what it serves is not older
/// than its own joining. Says what it waits for. Cancel safe.
pub(crate) async fn until_taken_over(view: &mut Published<View>, node: NodeId) {
    while !has_taken_over(&view.load(), node) {
        let waiting = view.wait_until(|view| has_taken_over(view, node));
        match timeout(SAY_EVERY, waiting).await {
            Ok(_) => return,
            Err(_) => {
                let applied = view.load().seen().index.0;
                tracing::info!(applied, "waiting for the cluster's state: no leader has sent all of it yet");
            }
        }
    }
}

fn has_taken_over(view: &View, node: NodeId) -> bool {
    view.cluster.get(node).is_some()
}

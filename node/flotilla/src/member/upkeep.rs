//! Background tasks that maintain a node's membership: they announce its addresses, and renew its certificate.

use std::{collections::BTreeSet, path::PathBuf, sync::Arc, time::Duration};

use flotilla_admin::{Authorities, EnrolRequest};
use flotilla_base::{NodeId, Timestamp, causes};
use flotilla_consensus::Consensus;
use flotilla_peer::{IDENTITY_FOLDER, NodeIdentity, PeerConfig, Quic};
use flotilla_registry::access::PrincipalArn;
use flotilla_runtime::{Backoff, Host, Period, Periodic};
use flotilla_state::{Op, View};
use flotilla_storage::data_folder::DataFolder;
use tokio::{
    sync::Mutex,
    time::{sleep, timeout},
};

use super::{
    Addresses, EnrolmentClient, MemberError, NodeCredentials, Rejoin, SeedPeer, founding, inquiring, introducing,
    resuming, seed_peers,
};
use crate::{Config, PeerPort, config::NodeConfig};

/// The pauses between attempts of an operation that is retried indefinitely.
const RETRY: Backoff = Backoff { first: Duration::from_secs(1), max: Duration::from_secs(60) };
/// How often the certificate is checked. It is also checked whenever the cluster's authorities change.
const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(3600);
/// How often the node checks whether it is isolated, that is, cannot hear a leader.
const ISOLATION_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How long before its expiry a certificate is renewed: the last third of its 90 days.
const RENEW_BEFORE: Duration = Duration::from_secs(30 * 24 * 3600);

pub(crate) struct MembershipUpkeep {
    pub(super) host: Host,
    pub(super) node: NodeId,
    pub(super) consensus: Arc<Consensus>,
    folder: PathBuf,
    pub(super) client: EnrolmentClient,
    settings: NodeConfig,
}

impl MembershipUpkeep {
    pub(crate) fn new(
        host: &Host,
        folder: &DataFolder,
        config: &Config,
        consensus: &Arc<Consensus>,
        port: &PeerPort,
        addresses: Addresses,
    ) -> Self {
        let client = EnrolmentClient {
            consensus: consensus.clone(),
            quic: port.quic().clone(),
            health: port.health(),
            known_peers: port.known_peers(),
            introduced: port.introduced(),
            addresses,
            configured: [config.cluster.join.as_slice(), &config.cluster.seeds].concat(),
        };
        let (node, folder) = (folder.record.node, folder.path().to_owned());
        Self { host: host.clone(), node, consensus: consensus.clone(), folder, client, settings: config.node.clone() }
    }

    /// Returns the means to rejoin, for the time when the cluster no longer accepts this node's id.
    pub(crate) fn rejoin(&self, transport: PeerConfig, authorities: Authorities) -> Rejoin {
        let (host, folder, client) = (self.host.clone(), self.folder.clone(), self.client.clone());
        Rejoin { host, folder, transport, client, authorities }
    }

    /// Spawns a task that updates this node's record in the replicated state, if it is out of date. The update covers
    /// the node's addresses, and the highest level that it supports. The task runs until the node stops.
    pub(crate) fn announce(&self) {
        let Self { host, node, consensus, .. } = self;
        let addresses = self.client.addresses.clone();
        let (node, consensus, drain) = (*node, consensus.clone(), host.tasks.drain());
        let max_level = consensus.max_level();
        host.tasks.spawn("announce", async move {
            let work = async {
                let mut pause = RETRY.first;
                loop {
                    // A copy of this node's folder may have announced other addresses. The leader then sends the log
                    // there, so this node sees nothing but its own isolation.
                    if is_announced(&consensus.view().load(), node, &addresses, max_level) && !consensus.is_isolated() {
                        pause = RETRY.first;
                        sleep(ISOLATION_CHECK_INTERVAL).await;
                        continue;
                    }
                    let op = Op::Announce {
                        node,
                        peer_addresses: addresses.peer.clone(),
                        http_addresses: addresses.http.clone(),
                        max_level,
                    };
                    match consensus.propose(&PrincipalArn::system(), None, op).await {
                        Ok(_) => sleep(ISOLATION_CHECK_INTERVAL).await,
                        Err(error) => tracing::debug!(%error, "failed to announce this node's addresses; retrying"),
                    }
                    sleep(pause).await;
                    pause = RETRY.next(pause);
                }
            };
            tokio::select! {
                () = work => {}
                () = drain.begun() => {}
            }
        });
    }

    /// Spawns a task that keeps this node's TLS credentials current while the node runs. The task renews the
    /// certificate before it expires, and picks up changes to the trusted certificate authorities.
    ///
    /// It also brings the node back into contact with its cluster after an absence.
    pub(crate) fn maintain_credentials(&self, port: &PeerPort, authorities: Authorities) {
        let Self { host, node, consensus, folder, client, settings } = self;
        let renewer = CredentialRenewer {
            host: host.clone(),
            node: *node,
            consensus: consensus.clone(),
            quic: port.quic().clone(),
            client: client.clone(),
            authorities,
            settings: settings.clone(),
            folder: folder.clone(),
            installing: Mutex::new(()),
        };
        let (refusals, introduced) = (port.refusals(), port.introduced());
        let drain = host.tasks.drain();
        host.tasks.spawn("papers", async move {
            tokio::select! {
                () = renewer.run() => {}
                () = resuming::run(&renewer, &refusals) => {}
                () = introducing::run(&renewer, &introduced) => {}
                () = inquiring::run(&renewer) => {}
                () = drain.begun() => {}
            }
        });
    }
}

fn is_announced(view: &View, node: NodeId, addresses: &Addresses, max_level: u16) -> bool {
    let known = view.cluster.get(node);
    known.is_some_and(|known| {
        let same = |member: &flotilla_registry::Member| {
            member.peer_addresses == addresses.peer && member.http_addresses == addresses.http
        };
        known.record.max_level == max_level && known.member.as_ref().is_some_and(same)
    })
}

/// Returns whether the recorded certificate of `node` is not from the newest authority. That can happen at any time,
/// because a member whose state is behind may certify the node.
fn has_old_issuer(view: &View, node: NodeId) -> bool {
    let member = view.cluster.get(node).and_then(|known| known.member.as_ref());
    member.is_some_and(|member| view.cluster.trusted().any(|authority| authority.id > member.authority))
}

pub(super) struct CredentialRenewer {
    host: Host,
    pub(super) node: NodeId,
    consensus: Arc<Consensus>,
    quic: Arc<Quic>,
    pub(super) client: EnrolmentClient,
    pub(super) authorities: Authorities,
    pub(super) settings: NodeConfig,
    folder: PathBuf,
    /// Keeps the file and the port's identity alike when two certificates arrive at once.
    installing: Mutex<()>,
}

impl CredentialRenewer {
    async fn run(&self) {
        let mut view = self.consensus.view();
        let mut pause = RETRY.first;
        let mut peers = Vec::new();
        let mut job = Periodic::begin(&self.host, "peer_certificate", Period::of(CERTIFICATE_CHECK_INTERVAL));
        loop {
            let seen = view.load();
            self.update_seed_peers(&mut peers, &seen).await;
            let wait = match self.renew_if_needed(&seen).await {
                Ok(()) => {
                    job.succeeded();
                    pause = RETRY.first;
                    CERTIFICATE_CHECK_INTERVAL
                }
                Err(error) => {
                    tracing::warn!(error = causes(&error), "this node's certificate could not be renewed");
                    pause = RETRY.next(pause);
                    pause
                }
            };
            let changed = view.wait_until(|view| {
                !Arc::ptr_eq(&view.cluster, &seen.cluster)
                    && (trusted(view).ne(trusted(&seen))
                        || has_old_issuer(view, self.node)
                        || seed_peers::from_view(view, self.node) != peers)
            });
            // Wait for a change or for the timeout. The wait also ends early at shutdown, when the state is no longer
            // published.
            tokio::select! {
                biased;
                _ = timeout(wait, changed) => {}
                () = self.until_expiry() => {}
            }
        }
    }

    /// Waits until a certificate that is still valid expires. A machine's timers stand still while it is suspended.
    async fn until_expiry(&self) {
        let is_valid = || self.host.clock.now() <= self.quic.identity().not_after();
        let was_valid = is_valid();
        while !was_valid || is_valid() {
            sleep(ISOLATION_CHECK_INTERVAL).await;
        }
    }

    /// Rewrites the `members` file if the members have changed. The node uses that file to find the other nodes when it
    /// has no usable replicated state, for example when it has to rejoin.
    async fn update_seed_peers(&self, stored: &mut Vec<SeedPeer>, view: &View) {
        if view.cluster.get(self.node).is_none() {
            return;
        }
        // The state forgets a removed node at some time, after which a seed would admit it again.
        let is_gone = |node: NodeId| view.cluster.get(node).is_some() && !view.cluster.admits(node);
        self.client.known_peers.write().retain(|peer| !is_gone(peer.node));
        let peers = seed_peers::from_view(view, self.node);
        if peers == *stored {
            return;
        }
        let (host, folder, written) = (self.host.clone(), self.folder.clone(), peers.clone());
        match self.host.blocking.run(move || seed_peers::write(&host, &folder, &written)).await {
            Ok(()) => *stored = peers,
            Err(error) => tracing::warn!(%error, "failed to update the members file"),
        }
    }

    async fn renew_if_needed(&self, view: &View) -> Result<(), MemberError> {
        // Do nothing until the replicated state includes this node. Before that, the state is outdated, and may not
        // list the certificate authority that issued this node's certificate.
        let newest = view.cluster.trusted().max_by_key(|authority| authority.id);
        let (Some(own), Some(newest)) = (view.cluster.get(self.node), newest) else { return Ok(()) };
        self.stay_connectable(view).await?;
        let (identity, now) = (self.quic.identity(), self.host.clock.now());
        let is_current =
            identity.authorities().next() == Some(&*newest.certificate) && !is_due(identity.not_after(), now);
        // A certificate that was issued without a majority is not recorded.
        let is_recorded =
            own.member.as_ref().is_some_and(|it| it.authority == newest.id && !is_due(it.certificate_not_after, now));
        if is_current && is_recorded {
            return Ok(());
        }
        match founding::issue_certificate(&self.authorities, self.node, identity.key().clone()).await {
            Ok(issued) => self.install(issued).await,
            // A node that missed a key rotation cannot decrypt the new authority. It cannot fetch the key either,
            // until it trusts that authority. The error makes the caller check the result.
            Err(error) => self.request_certificate().await.and(Err(error)),
        }
    }

    /// Replaces an expired certificate, and trusts the authorities in `view`. Neither may wait for a majority, because
    /// the voters need them to form one.
    async fn stay_connectable(&self, view: &View) -> Result<(), MemberError> {
        let identity = self.quic.identity();
        if self.host.clock.now() > identity.not_after()
            && let Ok(issued) = self.authorities.certify_recorded_key(self.node, &identity.key().request()?)
        {
            return self.install(identity.renewed(&issued.certificate, &issued.authorities)?).await;
        }
        let authorities: Vec<_> = view.cluster.trusted().map(|authority| authority.certificate.clone()).collect();
        let wanted: BTreeSet<&[u8]> = authorities.iter().map(|certificate| &**certificate).collect();
        // A state that lacks the issuer is older than the certificate, or has retired that authority.
        let has_issuer = identity.authorities().next().is_some_and(|issuer| wanted.contains(issuer));
        if !has_issuer || wanted == identity.authorities().collect() {
            return Ok(());
        }
        self.install(identity.renewed(identity.certificate(), &authorities)?).await
    }

    /// Gets a certificate and the trusted authorities from another node, and installs them.
    pub(super) async fn request_certificate(&self) -> Result<(), MemberError> {
        self.enrol(&EnrolRequest::Renew { certificate_request: self.quic.identity().key().request()?.into() }).await
    }

    /// Sends `request` to the other members, and installs the certificate and the list of members that it yields.
    pub(super) async fn enrol(&self, request: &EnrolRequest) -> Result<(), MemberError> {
        self.adopt(self.client.ask(request, &self.client.members()).await?).await
    }

    pub(super) async fn adopt(&self, credentials: NodeCredentials) -> Result<(), MemberError> {
        *self.client.known_peers.write() = credentials.seed_peers;
        self.install(credentials.identity).await
    }

    pub(super) async fn install(&self, renewed: NodeIdentity) -> Result<(), MemberError> {
        let _installing = self.installing.lock().await;
        let (host, saved, folder) = (self.host.clone(), renewed.clone(), self.folder.join(IDENTITY_FOLDER));
        self.host.blocking.run(move || saved.save(&host, &folder)).await?;
        self.quic.set_identity(renewed)?;
        tracing::info!("installed a new certificate for this node");
        Ok(())
    }
}

fn trusted(view: &View) -> impl Iterator<Item = u64> {
    view.cluster.trusted().map(|authority| authority.id)
}

fn is_due(not_after: Timestamp, now: Timestamp) -> bool {
    now.plus(RENEW_BEFORE) >= not_after
}

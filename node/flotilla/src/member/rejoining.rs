//! Lets a node join its cluster again under a new id (see `docs/protocols.md#rejoining`). It must do so when a promotion
//! has left it behind, or when its log lacks entries that it has acknowledged.
//!
//! The node keeps serving its former state meanwhile:
//! 1. It asks for a new id, with its recorded key. If the promoted node has missed its joining, it proves that it has
//!    the cluster key.
//! 2. Under that id and from a temporary port, it downloads the cluster's state into a [`NextState`].
//! 3. It restarts with its ports open, and that start switches to the new state.
//!
//! Before the download is complete, nothing that the node serves has changed. After an interruption it starts over.

use std::{net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_admin::{Authorities, EnrolAnswer, EnrolRequest, IntroducedNodes};
use flotilla_base::{BootId, NodeId, causes};
use flotilla_consensus::{DownloadError, RestartReason, download_state, empty_greeting};
use flotilla_peer::{Greeting, Peer, PeerConfig, PeerMetrics, PeerRefusal, Peers, Quic, QuicParts};
use flotilla_recovery::divergence_point;
use flotilla_registry::NodeState;
use flotilla_runtime::{Backoff, Host};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use super::{
    EnrolmentClient, MemberDirectory, MemberError, NodeCredentials, SeedPeer, inquiring, joining::ThrottledLog,
    next_state::NextState, seed_peers,
};
use crate::assemble::peer_port::Refusals;

const RETRY: Backoff = Backoff { first: Duration::from_millis(500), max: Duration::from_secs(10) };
/// Maximum number of members that are asked which node was promoted.
const MAX_ASKED: usize = 5;
/// The pause between two such inquiries, which count against the same rate limit as the request for an id.
const INQUIRY_PAUSE: Duration = Duration::from_secs(45);

pub struct Rejoin {
    pub(super) host: Host,
    pub(super) folder: PathBuf,
    pub(super) transport: PeerConfig,
    pub(super) client: EnrolmentClient,
    pub(super) authorities: Authorities,
}

impl Rejoin {
    /// Returns once the next start will run this node under a new id, or the cluster needs its old one to elect a
    /// leader. Waits for the cluster without a limit. Cancel safe.
    ///
    /// # Errors
    /// Fails if the cluster refuses this node for good, for example because it was removed or its name is taken.
    pub(crate) async fn prepare(&self, refusals: &Refusals) -> Result<(), MemberError> {
        // A node that does not list this one as lost refuses the request of a lost node.
        let mut is_lost = refusals.current() != Some(PeerRefusal::RolledBack);
        let (mut log, mut pause) = (ThrottledLog::new(), RETRY.first);
        if let Some(RestartReason::LeftBehind { by }) = self.client.consensus.restart_reason()
            && is_lost
            && by != self.client.quic.identity().node
        {
            self.stay_out_of_raft(by).await;
            self.save_introduced().await;
        }
        let (mut admission, mut download_log) = (None::<NodeCredentials>, ThrottledLog::new());
        let mut next_inquiry = Instant::now();
        loop {
            // Each attempt asks again, because the members and the authority may have changed. It asks for the same id,
            // since every id leaves a record in the cluster's state.
            let given = admission.as_ref().map(|credentials| credentials.identity.node);
            match self.ask_for_id(given.unwrap_or_else(|| NodeId(self.host.entropy.u64())), is_lost).await {
                Ok(credentials) => {
                    if given != Some(credentials.identity.node) {
                        self.give_up_old_id(&credentials).await;
                    }
                    admission = Some(credentials);
                }
                Err(MemberError::Enrol(error)) if !error.is_permanent() => {
                    if !is_lost && self.is_needed_for_a_majority(refusals).await {
                        tracing::warn!("no leader can give this node a new id, so it returns under its old one");
                        return Ok(());
                    }
                    // The cluster still lists a node that was rolled back to before its own promotion.
                    if is_lost && Instant::now() >= next_inquiry {
                        is_lost = self.find_promoted_node().await != Some(self.client.quic.identity().node);
                        next_inquiry = Instant::now() + INQUIRY_PAUSE;
                    }
                    log.info(&format!(
                        "serving the former state until the cluster admits this node: {}",
                        causes(&error)
                    ));
                }
                // The new id may be lost too, for example by a second promotion. The request for another one decides.
                Err(_) if given.is_some() => admission = None,
                Err(error) => return Err(error),
            }
            if let Some(credentials) = &admission {
                let Err(error) = self.fetch_state(credentials).await else { return Ok(()) };
                download_log.info(&format!("serving the former state until the new one is here: {}", causes(&error)));
            }
            sleep(pause).await;
            pause = RETRY.next(pause);
        }
    }

    /// Returns the node that has ended this one's epoch, if a member names it.
    async fn find_promoted_node(&self) -> Option<NodeId> {
        let members = self.client.members();
        let answers = join_all(members.iter().take(MAX_ASKED).map(|member| inquiring::ask(&self.client, member))).await;
        let promotions = answers.into_iter().filter_map(|answer| match answer {
            Ok(Some(EnrolAnswer::Promotion(promotion))) => promotion,
            _ => None,
        });
        promotions.max_by_key(|promotion| promotion.epoch).map(|promotion| promotion.node)
    }

    /// Returns whether a node that has refused this one admits it again, which it does when it knows no leader with a
    /// majority. Beside other nodes alone, this one could help to elect a leader that lacks the forgotten entries.
    async fn is_needed_for_a_majority(&self, refusals: &Refusals) -> bool {
        let consensus = &self.client.consensus;
        let answers = refusals.witnesses().into_iter().map(|node| consensus.is_answering(node));
        // A node that has been given a new id has promised to stay out of Raft.
        consensus.promised_to().is_none() && join_all(answers).await.contains(&true)
    }

    /// Keeps the nodes that were left behind from forming their old majority again after a restart.
    async fn stay_out_of_raft(&self, by: NodeId) {
        if let Err(error) = self.client.consensus.stay_out_of_raft(by).await {
            tracing::warn!(error = causes(&error), "failed to save that the cluster has continued without this node");
        }
    }

    /// Adds those nodes to the `members` file that this one knows only from an introduction, which a restart loses.
    async fn save_introduced(&self) {
        if self.client.introduced.list().is_empty() {
            return;
        }
        let (host, folder, mut members) = (self.host.clone(), self.folder.clone(), self.client.members());
        members.sort_by_key(|member| member.node);
        members.dedup();
        if let Err(error) = self.host.blocking.run(move || seed_peers::write(&host, &folder, &members)).await {
            tracing::warn!(error = causes(&error), "failed to save the addresses of the promoted cluster");
        }
    }

    async fn ask_for_id(&self, id: NodeId, is_lost: bool) -> Result<NodeCredentials, MemberError> {
        let params = self.client.describe(id)?;
        if !is_lost {
            return self.client.ask(&EnrolRequest::Rejoin(params), &self.client.members()).await;
        }
        // The cluster may have continued on any node, even on one that this node counts as gone.
        let (consensus, own) = (&self.client.consensus, self.client.quic.identity().node);
        let cluster = consensus.view().load().cluster.clone();
        let reporter = match consensus.restart_reason() {
            Some(RestartReason::LeftBehind { by }) => cluster.get(by),
            _ => None,
        };
        let lost = cluster.nodes.values().filter(|node| node.record.state == NodeState::Lost);
        let servers = reporter.and_then(SeedPeer::of).into_iter().chain(self.client.members());
        let servers: Vec<SeedPeer> = servers.chain(lost.filter_map(SeedPeer::of)).filter(|it| it.node != own).collect();
        let reapplication = self.authorities.reapplication(own, self.client.quic.identity().key(), (*params).clone());
        let request = EnrolRequest::Return(params);
        // A node without a state cannot say what it was.
        let Ok(reapplication) = reapplication else { return self.client.ask(&request, &servers).await };
        let if_unknown = EnrolRequest::Reapply(Box::new(reapplication));
        match self.client.ask_even_if_unknown(&request, &if_unknown, &servers).await {
            Err(MemberError::Unproven) => Err(MemberError::UnknownAfterPromotion),
            answered => answered,
        }
    }

    async fn give_up_old_id(&self, credentials: &NodeCredentials) {
        let (old, new) = (self.client.quic.identity().node, credentials.identity.node);
        tracing::warn!(%old, %new, "this node joins again under a new id");
        if let Some(member) = credentials.seed_peers.first() {
            self.stay_out_of_raft(member.node).await;
        }
    }

    /// Downloads the state under the new id.
    async fn fetch_state(&self, credentials: &NodeCredentials) -> Result<(), MemberError> {
        // The peer port keeps the old id, under which this node still shares blobs with others that were left behind.
        let listen = self.transport.listen.iter().map(|address| SocketAddr::new(address.ip(), 0)).collect();
        let quic = Arc::new(Quic::bind(QuicParts {
            host: self.host.clone(),
            config: PeerConfig { listen, ..self.transport.clone() },
            identity: credentials.identity.clone(),
            boot: BootId(self.host.entropy.u64()),
            level: self.client.consensus.max_level(),
            metrics: PeerMetrics::default(),
        })?);
        let (view, members) = (self.client.consensus.view(), Arc::new(credentials.seed_peers.clone().into()));
        let directory = MemberDirectory::new(
            credentials.identity.node,
            view.clone(),
            members,
            IntroducedNodes::default(),
            Arc::default(),
        );
        quic.connect(view.clone(), Arc::new(directory), Arc::new(NewMemberGreeting));
        let next = NextState::in_folder(&self.host, &self.folder);
        let downloaded = self.download(&Peers::new(quic.clone(), view.clone()), &credentials.seed_peers, &next).await;
        quic.close().await;
        downloaded?;
        let (host, folder, epoch) = (self.host.clone(), self.folder.clone(), view.load().meta.cluster_epoch);
        self.host.blocking.run(move || divergence_point::begin(&host, &folder, epoch)).await;
        next.complete(credentials).await
    }

    /// Gets the state from the first of `members` that sends it.
    async fn download(&self, peers: &Peers, members: &[SeedPeer], next: &NextState) -> Result<(), MemberError> {
        let (mut outcome, mut has_older_members) = (Err(MemberError::Unproven), false);
        for member in members {
            match download_state(&self.host, peers, member.node, next.begin().await?).await {
                // The node must be able to decrypt that state, even if the link fails at its restart.
                Ok(()) => {
                    let fetched = self.authorities.fetch_newer_keys(peers, member.node).await;
                    return fetched.map_err(|error| DownloadError::Request(error).into());
                }
                Err(DownloadError::Unsupported) => has_older_members = true,
                Err(error) => outcome = Err(error.into()),
            }
        }
        // Such a cluster sends its state only through Raft, after the restart.
        if has_older_members { next.begin().await.map(drop) } else { outcome }
    }
}

/// The greeting of a node that has no log under its id yet.
struct NewMemberGreeting;

impl Greeting for NewMemberGreeting {
    fn own(&self) -> Bytes {
        empty_greeting()
    }

    fn check(&self, _: Peer, _: &[u8]) -> Result<(), PeerRefusal> {
        Ok(())
    }
}

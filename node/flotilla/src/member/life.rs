//! Background tasks that maintain a node's membership: they announce its addresses, renew its certificate, and check
//! whether it is still a member when it is isolated.

use std::{path::PathBuf, sync::Arc, time::Duration};

use flotilla_admin::Authorities;
use flotilla_base::{NodeId, Timestamp, causes};
use flotilla_consensus::Consensus;
use flotilla_peer::{EnrolError, IDENTITY_FOLDER, NodeIdentity, Quic, Refusal};
use flotilla_registry::access::PrincipalArn;
use flotilla_runtime::{Backoff, Host};
use flotilla_state::{Op, View};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{Addresses, MemberError, Told, bootstrap, founding, rejoining};
use crate::PeerPort;

/// The first pause between attempts of an operation that is retried indefinitely.
const RETRY: Backoff = Backoff { first: Duration::from_secs(1), max: Duration::from_secs(60) };
/// How often the certificate is checked. It is also checked whenever the cluster's authorities change.
const LOOK_EVERY: Duration = Duration::from_secs(3600);
/// How often the node checks whether it is isolated, that is, cannot hear a leader.
const HEARS_NOBODY_EVERY: Duration = Duration::from_secs(10);
/// How long before its expiry a certificate is renewed: the last third of its 90 days.
const RENEW_BEFORE: Duration = Duration::from_secs(30 * 24 * 3600);

pub(crate) struct Life {
    pub host: Host,
    pub node: NodeId,
    pub consensus: Arc<Consensus>,
}

impl Life {
    /// Spawns a task that records this node's addresses and supported level in the state, if they have changed. It
    /// retries until it succeeds.
    pub(crate) fn announce(&self, addresses: Addresses) {
        let Self { host, node, consensus } = self;
        let (node, consensus, drain) = (*node, consensus.clone(), host.tasks.drain());
        let speaks = consensus.speaks();
        host.tasks.spawn("announce", async move {
            let work = async {
                let mut pause = RETRY.first;
                while !is_known(&consensus.view().load(), node, &addresses, speaks) {
                    let op = Op::Announce {
                        node,
                        peer_addresses: addresses.peer.clone(),
                        http_addresses: addresses.http.clone(),
                        speaks,
                    };
                    match consensus.propose(&PrincipalArn::system(), None, op).await {
                        Ok(_) => return,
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

    /// Spawns a task that renews the certificate before it expires, and follows changes of the trusted authorities,
    /// without a restart.
    pub(crate) fn keep_papers(&self, port: &PeerPort, authorities: Authorities, folder: PathBuf) {
        let Self { host, node, consensus } = self;
        let keeper = Keeper {
            host: host.clone(),
            node: *node,
            consensus: consensus.clone(),
            quic: port.quic().clone(),
            refusals: port.refusals(),
            authorities,
            folder,
        };
        let drain = host.tasks.drain();
        host.tasks.spawn("papers", async move {
            tokio::select! {
                () = keeper.run() => {}
                () = keeper.stay_known() => {}
                () = drain.begun() => {}
            }
        });
    }
}

fn is_known(view: &View, node: NodeId, addresses: &Addresses, speaks: u16) -> bool {
    let known = view.cluster.get(node);
    known.is_some_and(|known| {
        let same = |member: &flotilla_registry::Member| {
            member.peer_addresses == addresses.peer && member.http_addresses == addresses.http
        };
        known.record.speaks == speaks && known.member.as_ref().is_some_and(same)
    })
}

struct Keeper {
    host: Host,
    node: NodeId,
    consensus: Arc<Consensus>,
    quic: Arc<Quic>,
    refusals: watch::Sender<Option<Refusal>>,
    authorities: Authorities,
    folder: PathBuf,
}

impl Keeper {
    async fn run(&self) {
        let mut view = self.consensus.view();
        let mut pause = RETRY.first;
        let mut told = Vec::new();
        loop {
            let seen = view.load();
            self.keep_told(&mut told, &seen).await;
            let wait = match self.look(&seen).await {
                Ok(()) => {
                    pause = RETRY.first;
                    LOOK_EVERY
                }
                Err(error) => {
                    tracing::warn!(error = causes(&error), "this node's certificate could not be renewed");
                    pause = RETRY.next(pause);
                    pause
                }
            };
            let changed = view.wait_until(|view| {
                !Arc::ptr_eq(&view.cluster, &seen.cluster)
                    && (trusted(view).ne(trusted(&seen)) || bootstrap::of(view, self.node) != told)
            });
            // This also returns if the state's publisher is dropped, which happens only at shutdown.
            let _ = timeout(wait, changed).await;
        }
    }

    /// Rewrites the `members` file if the members have changed, for a later start that cannot use the state.
    async fn keep_told(&self, kept: &mut Vec<Told>, view: &View) {
        let told = bootstrap::of(view, self.node);
        if view.cluster.get(self.node).is_none() || told == *kept {
            return;
        }
        let (host, folder, written) = (self.host.clone(), self.folder.clone(), told.clone());
        match self.host.blocking.run(move || bootstrap::write(&host, &folder, &written)).await {
            Ok(()) => *kept = told,
            Err(error) => tracing::warn!(%error, "failed to update the members file"),
        }
    }

    async fn look(&self, view: &View) -> Result<(), MemberError> {
        let identity = self.quic.identity();
        let authorities: Vec<_> = view.cluster.trusted().map(|authority| authority.certificate.clone()).collect();
        // A node that is still receiving the state has newer credentials than its state shows.
        if view.cluster.get(self.node).is_none() || authorities.is_empty() {
            return Ok(());
        }
        let newest = view.cluster.trusted().max_by_key(|authority| authority.id);
        let issuer = identity.authorities().next();
        let is_of_newest = newest.is_some_and(|newest| issuer == Some(&*newest.certificate));
        let renewed = if !is_of_newest || is_due(&identity, self.host.clock.now()) {
            founding::certificate(&self.authorities, self.node, identity.key().clone()).await?
        } else if !identity.authorities().eq(authorities.iter().map(|certificate| &**certificate)) {
            let mut known: Vec<_> = identity.authorities().collect();
            known.sort_unstable();
            let mut wanted: Vec<_> = authorities.iter().map(|certificate| &**certificate).collect();
            wanted.sort_unstable();
            if known == wanted {
                return Ok(());
            }
            identity.renewed(identity.certificate(), &authorities)?
        } else {
            return Ok(());
        };
        self.take(renewed).await
    }

    async fn take(&self, renewed: NodeIdentity) -> Result<(), MemberError> {
        let (host, saved, folder) = (self.host.clone(), renewed.clone(), self.folder.join(IDENTITY_FOLDER));
        self.host.blocking.run(move || saved.save(&host, &folder)).await?;
        self.quic.set_identity(renewed)?;
        tracing::info!("installed a new certificate for this node");
        Ok(())
    }

    /// Requests new credentials at the other nodes' join ports while this node is isolated.
    ///
    /// A node that missed a change of authority rejects the other nodes' certificates, so they cannot even tell it that
    /// it was declared lost. The join port still works, because both sides authenticate there with pinned keys.
    async fn stay_known(&self) {
        let mut pause = HEARS_NOBODY_EVERY;
        loop {
            sleep(pause).await;
            if !self.consensus.status().is_isolated {
                pause = HEARS_NOBODY_EVERY;
                continue;
            }
            pause = RETRY.next(pause);
            let told = bootstrap::of(&self.consensus.view().load(), self.node);
            let identity = self.quic.identity();
            let refusal = match rejoining::ask_for_papers(&identity, &told, &[]).await {
                Ok(admitted) => match identity.renewed(&admitted.certificate, &admitted.authorities) {
                    Ok(renewed) => self.take(renewed).await.err(),
                    Err(error) => Some(error.into()),
                },
                Err(error) => Some(error),
            };
            match refusal {
                None => {}
                Some(MemberError::Refused(flotilla_registry::Refusal::NodeGone(_))) => {
                    self.refusals.send_replace(Some(Refusal::Lost));
                }
                Some(MemberError::Enrol(EnrolError::Refused { refusal: Refusal::Removed, .. })) => {
                    self.refusals.send_replace(Some(Refusal::Removed));
                }
                Some(error) => tracing::debug!(error = causes(&error), "failed to get this isolated node's membership status from any peer"),
            }
        }
    }
}

fn trusted(view: &View) -> impl Iterator<Item = u64> {
    view.cluster.trusted().map(|authority| authority.id)
}

fn is_due(identity: &NodeIdentity, now: Timestamp) -> bool {
    now.plus(RENEW_BEFORE) >= identity.not_after()
}

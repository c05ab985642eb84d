//! A forced promotion, which makes one surviving node the only voter (see `docs/protocols.md#losing-the-majority`).

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_base::{NodeId, causes};
use flotilla_consensus::{PromotionConsent, PromotionError};
use flotilla_service::{Permit, ServiceError};
use flotilla_state::{ClusterNode, Promotion, View};
use futures_util::future::join_all;
use tokio::time::sleep;

use super::{DisasterRecovery, name_in};
use crate::cluster::{nodes::look_up, run_detached};

/// How long a node without a leader must have run until every other survivor has introduced itself.
const INTRODUCTION_TIME: Duration = Duration::from_secs(18);

/// How long a promotion may wait for the recovery leases of the unreachable nodes to expire.
///
/// This must stay below two minutes, after which the command line client gives up.
const MAX_LEASE_WAIT: Duration = Duration::from_secs(75);

/// The options of a forced promotion, which makes this node the only voter after a disaster.
#[derive(Clone, Debug, Default)]
pub struct PromotionOptions {
    /// Names or ids of the surviving nodes. More than half of them must agree.
    pub nodes: Vec<String>,
    /// The region whose nodes are used if `nodes` is empty. Defaults to this node's region.
    pub region: Option<String>,
    /// Whether to proceed even if too few nodes agree, or if nodes have already agreed to promote another node.
    pub by_force: bool,
    /// Chooses how to make sure that unreachable nodes have stopped acknowledging changes:
    /// - `true`: wait until their recovery leases expire.
    /// - `false`: trust the operator's confirmation that they are shut down.
    pub by_lease: bool,
}

/// The result of a forced promotion. This node is about to restart as the only member of the cluster.
#[derive(Clone, Debug)]
pub struct PromotionOutcome {
    pub promotion: Promotion,
    /// Names of the nodes that agreed to the promotion. They rejoin the cluster automatically under new ids.
    pub agreed: Vec<String>,
}

impl DisasterRecovery {
    /// Makes this node take over a cluster that has lost its majority, as the only voter. The decision is on disk when
    /// this returns. The process then restarts immediately to carry it out. The work continues even if the client
    /// disconnects.
    ///
    /// # Errors
    /// `NotNow` if a promotion is unsafe or impossible at present. Its text says why, and what to do.
    pub async fn promote(
        self: &Arc<Self>,
        permit: Permit<'_>,
        options: PromotionOptions,
    ) -> Result<PromotionOutcome, ServiceError> {
        let (recovery, permit) = (self.clone(), permit.into_owned());
        run_detached(&self.host, "promotion", async move {
            let promoted = recovery.run_promotion(&options).await?;
            let (epoch, last) = (promoted.promotion.epoch.0, promoted.promotion.last.0);
            let permit = permit.as_permit();
            recovery.proposer.audit_promotion(permit, &promoted.promotion);
            let caller = permit.caller();
            tracing::warn!(principal = %caller.principal, epoch, last, "forced promotion: this node continues without the lost nodes");
            Ok(promoted)
        })
        .await
    }

    async fn run_promotion(&self, options: &PromotionOptions) -> Result<PromotionOutcome, ServiceError> {
        let view = self.view.load();
        let cluster = view.meta.cluster.ok_or_else(|| ServiceError::NotNow("no cluster is founded here yet".into()))?;
        self.check_newcomers().await?;
        let participants = self.participants(&view, options)?;
        let consent = self.collect_promises(&view, &participants, options).await?;
        let promotion = Promotion {
            cluster,
            epoch: consent.epoch,
            node: self.node.node,
            last: consent.last,
            last_made: consent.last_term_and_leader,
            at: self.host.clock.now(),
            authority: 0,
            signature: Bytes::new(),
        };
        let decided = match self.authorities.sign(promotion) {
            Ok(promotion) => {
                let done = self.consensus.commit_promotion(promotion.clone()).await;
                done.map(|()| promotion).map_err(|error| promotion_error(&view, &error))
            }
            Err(error) => Err(error),
        };
        match decided {
            Ok(promotion) => {
                let agreed = consent.promised_by.iter().map(|node| name_in(&view, *node)).collect();
                Ok(PromotionOutcome { promotion, agreed })
            }
            Err(error) => {
                // Release the other nodes from their promise to support this node, so that they do not wait for a
                // promotion that will not happen.
                let _ = self.consensus.withdraw_promise().await;
                Err(error)
            }
        }
    }

    /// Fails if a node answers that this one has not seen join. Its log is longer, at least by that change.
    async fn check_newcomers(&self) -> Result<(), ServiceError> {
        if !self.consensus.has_heard_leader() {
            sleep(INTRODUCTION_TIME.saturating_sub(self.started_at.elapsed())).await;
        }
        let newcomers = self.enrolment.newcomers();
        let answers = join_all(newcomers.iter().map(|it| self.consensus.is_answering(it.node))).await;
        let Some((newer, _)) = newcomers.iter().zip(answers).find(|(_, answers)| *answers) else { return Ok(()) };
        Err(ServiceError::NotNow(format!(
            "the node at {} joined while this one was away, and has changes that it lacks: promote that node instead",
            newer.peer_addresses.join(", ")
        )))
    }

    /// Asks the other surviving nodes to promise that this node may take over the cluster. If that fails, any promises
    /// already given are withdrawn.
    ///
    /// With `options.by_lease`, also waits until the recovery leases of the lost nodes have expired.
    async fn collect_promises(
        &self,
        view: &View,
        participants: &BTreeSet<NodeId>,
        options: &PromotionOptions,
    ) -> Result<PromotionConsent, ServiceError> {
        let (drain, mut waited) = (self.host.tasks.drain(), Duration::ZERO);
        let mut attempt = self.consensus.prepare_promotion(participants, options.by_force).await;
        loop {
            let consent = attempt.map_err(|error| self.refusal(view, &error))?;
            if !options.by_lease || consent.fenced_in == Some(Duration::ZERO) {
                return Ok(consent);
            }
            let Some(left) = consent.fenced_in.filter(|left| waited.saturating_add(*left) <= MAX_LEASE_WAIT) else {
                let _ = self.consensus.withdraw_promise().await;
                return Err(ServiceError::NotNow(unfenced_message(consent.fenced_in)));
            };
            tracing::info!(?left, "waiting for the lease of the lost nodes to expire before the promotion");
            tokio::select! {
                () = drain.begun() => {
                    // This node is shutting down, so cancel its attempt to take over the cluster. The nodes that
                    // support the attempt have paused Raft for it. Tell them to resume now, while the connections are
                    // still open.
                    if self.consensus.promised_to() == Some(self.node.node) {
                        let _ = self.consensus.withdraw_promise().await;
                    }
                    return Err(ServiceError::NotNow("this node is shutting down: try again".to_owned()));
                }
                () = sleep(left) => {}
            }
            waited += left;
            // Ask the nodes again. During the wait, one may have withdrawn its support, or the lost nodes may have
            // returned.
            attempt = self.consensus.reconfirm_promotion(participants, options.by_force).await;
        }
    }

    /// Withdraws this node's agreement to a takeover of the cluster (a disaster recovery promotion). Returns the name
    /// of the node that was to take over, which may be this node.
    ///
    /// # Errors
    /// `NotNow` if this node has not agreed to a takeover, or if the takeover is already decided.
    pub async fn abort_promotion(&self, _: Permit<'_>) -> Result<String, ServiceError> {
        let view = self.view.load();
        let candidate = self.consensus.withdraw_promise().await.map_err(|error| promotion_error(&view, &error))?;
        let no_promotion = || ServiceError::NotNow("there is no promotion to abort on this node".to_owned());
        candidate.map(|node| name_in(&view, node)).ok_or_else(no_promotion)
    }

    /// Describes why a promotion is refused. A node that stays out of a working majority needs no promotion to return.
    fn refusal(&self, view: &View, error: &PromotionError) -> ServiceError {
        let Some(to) = self.consensus.promised_to().filter(|to| *to != self.node.node) else {
            return promotion_error(view, error);
        };
        match error {
            PromotionError::HasLeader(_) => ServiceError::NotNow(format!(
                "the other nodes have a leader, but this one waits for '{}': if that node is gone for good, run \
                 `flotilla dr abort` here",
                name_in(view, to)
            )),
            PromotionError::Majority { .. } => {
                promotion_error(view, &PromotionError::Promised { node: self.node.node, to })
            }
            _ => promotion_error(view, error),
        }
    }

    fn participants(&self, view: &View, options: &PromotionOptions) -> Result<BTreeSet<NodeId>, ServiceError> {
        // A lost node may be back, and cannot resume without a majority.
        let lost = |name: &str| view.cluster.missing().find(|node| node.record.name == name).cloned();
        let mut participants = BTreeSet::new();
        for node in &options.nodes {
            let found = look_up(view, node).or_else(|| lost(node));
            participants.insert(found.ok_or_else(|| ServiceError::NoNode(node.clone()))?.id());
        }
        if options.nodes.is_empty() {
            let region = options.region.as_deref().unwrap_or(&self.node.region);
            let own = view.cluster.get(self.node.node).filter(|own| view.cluster.admits(own.id()));
            let region_nodes = view.cluster.present().chain(own).filter(|node| node.record.region == region);
            participants = region_nodes.map(ClusterNode::id).collect();
        }
        if !participants.contains(&self.node.node) {
            let text = format!(
                "'{}' is not among the selected nodes: send the request to the node that should continue",
                self.node.name
            );
            return Err(ServiceError::NotNow(text));
        }
        Ok(participants)
    }
}

fn unfenced_message(left: Option<Duration>) -> String {
    match left {
        Some(left) => format!(
            "the lost nodes may acknowledge changes for another {} s: try again then, or confirm with --yes \
             that they are shut down",
            left.as_secs().saturating_add(1)
        ),
        None => "more than half of the disaster recovery nodes must agree and know of the lease. If the lost \
             nodes are shut down, confirm that with --yes instead"
            .to_owned(),
    }
}

fn promotion_error(view: &View, error: &PromotionError) -> ServiceError {
    let name = |node: &NodeId| name_in(view, *node);
    ServiceError::NotNow(match error {
        PromotionError::HasLeader(node) => {
            format!("'{}' is or follows a leader that may have a majority: no promotion is needed", name(node))
        }
        PromotionError::Majority { answering, voters } => format!(
            "{answering} of {voters} voters answer: they elect a leader by themselves. If one of them should not \
             count, stop it"
        ),
        PromotionError::Promised { node, to } => format!(
            "'{}' has promised to support the promotion of '{}': promote that node, or run `flotilla dr \
             abort` there. If '{1}' is permanently gone, use --force",
            name(node),
            name(to)
        ),
        PromotionError::Behind { node, entries } => {
            format!(
                "'{}' has {} that this node lacks: promote that node instead",
                name(node),
                flotilla_base::count(*entries, "change")
            )
        }
        PromotionError::TooFew { promised, of } => format!(
            "{promised} of {of} nodes agree, and more than half must. If the others are off, use --force; if they are \
             not, you get two clusters that cannot be merged"
        ),
        PromotionError::LaterEpoch(node) => {
            format!(
                "'{}' is in a later epoch: another node was already promoted, and this node will rejoin \
                 automatically",
                name(node)
            )
        }
        PromotionError::NotPrepared => "the promotion was aborted".to_owned(),
        other => causes(other),
    })
}

//! What the cluster waits for of its regions for disaster recovery before it acknowledges a change, and how that changes
//! (`protocols.md` §2.6).

use std::{collections::BTreeMap, ops::RangeInclusive, time::Duration};

use flotilla_registry::{
    Refusal,
    document::{DocumentId, Recovery},
};
use flotilla_service::{Permit, ServiceError};
use flotilla_state::{Op, Outcome};

use super::{Cluster, NodeView};

/// A shorter one would end with the restart of a node, and nobody waits for the end of a longer one.
const LEASES: RangeInclusive<Duration> = Duration::from_secs(10)..=Duration::from_secs(600);
/// Nodes of a region that must have what is acknowledged.
const COPIES: usize = 2;

/// Who sees to it that those who are lost acknowledge nothing any more when others go on without them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fence {
    /// He says that they are off.
    Operator,
    /// They themselves, when they did not hear the regions for disaster recovery for so long.
    Lease(Duration),
}

/// `None` leaves a part as it is.
#[derive(Clone, Copy, Debug, Default)]
pub struct RecoveryWish {
    pub fence: Option<Fence>,
    /// Whether what is acknowledged is in the regions for disaster recovery.
    pub sync: Option<bool>,
    /// An operator knows that nobody goes on by the lease of before: the nodes there need not know of the change.
    pub by_force: bool,
}

impl Cluster {
    /// All nodes obey alike when this returns. What was cut may be said again.
    ///
    /// # Errors
    /// `Invalid` for a lease that is too short or too long; `NotNow` says what is in the way.
    pub async fn put_recovery(&self, permit: Permit<'_>, wish: RecoveryWish) -> Result<Recovery, ServiceError> {
        self.proposer.barrier().await?;
        let view = self.view.load();
        let held = view.recovery();
        let lease = match wish.fence {
            None => held.lease,
            Some(Fence::Operator) => None,
            Some(Fence::Lease(lease)) if LEASES.contains(&lease) => Some(lease),
            Some(Fence::Lease(_)) => {
                let (least, most) = (LEASES.start().as_secs(), LEASES.end().as_secs());
                let why = format!("must be between {least} and {most}");
                return Err(ServiceError::Invalid { member: "leaseSeconds", why });
            }
        };
        let wanted = Recovery { lease, is_ending: false, sync: wish.sync.unwrap_or(held.sync) };
        if wanted.is_counted_on() && view.cluster.for_recovery().next().is_none() {
            let text = "no region is for disaster recovery: set `node.dr` on all nodes of one before they join";
            return Err(ServiceError::NotNow(text.to_owned()));
        }
        if wanted == held {
            return Ok(held);
        }
        let record = view.documents.record(&DocumentId::of::<Recovery>(""));
        let mut revision = record.map_or(0, |record| record.revision);
        let grows = held.lease.is_some_and(|held| lease.is_none_or(|lease| lease > held));
        if grows && !wish.by_force {
            // The nodes there go on by what they know: the lease of before binds until they know better.
            revision = self.record_recovery(permit, revision, Recovery { is_ending: true, ..held }).await?;
        }
        let asks_more = (wanted.sync && !held.sync) || lease != held.lease;
        if asks_more && !wish.by_force && !self.consensus.is_known_for_recovery().await {
            if grows {
                // All is as before: they may go on by the lease.
                self.record_recovery(permit, revision, Recovery { is_ending: false, ..held }).await?;
            }
            return Err(ServiceError::NotNow(
                "too few of the nodes for disaster recovery answer: more than half must know of the change. If they \
                 are off, or nobody will promote one of them, use --force"
                    .to_owned(),
            ));
        }
        self.record_recovery(permit, revision, wanted).await?;
        Ok(wanted)
    }

    /// From the revision that was read; the new one.
    async fn record_recovery(
        &self,
        permit: Permit<'_>,
        expect_revision: u64,
        recovery: Recovery,
    ) -> Result<u64, ServiceError> {
        let op = Op::PutDocument { expect_revision, document: Box::new(recovery.into()) };
        // Unmarked: the second change of a call is not the first one sent again.
        match self.proposer.propose_unmarked(permit, op).await {
            Ok(Outcome::Document(record)) => Ok(record.revision),
            Ok(_) => Err(ServiceError::Unexpected("PutDocument")),
            Err(ServiceError::Refused(Refusal::DocumentExists(_) | Refusal::NoDocument(_))) => {
                Err(Refusal::Moved.into())
            }
            Err(error) => Err(error),
        }
    }

    /// Why this node acknowledges no changes, though there is a leader.
    pub(super) fn fence_warnings(&self, nodes: &[NodeView]) -> Vec<String> {
        let recovery = self.view.load().recovery();
        let mut warnings = Vec::new();
        if self.consensus.lease_left() == Some(Duration::ZERO) {
            warnings.push(
                "the regions for disaster recovery are not heard, and may go on without this one: this node acknowledges no \
                 changes (`flotilla dr configure --fence`)"
                    .to_owned(),
            );
        }
        if recovery.sync {
            let mut regions: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
            for node in nodes.iter().filter(|node| node.member.as_ref().is_some_and(|member| member.dr)) {
                let (all, heard) = regions.entry(&node.record.region).or_default();
                *all += 1;
                *heard += usize::from(!node.suspect);
            }
            let short = regions.into_iter().filter(|(_, (all, heard))| *heard < (*all).min(COPIES));
            warnings.extend(short.map(|(region, (all, heard))| {
                format!(
                    "{heard} of {all} nodes in '{region}' are heard, and all changes wait for that region (`flotilla dr \
                     configure --sync`)"
                )
            }));
        }
        warnings
    }
}

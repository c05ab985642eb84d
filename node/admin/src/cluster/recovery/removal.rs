//! Finds the blobs that the removal of a node would cost, because no other node has them and no upstream can.

use std::{collections::BTreeSet, time::Duration};

use flotilla_base::{NodeId, count, store::StoreError};
use flotilla_oci::Digest;
use flotilla_registry::NodeState;
use flotilla_service::{Permit, ServiceError};
use flotilla_state::ClusterNode;
use flotilla_transfer::Refetch;
use tokio::time::Instant;

use super::{DisasterRecovery, PAGE_SIZE};
use crate::cluster::report::GetNodeReport;

/// How long a removal looks for last copies.
const SEARCH_TIME: Duration = Duration::from_secs(10);
/// How long the bucket may take to deliver an object. A record alone says only that the object was there once.
const OBJECT_TIME: Duration = Duration::from_secs(5);

struct NeededBlob {
    digest: Digest,
    is_pushed: bool,
    has_object: bool,
}

/// The blobs that only one node has. If that node is silent, they are the blobs that no reachable node has.
#[derive(Default)]
struct LastCopies {
    pushed: u64,
    cached: u64,
    is_complete: bool,
}

impl LastCopies {
    fn describe(&self, name: &str) -> Option<String> {
        let pushed = (self.pushed > 0).then(|| count(self.pushed, "pushed blob"));
        let cached = (self.cached > 0).then(|| count(self.cached, "cached blob") + " that cannot be fetched again");
        let kinds = Vec::from_iter(pushed.into_iter().chain(cached));
        (!kinds.is_empty()).then(|| format!("'{name}' may have the last copies of {}", kinds.join(" and ")))
    }
}

impl DisasterRecovery {
    /// Checks what the removal of `node` may cost. Even a drained one has last copies if others have failed since.
    /// Returns a warning.
    ///
    /// # Errors
    /// `NotNow` if it may have last copies, and is running or expected back. `NoNode` if it is unknown.
    pub async fn check_removal(&self, _: Permit<'_>, node: &str) -> Result<Option<String>, ServiceError> {
        let nodes = &self.reports.nodes;
        let found = nodes.find_to_remove(node, false).await?;
        let node = nodes.node_view(found.id())?;
        // The removal itself refuses a node that is in use.
        if found.takes_part() && !node.suspect && !node.drained {
            return Ok(None);
        }
        let (last_copies, name) = (self.find_last_copies(found.id()).await?, &node.record.name);
        let Some(finding) = last_copies.describe(name) else {
            let advice = format!("keep the folder of '{name}' until `flotilla dr status` finds every pushed blob");
            return Ok((!last_copies.is_complete && !node.drained).then_some(advice));
        };
        let expected_until = node.member.as_ref().and_then(|member| member.maintenance_until);
        let remedy = match node.record.state {
            NodeState::Joining if !node.suspect => "drain it once it is active. To give them up, first stop it",
            NodeState::Draining if !node.suspect => "wait for the other nodes. To give them up, first stop it",
            // It may resume at any moment, and then still count as silent.
            NodeState::Lost | NodeState::Joining if self.is_running(found.id()).await => {
                "it is lost, but runs, so check its disk and its links. To give them up, first stop it"
            }
            _ if node.suspect && !node.drained && expected_until > Some(self.host.clock.now()) => &format!(
                "start it and drain it. If it is gone for good, first run `flotilla node maintenance {name} --end`"
            ),
            _ => {
                let advice = "to bring them back, join a new node whose folder holds just its `blobs/`";
                return Ok(Some(format!("{finding}: {advice}")));
            }
        };
        Err(ServiceError::NotNow(format!("{finding}: {remedy}")))
    }

    /// Returns a warning about the blobs that may have gone with a compromised node. Its removal cannot wait for this
    /// check, and its folder cannot be trusted to bring them back.
    pub async fn check_after_compromise(&self, _: Permit<'_>, node: NodeId, name: &str) -> Option<String> {
        let last_copies = self.find_last_copies(node).await.unwrap_or_default();
        if let Some(finding) = last_copies.describe(name) {
            let advice = ": push the repositories again that `flotilla dr status` names";
            return Some(finding + if last_copies.pushed > 0 { advice } else { "" });
        }
        let advice = format!("run `flotilla dr status` to see whether '{name}' had the last copies of pushed blobs");
        (!last_copies.is_complete).then_some(advice)
    }

    /// Asks twice, because one late answer must not cost the last copies.
    async fn is_running(&self, node: NodeId) -> bool {
        self.consensus.is_answering(node).await || self.reports.peers.call::<GetNodeReport>(node, &()).await.is_ok()
    }

    async fn find_last_copies(&self, node: NodeId) -> Result<LastCopies, StoreError> {
        // Without a majority, the removal fails anyway.
        let _may_fail = self.consensus.read_barrier().await;
        let (deadline, health, refetch) = (Instant::now() + SEARCH_TIME, self.health.load(), Refetch::default());
        let mut answering = BTreeSet::from_iter(self.view.load().cluster.present().map(ClusterNode::id));
        answering.retain(|other| !health.is_suspect(*other));
        let (mut found, mut after) = (LastCopies::default(), None);
        while !found.is_complete && Instant::now() < deadline {
            let view = self.view.load();
            let page = view.tables().blobs_page(after.as_ref(), PAGE_SIZE)?;
            (after, found.is_complete) = (page.last().map(|(digest, _)| *digest), page.len() < PAGE_SIZE);
            let (mut needed, mut blobs) = (Vec::new(), Vec::new());
            for (digest, record) in &page {
                if !record.condemned && (record.is_durable() || refetch.is_irreplaceable(&view, digest, record)?) {
                    needed.push((*digest, record.size));
                    let has_object = view.bucket().and(record.intact_object()).is_some();
                    blobs.push(NeededBlob { digest: *digest, is_pushed: record.is_durable(), has_object });
                }
            }
            drop(view);
            let holders = self.transfer.census(&mut answering, &needed).await;
            let alone: &[NodeId] = if answering.contains(&node) { &[node] } else { &[] };
            let last = Vec::from_iter(blobs.iter().zip(holders).filter(|(_, holders)| holders == alone).map(|it| it.0));
            let objects = Vec::from_iter(last.iter().filter(|blob| blob.has_object).map(|blob| blob.digest));
            let present = self.transfer.can_objects_replace_copies(&objects, OBJECT_TIME).await;
            let delivered = BTreeSet::from_iter(objects.into_iter().zip(present).filter(|it| it.1).map(|it| it.0));
            for blob in last.into_iter().filter(|blob| !delivered.contains(&blob.digest)) {
                *(if blob.is_pushed { &mut found.pushed } else { &mut found.cached }) += 1;
            }
            // A page of replaceable blobs causes no request.
            tokio::task::yield_now().await;
        }
        Ok(found)
    }
}

//! Properties of each operation. The matches have no wildcard arm, so a new operation does not compile until it is
//! classified here.

use flotilla_registry::{
    NodeState, Settings, document::Family, event::EventKind, repository::Encryption, template::Scenario,
};

use crate::Op;

/// How consensus must treat an operation. [`Op::properties`] has one row for each operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpProperties {
    /// The cluster version that introduced the operation. The operation must not be proposed below that version,
    /// because some nodes may not know it.
    pub level: u16,
    /// Whether the proposer waits until every reachable node has applied the operation.
    ///
    /// Operations that revoke or replace something need this, so that none of those nodes still uses the old value
    /// after the call has returned (invariant 10 in `docs/invariants.md`). Additions need no wait, because a node asks
    /// the leader before it reports that something is missing.
    pub waits_for_all_nodes: bool,
    /// Whether the operation must survive the loss of a region, because a client relies on it. The disaster recovery
    /// settings decide how that is ensured, and may delay the reply. See `docs/protocols.md#losing-the-majority`.
    ///
    /// This is `false` for two kinds of operations:
    /// - Housekeeping, which nodes simply repeat if it is lost.
    /// - Operations for handling unreachable nodes, such as removing one.
    pub must_survive_region_loss: bool,
}

impl Op {
    /// Returns the variant's name, such as `PushImage`, without its payload.
    pub fn name(&self) -> &'static str {
        self.into()
    }

    pub fn properties(&self) -> OpProperties {
        let of_document = |family: Family| {
            let level = match family {
                Family::CacheRulePrefetch => 6,
                Family::ScanGate | Family::BusRule | Family::ApiDestination | Family::Connection => 8,
                Family::KmsKey | Family::KeyAlias => 9,
                Family::Gate | Family::Vex => 12,
                _ => 5,
            };
            let is_user_data = !matches!(family, Family::Recovery | Family::Warming | Family::LifecyclePreview);
            (level, family.is_watched(), is_user_data)
        };
        let of_event = |event: &EventKind| match event {
            EventKind::FindingGroup(..) => 12,
            EventKind::Scan(_) | EventKind::Finding(_) => 8,
            EventKind::BlobIntegrity { .. } => 7,
            _ => 5,
        };
        let of_settings = |encryption: Option<&Encryption>, applied_for: &[Scenario]| {
            let has_key = encryption.is_some_and(|encryption| encryption.key().is_some());
            if has_key || applied_for.contains(&Scenario::CreateRepository) { 9 } else { 5 }
        };
        let (level, waits_for_all_nodes, must_survive_region_loss) = match self {
            Self::Found(_) => (5, false, false),
            Self::Tick => (5, false, false),
            Self::AdvanceTime { .. } => (5, false, false),
            Self::RaiseClusterVersion { .. } => (5, false, false),
            Self::PutNode(node) => (5, matches!(node.state, NodeState::Removed | NodeState::Lost), false),
            Self::PutAccessKey(_) => (5, true, true),
            Self::PutAccountSetting { name, .. } => (if name == Settings::AES256 { 9 } else { 5 }, true, true),
            Self::CreateCacheRule(_) => (5, true, true),
            Self::UpdateCacheRule(_) => (5, true, true),
            Self::DeleteCacheRule { .. } => (5, true, true),
            Self::CreateTemplate(template) => {
                (of_settings(Some(&template.settings.encryption), &template.applied_for), true, true)
            }
            Self::UpdateTemplate(update) => {
                let applied_for = update.applied_for.as_deref().unwrap_or_default();
                (of_settings(update.settings.encryption.as_ref(), applied_for), true, true)
            }
            Self::DeleteTemplate { .. } => (5, true, true),
            Self::CreateRepository { settings, .. } => (of_settings(Some(&settings.encryption), &[]), false, true),
            Self::DeleteRepository { .. } => (5, true, true),
            Self::PutMutability { .. } => (5, true, true),
            Self::PutScanOnPush { .. } => (5, false, true),
            // A repository's resource tags can appear in policy conditions, so changing them can revoke access. The
            // operation therefore waits for all nodes.
            Self::TagRepository { .. } => (5, true, true),
            Self::PutManifestPart { .. } => (5, false, false),
            Self::ImportImage(import) => (5, import.tag.as_ref().is_some_and(|tag| tag.expect_version > 0), false),
            Self::LinkBlob(_) => (5, false, false),
            Self::DeleteImages { .. } => (5, true, true),
            Self::RecordUse(_) => (5, false, false),
            Self::PutCacheRuleOptions { .. } => (5, true, true),
            Self::PutSecret { .. } => (5, true, true),
            Self::DeleteSecret { .. } => (5, true, true),
            Self::CreateRobot { .. } => (5, true, true),
            Self::DeleteRobot { .. } => (5, true, true),
            Self::DeleteAccessKey { .. } => (5, true, true),
            Self::CreateCacheRuleWithOptions { .. } => (5, true, true),
            Self::PutAuthority(_) => (5, false, true),
            Self::RetireAuthority { .. } => (5, true, true),
            Self::PutJoinToken(_) => (5, false, true),
            Self::RevokeJoinToken { .. } => (5, true, true),
            // Joins must survive the loss of a region. After a disaster, a majority of the surviving region's nodes
            // must agree to take over. To count that majority correctly, they must know of every node that has joined.
            Self::RequestJoin(_) => (5, false, true),
            Self::RefuseJoin { .. } => (5, false, true),
            Self::Join(_) => (5, false, true),
            Self::Rejoin { .. } => (5, true, false),
            Self::PutCertificate { .. } => (5, false, false),
            Self::Announce { .. } => (5, false, false),
            Self::SetNodeState { state, .. } => (5, state.is_gone(), false),
            Self::SetMaintenance { .. } => (5, false, false),
            Self::SetWeight { .. } => (5, false, false),
            Self::Placed { .. } => (5, false, false),
            Self::DesiredVoters { .. } => (5, false, false),
            Self::RecordRoots(_) => (5, false, false),
            Self::PlaceBlobs(_) => (5, false, false),
            Self::Condemn(_) => (5, false, false),
            Self::ForgetCached(_) => (5, false, false),
            Self::ImportNewTag { .. } => (5, false, false),
            Self::PutDocument { document, .. } => of_document(document.id().family),
            Self::DeleteDocument { id, .. } => of_document(id.family),
            Self::PutRepositoryPolicy { .. } => (5, true, true),
            Self::PutLifecyclePolicy { .. } => (5, false, true),
            Self::RunLifecycle(run) => (5, !run.images.is_empty(), false),
            Self::ArchiveImage { .. } => (5, true, true),
            Self::CreateRepositoryOnPush { .. } => (5, false, true),
            Self::PushBlob(_) => (5, false, true),
            // A push that moves an existing tag must wait until all nodes have applied it, so that none still serves
            // the old image. This function cannot see whether the tag exists, so every push with a tag waits.
            Self::PushImage(push) => (5, push.tag.is_some(), true),
            Self::RecordEvents(events) => (events.iter().map(of_event).max().unwrap_or(5), false, false),
            Self::DeliverEvents { .. } => (5, false, false),
            Self::RecordKeyUses(_) => (5, false, false),
            Self::UnlinkBlobs { .. } => (5, true, true),
            Self::RecordReplication(_) => (5, false, false),
            Self::StartBackfill { .. } => (5, false, true),
            Self::StopBackfill { .. } => (5, false, true),
            Self::ExtendBackfill(_) => (5, false, false),
            Self::Promote(_) => (5, false, false),
            Self::RestoreImage { tag, .. } => (5, tag.is_some(), true),
            Self::ReplicateListed(_) => (5, false, false),
            Self::DeleteTag { .. } => (6, true, true),
            Self::RecordReferrers(_) => (6, false, false),
            // A waiter may ask any node next, and must not be given the result of an earlier scan.
            Self::StartScan { .. } => (8, true, false),
            Self::RescanImages(_) => (8, false, false),
            Self::ClaimScan { .. } => (8, false, false),
            Self::FinishScan(_) => (8, false, false),
            Self::PutScanner { .. } => (8, false, false),
            Self::PutTemplateScanOnPush { .. } => (8, true, true),
            Self::CountPulls(_) => (9, false, false),
            Self::UseToken { .. } => (10, true, true),
            Self::CountTraffic(_) => (10, false, false),
            Self::FinishScanWithDetails(..) => (12, false, false),
            Self::AddScanFiles(_) => (12, false, false),
            Self::ExpediteScan { .. } => (12, false, false),
        };
        OpProperties { level, waits_for_all_nodes, must_survive_region_loss }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_an_operation_is_its_variant_name() {
        let named = [
            (Op::Tick, "Tick"),
            (Op::RecordRoots(vec![]), "RecordRoots"),
            (Op::DeleteAccessKey { id: "AKIA1".into() }, "DeleteAccessKey"),
        ];
        for (op, name) in named {
            assert_eq!(op.name(), name);
        }
    }
}

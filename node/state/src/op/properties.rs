//! Properties of each operation. The matches have no wildcard arm, so a new operation does not compile until it is
//! classified here.

use flotilla_registry::{
    Settings,
    document::{Document, Family},
    event::EventKind,
    repository::Encryption,
    template::Scenario,
};

use self::{
    Survives::{Crash, Disaster},
    WaitsFor::{AllNodes, OwnNode},
};
use crate::{ImportImage, Op};

/// How consensus must treat an operation. [`Op::properties`] has one row for each operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpProperties {
    /// The level that introduced the operation. It must not be proposed below that level.
    pub level: u16,
    pub waits_for: WaitsFor,
    pub survives: Survives,
}

/// The nodes that must have applied an operation before its proposer gets the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitsFor {
    /// Enough for additions, because a node asks the leader before it reports that something is missing.
    OwnNode,
    /// Every reachable node. Operations that revoke or replace something need this, so that none of those nodes still
    /// uses the old value after the call has returned (invariant 10 in `docs/invariants.md`).
    AllNodes,
}

/// The worst failure that an acknowledged operation must survive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Survives {
    /// Enough for housekeeping, which nodes repeat if it is lost, and for operations that handle unreachable nodes.
    Crash,
    /// The loss of a region, because a client relies on the operation. The disaster recovery settings decide how that
    /// is ensured, and may delay the reply. See `docs/protocols.md#losing-the-majority`.
    Disaster,
}

impl Op {
    /// Returns the name that users see, such as `PushImage`.
    pub fn name(&self) -> &'static str {
        self.into()
    }

    pub fn properties(&self) -> OpProperties {
        let all_nodes_if = |revokes: bool| if revokes { AllNodes } else { OwnNode };
        let moves_tag = |import: &ImportImage| import.tag.as_ref().is_some_and(|tag| tag.expect_version > 0);
        let of_document = |family: Family| {
            let level = match family {
                Family::CacheRulePrefetch => 6,
                Family::ScanGate | Family::BusRule | Family::ApiDestination | Family::Connection => 8,
                Family::KmsKey | Family::KeyAlias => 9,
                Family::Gate | Family::Vex => 12,
                Family::BucketUse | Family::BackupHistory | Family::NextHttpAuthority => 13,
                Family::ByteLimit => 14,
                Family::Remote | Family::ReplicationAuthor | Family::Migration => 15,
                Family::SigningProfile => 16,
                Family::RetiredKeys => 37,
                _ => 5,
            };
            let is_user_data = !matches!(
                family,
                Family::Recovery
                    | Family::Warming
                    | Family::LifecyclePreview
                    | Family::BucketUse
                    | Family::BackupHistory
            );
            let decides_nothing =
                matches!(family, Family::Stack | Family::LifecyclePreview | Family::Warming | Family::Migration);
            (level, all_nodes_if(!decides_nothing), if is_user_data { Disaster } else { Crash })
        };
        let of_event = |event: &EventKind| match event {
            EventKind::Received { .. } => 15,
            EventKind::FindingGroup(..) => 12,
            EventKind::Scan(_) | EventKind::Finding(_) => 8,
            EventKind::BlobIntegrity { .. } => 7,
            _ => 5,
        };
        let level_for = |encryption: Option<&Encryption>, applied_for: &[Scenario]| {
            let has_key = encryption.is_some_and(|encryption| encryption.key().is_some());
            if has_key || applied_for.contains(&Scenario::CreateRepository) { 9 } else { 5 }
        };
        let (level, waits_for, survives) = match self {
            Self::Found(_) => (5, OwnNode, Crash),
            Self::Tick => (5, OwnNode, Crash),
            Self::AdvanceTime { .. } => (5, OwnNode, Crash),
            Self::RaiseClusterVersion { .. } => (5, OwnNode, Crash),
            Self::PutNode(node) => (5, all_nodes_if(node.state.is_gone()), Crash),
            Self::PutAccessKey(_) => (5, AllNodes, Disaster),
            Self::PutAccountSetting { name, .. } => (if name == Settings::AES256 { 9 } else { 5 }, AllNodes, Disaster),
            Self::CreateCacheRule(_) => (5, AllNodes, Disaster),
            Self::UpdateCacheRule(_) => (5, AllNodes, Disaster),
            Self::DeleteCacheRule { .. } => (5, AllNodes, Disaster),
            Self::CreateTemplate(template) => {
                (level_for(Some(&template.settings.encryption), &template.applied_for), AllNodes, Disaster)
            }
            Self::UpdateTemplate(update) => {
                let applied_for = update.applied_for.as_deref().unwrap_or_default();
                (level_for(update.settings.encryption.as_ref(), applied_for), AllNodes, Disaster)
            }
            Self::DeleteTemplate { .. } => (5, AllNodes, Disaster),
            Self::CreateRepository { settings, .. } => (level_for(Some(&settings.encryption), &[]), OwnNode, Disaster),
            Self::DeleteRepository { .. } => (5, AllNodes, Disaster),
            Self::PutMutability { .. } => (5, AllNodes, Disaster),
            Self::PutScanOnPush { .. } => (5, OwnNode, Disaster),
            // A repository's resource tags can appear in policy conditions, so changing them can revoke access. The
            // operation therefore waits for all nodes.
            Self::TagRepository { .. } => (5, AllNodes, Disaster),
            Self::PutManifestPart { .. } => (5, OwnNode, Crash),
            Self::ImportImage(import) => (5, all_nodes_if(moves_tag(import)), Crash),
            Self::LinkBlob(_) => (5, OwnNode, Crash),
            Self::DeleteImages { .. } => (5, AllNodes, Disaster),
            Self::RecordUse(_) => (5, OwnNode, Crash),
            Self::PutCacheRuleOptions { .. } => (5, AllNodes, Disaster),
            Self::PutSecret { .. } => (5, AllNodes, Disaster),
            Self::DeleteSecret { .. } => (5, AllNodes, Disaster),
            Self::CreateRobot { .. } => (5, AllNodes, Disaster),
            Self::DeleteRobot { .. } => (5, AllNodes, Disaster),
            Self::DeleteAccessKey { .. } => (5, AllNodes, Disaster),
            Self::CreateCacheRuleWithOptions { .. } => (5, AllNodes, Disaster),
            Self::PutAuthority(_) => (5, OwnNode, Disaster),
            Self::RetireAuthority { .. } => (5, AllNodes, Disaster),
            Self::PutJoinToken(_) => (5, OwnNode, Disaster),
            Self::RevokeJoinToken { .. } => (5, AllNodes, Disaster),
            // Joins must survive the loss of a region. After a disaster, a majority of the surviving region's nodes
            // must agree to take over. To count that majority correctly, they must know of every node that has joined.
            Self::RequestJoin(_) => (5, OwnNode, Disaster),
            Self::RefuseJoin { .. } => (5, OwnNode, Disaster),
            Self::Join(_) => (5, OwnNode, Disaster),
            Self::Rejoin { .. } => (5, AllNodes, Crash),
            Self::PutCertificate { .. } => (5, OwnNode, Crash),
            Self::Announce { .. } => (5, OwnNode, Crash),
            Self::SetNodeState { state, .. } => (5, all_nodes_if(state.is_gone()), Crash),
            Self::SetMaintenance { .. } => (5, OwnNode, Crash),
            Self::SetWeight { .. } => (5, OwnNode, Crash),
            Self::Placed { .. } => (5, OwnNode, Crash),
            Self::DesiredVoters { .. } => (5, OwnNode, Crash),
            Self::RecordRoots(_) => (5, OwnNode, Crash),
            Self::PlaceBlobs(_) => (5, OwnNode, Crash),
            Self::Condemn(_) => (5, OwnNode, Crash),
            Self::ForgetCached(_) => (5, OwnNode, Crash),
            Self::ImportNewTag { .. } => (5, OwnNode, Crash),
            Self::PutDocument { document, .. } => match &**document {
                Document::Gate(gate) if gate.signature().is_some() => (16, AllNodes, Disaster),
                other => of_document(other.id().family),
            },
            Self::DeleteDocument { id, .. } => of_document(id.family),
            Self::PutRepositoryPolicy { .. } => (5, AllNodes, Disaster),
            Self::PutLifecyclePolicy { .. } => (5, OwnNode, Disaster),
            Self::RunLifecycle(run) => (5, all_nodes_if(!run.images.is_empty()), Crash),
            Self::ArchiveImage { .. } => (5, AllNodes, Disaster),
            Self::CreateRepositoryOnPush { .. } => (5, OwnNode, Disaster),
            Self::PushBlob(_) => (5, OwnNode, Disaster),
            // A push that moves an existing tag must wait until all nodes have applied it, so that none still serves
            // the old image. This function cannot see whether the tag exists, so every push with a tag waits.
            Self::PushImage(push) => (5, all_nodes_if(push.tag.is_some()), Disaster),
            Self::RecordEvents(events) => (events.iter().map(of_event).max().unwrap_or(5), OwnNode, Crash),
            Self::DeliverEvents { .. } => (5, OwnNode, Crash),
            Self::RecordKeyUses(_) => (5, OwnNode, Crash),
            Self::UnlinkBlobs { .. } => (5, AllNodes, Disaster),
            Self::RecordReplication(_) => (5, OwnNode, Crash),
            Self::StartBackfill { .. } => (5, OwnNode, Disaster),
            Self::StopBackfill { .. } => (5, OwnNode, Disaster),
            Self::ExtendBackfill(_) => (5, OwnNode, Crash),
            Self::Promote(_) => (5, OwnNode, Crash),
            Self::RestoreImage { tag, .. } => (5, all_nodes_if(tag.is_some()), Disaster),
            Self::ReplicateListed(_) => (5, OwnNode, Crash),
            Self::DeleteTag { .. } => (6, AllNodes, Disaster),
            Self::RecordReferrers(_) => (6, OwnNode, Crash),
            // A waiter may ask any node next, and must not be given the result of an earlier scan.
            Self::StartScan { .. } => (8, AllNodes, Crash),
            Self::RescanImages(_) => (8, OwnNode, Crash),
            Self::ClaimScan { .. } => (8, OwnNode, Crash),
            Self::FinishScan(_) => (8, OwnNode, Crash),
            Self::PutScanner { .. } => (8, OwnNode, Crash),
            Self::PutTemplateScanOnPush { .. } => (8, AllNodes, Disaster),
            Self::CountPulls(_) => (9, OwnNode, Crash),
            Self::UseToken { .. } => (10, AllNodes, Disaster),
            Self::CountTraffic(_) => (10, OwnNode, Crash),
            Self::FinishScanWithDetails(..) => (12, OwnNode, Crash),
            Self::AddScanFiles(_) => (12, OwnNode, Crash),
            Self::ExpediteScan { .. } => (12, OwnNode, Crash),
            Self::ChangeObject(_) => (13, OwnNode, Crash),
            Self::CreatePushingRobot { .. } => (14, AllNodes, Disaster),
            Self::RenewRobot { .. } => (14, AllNodes, Disaster),
            Self::ChangeMarks(_) => (14, OwnNode, Crash),
            Self::ForgetReporter { .. } => (14, OwnNode, Crash),
            Self::ExpireImages { .. } => (14, AllNodes, Crash),
            Self::ReceiveImage { push, .. } => (15, all_nodes_if(push.tag.is_some()), Disaster),
            Self::SaveMigration(_) => (15, OwnNode, Crash),
            Self::MakePrivate { .. } => (15, AllNodes, Disaster),
            Self::FinishRemoteDeletions { .. } => (15, OwnNode, Crash),
            Self::PushImageToSign { push, request } => (request.level(), all_nodes_if(push.tag.is_some()), Disaster),
            Self::KeepSignatures(_) => (16, OwnNode, Crash),
            Self::FinishSigning(_) => (16, OwnNode, Crash),
            Self::ReceiveImageWithHistory { push, .. } => (20, all_nodes_if(push.tag.is_some()), Disaster),
            Self::CompareRemote { .. } => (20, OwnNode, Crash),
            Self::ShrinkRepository { .. } => (21, OwnNode, Crash),
            Self::SwapLifecyclePolicy { is_template, .. } => (22, all_nodes_if(*is_template), Disaster),
            Self::DeleteImagesOfIncarnation { .. } => (23, AllNodes, Disaster),
            Self::DeleteIncarnation { .. } => (23, AllNodes, Disaster),
            Self::PutReplication { .. } => (23, AllNodes, Disaster),
            Self::FollowImageDeletion { .. } | Self::FollowTagDeletion { .. } => (24, AllNodes, Disaster),
            Self::ReceiveImageWithSource { .. } => (31, AllNodes, Disaster),
            Self::PlacedWithoutSpareCopies { .. } => (35, OwnNode, Crash),
            Self::ReplaceSignatures { .. } => (37, OwnNode, Crash),
        };
        OpProperties { level, waits_for, survives }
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

//! What is true of each operation, whoever proposes it. Without a wildcard: a new one does not compile before it is said.

use std::fmt::{self, Write};

use flotilla_registry::{NodeState, document::Family, event::Happening};

use crate::Op;

/// Takes the first word of what is written, and ends the writing with it.
struct FirstWord(String);

impl Write for FirstWord {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let end = text.find(|c: char| !c.is_ascii_alphanumeric()).unwrap_or(text.len());
        self.0.push_str(&text[..end]);
        if end == text.len() { Ok(()) } else { Err(fmt::Error) }
    }
}

impl Op {
    /// `PushImage`, `DeleteRepository`, …: nothing of what is in it.
    pub fn name(&self) -> String {
        let mut name = FirstWord(String::new());
        // An error is the end of the word.
        let _ = write!(name, "{self:?}");
        name.0
    }

    /// The cluster version that brought it: below it some node may not know it, so that it must not be proposed
    /// (`protocols.md` §2.2).
    pub fn level(&self) -> u16 {
        match self {
            Self::Found(_)
            | Self::Tick
            | Self::AdvanceTime { .. }
            | Self::RaiseClusterVersion { .. }
            | Self::PutNode(_)
            | Self::PutAccessKey(_)
            | Self::PutAccountSetting { .. }
            | Self::CreateCacheRule(_)
            | Self::UpdateCacheRule(_)
            | Self::DeleteCacheRule { .. }
            | Self::CreateTemplate(_)
            | Self::UpdateTemplate(_)
            | Self::DeleteTemplate { .. }
            | Self::CreateRepository { .. }
            | Self::DeleteRepository { .. }
            | Self::PutMutability { .. }
            | Self::PutScanOnPush { .. }
            | Self::TagRepository { .. }
            | Self::PutManifestPart { .. }
            | Self::ImportImage(_)
            | Self::LinkBlob(_)
            | Self::DeleteImages { .. }
            | Self::RecordUse(_) => 1,
            Self::PutCacheRuleOptions { .. }
            | Self::PutSecret { .. }
            | Self::DeleteSecret { .. }
            | Self::CreateRobot { .. }
            | Self::DeleteRobot { .. }
            | Self::DeleteAccessKey { .. }
            | Self::CreateCacheRuleWithOptions { .. } => 2,
            Self::PutAuthority(_)
            | Self::RetireAuthority { .. }
            | Self::PutJoinToken(_)
            | Self::RevokeJoinToken { .. }
            | Self::RequestJoin(_)
            | Self::RefuseJoin { .. }
            | Self::Join(_)
            | Self::Rejoin { .. }
            | Self::PutCertificate { .. }
            | Self::Announce { .. }
            | Self::SetNodeState { .. }
            | Self::SetMaintenance { .. }
            | Self::SetWeight { .. }
            | Self::Placed { .. }
            | Self::DesiredVoters { .. }
            | Self::RecordRoots(_)
            | Self::PlaceBlobs(_)
            | Self::Condemn(_)
            | Self::ForgetCached(_) => 3,
            Self::ImportNewTag { .. } => 4,
            Self::PutDocument { document, .. } if document.id().family == Family::CacheRulePrefetch => 6,
            Self::DeleteDocument { id, .. } if id.family == Family::CacheRulePrefetch => 6,
            Self::RecordEvents(events) if events.iter().any(|what| matches!(what, Happening::BlobIntegrity { .. })) => {
                7
            }
            Self::PutDocument { .. }
            | Self::DeleteDocument { .. }
            | Self::PutRepositoryPolicy { .. }
            | Self::PutLifecyclePolicy { .. }
            | Self::RunLifecycle(_)
            | Self::ArchiveImage { .. }
            | Self::CreateRepositoryOnPush { .. }
            | Self::PushBlob(_)
            | Self::PushImage(_)
            | Self::RecordEvents(_)
            | Self::DeliverEvents { .. }
            | Self::RecordKeyUses(_)
            | Self::UnlinkBlobs { .. }
            | Self::RecordReplication(_)
            | Self::StartBackfill { .. }
            | Self::StopBackfill { .. }
            | Self::ExtendBackfill(_)
            | Self::Promote(_)
            | Self::RestoreImage { .. }
            | Self::ReplicateListed(_) => 5,
            Self::DeleteTag { .. } | Self::RecordReferrers(_) => 6,
        }
    }

    /// Whether its proposer waits until every node that answers has applied it: what was allowed a moment ago must not be
    /// allowed on another node after the call returned (`protocols.md` §3.1). What a node does not know yet needs none:
    /// a miss asks the leader.
    pub fn is_obeyed_at_once(&self) -> bool {
        match self {
            Self::ImportImage(import) => import.tag.as_ref().is_some_and(|tag| tag.expect_version > 0),
            Self::SetNodeState { state, .. } => state.is_gone(),
            Self::PutNode(node) => matches!(node.state, NodeState::Removed | NodeState::Lost),
            Self::PutAccessKey(_)
            | Self::DeleteAccessKey { .. }
            | Self::CreateRobot { .. }
            | Self::DeleteRobot { .. }
            | Self::PutSecret { .. }
            | Self::DeleteSecret { .. }
            | Self::PutAccountSetting { .. }
            | Self::CreateCacheRule(_)
            | Self::CreateCacheRuleWithOptions { .. }
            | Self::UpdateCacheRule(_)
            | Self::PutCacheRuleOptions { .. }
            | Self::DeleteCacheRule { .. }
            | Self::CreateTemplate(_)
            | Self::UpdateTemplate(_)
            | Self::DeleteTemplate { .. }
            | Self::DeleteRepository { .. }
            | Self::PutMutability { .. }
            | Self::DeleteImages { .. }
            | Self::DeleteTag { .. }
            | Self::RetireAuthority { .. }
            | Self::RevokeJoinToken { .. }
            | Self::Rejoin { .. }
            | Self::PutRepositoryPolicy { .. }
            // Policies ask for them.
            | Self::TagRepository { .. }
            | Self::ArchiveImage { .. }
            | Self::UnlinkBlobs { .. } => true,
            Self::RunLifecycle(run) => !run.images.is_empty(),
            // A new tag is asked for with a barrier; which of them moves one is not known before it is applied.
            Self::PushImage(push) => push.tag.is_some(),
            Self::RestoreImage { tag, .. } => tag.is_some(),
            Self::PutDocument { document, .. } => document.id().family.is_watched(),
            Self::DeleteDocument { id, .. } => id.family.is_watched(),
            Self::Found(_)
            | Self::Tick
            | Self::AdvanceTime { .. }
            | Self::RaiseClusterVersion { .. }
            | Self::CreateRepository { .. }
            | Self::PutScanOnPush { .. }
            | Self::PutManifestPart { .. }
            | Self::LinkBlob(_)
            | Self::RecordUse(_)
            | Self::PutAuthority(_)
            | Self::PutJoinToken(_)
            | Self::RequestJoin(_)
            | Self::RefuseJoin { .. }
            | Self::Join(_)
            | Self::PutCertificate { .. }
            | Self::Announce { .. }
            | Self::SetMaintenance { .. }
            | Self::SetWeight { .. }
            | Self::Placed { .. }
            | Self::DesiredVoters { .. }
            | Self::RecordRoots(_)
            | Self::PlaceBlobs(_)
            | Self::Condemn(_)
            | Self::ForgetCached(_)
            | Self::ImportNewTag { .. }
            | Self::PutLifecyclePolicy { .. }
            | Self::CreateRepositoryOnPush { .. }
            | Self::PushBlob(_)
            | Self::RecordEvents(_)
            | Self::DeliverEvents { .. }
            | Self::RecordKeyUses(_)
            | Self::RecordReplication(_)
            | Self::StartBackfill { .. }
            | Self::StopBackfill { .. }
            | Self::ExtendBackfill(_)
            | Self::Promote(_)
            | Self::RecordReferrers(_)
            | Self::ReplicateListed(_) => false,
        }
    }

    /// Whether who asked for it counts on it, so that it must not go with his region: then it is acknowledged only as the
    /// regions for disaster recovery allow (`protocols.md` §2.6). The rest is what nodes do by themselves, and would do
    /// again, and what is said about nodes that do not answer.
    pub fn is_relied_on(&self) -> bool {
        let is_of_people = |family| !matches!(family, Family::Recovery | Family::Warming | Family::LifecyclePreview);
        match self {
            Self::PutDocument { document, .. } => is_of_people(document.id().family),
            Self::DeleteDocument { id, .. } => is_of_people(id.family),
            Self::PutAccessKey(_)
            | Self::PutAccountSetting { .. }
            | Self::CreateCacheRule(_)
            | Self::CreateCacheRuleWithOptions { .. }
            | Self::UpdateCacheRule(_)
            | Self::PutCacheRuleOptions { .. }
            | Self::DeleteCacheRule { .. }
            | Self::CreateTemplate(_)
            | Self::UpdateTemplate(_)
            | Self::DeleteTemplate { .. }
            | Self::CreateRepository { .. }
            | Self::CreateRepositoryOnPush { .. }
            | Self::DeleteRepository { .. }
            | Self::PutMutability { .. }
            | Self::PutScanOnPush { .. }
            | Self::TagRepository { .. }
            | Self::PutRepositoryPolicy { .. }
            | Self::PutLifecyclePolicy { .. }
            | Self::PushBlob(_)
            | Self::PushImage(_)
            | Self::DeleteImages { .. }
            | Self::DeleteTag { .. }
            | Self::ArchiveImage { .. }
            | Self::RestoreImage { .. }
            | Self::UnlinkBlobs { .. }
            | Self::StartBackfill { .. }
            | Self::StopBackfill { .. }
            | Self::PutSecret { .. }
            | Self::DeleteSecret { .. }
            | Self::CreateRobot { .. }
            | Self::DeleteRobot { .. }
            | Self::DeleteAccessKey { .. }
            | Self::PutAuthority(_)
            | Self::RetireAuthority { .. }
            | Self::PutJoinToken(_)
            | Self::RevokeJoinToken { .. }
            // Also since those who come to a region change how many of it must be heard.
            | Self::RequestJoin(_)
            | Self::RefuseJoin { .. }
            | Self::Join(_) => true,
            Self::Found(_)
            | Self::Tick
            | Self::AdvanceTime { .. }
            | Self::RaiseClusterVersion { .. }
            | Self::PutNode(_)
            | Self::PutManifestPart { .. }
            | Self::ImportImage(_)
            | Self::ImportNewTag { .. }
            | Self::LinkBlob(_)
            | Self::RecordUse(_)
            | Self::RecordKeyUses(_)
            | Self::Rejoin { .. }
            | Self::PutCertificate { .. }
            | Self::Announce { .. }
            | Self::SetNodeState { .. }
            | Self::SetMaintenance { .. }
            | Self::SetWeight { .. }
            | Self::Placed { .. }
            | Self::DesiredVoters { .. }
            | Self::RecordRoots(_)
            | Self::PlaceBlobs(_)
            | Self::Condemn(_)
            | Self::ForgetCached(_)
            | Self::RunLifecycle(_)
            | Self::RecordEvents(_)
            | Self::DeliverEvents { .. }
            | Self::RecordReplication(_)
            | Self::ExtendBackfill(_)
            | Self::ReplicateListed(_)
            | Self::RecordReferrers(_)
            | Self::Promote(_) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_that_of_the_variant_alone() {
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

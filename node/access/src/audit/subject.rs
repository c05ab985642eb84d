//! Derives the searchable resource name that an audit record carries.

use flotilla_oci::{Name, Tag};
use flotilla_registry::{
    access::Resource,
    document::{DocumentId, Replication},
};
use flotilla_state::Op;

use super::{AuditRecord, logs::Log};

/// The kinds of resources that are named after a repository or one of its images.
const OF_REPOSITORY: [&str; 4] = ["repository/", "block/", "scan-gate/", "lifecycle-policy-preview/"];

impl AuditRecord {
    /// Returns the repository or image that the record names, if any.
    pub fn image(&self) -> Option<&str> {
        OF_REPOSITORY.iter().find_map(|kind| self.resource.strip_prefix(kind))
    }
}

/// Returns the name of the resource that `op` changes, such as `repository/team/app` or `cache-rule/hub`. Returns an
/// empty string for cluster-wide changes.
pub fn of(op: &Op) -> String {
    let tagged = |name: &Name, tag: Option<&Tag>| match tag {
        Some(tag) => format!("repository/{name}:{tag}"),
        None => format!("repository/{name}"),
    };
    match op {
        Op::CreateRepository { name, .. }
        | Op::DeleteRepository { name, .. }
        | Op::DeleteIncarnation { name, .. }
        | Op::PutMutability { name, .. }
        | Op::PutScanOnPush { name, .. }
        | Op::TagRepository { name, .. }
        | Op::PutRepositoryPolicy { name, .. }
        | Op::PutLifecyclePolicy { name, .. }
        | Op::SwapLifecyclePolicy { name, is_template: false, .. }
        | Op::MakePrivate { repository: name }
        | Op::FollowImageDeletion { repository: name, .. }
        | Op::CreateRepositoryOnPush { name } => tagged(name, None),
        Op::DeleteImages { repository, images } => match images.as_slice() {
            [image] => tagged(repository, image.tag.as_ref()),
            _ => tagged(repository, None),
        },
        Op::DeleteTag { repository, tag } | Op::FollowTagDeletion { repository, tag, .. } => {
            tagged(repository, Some(tag))
        }
        Op::ArchiveImage { repository, digest, .. }
        | Op::RestoreImage { repository, digest, .. }
        | Op::StartScan { repository, digest } => {
            format!("repository/{repository}@{digest}")
        }
        Op::PushBlob(push) => tagged(&push.repository, None),
        Op::PushImage(push)
        | Op::ReceiveImage { push, .. }
        | Op::ReceiveImageWithHistory { push, .. }
        | Op::ReceiveImageWithSource { push, .. }
        | Op::PushImageToSign { push, .. } => tagged(&push.repository, push.tag.as_ref()),
        Op::FinishSigning(finish) | Op::ReplaceSignatures { finish, .. } => {
            format!("repository/{}@{}", finish.repository, finish.digest)
        }
        Op::ImportImage(import) | Op::ImportNewTag { import, .. } => {
            tagged(&import.repository, import.tag.as_ref().map(|update| &update.tag))
        }
        Op::CreateCacheRule(rule) | Op::CreateCacheRuleWithOptions { rule, .. } => {
            format!("cache-rule/{}", rule.prefix)
        }
        Op::UpdateCacheRule(update) => format!("cache-rule/{}", update.prefix),
        Op::DeleteCacheRule { prefix } | Op::PutCacheRuleOptions { prefix, .. } => format!("cache-rule/{prefix}"),
        Op::CreateTemplate(template) => format!("template/{}", template.prefix),
        Op::SwapLifecyclePolicy { name, is_template: true, .. } => format!("template/{name}"),
        Op::UpdateTemplate(update) => format!("template/{}", update.prefix),
        Op::DeleteTemplate { prefix } | Op::PutTemplateScanOnPush { prefix, .. } => format!("template/{prefix}"),
        Op::PutSecret { secret, .. } => format!("secret/{}", secret.name),
        Op::DeleteSecret { name, .. } => format!("secret/{name}"),
        Op::CreateRobot { robot, .. } | Op::CreatePushingRobot { robot, .. } => format!("robot/{}", robot.name),
        Op::DeleteRobot { name } | Op::RenewRobot { name, .. } => format!("robot/{name}"),
        Op::PutAccessKey(key) => format!("access-key/{}", key.id),
        Op::DeleteAccessKey { id } => format!("access-key/{id}"),
        Op::PutAccountSetting { name, .. } => format!("setting/{name}"),
        Op::PutDocument { document, .. } => of_document(&document.id()),
        Op::PutReplication { .. } => of_document(&DocumentId::of::<Replication>("")),
        Op::DeleteDocument { id, .. } => of_document(id),
        Op::ForgetReporter { cluster } => format!("image-reporter/{cluster}"),
        Op::CompareRemote { destination, .. } => format!("remote-comparison/{}", destination.queue_name()),
        Op::StartBackfill { region } => format!("replication-backfill/{region}"),
        Op::PutJoinToken(token) => format!("join-token/{}", token.id),
        Op::RevokeJoinToken { id } => format!("join-token/{id}"),
        Op::Join(join) => format!("node/{}", join.record.name),
        Op::Rejoin { record, .. } => format!("node/{}", record.name),
        Op::SetNodeState { node, .. } | Op::SetMaintenance { node, .. } | Op::SetWeight { node, .. } => {
            format!("node/{node}")
        }
        Op::Promote(promotion) => format!("node/{}", promotion.node),
        _ => String::new(),
    }
}

/// Decides how to audit an operation that the node proposes by itself. Returns which audit log to write to, and the
/// action name to record.
///
/// Returns `None` for routine operations, such as updating counters or adding a blob to a repository. Those are not
/// audited.
pub(super) fn of_node(op: &Op) -> Option<(Log, &'static str)> {
    match op {
        Op::ImportImage(_) | Op::ImportNewTag { .. } => Some((Log::Imports, "ecr:BatchImportUpstreamImage")),
        Op::Join(_) | Op::Rejoin { .. } => Some((Log::Changes, "flotilla:Join")),
        Op::FinishSigning(finish) | Op::ReplaceSignatures { finish, .. } if finish.result.is_ok() => {
            Some((Log::Changes, "signer:SignPayload"))
        }
        Op::PutAuthority(_) => Some((Log::Changes, "flotilla:RotateAuthority")),
        _ => None,
    }
}

/// Returns the resource name for the record of a denied request.
pub(super) fn of_resource(resource: &Resource) -> String {
    match resource {
        Resource::Repository(name) => format!("repository/{name}"),
        Resource::Secret(name) => format!("secret/{name}"),
        Resource::Key { reference, .. } | Resource::KeyAlias(reference) => format!("KMS-key/{reference}"),
        Resource::SigningProfile(name) => format!("signing-profile/{name}"),
        Resource::Repositories(start) => format!("repository/{start}*"),
        Resource::Arn(arn) => arn.clone(),
        Resource::Prefix(prefix) => format!("repository/{}*", prefix.beginning()),
        _ => String::new(),
    }
}

fn of_document(id: &DocumentId) -> String {
    let family = id.family.noun().replace(' ', "-");
    if id.name.is_empty() { family } else { format!("{family}/{}", id.name) }
}

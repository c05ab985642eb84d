//! Sample values: one of each operation, in variant order, and one of each of the larger records.

use std::{collections::BTreeMap, net::Ipv4Addr, time::Duration};

use bytes::Bytes;
use flotilla_base::{BootId, ByteLen, NodeId, OpId};
use flotilla_oci::{MediaType, Reference};
use flotilla_placement::RingNode;
use flotilla_registry::{
    Encrypted, Glob, NodeRecord, NodeState, ReplicationFailure,
    access::PrincipalArn,
    cache_rule::Origin,
    document::*,
    event::{EventKind, EventRule, ImageAction},
    image::{ImageRecord, Provenance},
    repository::{Mutability, RepositorySettings},
};

use crate::{
    Backfill, BackfillPage, BackfillStatus, CacheRuleUpdate, Command, CommandBatch, DeletedImage, DueImage,
    IdempotencyKey, ImportImage, Join, JoinRequest, KeyUse, LifecycleRun, ListedImages, Op, PushBlob, PushImage,
    RecordReferrers, ReferrerList, ReplicationOutcome, ReplicationReport, TagUpdate, TemplateSettingsUpdate,
    TemplateUpdate, UsageReport, WaitingImage, policy_hash, tests::support::*,
};

/// Returns the first operations of [`Op`], up to those of membership.
pub(crate) fn first_ops() -> Vec<Op> {
    let repository = || name("a");
    let template_update = TemplateUpdate {
        prefix: prefix("a"),
        description: None,
        settings: TemplateSettingsUpdate::default(),
        applied_for: None,
        custom_role_arn: None,
    };
    let rule_update =
        CacheRuleUpdate { prefix: prefix("a"), credential_arn: None, custom_role_arn: None, revalidate_after: None };
    let world = World::unfounded();
    vec![
        Op::Found(Box::new(founding())),
        Op::Tick,
        Op::AdvanceTime { to: START, clocks: vec![] },
        Op::RaiseClusterVersion { to: 1 },
        Op::PutNode(Box::new(node(1))),
        Op::PutAccessKey(Box::new(access_key())),
        Op::PutAccountSetting { name: String::new(), value: String::new() },
        Op::CreateCacheRule(Box::new(rule("a"))),
        Op::UpdateCacheRule(rule_update),
        Op::DeleteCacheRule { prefix: prefix("a") },
        Op::CreateTemplate(Box::new(template("a", RepositorySettings::default()))),
        Op::UpdateTemplate(Box::new(template_update)),
        Op::DeleteTemplate { prefix: prefix("a") },
        Op::CreateRepository { name: repository(), settings: Box::default() },
        Op::DeleteRepository { name: repository(), force: true },
        Op::PutMutability { name: repository(), mutability: Mutability::Mutable },
        Op::PutScanOnPush { name: repository(), scan_on_push: true },
        Op::TagRepository { name: repository(), put: BTreeMap::new(), remove: vec![] },
        Op::PutManifestPart { digest: blob(1), index: 0, bytes: Bytes::new() },
        Op::ImportImage(Box::new(world.import("a", None, &image(&[1], None)))),
        Op::LinkBlob(world.link("a", blob(1), 1)),
        Op::DeleteImages { repository: repository(), images: vec![] },
        Op::RecordUse(UsageReport::default()),
        Op::PutCacheRuleOptions {
            prefix: prefix("a"),
            expect_version: 1,
            options: Box::default(),
            revalidate_after: None,
        },
        Op::PutSecret { expect_revision: 0, secret: Box::new(secret("ecr-pullthroughcache/a")) },
        Op::DeleteSecret { name: String::new(), expect_revision: 1 },
        Op::CreateRobot { robot: Box::new(robot("ci")), key: Box::new(access_key()) },
        Op::DeleteRobot { name: String::new() },
        Op::DeleteAccessKey { id: String::new() },
        Op::CreateCacheRuleWithOptions { rule: Box::new(rule("a")), options: Box::default() },
    ]
}

/// Returns the operations of membership and blob placement. The levels in them are part of the stored samples.
pub(crate) fn cluster_ops() -> Vec<Op> {
    let (node_id, spki) = (NodeId(2), [2; 32]);
    let record = || NodeRecord { max_level: 3, ..node(2) };
    vec![
        Op::PutAuthority(Box::new(authority(1))),
        Op::RetireAuthority { id: 1 },
        Op::PutJoinToken(Box::new(join_token(1))),
        Op::RevokeJoinToken { id: "t1".into() },
        Op::RequestJoin(Box::new(JoinRequest { max_level: 3, ..join_request(2) })),
        Op::RefuseJoin { spki },
        Op::Join(Box::new(Join { record: record(), ..join(2, 1) })),
        Op::Rejoin { old: NodeId(1), record: Box::new(record()), member: Box::new(member(2)) },
        Op::PutCertificate { node: node_id, spki, authority: 1, serial: 300, not_after: START },
        Op::Announce { node: node_id, peer_addresses: vec!["a:1".into()], http_addresses: vec![], max_level: 3 },
        Op::SetNodeState { node: node_id, state: NodeState::Draining },
        Op::SetMaintenance { node: node_id, until: Some(START) },
        Op::SetWeight { node: node_id, weight: 2 },
        Op::Placed { node: node_id, epoch: 300 },
        Op::DesiredVoters { set: [NodeId(1), node_id].into(), base_version: 300 },
        Op::RecordRoots(vec![(blob(1), [1; 32])]),
        Op::PlaceBlobs(vec![blob(1)]),
        Op::Condemn(vec![blob(1)]),
        Op::ForgetCached(vec![blob(1)]),
    ]
}

pub(crate) fn import_new_tag() -> Op {
    Op::ImportNewTag { import: Box::new(import()), expect_deletions: 300 }
}

pub(crate) fn document_record(op: Op) -> DocumentRecord {
    let Op::PutDocument { document, .. } = op else { panic!("{op:?}") };
    DocumentRecord { revision: 300, created_at: START, changed_at: START, document: *document }
}

pub(crate) fn key_use() -> KeyUse {
    KeyUse { at: START, service: "ecr".into(), region: "us-east-1".into() }
}

pub(crate) fn image_pushed() -> EventKind {
    EventKind::Image {
        action: ImageAction::Push,
        repository: name("a"),
        digest: blob(1),
        tag: Some(tag("v1")),
        media_type: Some(MediaType(MediaType::OCI_MANIFEST.into())),
        artifact_type: None,
        is_referrer: true,
    }
}

/// Returns a `PutDocument` operation for each document family.
pub(crate) fn document_ops() -> Vec<Op> {
    let policies = IdentityPolicies {
        inline: [("pull".into(), "{}".into())].into(),
        attached: ["arn:aws:iam::000000000000:policy/p".into()].into(),
    };
    let tags: BTreeMap<String, String> = [("team".into(), "a".into())].into();
    let (path, id) = ("/".to_owned(), "AIDA1".to_owned());
    let version = PolicyVersion { number: 2, text: "{}".into(), created_at: START };
    let documents: [Document; 18] = [
        User { name: "ci".into(), path: path.clone(), id: id.clone(), policies: policies.clone(), tags: tags.clone() }
            .into(),
        Role {
            name: "deploy".into(),
            path: path.clone(),
            id: id.clone(),
            description: Some("d".into()),
            max_session: Duration::from_secs(3600),
            trust: "{}".into(),
            policies,
            tags: tags.clone(),
        }
        .into(),
        ManagedPolicy {
            name: "p".into(),
            path,
            id,
            description: None,
            versions: vec![version],
            default_version: 2,
            last_version: 3,
            tags,
        }
        .into(),
        RegistryPolicy { text: "{}".into() }.into(),
        Replication {
            rules: vec![ReplicationRule {
                destinations: vec![Destination { region: "eu-west-1".into(), account_id: "000000000000".into() }],
                prefixes: vec!["prod".into()],
                delete_replication: Some(true),
            }],
        }
        .into(),
        Scanning {
            scan_type: ScanType::Enhanced,
            rules: vec![ScanRule { frequency: ScanFrequency::Continuous, filters: vec!["*".into()] }],
        }
        .into(),
        Signing { rules: vec![SigningRule { profile_arn: "arn".into(), filters: vec![Glob("a*".into())] }] }.into(),
        PullTimeExclusion { principal: PrincipalArn::user("000000000000", "scanner") }.into(),
        EventRule {
            name: "ops".into(),
            detail_types: vec!["ECR Image Action".into()],
            repository_prefixes: vec!["prod".into()],
            severities: vec!["HIGH".into()],
            url: "https://hooks.example/ecr".into(),
            secret: Some(Encrypted { key_id: 1, bytes: vec![1, 2] }),
            enabled: true,
        }
        .into(),
        CacheRuleContent {
            prefix: prefix("hub"),
            allow_push: true,
            offline: false,
            on_upstream_missing: OnUpstreamMissing::Hide,
            max_bytes: Some(ByteLen(300)),
        }
        .into(),
        Block {
            what: "hub/a:v1".into(),
            repository: name("hub/a"),
            reason: "CVE".into(),
            by: PrincipalArn::root("000000000000"),
        }
        .into(),
        Quotas { limits: [("repositories".into(), 300)].into() }.into(),
        Stack {
            part: "prod/0".into(),
            resources: vec![StackResource {
                logical_id: "Repo".into(),
                kind: "AWS::ECR::Repository".into(),
                physical_id: "a".into(),
                retain: true,
                adopted: false,
                force: true,
            }],
        }
        .into(),
        LifecyclePreview { repository: name("a"), incarnation: 1, text: "{}".into() }.into(),
        SecretPolicy { secret: "ecr-pullthroughcache/a".into(), text: "{}".into() }.into(),
        warming().into(),
        Recovery { lease: Some(Duration::from_secs(30)), is_ending: true, sync: true }.into(),
        HttpAuthority { certificate: vec![1, 2], key: Encrypted { key_id: 1, bytes: vec![3] } }.into(),
    ];
    documents.map(|document| Op::PutDocument { expect_revision: 300, document: Box::new(document) }).into()
}

pub(crate) fn warming() -> Warming {
    Warming {
        id: "1f".into(),
        by: Requester {
            principal: PrincipalArn::user("000000000000", "ci"),
            session_policy: Some("{}".into()),
            source_ip: Some(Ipv4Addr::LOCALHOST.into()),
            private: true,
            region: None,
        },
        platforms: vec!["linux/amd64".into()],
        everywhere: true,
        waiting: vec![WarmingImage {
            repository: name("hub/a"),
            reference: Reference::Tag(tag("v1")),
            held_bytes: 300,
            failures: 1,
            not_before: START,
        }],
        held_images: 2,
        held_bytes: 300,
        failed: vec![FailedImage {
            repository: name("hub/b"),
            reference: Reference::Digest(blob(1)),
            reason: "r".into(),
        }],
        end: Some(WarmingEnd::Cancelled),
    }
}

/// Returns the remaining operations of level 5, except those in [`replication_ops`].
pub(crate) fn push_ops() -> Vec<Op> {
    let (repository, digest) = (|| name("a"), blob(1));
    vec![
        Op::DeleteDocument { id: DocumentId::of::<User>("ci"), expect_revision: 300 },
        Op::PutRepositoryPolicy { name: repository(), policy: Some("{}".into()) },
        Op::PutLifecyclePolicy { name: repository(), policy: None },
        Op::RunLifecycle(Box::new(LifecycleRun {
            repository: repository(),
            incarnation: 1,
            policy: policy_hash("{}"),
            images: vec![DueImage { digest, hash: *blake3::hash(b"v1\n").as_bytes(), archive: true }],
        })),
        Op::ArchiveImage { repository: repository(), digest, archived: true },
        Op::CreateRepositoryOnPush { name: repository() },
        Op::PushBlob(Box::new(PushBlob {
            repository: repository(),
            incarnation: 1,
            digest,
            size: ByteLen(300),
            home: "local".into(),
            copies: vec![NodeId(1)],
            from: Some(name("b")),
        })),
        Op::PushImage(Box::new(PushImage {
            repository: repository(),
            incarnation: 1,
            tag: Some(tag("v1")),
            digest,
            media_type: MediaType(MediaType::OCI_INDEX.into()),
            len: ByteLen(2),
            bytes: Some(Bytes::from_static(b"{}")),
        })),
        Op::RecordEvents(vec![image_pushed()]),
        Op::DeliverEvents { rule: "ops".into(), below: 300 },
        Op::RecordKeyUses(vec![("AKIA1".into(), key_use())]),
        Op::UnlinkBlobs { links: vec![(repository(), digest)], older_than: Duration::from_secs(300) },
    ]
}

pub(crate) fn backfill() -> Backfill {
    Backfill {
        number: 300,
        region: "far".into(),
        status: BackfillStatus::Stopped,
        started_at: START,
        ended_at: Some(START),
        position: Some((name("a"), Some(blob(1)))),
        total: 1,
        completed: 2,
        failed: 3,
        failures: [ReplicationFailure::CopyFailed].into(),
    }
}

/// Returns the operations for replication to other regions, followed by `Promote`.
pub(crate) fn replication_ops() -> Vec<Op> {
    let image = WaitingImage { wanted_at: START, repository: name("a"), digest: blob(1) };
    let outcome = ReplicationOutcome::Failed(ReplicationFailure::CopyFailed);
    vec![
        Op::RecordReplication(vec![ReplicationReport { region: "far".into(), image, incarnation: 300, outcome }]),
        Op::StartBackfill { region: "far".into() },
        Op::StopBackfill { number: 300 },
        Op::ExtendBackfill(Box::new(BackfillPage {
            number: 300,
            images: vec![(name("a"), blob(1))],
            position: Some((name("a"), None)),
        })),
        Op::Promote(Box::new(promotion(2, 300))),
    ]
}

pub(crate) fn deleted_image() -> DeletedImage {
    let image = ImageRecord {
        digest: blob(1),
        media_type: MediaType(MediaType::OCI_MANIFEST.into()),
        artifact_type: None,
        size: ByteLen(300),
        pushed_at: START,
        last_pulled_at: None,
        subject: None,
        provenance: Provenance::Pushed,
    };
    DeletedImage { image, tags: vec![tag("v1")], deleted_at: START }
}

pub(crate) fn restore_image() -> Op {
    Op::RestoreImage { repository: name("a"), digest: blob(1), tag: Some(tag("v1")) }
}

pub(crate) fn replicate_listed() -> Op {
    let list = WaitingImage { wanted_at: START, repository: name("a"), digest: blob(1) };
    let (region, images) = ("far".into(), vec![blob(2)]);
    Op::ReplicateListed(Box::new(ListedImages { region, list, incarnation: 300, images }))
}

pub(crate) fn delete_tag() -> Op {
    Op::DeleteTag { repository: name("a"), tag: tag("v1") }
}

pub(crate) fn referrer_list() -> ReferrerList {
    ReferrerList { rule_version: 300, listed_at: START, digest: blob(2), index: Bytes::from_static(b"{}") }
}

pub(crate) fn record_referrers() -> Op {
    let ReferrerList { rule_version, listed_at, digest, index } = referrer_list();
    let (repository, subject, len, index) = (name("a"), blob(1), ByteLen(2), Some(index));
    Op::RecordReferrers(Box::new(RecordReferrers { repository, subject, rule_version, listed_at, digest, len, index }))
}

pub(crate) fn import() -> ImportImage {
    ImportImage {
        repository: name("hub/a"),
        expect_incarnation: Some(1),
        origin: Origin { rule: prefix("hub"), name: name("a") },
        expect_rule_version: 2,
        tag: Some(TagUpdate { tag: tag("latest"), expect_version: 3 }),
        digest: blob(1),
        media_type: MediaType(MediaType::OCI_INDEX.into()),
        len: ByteLen(2),
        bytes: Some(Bytes::from_static(b"{}")),
    }
}

pub(crate) fn entry() -> CommandBatch {
    let command = |seq, op| Command {
        id: OpId { node: NodeId(1), boot: BootId(2), seq },
        acked_below: 3,
        by: PrincipalArn::root("000000000000"),
        idempotency: Some(IdempotencyKey { invocation: "i".into(), operation: "o".into(), body: [1; 32] }),
        op,
    };
    let last = Op::RecordUse(UsageReport { validated: vec![], pulled: vec![(name("hub/a"), blob(1), START)] });
    CommandBatch { at: START, commands: vec![command(4, Op::ImportImage(Box::new(import()))), command(5, last)] }
}

pub(crate) fn member_on_ring(id: u64) -> RingNode {
    RingNode { id: NodeId(id), region: "local".into(), zone: "a".into(), weight: 300, dr: true }
}

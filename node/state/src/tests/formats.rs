//! Checks the stored formats against `fixtures.txt`, because data written by earlier releases must stay readable
//! forever.
//!
//! If a test here fails, do not change the fixture. Give the record a new version and a migration instead.

mod arrivals;
mod buckets;
mod comparisons;
mod gates;
mod image_uses;
mod keys;
mod migrations;
mod remote_deletions;
mod remotes;
mod samples;
mod scans;
mod signature_fetches;
mod signing;
mod signing_profiles;
mod usage;

use std::{collections::BTreeMap, fmt::Debug, time::Duration};

use bytes::Bytes;
use flotilla_base::{BootId, ByteLen, LogIndex, NodeId, OpId, Timestamp, codec, store::Table};
use flotilla_oci::MediaType;
use flotilla_registry::{
    Glob, Member, NodeRecord, NodeState, Refusal, ReplicationFailure, Repository, RepositoryCreation, Settings,
    cache_rule::CacheRuleOptions,
    document::{
        CacheRulePrefetch, Document, DocumentId, PrefetchMode, Replication, ReplicationAuthor, Requester, Role,
    },
    event::{CopyState, Event, EventKind, PullThroughFailure},
    image::{ImageId, ImageRecord, Provenance},
    replica::Removal,
    repository::{Encryption, EncryptionKind, Mutability, RepositorySettings},
};
use serde::{Serialize, de::DeserializeOwned};

use self::{
    arrivals::{arrival_records, receive_image},
    buckets::{bucket_records, change_object},
    comparisons::{comparison_ops, comparison_records},
    gates::{gate_ops, gate_records},
    image_uses::{mark_ops, mark_records},
    keys::{count_pulls, key_records},
    migrations::{migration_ops, migration_records},
    remote_deletions::{finish_remote_deletions, remote_deletion_records},
    remotes::remote_documents,
    samples::*,
    scans::{scan_ops, scan_records},
    signature_fetches::{keep_signatures, signature_fetch_records},
    signing::{renew_signatures, replace_signatures, signing_ops, signing_records},
    signing_profiles::signing_profile_records,
    usage::usage_records,
};
use crate::{
    ArchiveRecord, BlobRecord, ClusterNode, CommandBatch, DesiredVoters, EventRange, JoinRequest, JoinToken,
    LinkRecord, ManifestRecord, Meta, Op, Outcome, Placement, ReplicationRecord, ReplicationState, Reply, StateHash,
    TABLES, TagRecord, Traffic, WaitingImage,
    command::COMMAND_VERSION,
    format::*,
    meta::Counters,
    records::{ProposerSession, StagedPart, StoredOutcome},
    tests::support::*,
};

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn unhex(text: &str) -> Vec<u8> {
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap()).collect()
}

/// Collects the current encoding of each named record, and checks that the stored fixture of that name decodes to the
/// same record.
struct Fixtures {
    stored: BTreeMap<&'static str, &'static str>,
    written: Vec<(&'static str, String)>,
}

impl Fixtures {
    fn record<T: Serialize + DeserializeOwned + PartialEq + Debug>(&mut self, name: &'static str, record: &T) {
        self.written.push((name, hex(&encode_row(record))));
        if let Some(stored) = self.stored.get(name) {
            let read: T = decode_row(Table(255), &unhex(stored)).unwrap();
            assert_eq!(read, *record, "{name}");
        }
    }
}

impl Fixtures {
    /// Adds the encoding of `op`, and checks that it round-trips. All operations are listed under the name `op`.
    fn operation(&mut self, op: &Op) {
        let encoded = hex(&encode_row(op));
        self.written.push(("op", encoded.clone()));
        let read: Op = decode_row(Table(255), &unhex(&encoded)).unwrap();
        assert_eq!(read, *op);
    }
}

#[test]
fn record_encodings_match_the_stored_fixtures() {
    let lines = include_str!("fixtures.txt").lines();
    // Operation fixtures have no individual names. They are checked only by the comparison of the whole file at the
    // end.
    let stored = lines.filter_map(|line| line.split_once(' ')).filter(|(name, _)| *name != "op").collect();
    let mut fixtures = Fixtures { stored, written: Vec::new() };
    let at = |minutes: u64| Timestamp(START.0 + minutes * MINUTE);
    let settings = RepositorySettings {
        mutability: Mutability::ImmutableExcept(vec![Glob("latest*".into())]),
        scan_on_push: true,
        encryption: Encryption { kind: EncryptionKind::Kms, kms_key: Some("key".into()) },
        resource_tags: [("team".into(), "a".into())].into(),
        policy: Some("{}".into()),
        lifecycle: None,
    };
    let repository = Repository {
        name: name("hub/library/nginx"),
        created_at: START,
        incarnation: 300,
        cached_by: Some(prefix("hub")),
        settings: settings.clone(),
    };
    fixtures.record("applied", &LogIndex(70_000));
    fixtures.record("hash", &StateHash([(1, [7; 32]), (9, [8; 32])].into()));
    fixtures.record(
        "meta",
        &Meta {
            cluster: Some(flotilla_base::ClusterId(7)),
            cluster_epoch: flotilla_base::Epoch(1),
            ring_epoch: 2,
            level: 1,
            time: START,
            last_incarnation: 3,
            last_tag_version: 4,
            last_rule_version: 5,
        },
    );
    fixtures.record("counters", &Counters { rules: 1, templates: 2, repositories: 3, idempotency: 4 });
    fixtures.record(
        "settings",
        &Settings {
            account_id: "000000000000".into(),
            home_region: "us-east-1".into(),
            repository_creation: RepositoryCreation::TemplateRequired,
            account_settings: [("BLOB_MOUNTING".into(), "ENABLED".into())].into(),
        },
    );
    let mut rule = rule("hub");
    rule.upstream_prefix = Some(name("library"));
    rule.revalidate_after = Some(Duration::from_millis(1_500));
    rule.version = 9;
    fixtures.record("cache-rule", &rule);
    fixtures.record("template", &template("ROOT", settings));
    fixtures.record("repository", &repository);
    fixtures.record("tag", &TagRecord { digest: blob(1), version: 300, moved_at: START, validated_at: at(1) });
    let wide = flotilla_oci::Digest::from_hash(flotilla_oci::Algorithm::Sha512, &[9; 64]).unwrap();
    fixtures.record(
        "image",
        &ImageRecord {
            digest: wide,
            media_type: MediaType(MediaType::OCI_MANIFEST.into()),
            artifact_type: Some(MediaType("a/b".into())),
            size: ByteLen(5_000_000_000),
            pushed_at: START,
            last_pulled_at: Some(at(2)),
            subject: Some(blob(2)),
            provenance: Provenance::Pushed,
        },
    );
    fixtures.record(
        "manifest",
        &ManifestRecord { media_type: MediaType(MediaType::DOCKER_LIST.into()), len: ByteLen(1234), references: 2 },
    );
    fixtures.record("staged-part", &StagedPart { arrived_at: START, bytes: Bytes::from_static(b"{}") });
    fixtures.record(
        "blob",
        &BlobRecord {
            size: Some(ByteLen(1)),
            links: 2,
            cached_references: 3,
            pushed_references: 4,
            homes: vec!["local".into()],
            unreferenced_since: Some(START),
            condemned: true,
            placement: Placement::Copies(vec![NodeId(1), NodeId(u64::MAX)]),
        },
    );
    fixtures.record("link", &LinkRecord { size: ByteLen(1), linked_at: START });
    fixtures.record("access-key", &access_key());
    fixtures.record("rule-options", &(prefix("hub"), CacheRuleOptions { mirror: true, ..CacheRuleOptions::default() }));
    fixtures.record("secret", &secret("ecr-pullthroughcache/a"));
    fixtures.record("robot", &robot("ci"));
    fixtures.record("node", &NodeRecord { max_level: 1, ..node(1) });
    fixtures.record("process", &ProposerSession { boot: BootId(2), floor: 3, kept: 4, last_at: START });
    fixtures.record::<Reply>("reply-refused", &Err(Refusal::PartsMissing(blob(3))));
    fixtures.record::<Reply>("reply", &Ok(Outcome::Repository(Box::new(repository))));
    fixtures.record("kept-outcome", &StoredOutcome { at: START, outcome: Outcome::Done });

    // The records of membership.
    fixtures.record("node-lost", &NodeRecord { max_level: 3, state: NodeState::Lost, ..node(2) });
    fixtures.record("member", &Member { maintenance_until: Some(at(3)), placed: 300, ..member(2) });
    fixtures.record("authority", &authority(300));
    fixtures.record("join-token", &JoinToken { name: Some("n2".into()), approve: true, ..join_token(1) });
    fixtures.record("join-request", &JoinRequest { max_level: 3, ..join_request(2) });
    fixtures.record("ring", &vec![member_on_ring(1), member_on_ring(300)]);
    fixtures.record("voters", &DesiredVoters { version: 300, set: [NodeId(1), NodeId(u64::MAX)].into() });
    fixtures.record("blob-root", &[7u8; 32]);
    fixtures.record("deletions", &300u64);
    let joined = ClusterNode { record: NodeRecord { max_level: 3, ..node(2) }, member: Some(member(2)) };
    fixtures.record::<Reply>("reply-joined", &Ok(Outcome::Joined(Box::new(joined))));
    fixtures.record::<Reply>("reply-blobs", &Ok(Outcome::Blobs(vec![blob(1)])));
    for (name, refusal) in [
        (
            "refused-transition",
            Refusal::NodeTransition { node: NodeId(1), from: NodeState::Lost, to: NodeState::Active },
        ),
        ("refused-last", Refusal::RootDiffers(blob(1))),
    ] {
        fixtures.record::<Reply>(name, &Err(refusal));
    }

    let entry = entry();
    fixtures.written.push(("entry", hex(&entry.encode().unwrap())));
    if let Some(stored) = fixtures.stored.get("entry") {
        let read: CommandBatch = codec::decode_version(COMMAND_VERSION, crate::COMMAND_LIMIT, &unhex(stored)).unwrap();
        assert_eq!(read, entry);
    }
    let document = document_record(document_ops().remove(0));
    fixtures.record("document", &document);
    let failure = PullThroughFailure { code: "UpstreamUnavailable".into(), reason: "timeout".into() };
    for (name, what) in [
        ("event-image", image_pushed()),
        (
            "event-pull",
            EventKind::PullThrough {
                rule: prefix("hub"),
                upstream: "registry-1.docker.io".into(),
                repository: name("hub/a"),
                tag: Some(tag("latest")),
                digest: None,
                failure: Some(failure),
            },
        ),
        (
            "event-archive",
            EventKind::StorageClass {
                repository: name("a"),
                digest: blob(1),
                archived: true,
                media_type: MediaType(MediaType::OCI_MANIFEST.into()),
                artifact_type: None,
            },
        ),
        ("event-block", EventKind::Block { what: "a".into(), reason: "b".into(), lifted: true }),
    ] {
        fixtures.record(name, &Event { at: START, what });
    }
    fixtures.record("event-range", &EventRange { first: 1, next: 300 });
    fixtures.record("key-use", &key_use());
    fixtures.record("archive", &ArchiveRecord { archived: true, archived_at: Some(START), activated_at: None });
    fixtures.record::<Reply>("reply-document", &Ok(Outcome::Document(Box::new(document))));
    fixtures.record::<Reply>("reply-pushed", &Ok(Outcome::Pushed { tag_version: 300, known: true }));
    fixtures.record::<Reply>("refused-early", &Err(Refusal::TooEarly));
    replication_records(&mut fixtures);
    fixtures.record("promotion", &promotion(2, 300));
    fixtures.record("deleted-image", &deleted_image());
    fixtures.record("referrer-list", &referrer_list());
    let pulled = [("linux/arm64".to_owned(), START)].into();
    let prefetch = Document::from(CacheRulePrefetch { prefix: prefix("hub"), mode: PrefetchMode::All, pulled });
    fixtures.record("prefetch", &prefetch);
    assert_eq!(Op::PutDocument { expect_revision: 0, document: Box::new(prefetch) }.properties().level, 6);
    let what = EventKind::BlobIntegrity {
        state: CopyState::Unrecoverable,
        digest: blob(1),
        node: "n2".into(),
        repository: Some(name("a")),
        images: vec!["a:v1".into()],
    };
    fixtures.record("event-integrity", &Event { at: START, what: what.clone() });
    assert_eq!(Op::RecordEvents(vec![image_pushed(), what]).properties().level, 7);
    for op in cluster_ops().iter().chain(&[import_new_tag()]).chain(&document_ops()).chain(&push_ops()) {
        fixtures.operation(op);
    }
    for op in replication_ops().iter().chain(&[restore_image(), replicate_listed(), delete_tag(), record_referrers()]) {
        fixtures.operation(op);
    }
    scan_records(&mut fixtures);
    key_records(&mut fixtures);
    fixtures.record("used-token", &[7u8; 32]);
    fixtures.record("used-token-count", &300u64);
    fixtures.record("traffic", &TRAFFIC_SAMPLE);
    console_ops().iter().for_each(|op| fixtures.operation(op));
    gate_records(&mut fixtures);
    bucket_records(&mut fixtures);
    fixtures.record("robot-pushes", &vec![Glob("a/*".into())]);
    robot_ops().iter().for_each(|op| fixtures.operation(op));
    mark_records(&mut fixtures);
    usage_records(&mut fixtures);
    remote_documents(&mut fixtures);
    arrival_records(&mut fixtures);
    migration_records(&mut fixtures);
    remote_deletion_records(&mut fixtures);
    signing_profile_records(&mut fixtures);
    signing_records(&mut fixtures);
    signature_fetch_records(&mut fixtures);
    comparison_records(&mut fixtures);
    fixtures.operation(&shrink_repository());
    fixtures.operation(&swap_lifecycle());
    for op in [level_23_ops(), level_24_ops()].concat() {
        fixtures.operation(&op);
    }
    fixtures.record("last-tag", &crate::DeletionCause::LastTag);
    fixtures.record(
        "supplier",
        &flotilla_registry::cache_rule::Supplier::of(&crate::tests::support::rule("a"), &name("a/b/c")).unwrap(),
    );
    fixtures
        .record("tag-origins", &vec![crate::arrivals::TagOrigin { arrival: None, remote_source: Some("a".into()) }]);
    fixtures.operation(&receive_with_source());
    fixtures.operation(&Op::PlacedWithoutSpareCopies { node: NodeId(2), epoch: 3 });
    fixtures.operation(&renew_signatures());
    let proofs = flotilla_registry::Encrypted { key_id: 1, bytes: vec![2] };
    let retired = flotilla_registry::document::RetiredKeys { proofs };
    fixtures.record("retired-keys", &Document::from(retired));
    fixtures.operation(&replace_signatures());
    let text: String = fixtures.written.iter().map(|(name, hex)| format!("{name} {hex}\n")).collect();
    assert_eq!(include_str!("fixtures.txt"), text, "the encodings differ from the fixtures, and are now:\n{text}");
}

fn level_23_ops() -> Vec<Op> {
    let principal = flotilla_registry::access::PrincipalArn("p".into());
    let by = Requester { principal, session_policy: None, source_ip: None, private: true, region: None };
    let images = vec![ImageId { digest: None, tag: None }];
    vec![
        Op::DeleteImagesOfIncarnation { name: name("a"), incarnation: 2, images },
        Op::DeleteIncarnation { name: name("a"), incarnation: 2 },
        Op::PutReplication { rules: Replication::default(), author: Box::new(ReplicationAuthor { by }) },
    ]
}

fn level_24_ops() -> Vec<Op> {
    let removal = Removal { deleted_at: Timestamp(2), is_expiry: false, is_by_last_tag: true };
    vec![
        Op::FollowImageDeletion { repository: name("a"), digest: blob(7), account: "1".into(), removal },
        Op::FollowTagDeletion { repository: name("a"), tag: tag("v"), account: "1".into(), removal },
    ]
}

fn receive_with_source() -> Op {
    let Op::ReceiveImageWithHistory { push, arrival, history } = comparison_ops().remove(0) else { unreachable!() };
    Op::ReceiveImageWithSource { push, arrival, history, tag_source: "a".into() }
}

fn swap_lifecycle() -> Op {
    Op::SwapLifecyclePolicy { name: name("a"), is_template: true, expected: Some([7; 32]), policy: Some("b".into()) }
}

fn shrink_repository() -> Op {
    Op::ShrinkRepository { name: name("a"), incarnation: 2 }
}

fn replication_records(fixtures: &mut Fixtures) {
    let record = ReplicationRecord {
        state: ReplicationState::Failed(ReplicationFailure::CopyFailed),
        wanted_at: START,
        attempts: 300,
        retry_at: START,
        backfill: Some(300),
    };
    fixtures.record("replication", &record);
    fixtures.record("backfill", &backfill());
    fixtures.record("backfill-result", &Some(ReplicationFailure::LayersMissing));
    let what = EventKind::Replication {
        repository: name("a"),
        digest: blob(1),
        tag: Some(tag("v1")),
        region: "far".into(),
        failure: Some(ReplicationFailure::StorageFull),
    };
    fixtures.record("event-replication", &Event { at: START, what });
    fixtures.record::<Reply>("reply-backfill", &Ok(Outcome::Backfill(Box::new(backfill()))));
    fixtures.record::<Reply>("refused-backfill", &Err(Refusal::BackfillOver));
}

const TRAFFIC_SAMPLE: Traffic = Traffic { pulls: 1, hits: 2, misses: 3, served_bytes: 4, upstream_bytes: 300 };

/// Returns the operations that level 10 added.
fn console_ops() -> Vec<Op> {
    let use_token = Op::UseToken { id: 7, expires_at: Timestamp(300), owner: "a".into() };
    vec![use_token, Op::CountTraffic(vec![(5, TRAFFIC_SAMPLE)])]
}

fn robot_ops() -> Vec<Op> {
    let key = || Box::new(access_key());
    vec![
        Op::CreatePushingRobot { robot: Box::new(robot("ci")), key: key(), pushes: vec![Glob("a/*".into())] },
        Op::RenewRobot { name: "ci".into(), key: key(), expires_at: START },
    ]
}

/// The log stores an operation by its variant index, so the order of the variants must never change.
#[test]
fn operations_keep_their_numbers() {
    let later = vec![import_new_tag(), document_ops().remove(0)];
    let last = vec![restore_image(), replicate_listed(), delete_tag(), record_referrers()];
    let newest = [scan_ops(), vec![count_pulls()], console_ops(), gate_ops(), vec![change_object()]].concat();
    let ops = [first_ops(), cluster_ops(), later, push_ops(), replication_ops(), last, newest, robot_ops()].concat();
    let ops = [ops, mark_ops()].concat();
    let ops = [ops, vec![receive_image()]].concat();
    let ops = [ops, migration_ops()].concat();
    let ops = [ops, vec![finish_remote_deletions()]].concat();
    let ops = [ops, signing_ops(), vec![keep_signatures()], comparison_ops(), vec![shrink_repository()]].concat();
    let ops = [ops, vec![swap_lifecycle()], level_23_ops(), level_24_ops(), vec![receive_with_source()]].concat();
    for (number, op) in ops.iter().enumerate() {
        assert_eq!(usize::from(encode_row(op)[1]), number, "{op:?}");
        let level = match number {
            0..70 => 5,
            70..72 => 6,
            72..78 => 8,
            78 => 9,
            79..81 => 10,
            81..84 => 12,
            84 => 13,
            85..90 => 14,
            90..94 => 15,
            94..97 => 16,
            97..99 => 20,
            99 => 21,
            100 => 22,
            101..104 => 23,
            104..106 => 24,
            _ => 31,
        };
        assert_eq!(op.properties().level, level, "{op:?}");
    }
}

#[test]
fn key_encodings_are_unchanged() {
    let (repo, d) = (name("a/b"), blob(0xdd));
    let digest = format!("01{}", "dd".repeat(32));
    for (key, expected) in [
        (tag_key(&repo, &tag("v1")), "612f62007631".to_owned()),
        (digest_key(&repo, &d), format!("612f6200{digest}")),
        (digest_tag_key(&repo, &d, &tag("v1")), format!("612f6200{digest}007631")),
        (digest_pair_key(&repo, &d, &d), format!("612f6200{digest}00{digest}")),
        (replication_key(&repo, &d, "far"), format!("612f6200{digest}00666172")),
        (
            waiting_key("far", &WaitingImage { wanted_at: Timestamp(1), repository: repo.clone(), digest: d }),
            format!("666172000000000000000001612f6200{digest}"),
        ),
        (deletion_key(Timestamp(1), &repo, &d), format!("0000000000000001612f6200{digest}")),
        (image_scan_key(&d, &repo), format!("{digest}00612f62")),
        (scan_queue_key(crate::ScanPriority::Background(2), &d), format!("010000000000000002{digest}")),
        (former_counts_key(&d), "01dddd".to_owned()),
        (blob_host_key(&d, "a.b"), format!("{digest}612e62")),
        (part_key(&d, 258), format!("{digest}0102")),
        (deletions_key(&repo, &tag("v1")), "e64c".to_owned()),
        (document_key(&DocumentId::of::<Role>("r")), "0172".to_owned()),
        (node_key(NodeId(1)), "0000000000000001".to_owned()),
        (number_key(258), "0000000000000102".to_owned()),
        (
            reply_key(OpId { node: NodeId(1), boot: BootId(2), seq: 3 }),
            "000000000000000100000000000000020000000000000003".to_owned(),
        ),
        (used_token_key(Timestamp(1), 2), format!("0000000000000001{:032x}", 2)),
        (time_key(Timestamp(1), &[0xee; 32]), format!("0000000000000001{}", "ee".repeat(32))),
    ] {
        assert_eq!(hex(&key), expected);
    }
    assert_eq!(encode_verbatim(b"{}"), [&[1], &b"{}"[..]].concat());
}

#[test]
fn tables_are_numbered_without_gaps() {
    let numbers: Vec<u8> = TABLES.iter().map(|table| table.0).collect();
    assert_eq!(numbers, (0..92).collect::<Vec<u8>>());
}

#[test]
fn a_row_of_an_unknown_version_is_an_error() {
    let row = [&[2], &encode_row(&LogIndex(1))[1..]].concat();
    assert!(decode_row::<LogIndex>(BOOKKEEPING, &row).is_err());
    assert!(decode_verbatim(MANIFEST_BYTES, &Bytes::from_static(&[2, 0])).is_err());
    assert!(decode_verbatim(MANIFEST_BYTES, &Bytes::new()).is_err());
}

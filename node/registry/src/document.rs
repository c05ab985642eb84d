//! Documents: small configuration records, such as users and policies, that are always read and replaced as a whole.
//!
//! A change names the revision that it is based on, and the state machine refuses it if the document has changed since.
//! The state machine does not validate the content; the node that proposes the change does.

mod backups;
mod bucket;
mod content;
mod gate;
mod http_authority;
mod identity;
mod lifecycle_preview;
mod matching;
mod migration;
mod prefetch;
mod recovery;
mod registry_wide;
mod remote;
mod replication_filters;
mod requester;
mod retired_keys;
mod secret_policy;
mod signing_profile;
mod stack;
mod vex;
mod warming;

use std::{collections::BTreeMap, fmt, sync::Arc};

use flotilla_base::Timestamp;
use serde::{Deserialize, Serialize};

pub use self::{
    backups::{BackupHistory, BackupSchedule, BackupTurn, FailedBackup, GoodBackup},
    bucket::BucketUse,
    content::{Block, CacheRuleContent, OnUpstreamMissing, Quotas},
    gate::{Acceptance, FindingsCondition, Gate, GateCondition, ScanGate, SignatureCondition, TrustedSigner},
    http_authority::{HTTP_AUTHORITY_PURPOSE, HttpAuthority, NextHttpAuthority},
    identity::{IdentityPolicies, ManagedPolicy, PolicyVersion, Role, User},
    lifecycle_preview::LifecyclePreview,
    migration::{GlobFilter, Migration, MigrationRun, MigrationSettings, RunCounts, RunMode, RunNote, RunNoteKind},
    prefetch::{CacheRulePrefetch, PrefetchMode},
    recovery::Recovery,
    registry_wide::{
        Destination, PullTimeExclusion, RegistryPolicy, Replication, ReplicationRule, ScanFrequency, ScanRule,
        ScanType, Scanning, Signing, SigningRule,
    },
    remote::{Login, Remote, ReplicationAuthor},
    replication_filters::{ReplicationFilter, TagFilter},
    requester::Requester,
    retired_keys::{RETIRED_KEYS_PURPOSE, RetiredKeys},
    secret_policy::SecretPolicy,
    signing_profile::{ProfileStatus, Revocation, SIGNING_KEY_PURPOSE, SigningProfile, Validity},
    stack::{Stack, StackResource},
    vex::{Vex, VexImage, VexStatement},
    warming::{FailedImage, Warming, WarmingEnd, WarmingImage},
};
use crate::{
    ByteLimit, Encrypted,
    event::{ApiDestination, BusRule, CONNECTION_PURPOSE, Connection, EventRule, WEBHOOK_PURPOSE},
    kms::{KEY_PURPOSE, KeyAlias, KmsKey, PrivateKeys},
};

/// Maximum size of a document. It must fit into one log entry, together with the requesting principal.
pub const MAX_BYTES: usize = 56 << 10;

/// A small configuration record, such as a user or a policy. Add new variants only at the end, because a stored
/// document identifies its variant by position.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Document {
    User(User),
    Role(Role),
    ManagedPolicy(ManagedPolicy),
    RegistryPolicy(RegistryPolicy),
    Replication(Replication),
    Scanning(Scanning),
    Signing(Signing),
    PullTimeExclusion(PullTimeExclusion),
    EventRule(EventRule),
    CacheRuleContent(CacheRuleContent),
    Block(Block),
    Quotas(Quotas),
    Stack(Stack),
    LifecyclePreview(LifecyclePreview),
    SecretPolicy(SecretPolicy),
    Warming(Warming),
    Recovery(Recovery),
    HttpAuthority(HttpAuthority),
    CacheRulePrefetch(CacheRulePrefetch),
    ScanGate(ScanGate),
    BusRule(BusRule),
    ApiDestination(ApiDestination),
    Connection(Connection),
    KmsKey(KmsKey),
    KeyAlias(KeyAlias),
    Gate(Gate),
    Vex(Vex),
    BucketUse(BucketUse),
    BackupHistory(BackupHistory),
    NextHttpAuthority(NextHttpAuthority),
    ByteLimit(ByteLimit),
    Remote(Remote),
    ReplicationAuthor(ReplicationAuthor),
    Migration(Migration),
    SigningProfile(SigningProfile),
    RetiredKeys(RetiredKeys),
}

/// The kind of a document. Its number is the first byte of the document's key, so variants may only be appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[repr(u8)]
pub enum Family {
    User,
    Role,
    ManagedPolicy,
    RegistryPolicy,
    Replication,
    Scanning,
    Signing,
    PullTimeExclusion,
    EventRule,
    CacheRuleContent,
    Block,
    Quotas,
    Stack,
    LifecyclePreview,
    SecretPolicy,
    Warming,
    Recovery,
    HttpAuthority,
    CacheRulePrefetch,
    ScanGate,
    BusRule,
    ApiDestination,
    Connection,
    KmsKey,
    KeyAlias,
    Gate,
    Vex,
    BucketUse,
    BackupHistory,
    NextHttpAuthority,
    ByteLimit,
    Remote,
    ReplicationAuthor,
    Migration,
    SigningProfile,
    RetiredKeys,
}

/// Identifies a document by its kind (family) and name. The name is empty if there is only one document of that kind.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DocumentId {
    pub family: Family,
    pub name: String,
}

/// A stored document with its revision and timestamps.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DocumentRecord {
    /// Changes with every write, except one of a migration's progress. A value is never reused, so a deleted and
    /// recreated document cannot be mistaken for its predecessor.
    pub revision: u64,
    pub created_at: Timestamp,
    pub changed_at: Timestamp,
    pub document: Document,
}

/// A type that is stored as one kind (family) of [`Document`].
pub trait DocumentType: Sized {
    const FAMILY: Family;

    fn name(&self) -> &str;
    fn of(document: &Document) -> Option<&Self>;
}

macro_rules! filed {
    ($($type:ident => $name:expr,)*) => { $(
        impl DocumentType for $type {
            const FAMILY: Family = Family::$type;

            fn name(&self) -> &str {
                let name: fn(&$type) -> &str = $name;
                name(self)
            }

            fn of(document: &Document) -> Option<&Self> {
                if let Document::$type(held) = document { Some(held) } else { None }
            }
        }

        impl From<$type> for Document {
            fn from(held: $type) -> Self {
                Self::$type(held)
            }
        }
    )* };
}

filed! {
    User => |user| &user.name,
    Role => |role| &role.name,
    ManagedPolicy => |policy| &policy.name,
    RegistryPolicy => |_| "",
    Replication => |_| "",
    Scanning => |_| "",
    Signing => |_| "",
    PullTimeExclusion => |exclusion| &exclusion.principal.0,
    EventRule => |rule| &rule.name,
    CacheRuleContent => |content| content.prefix.as_str(),
    Block => |block| &block.what,
    Quotas => |_| "",
    Stack => |stack| &stack.part,
    LifecyclePreview => |preview| preview.repository.as_str(),
    SecretPolicy => |policy| &policy.secret,
    Warming => |warming| &warming.id,
    Recovery => |_| "",
    HttpAuthority => |_| "",
    CacheRulePrefetch => |prefetch| prefetch.prefix.as_str(),
    ScanGate => |gate| gate.repository.as_str(),
    BusRule => |rule| &rule.name,
    ApiDestination => |destination| &destination.name,
    Connection => |connection| &connection.name,
    KmsKey => |key| &key.name,
    KeyAlias => |alias| &alias.name,
    Gate => |gate| &gate.scope,
    Vex => |vex| &vex.name,
    BucketUse => |_| "",
    BackupHistory => |_| "",
    NextHttpAuthority => |_| "",
    ByteLimit => |limit| limit.prefix.as_str(),
    Remote => |remote| &remote.name,
    ReplicationAuthor => |_| "",
    Migration => |migration| &migration.id,
    SigningProfile => |profile| &profile.name,
    RetiredKeys => |_| "",
}

impl Document {
    pub fn id(&self) -> DocumentId {
        fn id<T: DocumentType>(held: &T) -> DocumentId {
            DocumentId { family: T::FAMILY, name: held.name().to_owned() }
        }
        match self {
            Self::User(held) => id(held),
            Self::Role(held) => id(held),
            Self::ManagedPolicy(held) => id(held),
            Self::RegistryPolicy(held) => id(held),
            Self::Replication(held) => id(held),
            Self::Scanning(held) => id(held),
            Self::Signing(held) => id(held),
            Self::PullTimeExclusion(held) => id(held),
            Self::EventRule(held) => id(held),
            Self::CacheRuleContent(held) => id(held),
            Self::Block(held) => id(held),
            Self::Quotas(held) => id(held),
            Self::Stack(held) => id(held),
            Self::LifecyclePreview(held) => id(held),
            Self::SecretPolicy(held) => id(held),
            Self::Warming(held) => id(held),
            Self::Recovery(held) => id(held),
            Self::HttpAuthority(held) => id(held),
            Self::CacheRulePrefetch(held) => id(held),
            Self::ScanGate(held) => id(held),
            Self::BusRule(held) => id(held),
            Self::ApiDestination(held) => id(held),
            Self::Connection(held) => id(held),
            Self::KmsKey(held) => id(held),
            Self::KeyAlias(held) => id(held),
            Self::Gate(held) => id(held),
            Self::Vex(held) => id(held),
            Self::BucketUse(held) => id(held),
            Self::BackupHistory(held) => id(held),
            Self::NextHttpAuthority(held) => id(held),
            Self::ByteLimit(held) => id(held),
            Self::Remote(held) => id(held),
            Self::ReplicationAuthor(held) => id(held),
            Self::Migration(held) => id(held),
            Self::SigningProfile(held) => id(held),
            Self::RetiredKeys(held) => id(held),
        }
    }

    /// Returns the document's encrypted value, if it has one, with the label that is needed to decrypt it.
    pub fn encrypted_mut(&mut self) -> Option<(&'static str, &mut Encrypted)> {
        match self {
            Self::EventRule(rule) => rule.secret.as_mut().map(|secret| (WEBHOOK_PURPOSE, secret)),
            Self::HttpAuthority(authority) | Self::NextHttpAuthority(NextHttpAuthority { authority }) => {
                Some((HTTP_AUTHORITY_PURPOSE, &mut authority.key))
            }
            Self::Connection(connection) => Some((CONNECTION_PURPOSE, &mut connection.header_value)),
            Self::KmsKey(KmsKey { private_keys: PrivateKeys::Local(keys), .. }) => Some((KEY_PURPOSE, keys)),
            Self::SigningProfile(SigningProfile { status: ProfileStatus::Active(key), .. }) => {
                Some((SIGNING_KEY_PURPOSE, key))
            }
            // A rotation writes `RetiredKeys` anew, which works even if their key was lost.
            _ => None,
        }
    }
}

impl DocumentId {
    pub fn of<T: DocumentType>(name: impl Into<String>) -> Self {
        Self { family: T::FAMILY, name: name.into() }
    }
}

impl fmt::Display for DocumentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.family.noun())?;
        if self.name.is_empty() { Ok(()) } else { write!(f, " '{}'", self.name) }
    }
}

impl Family {
    pub const ALL: [Self; 36] = [
        Self::User,
        Self::Role,
        Self::ManagedPolicy,
        Self::RegistryPolicy,
        Self::Replication,
        Self::Scanning,
        Self::Signing,
        Self::PullTimeExclusion,
        Self::EventRule,
        Self::CacheRuleContent,
        Self::Block,
        Self::Quotas,
        Self::Stack,
        Self::LifecyclePreview,
        Self::SecretPolicy,
        Self::Warming,
        Self::Recovery,
        Self::HttpAuthority,
        Self::CacheRulePrefetch,
        Self::ScanGate,
        Self::BusRule,
        Self::ApiDestination,
        Self::Connection,
        Self::KmsKey,
        Self::KeyAlias,
        Self::Gate,
        Self::Vex,
        Self::BucketUse,
        Self::BackupHistory,
        Self::NextHttpAuthority,
        Self::ByteLimit,
        Self::Remote,
        Self::ReplicationAuthor,
        Self::Migration,
        Self::SigningProfile,
        Self::RetiredKeys,
    ];

    /// Returns the name for a document of this family in error messages.
    pub fn noun(self) -> &'static str {
        match self {
            Self::User => "user",
            Self::Role => "role",
            Self::ManagedPolicy => "policy",
            Self::RegistryPolicy => "registry policy",
            Self::Replication => "replication configuration",
            Self::Scanning => "scanning configuration",
            Self::Signing => "signing configuration",
            Self::PullTimeExclusion => "pull time exclusion",
            Self::EventRule => "event rule",
            Self::CacheRuleContent => "content options of cache rule",
            Self::Block => "block",
            Self::Quotas => "quotas",
            Self::Stack => "stack",
            Self::LifecyclePreview => "lifecycle policy preview",
            Self::SecretPolicy => "policy of secret",
            Self::Warming => "warming job",
            Self::Recovery => "disaster recovery configuration",
            Self::HttpAuthority => "authority for clients",
            Self::CacheRulePrefetch => "prefetch options of cache rule",
            Self::ScanGate | Self::Gate => "scan gate",
            Self::Vex => "VEX document",
            Self::BusRule => "rule",
            Self::ApiDestination => "API destination",
            Self::Connection => "connection",
            Self::KmsKey => "KMS key",
            Self::KeyAlias => "key alias",
            Self::BucketUse => "bucket",
            Self::BackupHistory => "backup history",
            Self::NextHttpAuthority => "next authority for clients",
            Self::ByteLimit => "quota",
            Self::Remote => "remote",
            Self::ReplicationAuthor => "author of the replication configuration",
            Self::Migration => "migration",
            Self::SigningProfile => "signing profile",
            Self::RetiredKeys => "list of retired cluster keys",
        }
    }

    /// Returns the maximum number of documents of this kind. The limits are low for two reasons:
    /// - Creating a document reads all documents of its kind.
    /// - Every node keeps most kinds in memory.
    pub fn limit(self) -> usize {
        match self {
            Self::RegistryPolicy
            | Self::Replication
            | Self::Scanning
            | Self::Signing
            | Self::Quotas
            | Self::Recovery
            | Self::BucketUse
            | Self::BackupHistory
            | Self::NextHttpAuthority
            | Self::ReplicationAuthor
            | Self::RetiredKeys
            | Self::HttpAuthority => 1,
            // Replication rules can name no more destinations.
            Self::Remote => 25,
            Self::PullTimeExclusion
            | Self::EventRule
            | Self::Warming
            | Self::Migration
            | Self::BusRule
            | Self::ApiDestination
            | Self::Vex
            | Self::Connection => 100,
            Self::User
            | Self::Role
            | Self::ManagedPolicy
            | Self::Stack
            | Self::LifecyclePreview
            | Self::SecretPolicy
            | Self::Block
            | Self::ScanGate
            | Self::Gate
            | Self::ByteLimit
            | Self::KmsKey
            | Self::SigningProfile
            | Self::KeyAlias => 1000,
            // Each cache rule can have one document of each of these kinds, so the limit is high.
            Self::CacheRuleContent | Self::CacheRulePrefetch => 10_000,
        }
    }

    /// Returns whether every node keeps all documents of this kind in memory. It does so for the kinds that it needs to
    /// handle requests.
    pub fn is_watched(self) -> bool {
        !matches!(self, Self::Stack | Self::LifecyclePreview | Self::SecretPolicy | Self::Warming | Self::Migration)
    }
}

/// The documents that every node keeps in memory, by id (see [`Family::is_watched`]).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Documents(BTreeMap<DocumentId, Arc<DocumentRecord>>);

impl FromIterator<DocumentRecord> for Documents {
    fn from_iter<I: IntoIterator<Item = DocumentRecord>>(records: I) -> Self {
        Self(records.into_iter().map(|record| (record.document.id(), Arc::new(record))).collect())
    }
}

impl Documents {
    pub fn record(&self, id: &DocumentId) -> Option<&Arc<DocumentRecord>> {
        self.0.get(id)
    }

    pub fn get<T: DocumentType>(&self, name: &str) -> Option<&T> {
        self.0.get(&DocumentId::of::<T>(name)).and_then(|record| T::of(&record.document))
    }

    /// Returns the document of a kind that exists only once, such as the registry policy.
    pub fn only<T: DocumentType>(&self) -> Option<&T> {
        self.get("")
    }

    /// Returns whether the name of a document in `family` begins with `start`.
    pub fn has_name_from(&self, family: Family, start: &str) -> bool {
        let next = self.0.range(DocumentId { family, name: start.to_owned() }..).next();
        next.is_some_and(|(id, _)| id.family == family && id.name.starts_with(start))
    }

    /// Returns the documents of one family, in name order.
    pub fn all<'a, T: DocumentType + 'a>(&'a self) -> impl Iterator<Item = (&'a DocumentRecord, &'a T)> {
        let from = DocumentId { family: T::FAMILY, name: String::new() };
        let family = self.0.range(from..).take_while(|(id, _)| id.family == T::FAMILY);
        family.filter_map(|(_, record)| Some((&**record, T::of(&record.document)?)))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(document: impl Into<Document>) -> DocumentRecord {
        let at = Timestamp(0);
        DocumentRecord { revision: 1, created_at: at, changed_at: at, document: document.into() }
    }

    #[test]
    fn documents_are_found_by_type_and_name() {
        let user = |name: &str| User { name: name.into(), ..User::default() };
        let documents: Documents = [
            record(user("b")),
            record(user("a")),
            record(Role { name: "a".into(), ..Role::default() }),
            record(RegistryPolicy { text: "{}".into() }),
        ]
        .into_iter()
        .collect();
        assert_eq!(documents.get::<User>("a"), Some(&user("a")));
        assert_eq!(documents.get::<User>("c"), None);
        assert_eq!(documents.all::<User>().map(|(_, user)| user.name.as_str()).collect::<Vec<_>>(), ["a", "b"]);
        assert_eq!(documents.all::<Role>().count(), 1);
        assert_eq!(documents.only::<RegistryPolicy>().map(|policy| policy.text.as_str()), Some("{}"));
        assert_eq!(documents.only::<Quotas>(), None);
    }

    #[test]
    fn families_are_numbered_in_their_order() {
        for (number, family) in Family::ALL.into_iter().enumerate() {
            assert_eq!(family as usize, number, "{family:?}");
        }
    }
}

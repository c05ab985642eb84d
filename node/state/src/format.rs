//! The storage format: table numbers, key layouts and the row codec. Rows are stored on disks and in snapshots, and the
//! state hash covers them, so none of this may change. Table numbers are never reused; a new table gets the next one.
//!
//! Invariant: composite keys are unambiguous, because names and tags contain no NUL, and the first byte of a digest's
//! key determines its length.

use std::fmt::Display;

use bytes::Bytes;
use flotilla_base::{
    ByteLen, NodeId, OpId, Timestamp,
    codec::{self, CodecError},
    store::{StoreError, Table},
};
use flotilla_oci::{Digest, Name, Tag};
use flotilla_registry::document::DocumentId;
use serde::{Serialize, de::DeserializeOwned};

use crate::{ScanPriority, WaitingImage};

/// Rows that are local to this node:
/// - the index of the last applied log entry;
/// - the *state hash*, with which nodes check that their states are equal;
/// - a record for the `consensus` crate.
///
/// This table is left out of the state hash, because it can differ between nodes.
pub const BOOKKEEPING: Table = Table(0);
/// Single rows under fixed keys: `meta`, `counters`, `promotion`, `resumable`, `departures`, `drains`, `rejoining`,
/// `lacking-spare-copies`, `events`, `event-counts`, `first-stamped-event`, `queued-scans` and `signing-counts`.
pub(crate) const META: Table = Table(1);
/// A single row under the key `settings`.
pub(crate) const SETTINGS: Table = Table(2);
/// prefix → `CacheRule`
pub(crate) const CACHE_RULES: Table = Table(3);
/// prefix → `Template`
pub(crate) const TEMPLATES: Table = Table(4);
/// name → `Repository`
pub(crate) const REPOSITORIES: Table = Table(5);
/// name, tag → `TagRecord`
pub(crate) const TAGS: Table = Table(6);
/// name, digest, tag → nothing
pub(crate) const TAGS_BY_DIGEST: Table = Table(7);
/// name, digest → `ImageRecord`
pub(crate) const IMAGES: Table = Table(8);
/// digest → `ManifestRecord`
pub(crate) const MANIFESTS: Table = Table(9);
/// digest → version byte, then the manifest verbatim
pub(crate) const MANIFEST_BYTES: Table = Table(10);
/// manifest's digest, part number → `StagedPart`
pub(crate) const STAGED_PARTS: Table = Table(11);
/// digest → `BlobRecord`
pub(crate) const BLOBS: Table = Table(12);
/// name, digest → `LinkRecord`
pub(crate) const LINKS: Table = Table(13);
/// repository name, digest of a child manifest, digest of the index that lists it → nothing
pub(crate) const CHILDREN: Table = Table(14);
/// name, subject's digest, digest → nothing
pub(crate) const REFERRERS: Table = Table(15);
/// id → `AccessKey`
pub(crate) const ACCESS_KEYS: Table = Table(16);
/// node → `NodeRecord`
pub(crate) const NODES: Table = Table(17);
/// node → `ProposerSession`
pub(crate) const PROCESSES: Table = Table(18);
/// The replies to recent operations, kept to answer retries.
///
/// The key is the operation's id: the proposing node, that node's boot id, and a sequence number. The value is a
/// `Reply`.
pub(crate) const REPLIES: Table = Table(19);
/// BLAKE3 of principal and idempotency key → `StoredOutcome`
pub(crate) const IDEMPOTENCY: Table = Table(20);
/// time, BLAKE3 of principal and idempotency key → nothing
pub(crate) const IDEMPOTENCY_BY_TIME: Table = Table(21);
/// prefix → `CacheRuleOptions`
pub(crate) const RULE_OPTIONS: Table = Table(22);
/// name → `Secret`
pub(crate) const SECRETS: Table = Table(23);
/// name → `Robot`
pub(crate) const ROBOTS: Table = Table(24);
/// name → nothing. A row hides the repository from anonymous callers.
pub(crate) const PRIVATE_REPOSITORIES: Table = Table(25);
/// id → `Authority`
pub(crate) const AUTHORITIES: Table = Table(26);
/// SHA-256 of the secret → `JoinToken`
pub(crate) const JOIN_TOKENS: Table = Table(27);
/// SHA-256 of the public key → `JoinRequest`
pub(crate) const JOIN_REQUESTS: Table = Table(28);
/// node → `Member`
pub(crate) const MEMBERS: Table = Table(29);
/// version of the hash ring → the nodes in that ring. The table is empty until the ring first changes.
pub(crate) const RINGS: Table = Table(30);
/// The key `voters` → `DesiredVoters`, the nodes that should vote in Raft. This is the only row.
pub(crate) const VOTERS: Table = Table(31);
/// blob's digest → BLAKE3 hash of the entire blob
pub(crate) const BLOB_ROOTS: Table = Table(32);
/// Counts tag deletions: two-byte hash → number of deletions. The key is the start of the BLAKE3 hash of the repository
/// name and the tag, so several tags can share a counter.
pub(crate) const DELETIONS: Table = Table(33);

/// document's family (its kind, as a number), name → `DocumentRecord`
pub(crate) const DOCUMENTS: Table = Table(34);
/// number → `Event`
pub(crate) const EVENTS: Table = Table(35);
/// event rule's name → number of the next event to deliver
pub(crate) const EVENT_POSITIONS: Table = Table(36);
/// access key's id → `KeyUse`
pub(crate) const KEY_USES: Table = Table(37);
/// name, digest → `ArchiveRecord`
pub(crate) const ARCHIVED_IMAGES: Table = Table(38);
/// name → when its lifecycle policy last ran
pub(crate) const LIFECYCLE_RUNS: Table = Table(39);
/// name → number of pushed images in the repository. The row is absent if that number is 0.
pub(crate) const PUSHED_IMAGES: Table = Table(40);
/// name, digest, region → `ReplicationRecord`
pub(crate) const REPLICATIONS: Table = Table(41);
/// The images that still have to be replicated, one for each unfinished row of [`REPLICATIONS`].
///
/// region, time, name, digest → total size of the image's blobs
pub(crate) const REPLICATION_QUEUE: Table = Table(42);
/// number → `Backfill`
pub(crate) const BACKFILLS: Table = Table(43);
/// backfill's number, name, digest → `Option<ReplicationFailure>`
pub(crate) const BACKFILL_RESULTS: Table = Table(44);
/// name, digest → `DeletedImage`
pub(crate) const DELETED_IMAGES: Table = Table(45);
/// digest → number of rows in [`DELETED_IMAGES`] with this manifest
pub(crate) const DELETED_MANIFESTS: Table = Table(46);
/// time, name, digest → nothing. Indexes [`DELETED_IMAGES`] by deletion time.
pub(crate) const DELETED_BY_TIME: Table = Table(47);
/// digest, host → nothing. A row records an operator-added host's proof for a blob.
pub(crate) const BLOB_HOSTS: Table = Table(48);
/// name, subject's digest → `ReferrerList`
pub(crate) const REFERRER_LISTS: Table = Table(49);
/// manifest's digest → `ScanRecord`
pub(crate) const SCANS: Table = Table(50);
/// digest, name → `ImageScan`
pub(crate) const IMAGE_SCANS: Table = Table(51);
/// priority, digest → digest. Indexes the rows of [`SCANS`] that have a task.
pub(crate) const SCAN_QUEUE: Table = Table(52);
/// node → `ScannerRecord`
pub(crate) const SCANNERS: Table = Table(53);
/// number → nothing. Indexes the rows of [`EVENTS`] that report a single finding.
pub(crate) const FINDING_EVENTS: Table = Table(54);
/// digest → `Vec<KeyShare>`, sorted by key. Only blobs of repositories with a key have a row.
pub(crate) const BLOB_KEYS: Table = Table(55);
/// manifest's digest → `Vec<Option<KeyId>>`, the keys under which its SBOM and report are linked. An absent row stands
/// for one link without a key.
pub(crate) const SCAN_KEYS: Table = Table(56);
/// name → `PullCounts`
pub(crate) const PULL_COUNTS: Table = Table(57);
/// expiry time, token's id → BLAKE3 of the token's owner
pub(crate) const USED_TOKENS: Table = Table(58);
/// BLAKE3 of an owner, or `total` → number of rows in [`USED_TOKENS`]. The row is absent if that number is 0.
pub(crate) const USED_TOKEN_COUNTS: Table = Table(59);
/// bucket's number → `Traffic`
pub(crate) const TRAFFIC: Table = Table(60);
/// name, layer's digest, image's digest → nothing. A row marks a foreign layer to which the image's repository has no
/// link.
pub(crate) const ABSENT_LAYERS: Table = Table(61);
/// name, image's digest, layer's digest → nothing. A row marks a foreign layer that is kept for a deleted image.
pub(crate) const RETAINED_LAYERS: Table = Table(62);
/// manifest's digest → `ScanDetails`
pub(crate) const SCAN_DETAILS: Table = Table(63);
/// The start of a manifest's digest → `Vec<FormerCounts>`, oldest first. Sharing rows bounds the table's size.
pub(crate) const FORMER_COUNTS: Table = Table(64);
/// robot's name → the globs of the repositories that it may push to. The row is absent for a robot that only pulls.
pub(crate) const ROBOT_PUSHES: Table = Table(65);
/// cluster's name → `Reporter`
pub(crate) const REPORTERS: Table = Table(66);
/// cluster's name, name, digest → `ImageMark`
pub(crate) const IMAGE_MARKS: Table = Table(67);
/// `UseKind`, digest, name → `BlobUse`
pub(crate) const BLOB_USES: Table = Table(68);
/// name → `RepositoryUsage`
pub(crate) const REPOSITORY_USAGE: Table = Table(69);
/// number of slashes, prefix with its slash → `Usage`. The row is absent if the usage is 0.
pub(crate) const PREFIX_USAGE: Table = Table(70);
/// name, digest → `Grades`, as the repository's usage counts them
pub(crate) const IMAGE_GRADES: Table = Table(71);
/// name, digest → `Arrival`
pub(crate) const ARRIVALS: Table = Table(72);
/// name, digest or `:` and tag → the digest that a migration brought. The name alone → the number of the repository's
/// other rows, and the key at which pruning continues.
pub(crate) const MIGRATED: Table = Table(73);
/// migration's id, position → `RunNote`
pub(crate) const MIGRATION_NOTES: Table = Table(74);
/// queue's name, number → `RemoteDeletion`
pub(crate) const REMOTE_DELETIONS: Table = Table(75);
/// queue's name, name, digest, tag or nothing → number of the row in [`REMOTE_DELETIONS`]
pub(crate) const REMOTE_DELETION_NUMBERS: Table = Table(76);
/// queue's name → `DeletionCounts`. The row is absent if both are 0.
pub(crate) const REMOTE_DELETION_COUNTS: Table = Table(77);
/// name, digest → `Vec<SigningRecord>`, sorted by profile
pub(crate) const SIGNINGS: Table = Table(78);
/// name, digest → nothing. Indexes the rows of [`SIGNINGS`] that wait.
pub(crate) const SIGNING_QUEUE: Table = Table(79);
/// name, digest → `FetchedSignatures`
pub(crate) const SIGNATURE_FETCHES: Table = Table(80);
/// name, tag → `Option<Arrival>`. A tag without a row has the arrival of its image.
pub(crate) const TAG_ARRIVALS: Table = Table(81);
/// name, digest, queue's name → the set of a waiting image's unsent tags. Without a row, all its tags are unsent.
pub(crate) const UNSENT_TAGS: Table = Table(82);
/// queue's name, number → the `DeletionTerms` of a row in [`REMOTE_DELETIONS`], unless they are the default
pub(crate) const DELETION_TERMS: Table = Table(83);
/// queue's name, name, digest, tag or nothing → `RemoteDeletion` and `DeletionTerms`
pub(crate) const REFUSED_DELETIONS: Table = Table(84);
/// queue's name → `Comparisons`
pub(crate) const COMPARISONS: Table = Table(85);
/// migration's id, name of a repository that was deleted while the migration repeats → nothing
pub(crate) const SKIPPED_REPOSITORIES: Table = Table(86);
/// name → `Supplier`
pub(crate) const SUPPLIERS: Table = Table(87);
/// digest of a manifest, name of a block that covers it → nothing
pub(crate) const BLOCKED_MANIFESTS: Table = Table(88);
/// name, digest of a restorable image → the `TagOrigin` of each of its tags, unless all have the image's
pub(crate) const DELETED_TAG_ORIGINS: Table = Table(89);
/// name, tag that another cluster has set → the host from which its value was first migrated
pub(crate) const TAG_SOURCES: Table = Table(90);
/// key of `REPLICATIONS` → the settled `ReplicationRecord` that the waiting one has replaced
pub(crate) const FORMER_REPLICATIONS: Table = Table(91);

/// All tables of the state, in order. A snapshot contains all of them.
pub const TABLES: [Table; 92] = [
    BOOKKEEPING,
    META,
    SETTINGS,
    CACHE_RULES,
    TEMPLATES,
    REPOSITORIES,
    TAGS,
    TAGS_BY_DIGEST,
    IMAGES,
    MANIFESTS,
    MANIFEST_BYTES,
    STAGED_PARTS,
    BLOBS,
    LINKS,
    CHILDREN,
    REFERRERS,
    ACCESS_KEYS,
    NODES,
    PROCESSES,
    REPLIES,
    IDEMPOTENCY,
    IDEMPOTENCY_BY_TIME,
    RULE_OPTIONS,
    SECRETS,
    ROBOTS,
    PRIVATE_REPOSITORIES,
    AUTHORITIES,
    JOIN_TOKENS,
    JOIN_REQUESTS,
    MEMBERS,
    RINGS,
    VOTERS,
    BLOB_ROOTS,
    DELETIONS,
    DOCUMENTS,
    EVENTS,
    EVENT_POSITIONS,
    KEY_USES,
    ARCHIVED_IMAGES,
    LIFECYCLE_RUNS,
    PUSHED_IMAGES,
    REPLICATIONS,
    REPLICATION_QUEUE,
    BACKFILLS,
    BACKFILL_RESULTS,
    DELETED_IMAGES,
    DELETED_MANIFESTS,
    DELETED_BY_TIME,
    BLOB_HOSTS,
    REFERRER_LISTS,
    SCANS,
    IMAGE_SCANS,
    SCAN_QUEUE,
    SCANNERS,
    FINDING_EVENTS,
    BLOB_KEYS,
    SCAN_KEYS,
    PULL_COUNTS,
    USED_TOKENS,
    USED_TOKEN_COUNTS,
    TRAFFIC,
    ABSENT_LAYERS,
    RETAINED_LAYERS,
    SCAN_DETAILS,
    FORMER_COUNTS,
    ROBOT_PUSHES,
    REPORTERS,
    IMAGE_MARKS,
    BLOB_USES,
    REPOSITORY_USAGE,
    PREFIX_USAGE,
    IMAGE_GRADES,
    ARRIVALS,
    MIGRATED,
    MIGRATION_NOTES,
    REMOTE_DELETIONS,
    REMOTE_DELETION_NUMBERS,
    REMOTE_DELETION_COUNTS,
    SIGNINGS,
    SIGNING_QUEUE,
    SIGNATURE_FETCHES,
    TAG_ARRIVALS,
    UNSENT_TAGS,
    DELETION_TERMS,
    REFUSED_DELETIONS,
    COMPARISONS,
    SKIPPED_REPOSITORIES,
    SUPPLIERS,
    BLOCKED_MANIFESTS,
    DELETED_TAG_ORIGINS,
    TAG_SOURCES,
    FORMER_REPLICATIONS,
];

pub(crate) const KEY_APPLIED: &[u8] = b"applied";
pub(crate) const KEY_HASH: &[u8] = b"hash";
pub(crate) const KEY_CONSENSUS: &[u8] = b"consensus";
pub(crate) const KEY_META: &[u8] = b"meta";
pub(crate) const KEY_COUNTERS: &[u8] = b"counters";
pub(crate) const KEY_PROMOTION: &[u8] = b"promotion";
pub(crate) const KEY_RESUMABLE: &[u8] = b"resumable";
pub(crate) const KEY_DEPARTURES: &[u8] = b"departures";
pub(crate) const KEY_DRAINS: &[u8] = b"drains";
pub(crate) const KEY_REJOINING: &[u8] = b"rejoining";
pub(crate) const KEY_LACKING: &[u8] = b"lacking-spare-copies";
/// The rows of [`META`] that refer to nodes, and so mean nothing in another cluster.
pub(crate) const KEYS_OF_NODES: [&[u8]; 6] =
    [KEY_PROMOTION, KEY_RESUMABLE, KEY_DEPARTURES, KEY_DRAINS, KEY_REJOINING, KEY_LACKING];
pub(crate) const KEY_SETTINGS: &[u8] = b"settings";
pub(crate) const KEY_VOTERS: &[u8] = b"voters";
pub(crate) const KEY_EVENTS: &[u8] = b"events";
pub(crate) const KEY_EVENT_COUNTS: &[u8] = b"event-counts";
pub(crate) const KEY_FIRST_STAMPED_EVENT: &[u8] = b"first-stamped-event";
pub(crate) const KEY_QUEUED_SCANS: &[u8] = b"queued-scans";
pub(crate) const KEY_SIGNING_COUNTS: &[u8] = b"signing-counts";
pub(crate) const KEY_TOTAL: &[u8] = b"total";

/// The format version of rows.
const ROW_VERSION: u8 = 1;

/// Maximum size of a row. The largest rows hold a 4 MiB manifest.
const ROW_LIMIT: ByteLen = ByteLen::mib(8);

pub(crate) fn encode_row<T: Serialize>(record: &T) -> Bytes {
    codec::encode(ROW_VERSION, record).expect("serializing a record cannot fail").into()
}

pub(crate) fn decode_row<T: DeserializeOwned>(table: Table, bytes: &[u8]) -> Result<T, StoreError> {
    codec::decode_version(ROW_VERSION, ROW_LIMIT, bytes).map_err(|error| decode_error(table, error))
}

/// Returns the value for rows whose key carries all the information.
pub(crate) fn empty_row() -> Bytes {
    Bytes::from_static(&[ROW_VERSION])
}

pub(crate) fn encode_verbatim(bytes: &[u8]) -> Bytes {
    [&[ROW_VERSION], bytes].concat().into()
}

/// Strips the version byte from a row. The result shares the row's memory, so serving a manifest does not copy it.
pub(crate) fn decode_verbatim(table: Table, row: &Bytes) -> Result<Bytes, StoreError> {
    match row.first() {
        Some(&ROW_VERSION) => Ok(row.slice(1..)),
        Some(&found) => Err(decode_error(table, CodecError::Version { found, known: ROW_VERSION })),
        None => Err(corrupt(table, CodecError::Empty)),
    }
}

/// Converts a decoding error. A higher version means that a newer program wrote the row; anything else is corruption.
pub fn decode_error(table: Table, error: CodecError) -> StoreError {
    match error {
        CodecError::Version { found, known } if found > known => StoreError::UnknownVersion { table, found, known },
        error => corrupt(table, error),
    }
}

pub(crate) fn corrupt(table: Table, reason: impl Display) -> StoreError {
    StoreError::Corrupt { table, reason: reason.to_string() }
}

/// Returns the key prefix of a repository's rows.
pub(crate) fn repository_prefix(name: &Name) -> Vec<u8> {
    [name.as_str().as_bytes(), &[0]].concat()
}

pub(crate) fn tag_key(name: &Name, tag: &Tag) -> Vec<u8> {
    [name.as_str().as_bytes(), &[0], tag.as_str().as_bytes()].concat()
}

/// Returns the key of the counter that records how often a tag was deleted. A fetch from an upstream checks this
/// counter, so that it cannot bring back a tag that was deleted meanwhile.
///
/// The key is a two-byte hash, which limits the number of rows. Different tags can therefore share a counter. At worst,
/// that makes a fetch retry because an unrelated tag was deleted.
pub(crate) fn deletions_key(name: &Name, tag: &Tag) -> Vec<u8> {
    let hash = blake3::hash(&tag_key(name, tag));
    hash.as_bytes()[..2].to_vec()
}

pub(crate) fn digest_key(name: &Name, digest: &Digest) -> Vec<u8> {
    [name.as_str().as_bytes(), &[0], &digest.key()].concat()
}

/// Returns the key prefix of the rows for one digest in a repository.
pub(crate) fn digest_prefix(name: &Name, digest: &Digest) -> Vec<u8> {
    [name.as_str().as_bytes(), &[0], &digest.key(), &[0]].concat()
}

pub(crate) fn digest_tag_key(name: &Name, digest: &Digest, tag: &Tag) -> Vec<u8> {
    [name.as_str().as_bytes(), &[0], &digest.key(), &[0], tag.as_str().as_bytes()].concat()
}

pub(crate) fn digest_pair_key(name: &Name, first: &Digest, second: &Digest) -> Vec<u8> {
    [name.as_str().as_bytes(), &[0], &first.key(), &[0], &second.key()].concat()
}

pub(crate) fn replication_key(name: &Name, digest: &Digest, region: &str) -> Vec<u8> {
    [digest_prefix(name, digest).as_slice(), region.as_bytes()].concat()
}

/// Returns the key prefix of a region's rows.
pub(crate) fn region_prefix(region: &str) -> Vec<u8> {
    [region.as_bytes(), &[0]].concat()
}

/// Returns an image's key in a region's replication queue. Keys sort oldest first.
pub(crate) fn waiting_key(region: &str, image: &WaitingImage) -> Vec<u8> {
    let image_key = digest_key(&image.repository, &image.digest);
    [region.as_bytes(), &[0], &image.wanted_at.0.to_be_bytes(), &image_key].concat()
}

/// Returns a deleted image's key in [`DELETED_BY_TIME`]. Keys sort oldest first.
pub(crate) fn deletion_key(at: Timestamp, name: &Name, digest: &Digest) -> Vec<u8> {
    [at.0.to_be_bytes().as_slice(), &digest_key(name, digest)].concat()
}

pub(crate) fn image_scan_key(digest: &Digest, name: &Name) -> Vec<u8> {
    [digest.key().as_slice(), &[0], name.as_str().as_bytes()].concat()
}

/// The inverse of [`image_scan_key`].
pub(crate) fn read_image_scan_key(key: &[u8]) -> Result<(Digest, Name), StoreError> {
    // A digest's key may contain NUL, but a name cannot.
    let (digest, name) = key.split_at(key.iter().rposition(|byte| *byte == 0).unwrap_or_default());
    let name = str::from_utf8(name.get(1..).unwrap_or_default()).map_err(|error| corrupt(IMAGE_SCANS, error))?;
    Ok((read_digest(IMAGE_SCANS, digest)?, name.parse().map_err(|error| corrupt(IMAGE_SCANS, error))?))
}

/// Returns a manifest's key in [`FORMER_COUNTS`]: its algorithm and two bytes of its hash.
pub(crate) fn former_counts_key(digest: &Digest) -> Vec<u8> {
    digest.key()[..3].to_vec()
}

/// Returns a manifest's key in [`SCAN_QUEUE`]. Keys sort as their priorities do.
pub(crate) fn scan_queue_key(priority: ScanPriority, digest: &Digest) -> Vec<u8> {
    let (class, order) = match priority {
        ScanPriority::Requested(at) => (0, at.0),
        ScanPriority::Background(order) => (1, order),
    };
    [[class].as_slice(), &order.to_be_bytes(), &digest.key()].concat()
}

pub(crate) fn part_key(digest: &Digest, index: u16) -> Vec<u8> {
    [digest.key().as_slice(), &index.to_be_bytes()].concat()
}

pub(crate) fn blob_host_key(digest: &Digest, host: &str) -> Vec<u8> {
    [digest.key().as_slice(), host.as_bytes()].concat()
}

pub(crate) fn node_key(node: NodeId) -> Vec<u8> {
    node.0.to_be_bytes().to_vec()
}

pub(crate) fn document_key(id: &DocumentId) -> Vec<u8> {
    [&[id.family as u8], id.name.as_bytes()].concat()
}

/// Returns the key of a numbered row, such as an authority or a ring epoch.
pub(crate) fn number_key(number: u64) -> Vec<u8> {
    number.to_be_bytes().to_vec()
}

pub(crate) fn reply_key(id: OpId) -> Vec<u8> {
    [id.node.0.to_be_bytes(), id.boot.0.to_be_bytes(), id.seq.to_be_bytes()].concat()
}

pub(crate) fn time_key(at: Timestamp, key_hash: &[u8; 32]) -> Vec<u8> {
    [at.0.to_be_bytes().as_slice(), key_hash].concat()
}

/// Returns a token's key in [`USED_TOKENS`]. Keys sort by expiry.
pub(crate) fn used_token_key(expires_at: Timestamp, id: u128) -> Vec<u8> {
    [expires_at.0.to_be_bytes().as_slice(), &id.to_be_bytes()].concat()
}

/// Reads the big-endian number at the start of a key.
pub(crate) fn read_number(table: Table, key: &[u8]) -> Result<u64, StoreError> {
    let number = key.first_chunk().ok_or_else(|| corrupt(table, "a key is too short for its number"))?;
    Ok(u64::from_be_bytes(*number))
}

/// Parses a tag from part of a key.
pub(crate) fn read_tag(table: Table, key: &[u8]) -> Result<Tag, StoreError> {
    let text = str::from_utf8(key).map_err(|error| corrupt(table, error))?;
    text.parse().map_err(|error| corrupt(table, error))
}

/// Parses a digest from part of a key.
pub(crate) fn read_digest(table: Table, key: &[u8]) -> Result<Digest, StoreError> {
    Digest::from_key(key).map_err(|error| corrupt(table, error))
}

/// The inverse of [`digest_key`].
pub(crate) fn read_digest_key(table: Table, key: &[u8]) -> Result<(Name, Digest), StoreError> {
    let end = key.iter().position(|byte| *byte == 0).unwrap_or(key.len());
    let (name, digest) = key.split_at(end);
    let name = str::from_utf8(name).map_err(|error| corrupt(table, error))?;
    let name: Name = name.parse().map_err(|error| corrupt(table, error))?;
    Ok((name, read_digest(table, digest.get(1..).unwrap_or_default())?))
}

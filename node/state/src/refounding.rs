//! Converts the state in a backup into the first state of a new cluster. A restore does this row by row.
//!
//! User data is kept. Everything about the old nodes is dropped, so the new cluster trusts none of them. That includes
//! their records, their credentials, the hash rings, and the replies stored for their retries.
//!
//! The records and queues of replication to other regions are dropped too. To replicate the existing images again,
//! start a backfill job in the new cluster.

use std::collections::BTreeSet;

use bytes::Bytes;
use flotilla_base::{
    ClusterId, Epoch, LogIndex, Timestamp,
    store::{Batch, Rows, Store, StoreError, Table},
};
use flotilla_registry::{
    NodeRecord, Settings,
    access::AccessKey,
    document::{BackupHistory, BucketUse, Document, DocumentId, DocumentRecord, Family, HttpAuthority, ProfileStatus},
    kms::{KeyState, KmsKey},
    secret::Secret,
};

use crate::{BlobRecord, BucketObject, Meta, Placement, Tables, format::*};

/// The parameters for founding a new cluster from a backup.
#[derive(Clone, Debug)]
pub struct Refounding {
    pub cluster: ClusterId,
    /// The new cluster's only node, which owns all content.
    pub node: NodeRecord,
    /// An access key to add for root.
    pub root_key: Option<AccessKey>,
    /// New versions for all built-in keys, for restoring without the old cluster's keyring. If this is set, all values
    /// that the keyring encrypted are dropped, because they can no longer be read.
    pub new_keys: Option<Vec<KmsKey>>,
    /// The URL of the bucket whose objects the new cluster goes on using. With `None`, it forgets them.
    pub bucket: Option<String>,
    /// The nonces of the objects that the bucket no longer has.
    pub missing_objects: BTreeSet<u64>,
    /// The nonces of the objects that no key of the new cluster opens.
    pub locked_objects: BTreeSet<u64>,
    /// The time of the backup's state, or zero if the restore leaves blobs or keys behind.
    pub taken_at: Timestamp,
}

/// The account setting with [`Refounding::taken_at`] in milliseconds. Only a restore sets it.
const RESTORED_STATE_TIME: &str = "RESTORED_STATE_TIME";

impl Refounding {
    /// Returns the [`Refounding::taken_at`] of a restored cluster. Releases up to 0.3.0 did not record it.
    pub fn recorded_time(settings: &Settings) -> Option<Timestamp> {
        settings.account_settings.get(RESTORED_STATE_TIME)?.parse().ok().map(Timestamp)
    }

    /// Converts one row of a backup for the new cluster that is being restored from it. Returns `None` if the new
    /// cluster does not keep the row.
    ///
    /// # Errors
    /// Fails if the row cannot be decoded, for example because a newer program wrote it.
    pub fn row(&self, table: Table, key: &[u8], row: Bytes) -> Result<Option<Bytes>, StoreError> {
        let keys_are_lost = self.new_keys.is_some();
        Ok(match table {
            BOOKKEEPING | NODES | MEMBERS | RINGS | VOTERS | AUTHORITIES | JOIN_TOKENS | JOIN_REQUESTS | PROCESSES
            | REPLIES | REPLICATIONS | REPLICATION_QUEUE | BACKFILLS | BACKFILL_RESULTS | SCANNERS | UNSENT_TAGS
            | FORMER_REPLICATIONS | COMPARISONS => None,
            // An image may have been pushed again since the backup, so its deletion must not reach a remote.
            REMOTE_DELETIONS
            | REMOTE_DELETION_NUMBERS
            | REMOTE_DELETION_COUNTS
            | DELETION_TERMS
            | REFUSED_DELETIONS => None,
            // Drop the records of used tokens. A token names its cluster, so those of the old cluster are invalid
            // anyway.
            USED_TOKENS | USED_TOKEN_COUNTS => None,
            ACCESS_KEYS | KEY_USES if keys_are_lost => None,
            // Drop the certificate authority for HTTPS, because its private key can no longer be decrypted. A new
            // authority is created when a node first needs one.
            DOCUMENTS if keys_are_lost && key == document_key(&DocumentId::of::<HttpAuthority>("")) => None,
            DOCUMENTS if keys_are_lost && key.first() == Some(&(Family::NextHttpAuthority as u8)) => None,
            // The new cluster has no node from the time of those keys.
            DOCUMENTS if key.first() == Some(&(Family::RetiredKeys as u8)) => None,
            // A profile without its private key counts as canceled, so its signatures stay valid.
            DOCUMENTS if keys_are_lost && key.first() == Some(&(Family::SigningProfile as u8)) => {
                let mut record: DocumentRecord = decode_row(table, &row)?;
                if let Document::SigningProfile(profile) = &mut record.document
                    && matches!(profile.status, ProfileStatus::Active(_))
                {
                    profile.status = ProfileStatus::Canceled;
                }
                Some(encode_row(&record))
            }
            // The new cluster has made no backup yet.
            DOCUMENTS if key.first() == Some(&(Family::BackupHistory as u8)) => {
                let mut record: DocumentRecord = decode_row(table, &row)?;
                if let Document::BackupHistory(history) = &mut record.document {
                    *history = BackupHistory { lineage: history.lineage.clone(), ..BackupHistory::default() };
                }
                Some(encode_row(&record))
            }
            DOCUMENTS if key.first() == Some(&(Family::BucketUse as u8)) => {
                let record: DocumentRecord = decode_row(table, &row)?;
                let bucket = |url| BucketUse { url, nodes: [self.node.id].into(), cutoff: Timestamp(0) };
                self.bucket.clone().map(|url| encode_row(&DocumentRecord { document: bucket(url).into(), ..record }))
            }
            DOCUMENTS if key.first() == Some(&(Family::KmsKey as u8)) => {
                let mut record: DocumentRecord = decode_row(table, &row)?;
                if let Document::KmsKey(key) = &mut record.document {
                    self.restore_key(key);
                }
                Some(encode_row(&record))
            }
            SECRETS if keys_are_lost => {
                let secret: Secret = decode_row(table, &row)?;
                Some(encode_row(&Secret { versions: Vec::new(), ..secret }))
            }
            META if key == KEY_META => {
                let meta: Meta = decode_row(table, &row)?;
                let (cluster, cluster_epoch) = (Some(self.cluster), Epoch(1));
                Some(encode_row(&Meta { cluster, cluster_epoch, ring_epoch: 1, ..meta }))
            }
            META if KEYS_OF_NODES.contains(&key) => None,
            SETTINGS => {
                let mut settings: Settings = decode_row(table, &row)?;
                settings.account_settings.insert(RESTORED_STATE_TIME.to_owned(), self.taken_at.0.to_string());
                Some(encode_row(&Settings { home_region: self.node.region.clone(), ..settings }))
            }
            BLOBS => Some(encode_row(&self.blob(decode_row(table, &row)?))),
            _ => Some(row),
        })
    }

    /// Keeps a key under its id even if its versions are lost, because its repositories would otherwise close for good.
    fn restore_key(&self, key: &mut KmsKey) {
        if let Some(new) = self.new_keys.iter().flatten().find(|new| new.id == key.id) {
            (key.versions, key.private_keys) = (new.versions.clone(), new.private_keys.clone());
        }
        // The waiting period may have ended since the backup, and nobody could cancel the deletion in time.
        if matches!(key.state, KeyState::PendingDeletion { .. }) {
            key.state = KeyState::Disabled;
        }
    }

    /// Rewrites a blob's record for the new cluster, which has only one node. Any list of regions in the record is
    /// replaced by that node's region, and any list of nodes by that node.
    fn blob(&self, record: BlobRecord) -> BlobRecord {
        let homes = if record.homes.is_empty() { Vec::new() } else { vec![self.node.region.clone()] };
        let placement = match record.placement {
            Placement::Copies(_) => Placement::Copies(vec![self.node.id]),
            Placement::Bucket(object) if self.bucket.is_none() || self.locked_objects.contains(&object.id.nonce) => {
                Placement::Placed
            }
            Placement::Bucket(object) if self.missing_objects.contains(&object.id.nonce) => {
                Placement::Bucket(BucketObject { is_damaged: true, ..object })
            }
            placement => placement,
        };
        BlobRecord { homes, placement, ..record }
    }

    /// Completes the restored state. Writes the new cluster's first node, its root key, the `applied` index and the
    /// state hash. Also stores `record`, which is opaque data that belongs to the `consensus` crate.
    ///
    /// Does blocking I/O, and reads every row of `store` to compute the hash.
    ///
    /// # Errors
    /// Fails if the store cannot be read or written.
    pub fn finish(&self, store: &dyn Store, applied: LogIndex, record: &[u8]) -> Result<(), StoreError> {
        let mut batch = Batch::default();
        batch.put(NODES, node_key(self.node.id), encode_row(&self.node));
        if let Some(key) = &self.root_key {
            batch.put(ACCESS_KEYS, key.id.clone(), encode_row(key));
        }
        store.write(batch)?;
        let rows: &dyn Rows = store;
        let hash = Tables::of(rows).compute_hash()?;
        let mut bookkeeping = Batch::default();
        bookkeeping.put(BOOKKEEPING, KEY_APPLIED, encode_row(&applied));
        bookkeeping.put(BOOKKEEPING, KEY_HASH, encode_row(&hash));
        bookkeeping.put(BOOKKEEPING, KEY_CONSENSUS, encode_verbatim(record));
        store.write(bookkeeping)
    }
}

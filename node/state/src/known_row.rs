use bytes::Bytes;
use flotilla_base::{
    NodeId,
    store::{StoreError, Table},
};
use flotilla_oci::{Digest, Name};
use flotilla_registry::{
    Settings,
    document::{DocumentRecord, Family},
};

use crate::{BlobRecord, KeyShare, Meta, Promotion, format::*};

/// A decoded row of the replicated state, for backup tools that read rows without opening a store. Only the kinds of
/// rows that those tools need are decoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupRow {
    Meta(Meta),
    /// The node whose promotion began the cluster epoch.
    Promoted(NodeId),
    Settings(Settings),
    /// The record that a repository contains an image.
    Image,
    /// A manifest's digest and exact bytes.
    Manifest(Digest, Bytes),
    Blob(Digest, BlobRecord),
    Link(Name, Digest),
    /// The document of a key that encrypts blobs.
    Key(Box<DocumentRecord>),
    /// The keys of the repositories that have a link to a blob.
    KeyShares(Digest, Vec<KeyShare>),
    /// The document that names the bucket.
    Bucket(Box<DocumentRecord>),
    /// Any other row.
    Other,
}

impl BackupRow {
    /// The tables that decide whether a repository has an upstream.
    pub const RULE_TABLES: [Table; 6] = [CACHE_RULES, RULE_OPTIONS, DOCUMENTS, REPOSITORIES, SECRETS, SUPPLIERS];

    /// Decodes one row of `table`.
    ///
    /// # Errors
    /// Fails if the row is corrupt or was written by a newer program.
    pub fn read(table: Table, key: &[u8], row: &Bytes) -> Result<Self, StoreError> {
        Ok(match table {
            META if key == KEY_META => Self::Meta(decode_row(table, row)?),
            META if key == KEY_PROMOTION => Self::Promoted(decode_row::<Promotion>(table, row)?.node),
            SETTINGS => Self::Settings(decode_row(table, row)?),
            IMAGES => Self::Image,
            MANIFEST_BYTES => Self::Manifest(read_digest(table, key)?, decode_verbatim(table, row)?),
            BLOBS => Self::Blob(read_digest(table, key)?, decode_row(table, row)?),
            LINKS => {
                let (name, digest) = read_digest_key(table, key)?;
                Self::Link(name, digest)
            }
            DOCUMENTS if key.first() == Some(&(Family::KmsKey as u8)) => Self::Key(decode_row(table, row)?),
            DOCUMENTS if key.first() == Some(&(Family::BucketUse as u8)) => Self::Bucket(decode_row(table, row)?),
            BLOB_KEYS => Self::KeyShares(read_digest(table, key)?, decode_row(table, row)?),
            _ => Self::Other,
        })
    }
}

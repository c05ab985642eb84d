//! The copies of blobs in the bucket. See `docs/design/bucket.md`.

use flotilla_base::{ClusterId, Epoch, NodeId, Timestamp};
use flotilla_oci::Digest;
use flotilla_registry::document::BucketUse;
use serde::{Deserialize, Serialize};

use crate::{BlobRecord, Placement, View};

/// The bucket's folder for the objects of blobs.
pub const OBJECT_FOLDER: &str = "blobs";

/// Identifies one upload. No name is used twice, so a late deletion cannot remove a blob that was pushed again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ObjectId {
    pub cluster: ClusterId,
    pub epoch: Epoch,
    /// The state time at which the upload began.
    pub began_at: Timestamp,
    /// A random number, by which keep lists name the object.
    pub nonce: u64,
}

/// A blob's copy in the bucket, which was read back and verified after its upload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketObject {
    pub id: ObjectId,
    /// The [`crate::Protection::tag`] of the keys that encrypt the object, or `None` if it is plain.
    pub keys: Option<u64>,
    /// Whether the object was found missing or damaged. It then counts as no copy, but is still tried as a last resort.
    pub is_damaged: bool,
}

/// Replaces the object in a blob's record, provided that it is still `expected`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectChange {
    pub digest: Digest,
    pub expected: Option<ObjectId>,
    pub object: Option<BucketObject>,
}

impl ObjectId {
    /// Returns the folder of all objects of a blob.
    pub fn folder(digest: &Digest) -> String {
        format!("{OBJECT_FOLDER}/{}", digest.to_string().replacen(':', "/", 1))
    }

    /// Returns the object's name, `blobs/ALGORITHM/HEX/CLUSTER-EPOCH-TIME-NONCE`.
    pub fn name(&self, digest: &Digest) -> String {
        format!("{}/{}-{}-{}-{:016x}", Self::folder(digest), self.cluster, self.epoch.0, self.began_at.0, self.nonce)
    }

    /// Reads a name that [`ObjectId::name`] has made. Returns `None` for any other.
    pub fn parse(name: &str) -> Option<(Digest, Self)> {
        let (folder, id) = name.strip_prefix(OBJECT_FOLDER)?.strip_prefix('/')?.rsplit_once('/')?;
        let digest: Digest = folder.replacen('/', ":", 1).parse().ok()?;
        let mut parts = id.split('-');
        let mut number = |radix| u64::from_str_radix(parts.next()?, radix).ok();
        let (cluster, epoch) = (ClusterId(number(16)?), Epoch(number(10)?));
        let id = Self { cluster, epoch, began_at: Timestamp(number(10)?), nonce: number(16)? };
        (id.name(&digest) == name).then_some((digest, id))
    }
}

impl BlobRecord {
    /// Returns the blob's object, even if it is damaged.
    pub fn object(&self) -> Option<&BucketObject> {
        if let Placement::Bucket(object) = &self.placement { Some(object) } else { None }
    }

    /// Returns the blob's object, unless it is known to be damaged.
    pub fn intact_object(&self) -> Option<&BucketObject> {
        self.object().filter(|object| !object.is_damaged)
    }
}

impl View {
    pub fn bucket(&self) -> Option<&BucketUse> {
        self.documents.only()
    }

    /// Returns whether a node of the cluster asks for the bucket. If none does, the blobs return to the disks. A lost
    /// node that may resume counts, because only an operator turns the bucket off.
    pub fn is_bucket_on(&self) -> bool {
        self.bucket().is_some_and(|bucket| bucket.nodes.iter().any(|node| self.cluster.admits(*node)))
    }

    /// Returns whether `node` sends requests to the bucket. While it is on, the nodes that do not ask for it read
    /// through those that do.
    pub fn talks_to_bucket(&self, node: NodeId) -> bool {
        self.bucket().is_some_and(|bucket| bucket.nodes.contains(&node) || !self.is_bucket_on())
    }

    /// Returns whether the bucket has a copy of the blob that is not known to be damaged.
    pub fn is_in_bucket(&self, digest: &Digest) -> bool {
        let is_held = |record: BlobRecord| record.intact_object().is_some() && !record.condemned;
        self.bucket().is_some() && self.tables().blob(digest).is_ok_and(|record| record.is_some_and(is_held))
    }

    /// Returns whether the blob has an intact object that exactly its present keys encrypt.
    pub fn has_current_object(&self, digest: &Digest, record: &BlobRecord) -> bool {
        record.intact_object().is_some_and(|object| self.protection(digest).is_ok_and(|it| it.tag() == object.keys))
    }
}

//! Moves blobs to and from the bucket. See `docs/design/bucket.md`.

pub(crate) mod forward;
pub mod keep_lists;
pub(crate) mod landmarks;
pub(crate) mod needs;
mod objects;
pub(crate) mod presence;
mod regions;
pub(crate) mod standing;
mod strays;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use flotilla_base::{ByteLen, NodeId, Timestamp};
use flotilla_oci::Digest;
use flotilla_runtime::{Bucket, BucketError, OpenBucket};
use flotilla_state::{BucketObject, ObjectId, View};
use flotilla_storage::BlobTotals;
use flotilla_upstream::{Download, Priority};
pub use objects::{object_len, verify_object};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use self::standing::LastProbe;
use crate::{
    Blob, BlobRequest, Transfer, TransferError, blob_key,
    cluster::{MAX_CANDIDATES, replica_requirement::uses_bucket},
    core::Core,
};

/// Maximum number of objects that wait for a check. The scrub finds any others.
const MAX_DOUBTED: usize = 4_096;

/// The state of the bucket, as this node last saw it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BucketReport {
    pub url: String,
    /// Whether a node asks for the bucket. If none does, the blobs are returning to the disks.
    pub is_on: bool,
    /// Whether the blobs have been counted since this node started.
    pub is_counted: bool,
    /// The blobs that have an intact object.
    pub stored: BlobTotals,
    /// The durable blobs that have no intact object under their present keys. Empty while the bucket is off.
    pub waiting: BlobTotals,
    /// Number of objects that were found missing or damaged, and are not replaced yet.
    pub damaged: u64,
    /// The oldest and the newest intact object.
    pub landmarks: Option<[(Digest, ObjectId); 2]>,
    pub error: Option<String>,
    /// The keep lists of other clusters, and of this cluster's other epochs.
    pub other_clusters: Vec<String>,
    /// The result of this node's last sweep.
    pub held: Option<HeldBack>,
}

/// The objects that a sweep has left in the bucket, although the state does not name them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldBack {
    pub swept_at: Timestamp,
    pub total: BlobTotals,
    /// An object counts for each of its holders.
    pub by_holder: BTreeMap<String, BlobTotals>,
}

#[derive(Default)]
pub(crate) struct BucketClient {
    open: OnceLock<OpenBucket>,
    /// The client that was opened last, with its URL.
    current: Mutex<Option<(String, Arc<dyn Bucket>)>>,
    report: Mutex<Option<BucketReport>>,
    doubted: Mutex<BTreeSet<Digest>>,
    /// Whether an object has ever seemed damaged. The cause may have been a wrong BLAKE3 root in the state.
    distrusts_roots: AtomicBool,
    has_doubts: Notify,
    last_probe: LastProbe,
    /// The object that the bucket has last failed to deliver, until a check can read it or finds it damaged.
    undelivered: Mutex<Option<(Digest, ObjectId)>>,
    /// The regions whose nodes cannot use the bucket, although another one can.
    passed_over: Mutex<BTreeSet<String>>,
}

impl Transfer {
    /// Sets the source of bucket clients. Call it once, before the node serves.
    pub fn use_buckets(&self, open: OpenBucket) {
        let _already_set = self.core.bucket.open.set(open);
    }

    /// Returns the client for the cluster's bucket.
    ///
    /// # Errors
    /// Fails if the cluster has no bucket, or this node's settings do not suit it.
    pub fn bucket(&self) -> Result<Arc<dyn Bucket>, BucketError> {
        self.core.bucket()
    }

    pub fn bucket_report(&self) -> Option<BucketReport> {
        self.core.bucket.report.lock().clone()
    }

    pub fn set_bucket_report(&self, report: Option<BucketReport>) {
        *self.core.bucket.report.lock() = report;
    }

    /// Returns the node that uploads the blob, if possible one of `copies`. Nodes that disagree about this cause only
    /// an orphan.
    pub fn uploader(&self, view: &View, digest: &Digest, copies: &[NodeId]) -> Option<NodeId> {
        let users = self.core.bucket_users(view, digest).into_iter();
        users.min_by_key(|node| (self.core.is_passed_over(view, *node), !copies.contains(node)))
    }

    /// Returns whether the bucket has a copy of the blob that is not known to be damaged.
    pub fn is_in_bucket(&self, digest: &Digest) -> bool {
        self.core.cluster.view.load().is_in_bucket(digest)
    }

    /// Waits for a blob whose object should be checked. Cancel safe.
    pub async fn next_doubted_object(&self) -> Digest {
        loop {
            if let Some(digest) = self.core.bucket.doubted.lock().pop_first() {
                return digest;
            }
            self.core.bucket.has_doubts.notified().await;
        }
    }

    /// Begins to read the object that the bucket has last failed to deliver. A policy may refuse only some reads.
    ///
    /// # Errors
    /// Fails if the bucket refuses the read or is unavailable, and then asks for a check of the object. One that is
    /// missing, replaced or known to be damaged is no error.
    pub async fn retry_failed_bucket_read(&self) -> Result<(), BucketError> {
        let Some((digest, id)) = *self.core.bucket.undelivered.lock() else { return Ok(()) };
        if self.core.object_of(&digest).is_some_and(|(_, object)| object.id == id && !object.is_damaged)
            && let Err(error) = self.bucket()?.get(&id.name(&digest), 0).await
            && !matches!(error, BucketError::NotFound(_))
        {
            self.core.ask_for_check(&digest);
            return Err(error);
        }
        self.core.bucket.undelivered.lock().take_if(|failed| *failed == (digest, id));
        self.core.blobs.reconsider_unevictable();
        Ok(())
    }

    /// Uploads a blob under a new name, encrypted for its present keys, and reads it back. The caller must record the
    /// result. If this fails or is cancelled, it may leave an orphan.
    ///
    /// # Errors
    /// Fails if the blob cannot be read, or the bucket does not return exactly what it was given.
    pub async fn upload_object(self: &Arc<Self>, digest: &Digest, len: ByteLen) -> Result<BucketObject, TransferError> {
        let (core, bucket) = (&self.core, self.bucket()?);
        let (object, recipients) = {
            let view = core.cluster.view.load();
            let protection = view.protection(digest).map_err(|error| BucketError::Content(error.to_string()))?;
            let (cluster, epoch) = (view.meta.cluster.unwrap_or_default(), view.meta.cluster_epoch);
            let began_at = view.bucket().map_or(view.meta.time, |bucket| bucket.cutoff.max(view.meta.time));
            let id = ObjectId { cluster, epoch, began_at, nonce: core.host.entropy.u64() };
            (BucketObject { id, keys: protection.tag(), is_damaged: false }, protection.lasting_recipients())
        };
        let has_damaged_object = core.object_of(digest).is_some_and(|(_, object)| object.is_damaged);
        let mut body = match self.open_for_upload(digest, len).await {
            // The failure of this last resort must not pass for an outage, which pauses all uploads.
            Err(TransferError::Bucket(_)) if has_damaged_object => return Err(TransferError::Lost(*digest)),
            opened => opened?.into_stream(),
        };
        if object.keys.is_some() {
            if recipients.is_empty() {
                return Err(TransferError::Lost(*digest));
            }
            body = objects::encrypt(body, &recipients, core.host.entropy.clone())?;
        }
        bucket.put(&object.id.name(digest), object_len(len, &object), body).await?;
        match verify_object(&*bucket, digest, len, &object, None).await? {
            true => Ok(object),
            false => Err(BucketError::Unavailable("it does not return an object as it was uploaded".into()).into()),
        }
    }

    async fn open_for_upload(self: &Arc<Self>, digest: &Digest, len: ByteLen) -> Result<Blob, TransferError> {
        if let Some(reader) = self.open_local(digest).await? {
            return Ok(Blob::Local(reader));
        }
        let (digest, priority) = (*digest, Priority::Anonymous);
        let wanted = BlobRequest { digest, len: Some(len), origin: None, priority, is_for_agent: false };
        match self.open(&wanted).await {
            Err(TransferError::NotFound(_) | TransferError::Bucket(BucketError::NotFound(_)))
                if self.copy_stray(&digest).await?.is_some() =>
            {
                self.open(&wanted).await
            }
            opened => opened,
        }
    }
}

impl Core {
    fn bucket(&self) -> Result<Arc<dyn Bucket>, BucketError> {
        let view = self.cluster.view.load();
        let (Some(bucket), Some(open)) = (view.bucket(), self.bucket.open.get()) else {
            return Err(BucketError::Unavailable("this node uses no bucket".into()));
        };
        let mut current = self.bucket.current.lock();
        if let Some((_, client)) = current.as_ref().filter(|(url, _)| *url == bucket.url) {
            return Ok(client.clone());
        }
        let client = open(&bucket.url).map_err(BucketError::Unavailable)?;
        *current = Some((bucket.url.clone(), client.clone()));
        Ok(client)
    }

    /// Returns the nodes that are alive and talk to the bucket, the blob's owners first and the regions without access
    /// last.
    fn bucket_users(&self, view: &View, digest: &Digest) -> Vec<NodeId> {
        let (map, mut seen) = (&view.cluster.map, BTreeSet::new());
        let owners = |region| map.candidates(region, blob_key(digest), MAX_CANDIDATES).as_slice().to_vec();
        let nodes = map.regions().flat_map(owners).chain(map.nodes().iter().map(|node| node.id));
        let is_user = |node: &NodeId| view.talks_to_bucket(*node) && !self.cluster.is_suspect(*node);
        let mut users = Vec::from_iter(nodes.filter(|node| seen.insert(*node)).filter(is_user));
        users.sort_by_key(|node| self.is_passed_over(view, *node));
        users
    }

    /// Returns the blob's length and its object, even a damaged one.
    pub(crate) fn object_of(&self, digest: &Digest) -> Option<(ByteLen, BucketObject)> {
        let view = self.cluster.view.load();
        view.bucket()?;
        let record = view.tables().blob(digest).ok()??;
        record.size.zip(record.object().copied())
    }

    /// Returns the BLAKE3 root with which a fill from the bucket can skip the slower digest.
    pub(crate) fn root_for_object(&self, digest: &Digest) -> Option<[u8; 32]> {
        let root = self.cluster.view.load().tables().blob_root(digest).ok().flatten();
        root.filter(|_| !self.bucket.distrusts_roots.load(Ordering::Relaxed))
    }

    /// Notes that the blob's object seems to have wrong bytes.
    pub(crate) fn doubt_object(&self, digest: &Digest) {
        self.bucket.distrusts_roots.store(true, Ordering::Relaxed);
        self.ask_for_check(digest);
    }

    /// Asks for a check of the blob's object, if it has one.
    pub(crate) fn ask_for_check(&self, digest: &Digest) {
        if self.object_of(digest).is_some() {
            let mut doubted = self.bucket.doubted.lock();
            if doubted.len() < MAX_DOUBTED {
                doubted.insert(*digest);
            }
            self.bucket.has_doubts.notify_one();
        }
    }

    /// Reads a blob's plain bytes from its object, starting at `from`. The caller must check the digest.
    pub(crate) async fn open_object(&self, digest: &Digest, from: u64) -> Result<Download, TransferError> {
        let (len, _) = self.object_of(digest).ok_or(TransferError::NotFound(*digest))?;
        let mut own_error = None;
        let is_passed_over = self.is_passed_over(&self.cluster.view.load(), self.cluster.node);
        if self.talks_to_bucket() && !is_passed_over || self.has_no_node_to_read_through(digest) {
            match self.open_object_directly(digest, from).await {
                // While the blobs return, every node tries the bucket, even one that has never had access.
                Err(error) if !self.cluster.view.load().is_bucket_on() => own_error = Some(error),
                opened => return opened,
            }
        }
        let body = self.forward_read(digest, from).await.map_err(|error| own_error.unwrap_or(error))?;
        Ok(Download { len, body })
    }

    pub(crate) fn talks_to_bucket(&self) -> bool {
        self.cluster.view.load().talks_to_bucket(self.cluster.node)
    }

    /// Returns whether no node is left to read through. This node may have access all the same.
    ///
    /// A region that evicts on the strength of the bucket cannot wait until the silent nodes count as lost.
    fn has_no_node_to_read_through(&self, digest: &Digest) -> bool {
        let view = self.cluster.view.load();
        let map = &view.cluster.map;
        !view.cluster.present().any(|node| view.talks_to_bucket(node.id()))
            || uses_bucket(map, view.bucket(), self.cluster.region(map)) && self.bucket_users(&view, digest).is_empty()
    }

    async fn open_object_directly(&self, digest: &Digest, from: u64) -> Result<Download, TransferError> {
        let (len, object) = self.object_of(digest).ok_or(TransferError::NotFound(*digest))?;
        let opened = self.read_object(digest, len, &object, from).await;
        opened.inspect_err(|error| self.note_failed_read(digest, &object, error))
    }

    fn note_failed_read(&self, digest: &Digest, object: &BucketObject, error: &TransferError) {
        tracing::warn!(%digest, error = flotilla_base::causes(error), "failed to read a blob from the bucket");
        match error {
            TransferError::Mismatch(_) | TransferError::Bucket(BucketError::NotFound(_)) => self.doubt_object(digest),
            TransferError::Bucket(_) => *self.bucket.undelivered.lock() = Some((*digest, object.id)),
            _ => {}
        }
        self.bucket.last_probe.note_failure();
    }
}

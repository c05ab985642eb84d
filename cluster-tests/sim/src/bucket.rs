//! Worlds whose durable blobs are in a bucket. Their nodes also run the real eviction policy, garbage collection and
//! bucket job, on disks that are too small for what the clients push.
//!
//! Start reading at `scenario`.

mod clients;
mod faults;
mod final_checks;
pub mod jobs;
mod promotion;
pub mod scenario;
pub mod server;

use std::collections::BTreeMap;

use flotilla_base::ByteLen;
use flotilla_oci::Digest;
use flotilla_registry::document::{BucketUse, DocumentId, DocumentType};
use flotilla_state::{BlobRecord, Tables};

use self::{jobs::Evictions, server::Server};
use crate::{Faults, World, push::Push, regions::Layout};

/// The first seed whose world has a bucket.
pub const BUCKET: u64 = 30_000;

/// The buckets that the operator chooses from.
const URLS: [&str; 2] = ["s3://first/flotilla", "s3://second/flotilla"];

/// The faults and changes of one run with a bucket.
#[derive(Clone, Copy, Debug)]
pub struct Plot {
    pub layout: Layout,
    pub faults: Faults,
    pub has_bucket_faults: bool,
    /// Whether the operator turns the bucket on and off, or chooses another, by restarting the nodes.
    pub switches: bool,
    /// The number of regions, from the first on, whose nodes name the bucket.
    pub bucket_regions: usize,
    /// Whether one node is promoted, while the majority goes on without knowing it.
    pub promotes: bool,
    /// The factor for the sizes of blobs and disks. A large one gives blobs of several pieces, and slows the run.
    scale: usize,
}

impl Plot {
    /// Chooses the plot by the seed's remainder by eight.
    pub fn for_seed(seed: u64) -> Self {
        let (kind, round) = (seed % 8, seed / 8);
        let layout = match kind == 5 || kind == 6 || kind == 7 && round % 2 == 1 {
            true => Layout { regions: &["us-east-1", "eu-west-1"], nodes: 5 },
            false => Layout { regions: &["local"], nodes: 3 + round % 3 },
        };
        let others = if kind < 2 { Faults::NONE } else { Faults { upstream: false, ..Faults::ALL } };
        Self {
            layout,
            faults: Faults { disks: kind == 3 || kind > 3 && round % 3 == 0, ..others },
            has_bucket_faults: kind > 0,
            switches: kind == 4 || kind == 5,
            bucket_regions: if kind == 5 { 2 } else { 1 },
            promotes: kind == 7,
            scale: if round % 7 == 6 { 10 } else { 1 },
        }
    }

    fn max_blob_len(&self) -> usize {
        self.scale * 200_000
    }

    /// Returns the size of a disk that is a cache of the bucket. About ten blobs fit into it.
    fn small_disk(&self) -> ByteLen {
        ByteLen(5 * self.max_blob_len() as u64)
    }
}

/// The bucket, and the configuration that a node reads at its next start.
#[derive(Clone)]
pub struct Setup {
    pub plot: Plot,
    pub server: Server,
    pub url: Option<&'static str>,
    pub has_small_disks: bool,
    pub evictions: Evictions,
}

/// The names of the objects that each kept backup needs, by the name of its keep list.
pub type Backups = BTreeMap<String, Vec<String>>;

impl Setup {
    pub fn new(plot: Plot, server: Server) -> Self {
        Self {
            plot,
            server,
            url: (!plot.switches).then_some(URLS[0]),
            has_small_disks: true,
            evictions: Evictions::default(),
        }
    }

    pub fn is_bucket_region(&self, region: &str) -> bool {
        self.plot.layout.regions[..self.plot.bucket_regions].contains(&region)
    }
}

impl World {
    /// # Panics
    /// If the world has no bucket.
    pub fn setup(&self) -> &Setup {
        self.env.bucket.as_ref().expect("a world with a bucket")
    }

    fn setup_mut(&mut self) -> &mut Setup {
        self.env.bucket.as_mut().expect("a world with a bucket")
    }

    /// Returns the blobs of the images that the committed state has. No client may lose one of them.
    pub fn needed_blobs(&self) -> Vec<Push> {
        self.pushes.iter().filter(|blob| clients::is_pushed(&self.env.raft, blob)).cloned().collect()
    }

    /// Returns the bucket's URL in the committed state.
    pub fn committed_url(&self) -> Option<String> {
        let record = self.env.raft.read_committed(|tables| tables.document(&DocumentId::of::<BucketUse>("")))?;
        BucketUse::of(&record.document).map(|bucket| bucket.url.clone())
    }

    pub fn committed_record(&self, digest: &Digest) -> Option<BlobRecord> {
        self.env.raft.read_committed(|tables: Tables<'_>| tables.blob(digest))
    }

    /// Returns the name of the blob's object in the committed state.
    pub fn object_name(&self, digest: &Digest) -> Option<String> {
        Some(self.committed_record(digest)?.object()?.id.name(digest))
    }

    /// Returns the names of all objects in the committed state, also those of blobs that await their collection.
    pub fn object_names(&self) -> Vec<String> {
        self.pushes.iter().filter_map(|blob| self.object_name(&blob.digest)).collect()
    }

    /// Returns whether the object that the committed state names has the blob's bytes.
    pub fn has_intact_object(&self, blob: &Push) -> bool {
        let place = self.committed_url().zip(self.object_name(&blob.digest));
        place.and_then(|(url, name)| self.setup().server.object(&url, &name)).is_some_and(|bytes| bytes == blob.bytes)
    }

    /// Returns whether any object has the blob's bytes, and no DELETE is on its way to it. A push takes the object out
    /// of the blob's record, so a node that has not applied the push relies on one that the state no longer names.
    pub fn has_any_object(&self, blob: &Push) -> bool {
        let (server, Some(url)) = (&self.setup().server, self.committed_url()) else { return false };
        let mut objects = server.memory().objects().clone().into_iter();
        objects.any(|(name, bytes)| {
            bytes == blob.bytes && server.is_visible(&url, &name) && !server.state().deleted.contains(&name)
        })
    }

    /// Returns whether a fault has damaged the object that the committed state names.
    pub fn has_damaged_object(&self, digest: &Digest) -> bool {
        self.object_name(digest).is_some_and(|name| self.setup().server.state().damaged.contains(&name))
    }
}

//! Finds the [`Blob`] of a digest.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Arc, Weak},
};

use flotilla_oci::Digest;
use parking_lot::Mutex;

use crate::blob::Blob;

/// Number of blobs whose parts are offered to partners. The names of parts need the blob's hashes, 32 KiB per GiB.
const MAX_KEPT: usize = 64;

#[derive(Default)]
pub(crate) struct Blobs {
    in_use: Mutex<HashMap<Digest, Weak<Blob>>>,
    kept: Mutex<VecDeque<Arc<Blob>>>,
}

impl Blobs {
    pub(crate) fn get(&self, digest: &Digest) -> Option<Arc<Blob>> {
        self.in_use.lock().get(digest)?.upgrade()
    }

    pub(crate) fn insert(&self, blob: &Arc<Blob>) {
        let mut in_use = self.in_use.lock();
        in_use.retain(|_, other| other.strong_count() > 0);
        in_use.insert(blob.digest, Arc::downgrade(blob));
    }

    /// Remembers a blob beyond its use.
    pub(crate) fn keep(&self, blob: &Arc<Blob>) {
        let mut kept = self.kept.lock();
        kept.retain(|other| other.digest != blob.digest);

        kept.push_front(blob.clone());
        kept.truncate(MAX_KEPT);
    }

    /// Makes the next pull start afresh.
    pub(crate) fn forget(&self, blob: &Arc<Blob>) {
        self.in_use.lock().retain(|_, other| other.as_ptr() != Arc::as_ptr(blob));
        self.kept.lock().retain(|other| !Arc::ptr_eq(other, blob));
    }
}

//! The bucket of a run, on a real MinIO.

use std::{cell::RefCell, collections::BTreeSet};

use cluster_tests::{Content, clients::object_server::ObjectServer};

use super::{
    client::{Attempt, ensure},
    plan::FAR_NODE,
    reference::Model,
};

/// The folder of the cluster's objects.
const PATH: &str = "registry";

pub struct Bucket {
    pub server: ObjectServer,
    /// Whether the nodes of the home region name the bucket at their next start. The other region never does.
    pub is_on: bool,
    holds_backups: bool,
    /// The keys of the objects that a fault has damaged.
    damaged: RefCell<BTreeSet<String>>,
}

impl Bucket {
    /// Starts an empty bucket. Even seeds also send their backups there.
    pub fn start(seed: u64) -> Self {
        let server = ObjectServer::minio().expect("MinIO is installed");
        Self { server, is_on: true, holds_backups: seed.is_multiple_of(2), damaged: RefCell::default() }
    }

    /// Returns the node's table `[bucket]`. Without the URL, it still says how to reach the objects that are left.
    pub fn section(&self, node: usize) -> String {
        let lines = if self.is_on && node != FAR_NODE { self.server.section(PATH) } else { self.server.access() };
        format!("[bucket]\n{lines}")
    }

    pub fn backup_url(&self, name: &str) -> Option<String> {
        self.holds_backups.then(|| self.server.url(name))
    }

    /// Returns the keys of the blob's undamaged objects.
    pub fn objects_of(&self, blob: &Content) -> Vec<String> {
        let listed = self.server.list(&format!("{PATH}/blobs/{}/", blob.digest().replace(':', "/")));
        listed.into_iter().map(|(key, _)| key).filter(|key| !self.damaged.borrow().contains(key)).collect()
    }

    /// Checks that the blob has an object, and an encrypted one if the blob must be encrypted. A plain one may remain
    /// until a sweep, or for a backup.
    pub fn holds(&self, model: &Model<'_>, blob: &Content) -> Attempt {
        let (keys, digest) = (self.objects_of(blob), blob.digest());
        ensure(!keys.is_empty(), || format!("the bucket has no intact object of {digest}"))?;
        let marker = model.catalogue.markers.get(digest).filter(|_| model.encrypted_blobs().contains(digest));
        let Some(marker) = marker else { return Ok(()) };
        let is_plain = |key: &String| {
            // A sweep may delete the object at any time.
            self.server.try_get(key).is_none_or(|bytes| String::from_utf8_lossy(&bytes).contains(marker.as_str()))
        };
        ensure(!keys.iter().all(is_plain), || format!("the objects {keys:?} must be encrypted"))
    }

    /// Changes the last byte of every blob's object.
    pub fn damage_objects(&self) {
        for (key, _) in self.server.list(&format!("{PATH}/blobs/")) {
            let Some(mut bytes) = self.server.try_get(&key) else { continue };
            let Some(last) = bytes.last_mut() else { continue };
            *last = last.wrapping_add(1);
            self.server.put(&key, &bytes);
            self.damaged.borrow_mut().insert(key);
        }
    }
}

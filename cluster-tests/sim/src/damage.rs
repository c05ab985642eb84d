//! Disk faults: the file of a complete blob gets a flipped byte, is truncated, or disappears. One good copy is always
//! left.

use std::{path::PathBuf, sync::atomic::Ordering};

use bytes::Bytes;
use flotilla_base::NodeId;
use flotilla_oci::Digest;
use flotilla_runtime::{Disk, MemoryDisk};

use crate::{
    flaw::Flaw,
    push::Push,
    regions::{LOST_REGION, TWO_REGIONS},
    world::World,
};

/// The first single-region seed with disk faults. Two-region worlds have them from [`TWO_REGIONS`] plus this value on.
pub const DISK_FAULTS: u64 = 5_000;

pub fn has_disk_faults(seed: u64) -> bool {
    seed < LOST_REGION && seed % TWO_REGIONS >= DISK_FAULTS
}

fn blob_path(digest: &Digest) -> PathBuf {
    let name = digest.to_string().replace(':', "-");
    format!("/blobs/sealed/{:02x}/{name}", digest.hash()[0]).into()
}

/// Returns whether the blob's file has the right bytes, or `None` if there is no file. Reads the disk directly, so the
/// node does not notice any damage.
pub fn is_intact(disk: &MemoryDisk, digest: &Digest, expected: &[u8]) -> Option<bool> {
    disk.file_equals(&blob_path(digest), expected)
}

impl World {
    /// Returns the nodes, running or not, whose disks have a good copy.
    pub fn intact_copies(&self, digest: &Digest, expected: &[u8]) -> Vec<NodeId> {
        let nodes = self.nodes.values().filter(|node| is_intact(&node.disk, digest, expected) == Some(true));
        nodes.map(|node| node.id).collect()
    }

    /// Returns the digest and bytes of every upstream blob and every acknowledged push.
    pub fn contents(&self) -> Vec<(Digest, Bytes)> {
        let pushed = self.pushes.iter().filter(|push| push.is_acknowledged());
        self.blobs.iter().cloned().chain(pushed.map(|push| (push.digest, push.bytes.clone()))).collect()
    }

    /// Damages one copy of a random blob, or all but one. If possible, the surviving copy is on a node that is not
    /// required to keep it.
    pub fn damage_disks(&mut self) {
        let (digest, expected) = self.rng.pick(&self.contents()).clone();
        let (mut copies, keepers) = (self.intact_copies(&digest, &expected), self.required_holders(&digest));
        if copies.len() < 2 {
            return;
        }
        let spare = copies.iter().position(|node| !keepers.contains(node));
        let survivor = copies.remove(spare.unwrap_or_else(|| self.rng.below(copies.len())));
        // A node that is deleting its spare copies may already have had the others verified. No protocol can survive
        // damage between that check and the deletion, so such a copy does not count as the one that is left.
        let process = self.nodes[&survivor].process.as_ref();
        if spare.is_some() && process.is_some_and(|process| process.collections.load(Ordering::Relaxed) > 0) {
            return;
        }
        if self.rng.chance(0.4) {
            copies = vec![*self.rng.pick(&copies)];
        }
        self.damage_copies(digest, expected.len(), copies);
    }

    /// Damages the blob's file, of `len` bytes, on each node in `copies`.
    pub fn damage_copies(&mut self, digest: Digest, len: usize, copies: Vec<NodeId>) {
        self.damaged.insert(digest);
        for node in copies {
            let (disk, path, at) = (&self.nodes[&node].disk, blob_path(&digest), self.rng.below(len));
            let (what, done) = match self.rng.below(4) {
                0 => ("is deleted", disk.remove(&path)),
                1 => ("is truncated", disk.open(&path).and_then(|file| file.set_len(at as u64))),
                _ => {
                    disk.corrupt(&path, at);
                    ("has a flipped byte", Ok(()))
                }
            };
            done.expect("a disk in memory");
            self.trace.note(format_args!("{digest:.14} {what} on {node}"));
        }
    }

    /// Starts a pull of a random pushed blob through `node`.
    pub fn pull_pushed(&mut self, node: NodeId) {
        let requests: Vec<_> =
            self.pushes.iter().filter(|push| push.is_acknowledged()).map(Push::pull_request).collect();
        if !requests.is_empty() {
            let request = self.rng.pick(&requests).clone();
            self.start_pull(node, request);
        }
    }

    /// Makes `node` delete its copies of pushed blobs that only other nodes must keep, as garbage collection does.
    pub async fn collect_spare_copies(&self, node: NodeId) {
        let Some(process) = self.serving(node).cloned() else { return };
        let pushed = self.pushes.iter().filter(|push| push.is_acknowledged());
        let digests: Vec<Digest> =
            pushed.map(|push| push.digest).filter(|digest| !self.required_holders(digest).contains(&node)).collect();
        if self.flaw != Some(Flaw::TrustsFileNames) {
            let tasks = process.tasks.clone();
            process.collections.fetch_add(1, Ordering::Relaxed);
            tasks.spawn("collection", async move {
                drop(process.transfer.remove_local(&digests, &process.consensus).await);
                process.collections.fetch_sub(1, Ordering::Relaxed);
            });
            return;
        }
        for digest in digests {
            let keepers = self.required_holders(&digest);
            let has_file = |keeper: &NodeId| self.nodes[keeper].disk.stat(&blob_path(&digest)).is_ok();
            if !keepers.is_empty() && keepers.iter().all(has_file) {
                let _ = process.blobs.remove(&digest).await;
            }
        }
    }
}

//! Disk faults: the files of sealed blobs get a flipped byte, are truncated, or disappear. One good copy is always left.

use std::path::PathBuf;

use bytes::Bytes;
use flotilla_base::NodeId;
use flotilla_oci::Digest;
use flotilla_runtime::{Disk, MemoryDisk, read_file};

use crate::{
    flaw::Flaw,
    push::Push,
    regions::{LOST_REGION, TWO_REGIONS},
    world::World,
};

/// Worlds have disk faults from this seed on, and from the same distance after [`TWO_REGIONS`].
pub const DISK_FAULTS: u64 = 5_000;

pub fn has_disk_faults(seed: u64) -> bool {
    seed < LOST_REGION && seed % TWO_REGIONS >= DISK_FAULTS
}

fn sealed_path(digest: &Digest) -> PathBuf {
    let name = digest.to_string().replace(':', "-");
    format!("/blobs/sealed/{:02x}/{name}", digest.hash()[0]).into()
}

/// Returns whether the file has the right bytes, or `None` if there is no file. The node is not asked, so it learns nothing.
pub fn is_intact(disk: &MemoryDisk, digest: &Digest, truth: &[u8]) -> Option<bool> {
    read_file(disk, &sealed_path(digest), u64::MAX >> 1).ok().flatten().map(|bytes| bytes == truth)
}

impl World {
    /// Returns the nodes whose disks have a good copy, whether they run or not.
    pub fn intact_copies(&self, digest: &Digest, truth: &[u8]) -> Vec<NodeId> {
        let nodes = self.nodes.values().filter(|node| is_intact(&node.disk, digest, truth) == Some(true));
        nodes.map(|node| node.id).collect()
    }

    /// Returns the cached blobs and the acknowledged pushes.
    pub fn contents(&self) -> Vec<(Digest, Bytes)> {
        let pushed = self.pushes.iter().filter(|push| push.is_acknowledged());
        self.blobs.iter().cloned().chain(pushed.map(|push| (push.digest, push.bytes.clone()))).collect()
    }

    /// Damages one copy of a blob, or all but one. The copy that is left is, if possible, one that its node need not keep.
    pub fn damage_disks(&mut self) {
        let (digest, truth) = self.dice.pick(&self.contents()).clone();
        let (mut copies, keepers) = (self.intact_copies(&digest, &truth), self.keepers(&digest));
        if copies.len() < 2 {
            return;
        }
        let spare = copies.iter().position(|node| !keepers.contains(node));
        copies.remove(spare.unwrap_or_else(|| self.dice.below(copies.len())));
        if self.dice.chance(0.4) {
            copies = vec![*self.dice.pick(&copies)];
        }
        self.damaged.insert(digest);
        for node in copies {
            let (disk, path, at) = (&self.nodes[&node].disk, sealed_path(&digest), self.dice.below(truth.len()));
            let (what, done) = match self.dice.below(4) {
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

    /// Has a client pull a pushed blob through `node`.
    pub fn pull_pushed(&mut self, node: NodeId) {
        let asks: Vec<_> = self.pushes.iter().filter(|push| push.is_acknowledged()).map(Push::ask).collect();
        if !asks.is_empty() {
            let ask = self.dice.pick(&asks).clone();
            self.ask(node, ask);
        }
    }

    /// Has `node` give up the pushed blobs that other nodes have to keep, as garbage collection does.
    pub async fn give_up_spare_copies(&self, node: NodeId) {
        let Some(process) = self.serving(node).cloned() else { return };
        let pushed = self.pushes.iter().filter(|push| push.is_acknowledged());
        let digests: Vec<Digest> =
            pushed.map(|push| push.digest).filter(|digest| !self.keepers(digest).contains(&node)).collect();
        if self.flaw != Some(Flaw::TrustsFileNames) {
            let tasks = process.tasks.clone();
            tasks.spawn("collection", async move {
                drop(process.transfer.remove_local(&digests, &process.seat).await);
            });
            return;
        }
        for digest in digests {
            let keepers = self.keepers(&digest);
            let has_file = |keeper: &NodeId| self.nodes[keeper].disk.stat(&sealed_path(&digest)).is_ok();
            if !keepers.is_empty() && keepers.iter().all(has_file) {
                let _ = process.blobs.remove(&digest).await;
            }
        }
    }
}

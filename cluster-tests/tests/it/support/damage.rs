//! Damages and inspects blob files directly on disk, without the node's knowledge.

use std::{
    fs,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use cluster_tests::{Cluster, Content, cluster::Builder, wait_for};
use serde_json::json;

use crate::support::common::WAIT_TIMEOUT;

#[derive(Clone, Copy, Debug)]
pub enum Damage {
    Flip(u64),
    Truncate(u64),
    Delete,
}

impl Damage {
    pub fn apply(self, file: &Path) -> std::io::Result<()> {
        let open = || fs::OpenOptions::new().read(true).write(true).open(file);
        match self {
            Self::Flip(at) => {
                let (file, mut byte) = (open()?, [0]);
                file.read_exact_at(&mut byte, at)?;
                file.write_all_at(&[byte[0] ^ 1], at)
            }
            Self::Truncate(len) => open()?.set_len(len),
            Self::Delete => fs::remove_file(file),
        }
    }
}

/// Returns the path of the complete blob's file in a node's data folder.
pub fn blob_file_in(folder: &Path, blob: &Content) -> PathBuf {
    let hex = blob.digest().trim_start_matches("sha256:");
    folder.join(format!("blobs/sealed/{}/sha256-{hex}", &hex[..2]))
}

pub fn blob_file(cluster: &Cluster, node: usize, blob: &Content) -> PathBuf {
    blob_file_in(cluster.node(node).folder(), blob)
}

/// Returns whether the file has the right bytes, or `None` if there is no file.
pub fn is_intact(file: &Path, blob: &Content) -> Option<bool> {
    fs::read(file).ok().map(|bytes| blake3::hash(&bytes) == blob.sum())
}

/// Returns the nodes that have a good copy.
pub fn intact_copies(cluster: &Cluster, blob: &Content) -> Vec<usize> {
    (0..cluster.len()).filter(|node| is_intact(&blob_file(cluster, *node, blob), blob) == Some(true)).collect()
}

#[track_caller]
pub fn wait_for_copies(cluster: &Cluster, blob: &Content, copies: usize) {
    let why = format!("{copies} good copies of {}", blob.digest());
    wait_for(&why, WAIT_TIMEOUT, || intact_copies(cluster, blob).len() >= copies);
}

/// Starts the cluster, with a template that creates a repository on the first push to it.
#[track_caller]
pub fn start_accepting_pushes(builder: Builder) -> Cluster {
    let cluster = builder.start();
    let template = json!({"prefix": "ROOT", "appliedFor": ["CREATE_ON_PUSH"]});
    cluster.aws(0).ecr("CreateRepositoryCreationTemplate", &template);
    cluster
}

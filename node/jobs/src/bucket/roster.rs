//! The roster, in which the bucket lists the nodes of a cluster's epoch. Unlike the state, it is not rolled back with
//! the nodes' disks, and two nodes that were promoted separately share it.

use std::collections::BTreeSet;

use bytes::Bytes;
use flotilla_base::NodeId;
use flotilla_runtime::Bucket;
use flotilla_state::View;
use futures_util::TryStreamExt;

use crate::run_error::RunError;

pub(super) struct Roster {
    folder: String,
    /// The node whose promotion began the epoch.
    promoted: NodeId,
}

impl Roster {
    pub(super) fn of(view: &View) -> Result<Self, RunError> {
        let folder = format!("nodes/{}-{}", view.meta.cluster.unwrap_or_default(), view.meta.cluster_epoch.0);
        Ok(Self { folder, promoted: view.tables().promotion()?.map(|promotion| promotion.node).unwrap_or_default() })
    }

    pub(super) fn entry(&self, node: NodeId) -> String {
        format!("{}/{}-{node}", self.folder, self.promoted)
    }

    /// Writes the missing entries of the nodes that do not talk to the bucket. The others write their own.
    pub(super) async fn complete(&self, bucket: &dyn Bucket, view: &View) -> Result<(), RunError> {
        let others = view.cluster.present().filter(|node| !view.talks_to_bucket(node.id()));
        let wanted: BTreeSet<String> = others.map(|node| self.entry(node.id())).collect();
        if !wanted.is_empty() {
            for entry in wanted.difference(&names_in(bucket, &self.folder).await?) {
                bucket.put_bytes(entry, Bytes::from_static(b"0\n")).await?;
            }
        }
        Ok(())
    }

    /// Returns the entries of the nodes of which the state knows nothing.
    pub(super) async fn strangers(&self, bucket: &dyn Bucket, view: &View) -> Result<Vec<String>, RunError> {
        let known: BTreeSet<String> = view.cluster.nodes.keys().map(|node| self.entry(*node)).collect();
        Ok(names_in(bucket, &self.folder).await?.difference(&known).cloned().collect())
    }
}

/// Returns the names of the files in a folder.
pub(super) async fn names_in(bucket: &dyn Bucket, folder: &str) -> Result<BTreeSet<String>, RunError> {
    let mut names: BTreeSet<String> = bucket.list(folder).map_ok(|file| file.name).try_collect().await?;
    // Some consoles show a folder as an empty object.
    names.retain(|name| name.trim_end_matches('/') != folder);
    Ok(names)
}

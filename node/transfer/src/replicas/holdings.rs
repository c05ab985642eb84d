//! Reports this node's stored blobs, grouped by the reason for storing them.

use flotilla_base::store::StoreError;
use flotilla_storage::BlobTotals;
use serde::{Deserialize, Serialize};

use crate::{
    Transfer,
    cluster::{
        COPIES, blob_key,
        replica_requirement::{is_kept_by_bucket, is_kept_elsewhere},
    },
    core::Core,
};

/// Number of blobs processed per page.
const PAGE_SIZE: usize = 1_024;

/// The number and size of this node's complete blobs. Each blob counts in exactly one category.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holdings {
    /// Blobs that this node's region must keep permanently. They are never evicted. A blob that is permanent only in
    /// the bucket or in other regions counts as cached here.
    pub pushed: BlobTotals,
    /// Cached blobs that this node owns.
    pub replicas: BlobTotals,
    /// Cached blobs that only other nodes own. These are evicted first.
    pub edge_copies: BlobTotals,
}

impl Transfer {
    /// Adds up all stored blobs by category. This runs on the blocking pool and takes seconds for a million blobs.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub async fn holdings(&self) -> Result<Holdings, StoreError> {
        let core = self.core.clone();
        self.core.host.blocking.run(move || core.holdings()).await
    }
}

impl Core {
    fn holdings(&self) -> Result<Holdings, StoreError> {
        let (mut holdings, mut from) = (Holdings::default(), Some(0));
        while let Some(at) = from {
            let (page, next) = self.blobs.sizes_page(at, PAGE_SIZE);
            from = next;
            let view = self.cluster.view.load();
            let (tables, map, node) = (view.tables(), &view.cluster.map, self.cluster.node);
            for (digest, len) in page {
                let durable = tables.blob(&digest)?.filter(|record| record.is_durable());
                let is_kept = durable.is_some_and(|record| {
                    !is_kept_elsewhere(map, node, &digest, &record) && !is_kept_by_bucket(&view, node, &digest, &record)
                });
                let is_owner = || map.nodes().len() <= 1 || map.is_owner(node, blob_key(&digest), COPIES);
                let amount = match is_kept {
                    true => &mut holdings.pushed,
                    false if is_owner() => &mut holdings.replicas,
                    false => &mut holdings.edge_copies,
                };
                amount.add(len.0);
            }
        }
        Ok(holdings)
    }
}

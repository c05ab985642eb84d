//! Operations that report the nodes' disk usage and evict cached blobs.

use serde::{Deserialize, Serialize};

use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

const NODE_LENGTH_MAX: usize = 64;

operation!(
    /// Reports the blobs on each node's disk. The nodes recount for each call, which takes seconds for a million blobs.
    Flotilla::DescribeCache(DescribeCacheInput) -> DescribeCacheOutput
);
operation!(
    /// Evicts cached blobs on one node. Each call runs for at most a few seconds.
    ///
    /// Blobs that other nodes also keep are evicted first. The least recently used blobs come next. The next pull of an
    /// evicted blob fetches it again. A pushed blob is evicted only if the bucket or another region keeps it.
    Flotilla::EvictCache(EvictCacheInput) -> EvictCacheOutput, check = check_evict
);
operation!(
    /// Sets how much space the cached blobs of a rule may use on each node. Above that, the least recently used ones
    /// are evicted within about a minute.
    Flotilla::PutCacheBudget(PutCacheBudgetInput) -> PutCacheBudgetOutput, check = check_budget
);

/// How an eviction ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum EvictionEnd {
    /// The goal was reached.
    #[default]
    Reached,
    /// The target was not reached, because no more blobs may be evicted. Each remaining blob was pushed, is in use, is
    /// too recent, or could not be fetched again.
    NothingLeft,
    /// The call's time ran out. Calling again continues the eviction.
    Unfinished,
}

crate::shape::leaves!(EvictionEnd);

shapes! {
    BlobAmount {
        /// The number of blobs.
        blobs: u64,
        /// Their total size.
        bytes: u64,
    }

    DescribeCacheInput {
        /// Whether to also report the usage of each cache rule.
        by_rule: bool,
    }

    DescribeCacheOutput {
        /// One entry per node, sorted by name.
        nodes: Vec<NodeCache>,
    }

    NodeCache {
        node_id: String,
        node_name: String,
        /// The space used by all blobs, including partial ones.
        used_bytes: u64,
        /// The space that blobs may use.
        max_bytes: u64,
        /// Blobs that are kept permanently and never evicted, because they were pushed or a replication rule covers
        /// them. A copy that the bucket makes unnecessary counts as cached instead.
        pushed: BlobAmount,
        /// Cached blobs that the hash ring assigns to this node.
        replicas: BlobAmount,
        /// Cached blobs that this node has although the hash ring assigns them to other nodes.
        edge_copies: BlobAmount,
        /// The usage of each rule, sorted by prefix; empty unless `by_rule` was set.
        rules: Vec<RuleCache>,
        +
        /// The reason why the node did not report.
        failure: String,
    }

    RuleCache {
        ecr_repository_prefix: String,
        /// The cached blobs of the rule's repositories. A blob shared by several rules counts for each of them.
        held: BlobAmount,
        +
        /// The rule's budget on each node; absent if it has none.
        max_bytes: u64,
    }

    PutCacheBudgetInput {
        ecr_repository_prefix: String,
        +
        /// The budget on each node. If absent, the budget is removed.
        max_bytes: u64,
    }

    PutCacheBudgetOutput {
        ecr_repository_prefix: String,
        + /// The budget on each node; absent if it was removed.
        max_bytes: u64,
    }

    EvictCacheInput {
        /// The node's name or id.
        node: String,
        /// Whether to only report what would be evicted.
        dry_run: bool,
        +
        /// Evict until at most this percentage of the node's blob capacity is used.
        ///
        /// If neither this nor `bytes` is set, the goal depends on `ecr_repository_prefix`:
        /// - If it names a rule, the node evicts all of that rule's blobs.
        /// - Otherwise the node evicts down to its low watermark.
        to_percent: u8,
        +
        /// Evict until this many bytes have been freed.
        bytes: u64,
        +
        /// Evict only blobs that are linked to this cache rule's repositories, even if others have links too.
        ecr_repository_prefix: String,
    }

    EvictCacheOutput {
        /// The evicted blobs that the hash ring assigns to other nodes.
        edge_copies: BlobAmount,
        /// The evicted blobs that the hash ring assigns to this node.
        replicas: BlobAmount,
        end: EvictionEnd,
    }
}

fn check_evict(input: &EvictCacheInput) -> Checked {
    validate::required("node", &input.node)?;
    validate::length("node", &input.node, 1, NODE_LENGTH_MAX)?;
    match input.to_percent {
        Some(percent) if percent > 100 => return Err(InvalidParameter::new("toPercent", "must be 0 to 100")),
        Some(_) if input.bytes.is_some() => {
            return Err(InvalidParameter::new("bytes", "must not be given together with toPercent"));
        }
        _ => {}
    }
    input.ecr_repository_prefix.as_ref().map_or(Ok(()), |prefix| validate::ptc_prefix("ecrRepositoryPrefix", prefix))
}

fn check_budget(input: &PutCacheBudgetInput) -> Checked {
    validate::ptc_prefix("ecrRepositoryPrefix", &input.ecr_repository_prefix)?;
    match input.max_bytes {
        Some(0) => Err(InvalidParameter::new("maxBytes", "must be greater than or equal to 1")),
        _ => Ok(()),
    }
}

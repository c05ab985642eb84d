//! Reporting cache usage per node, evicting on demand, and setting the cache budget of a rule.

use flotilla_admin::{self as admin, EvictCacheRequest};
use flotilla_aws::{
    flotilla::{
        BlobAmount, DescribeCache, DescribeCacheInput, DescribeCacheOutput, EvictCache, EvictCacheInput,
        EvictCacheOutput, EvictionEnd, NodeCache, PutCacheBudget, PutCacheBudgetInput, PutCacheBudgetOutput, RuleCache,
    },
    validate::InvalidParameter,
};
use flotilla_base::ByteLen;
use flotilla_registry::access::{Action, Resource};
use flotilla_storage::{self as storage, BlobTotals, EvictionGoal};

use super::super::{Call, Failure, Handle, calls, shapes::prefix};

calls! {
    "flotilla" registry {
        PutCacheBudget: put_cache_budget,
    } repository {}
}

impl Handle for DescribeCache {
    const ACTION: Action = Action("flotilla:DescribeCache");

    fn resource(_: &DescribeCacheInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: DescribeCacheInput) -> Result<DescribeCacheOutput, Failure> {
        let caches = call.admin().caches.usage(call.permit, input.by_rule).await;
        Ok(DescribeCacheOutput { nodes: caches.into_iter().map(node_shape).collect() })
    }
}

impl Handle for EvictCache {
    const ACTION: Action = Action("flotilla:EvictCache");

    fn resource(_: &EvictCacheInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: EvictCacheInput) -> Result<EvictCacheOutput, Failure> {
        let rule = input.ecr_repository_prefix.map(|text| prefix("ecrRepositoryPrefix", &text)).transpose()?;
        let freed = input.bytes.map(|bytes| EvictionGoal::Freed(ByteLen(bytes)));
        let goal = input.to_percent.map(EvictionGoal::Percent).or(freed);
        let order = EvictCacheRequest { goal, rule, is_dry_run: input.dry_run };
        let evicted = call.admin().caches.evict(call.permit, &input.node, order).await?;
        Ok(EvictCacheOutput {
            edge_copies: amount_shape(evicted.edge_copies),
            replicas: amount_shape(evicted.replicas),
            end: match evicted.end {
                storage::EvictionEnd::Reached => EvictionEnd::Reached,
                storage::EvictionEnd::NothingLeft => EvictionEnd::NothingLeft,
                storage::EvictionEnd::OutOfTime => EvictionEnd::Unfinished,
            },
        })
    }
}

async fn put_cache_budget(call: Call<'_>, input: PutCacheBudgetInput) -> Result<PutCacheBudgetOutput, Failure> {
    let prefix = prefix("ecrRepositoryPrefix", &input.ecr_repository_prefix)?;
    call.services().rules.set_budget(call.permit, &prefix, input.max_bytes.map(ByteLen)).await?;
    Ok(PutCacheBudgetOutput { ecr_repository_prefix: prefix.to_string(), max_bytes: input.max_bytes })
}

fn node_shape(cache: admin::NodeCache) -> NodeCache {
    let known = NodeCache { node_id: cache.id.to_string(), node_name: cache.name, ..NodeCache::default() };
    match cache.report {
        Ok(report) => NodeCache {
            used_bytes: report.used_bytes,
            max_bytes: report.max_bytes,
            pushed: amount_shape(report.holdings.pushed),
            replicas: amount_shape(report.holdings.replicas),
            edge_copies: amount_shape(report.holdings.edge_copies),
            rules: report.rules.into_iter().map(rule_shape).collect(),
            ..known
        },
        Err(why) => NodeCache { failure: Some(why), ..known },
    }
}

fn amount_shape(amount: BlobTotals) -> BlobAmount {
    BlobAmount { blobs: amount.blobs, bytes: amount.bytes }
}

fn rule_shape(cache: admin::RuleCache) -> RuleCache {
    RuleCache {
        ecr_repository_prefix: cache.rule.to_string(),
        held: amount_shape(cache.held),
        max_bytes: cache.budget.map(|budget| budget.0),
    }
}

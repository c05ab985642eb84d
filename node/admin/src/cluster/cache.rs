//! Reports each node's cache usage, and evicts blobs when an operator asks. Each node counts and evicts its own blobs.
//! The `storage` crate decides which blobs can be evicted.

use std::{sync::Arc, time::Duration};

use flotilla_base::{ByteLen, NodeId, causes};
use flotilla_peer::{Answer, Class, Fault, Kind, Peer, Peers, Protocol, Serve};
use flotilla_registry::{Prefix, Refusal};
use flotilla_runtime::{ByteStream, Published};
use flotilla_service::{Permit, ServiceError, blobs_of, budget_of};
use flotilla_state::View;
use flotilla_storage::{BlobStore, BlobTotals, EvictionEnd, EvictionGoal, EvictionOutcome, EvictionRequest};
use flotilla_transfer::{Holdings, Transfer};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use super::Nodes;

/// How long one eviction call works. The client calls again to continue.
const EVICTION_TIME_LIMIT: Duration = Duration::from_secs(10);

const VERIFY_PAUSE: Duration = Duration::from_millis(500);

/// Peer request for a node's cache usage.
pub struct GetCacheReport;

impl Protocol for GetCacheReport {
    const KIND: Kind = Kind(0x0330);
    const CLASS: Class = Class::Control;
    /// Long, because the node has to scan all of its blobs.
    const DEADLINE: Duration = Duration::from_secs(30);
    const AFTER_SEEN: bool = false;
    /// Whether to include the usage of each cache rule.
    type Request = bool;
    type Response = CacheReport;
}

/// Peer request that makes a node evict blobs.
pub struct Evict;

impl Protocol for Evict {
    const KIND: Kind = Kind(0x0331);
    const CLASS: Class = Class::Control;
    /// The eviction stops at its own time limit, but first finishes its current batch of blobs. That can take long on a
    /// slow disk, so this deadline is much longer than that limit.
    const DEADLINE: Duration = Duration::from_secs(60);
    type Request = EvictCacheRequest;
    type Response = EvictionOutcome;
}

/// A node's report of its disk usage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheReport {
    pub holdings: Holdings,
    /// Bytes in use, including partial and quarantined blobs.
    pub used_bytes: u64,
    pub max_bytes: u64,
    /// The usage per cache rule, ordered by prefix. Empty unless requested.
    pub rules: Vec<RuleCache>,
}

/// The cached blobs of the repositories that a rule covers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleCache {
    pub rule: Prefix,
    pub held: BlobTotals,
    pub budget: Option<ByteLen>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EvictCacheRequest {
    /// How much to evict. If this is `None` and `rule` is set, all blobs of that rule are evicted. If both are `None`,
    /// the node evicts until its usage is down to its low watermark.
    pub goal: Option<EvictionGoal>,
    /// If set, evict only blobs of the repositories that this rule covers.
    pub rule: Option<Prefix>,
    /// Whether this is a dry run, which only reports what would be evicted.
    pub is_dry_run: bool,
}

/// A node with its cache report, or the reason why there is none.
#[derive(Clone, Debug)]
pub struct NodeCache {
    pub id: NodeId,
    pub name: String,
    pub report: Result<CacheReport, String>,
}

/// The nodes' blob caches, as an operator inspects and empties them.
pub struct Caches {
    pub(crate) node: NodeId,
    pub(crate) view: Published<View>,
    pub(crate) peers: Peers,
    pub(crate) transfer: Arc<Transfer>,
    pub(crate) blobs: BlobStore,
    pub(crate) nodes: Arc<Nodes>,
}

impl Serve<GetCacheReport> for Caches {
    async fn serve(self: Arc<Self>, _: Peer, by_rule: bool, _: ByteStream) -> Result<Answer<CacheReport>, Fault> {
        self.local_cache_report(by_rule).await.map(Answer::head).map_err(|error| Fault::failed(&error))
    }
}

impl Serve<Evict> for Caches {
    async fn serve(
        self: Arc<Self>,
        _: Peer,
        order: EvictCacheRequest,
        _: ByteStream,
    ) -> Result<Answer<EvictionOutcome>, Fault> {
        self.evict_locally(order).await.map(Answer::head).map_err(|error| Fault::failed(&error))
    }
}

impl Caches {
    /// Returns the cache usage of all nodes, ordered by name. Queries them in parallel. A node that seems unreachable
    /// is not asked, and is listed with an error.
    pub async fn usage(&self, _: Permit<'_>, by_rule: bool) -> Vec<NodeCache> {
        let (mut calls, mut caches) = (JoinSet::new(), Vec::new());
        for node in self.nodes.all().into_iter().filter(|node| !node.record.state.is_gone()) {
            let id = node.record.id;
            let reason = if node.suspect { "it is unreachable" } else { "it did not answer" };
            caches.push(NodeCache { id, name: node.record.name, report: Err(reason.to_owned()) });
            if id != self.node && !node.suspect {
                let peers = self.peers.clone();
                calls.spawn(async move { (id, peers.call::<GetCacheReport>(id, &by_rule).await) });
            }
        }
        let own = self.local_cache_report(by_rule).await.map_err(|error| causes(&error));
        let mut set_report = |id, report| {
            if let Some(cache) = caches.iter_mut().find(|cache| cache.id == id) {
                cache.report = report;
            }
        };
        set_report(self.node, own);
        while let Some(answered) = calls.join_next().await {
            if let Ok((id, answer)) = answered {
                set_report(id, answer.map(|answer| answer.head).map_err(|error| causes(&error)));
            }
        }
        caches
    }

    /// Evicts blobs on one node for a few seconds. The outcome says whether more remains to be done.
    ///
    /// # Errors
    /// - `NoNode` if the node does not exist.
    /// - `Refused(NoRule)` if `order` names a cache rule that does not exist.
    /// - `NotNow` if the node does not respond.
    pub async fn evict(
        &self,
        _: Permit<'_>,
        node: &str,
        order: EvictCacheRequest,
    ) -> Result<EvictionOutcome, ServiceError> {
        let found = self.nodes.find(node).await?;
        if let Some(rule) = order.rule.as_ref().filter(|rule| self.view.load().rules.get(rule).is_none()) {
            return Err(Refusal::NoRule(rule.clone()).into());
        }
        if found.id() == self.node {
            return self.evict_locally(order).await;
        }
        let answer = self.peers.call::<Evict>(found.id(), &order).await;
        answer.map(|answer| answer.head).map_err(|error| {
            ServiceError::NotNow(format!("eviction on '{}' failed: {}", found.record.name, causes(&error)))
        })
    }

    async fn local_cache_report(&self, by_rule: bool) -> Result<CacheReport, ServiceError> {
        let holdings = self.transfer.holdings().await?;
        let (view, mut rules) = (self.view.load(), Vec::new());
        for rule in view.rules.iter().filter(|_| by_rule).map(|rule| rule.prefix.clone()) {
            let held = self.blobs.count(blobs_of(self.view.clone(), rule.clone())).await;
            rules.push(RuleCache { held, budget: budget_of(&view, &rule), rule });
        }
        let usage = self.blobs.usage();
        Ok(CacheReport { holdings, used_bytes: usage.used.0, max_bytes: usage.capacity.0, rules })
    }

    async fn evict_locally(&self, order: EvictCacheRequest) -> Result<EvictionOutcome, ServiceError> {
        let EvictCacheRequest { goal, rule, is_dry_run } = order;
        let default = match rule {
            Some(_) => EvictionGoal::Everything,
            None => EvictionGoal::Percent(self.blobs.watermarks().low_percent),
        };
        let selection = rule.map(|rule| blobs_of(self.view.clone(), rule));
        let eviction = EvictionRequest {
            goal: goal.unwrap_or(default),
            selection,
            is_dry_run,
            prefers_used_once: false,
            time_limit: EVICTION_TIME_LIMIT,
        };
        let evicted = self.blobs.evict(eviction).await.map_err(|error| ServiceError::Transfer(error.into()))?;
        if evicted.end == EvictionEnd::OutOfTime && evicted.blobs() == 0 {
            // Time ran out with nothing evicted, because eviction is waiting for other nodes to verify their copies.
            // The client will call again at once, so pause here to avoid a busy loop.
            tokio::time::sleep(VERIFY_PAUSE).await;
        }
        if !is_dry_run && evicted.blobs() > 0 {
            tracing::info!(blobs = evicted.blobs(), bytes = evicted.bytes(), "evicted cached blobs on request");
        }
        Ok(evicted)
    }
}

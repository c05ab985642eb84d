//! What each node holds, and its eviction on demand. Every node counts and evicts for itself; what may go is `storage`'s to
//! know.

use std::{sync::Arc, time::Duration};

use flotilla_base::{ByteLen, NodeId, causes};
use flotilla_peer::{Answer, Class, Fault, Kind, Peer, Protocol, Serve};
use flotilla_registry::{Prefix, Refusal};
use flotilla_runtime::ByteStream;
use flotilla_service::{Permit, ServiceError, blobs_of, budget_of};
use flotilla_storage::{Amount, Eviction, EvictionEnd, EvictionGoal, EvictionOutcome};
use flotilla_transfer::Holdings;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use super::Cluster;

/// Of one call: whoever wants more calls again.
const GO: Duration = Duration::from_secs(10);

const VERIFY_PAUSE: Duration = Duration::from_millis(500);

/// Asks a node what it holds.
pub struct AskHoldings;

impl Protocol for AskHoldings {
    const KIND: Kind = Kind(0x0330);
    const CLASS: Class = Class::Control;
    /// It walks through all its blobs.
    const DEADLINE: Duration = Duration::from_secs(30);
    const AFTER_SEEN: bool = false;
    /// Whether by rule, too.
    type Request = bool;
    type Response = CacheReport;
}

/// Has a node evict.
pub struct Evict;

impl Protocol for Evict {
    const KIND: Kind = Kind(0x0331);
    const CLASS: Class = Class::Control;
    /// A last batch may find a slow disk.
    const DEADLINE: Duration = Duration::from_secs(60);
    type Request = EvictionOrder;
    type Response = EvictionOutcome;
}

/// What a node says of its disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheReport {
    pub holdings: Holdings,
    /// With what is on its way, and what was set aside.
    pub used_bytes: u64,
    pub max_bytes: u64,
    /// In the order of their prefixes, when they were asked for.
    pub rules: Vec<RuleCache>,
}

/// The cached blobs of the repositories that a rule covers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleCache {
    pub rule: Prefix,
    pub held: Amount,
    pub budget: Option<ByteLen>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EvictionOrder {
    /// `None`: all of the rule that is named; without one, down to the node's low watermark.
    pub goal: Option<EvictionGoal>,
    /// Only blobs of the repositories that this rule covers.
    pub rule: Option<Prefix>,
    /// Nothing goes; the answer is what would.
    pub is_rehearsal: bool,
}

/// A node, and what it said or why it said nothing.
#[derive(Clone, Debug)]
pub struct NodeCache {
    pub id: NodeId,
    pub name: String,
    pub report: Result<CacheReport, String>,
}

impl Serve<AskHoldings> for Cluster {
    async fn serve(self: Arc<Self>, _: Peer, by_rule: bool, _: ByteStream) -> Result<Answer<CacheReport>, Fault> {
        self.cache_here(by_rule).await.map(Answer::head).map_err(|error| Fault::failed(&error))
    }
}

impl Serve<Evict> for Cluster {
    async fn serve(
        self: Arc<Self>,
        _: Peer,
        order: EvictionOrder,
        _: ByteStream,
    ) -> Result<Answer<EvictionOutcome>, Fault> {
        self.evict_here(order).await.map(Answer::head).map_err(|error| Fault::failed(&error))
    }
}

impl Cluster {
    /// What the nodes hold, in the order of their names. Asks all of them at once; those that are not heard are not waited
    /// for.
    pub async fn caches(&self, _: Permit<'_>, by_rule: bool) -> Vec<NodeCache> {
        let (mut asked, mut caches) = (JoinSet::new(), Vec::new());
        for node in self.all_nodes().into_iter().filter(|node| !node.record.state.is_gone()) {
            let id = node.record.id;
            let silence = if node.suspect { "it is not heard" } else { "it did not answer" };
            caches.push(NodeCache { id, name: node.record.name, report: Err(silence.to_owned()) });
            if id != self.node.node && !node.suspect {
                let peers = self.peers.clone();
                asked.spawn(async move { (id, peers.call::<AskHoldings>(id, &by_rule).await) });
            }
        }
        let own = self.cache_here(by_rule).await.map_err(|error| causes(&error));
        let mut tell = |id, report| {
            if let Some(cache) = caches.iter_mut().find(|cache| cache.id == id) {
                cache.report = report;
            }
        };
        tell(self.node.node, own);
        while let Some(answered) = asked.join_next().await {
            if let Ok((id, answer)) = answered {
                tell(id, answer.map(|answer| answer.head).map_err(|error| causes(&error)));
            }
        }
        caches
    }

    /// Evicts on one node, for some seconds; the answer says whether there is more to do.
    ///
    /// # Errors
    /// `NoNode`; `Refused(NoRule)`; `NotNow` when the node does not answer.
    pub async fn evict(
        &self,
        _: Permit<'_>,
        node: &str,
        order: EvictionOrder,
    ) -> Result<EvictionOutcome, ServiceError> {
        let found = self.find(node).await?;
        if let Some(rule) = order.rule.as_ref().filter(|rule| self.view.load().rules.get(rule).is_none()) {
            return Err(Refusal::NoRule(rule.clone()).into());
        }
        if found.id() == self.node.node {
            return self.evict_here(order).await;
        }
        let answer = self.peers.call::<Evict>(found.id(), &order).await;
        answer
            .map(|answer| answer.head)
            .map_err(|error| ServiceError::NotNow(format!("'{}' did not evict: {}", found.record.name, causes(&error))))
    }

    async fn cache_here(&self, by_rule: bool) -> Result<CacheReport, ServiceError> {
        let holdings = self.transfer.holdings().await?;
        let (view, mut rules) = (self.view.load(), Vec::new());
        for rule in view.rules.iter().filter(|_| by_rule).map(|rule| rule.prefix.clone()) {
            let held = self.blobs.count(blobs_of(self.view.clone(), rule.clone())).await;
            rules.push(RuleCache { held, budget: budget_of(&view, &rule), rule });
        }
        let usage = self.blobs.usage();
        Ok(CacheReport { holdings, used_bytes: usage.used.0, max_bytes: usage.max.0, rules })
    }

    async fn evict_here(&self, order: EvictionOrder) -> Result<EvictionOutcome, ServiceError> {
        let EvictionOrder { goal, rule, is_rehearsal } = order;
        let default = match rule {
            Some(_) => EvictionGoal::Everything,
            None => EvictionGoal::Percent(self.blobs.watermarks().low_percent),
        };
        let among = rule.map(|rule| blobs_of(self.view.clone(), rule));
        let eviction = Eviction { goal: goal.unwrap_or(default), among, is_rehearsal, is_patient: false, within: GO };
        let evicted = self.blobs.evict(eviction).await.map_err(|error| ServiceError::Transfer(error.into()))?;
        if evicted.end == EvictionEnd::OutOfTime && evicted.blobs() == 0 {
            // Other nodes are verifying their copies, and the caller asks again at once.
            tokio::time::sleep(VERIFY_PAUSE).await;
        }
        if !is_rehearsal && evicted.blobs() > 0 {
            tracing::info!(blobs = evicted.blobs(), bytes = evicted.bytes(), "cached blobs were evicted on demand");
        }
        Ok(evicted)
    }
}

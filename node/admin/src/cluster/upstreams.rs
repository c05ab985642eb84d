//! Reports the health of the upstreams. Each node knows only the outcome of its own requests.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use flotilla_peer::{Answer, Class, Fault, Kind, Peer, Protocol, Serve};
use flotilla_runtime::ByteStream;
use flotilla_service::Permit;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::{NodeView, Reports};

/// The health of an upstream as last observed by one node, or by all. Nodes send it to each other, so its fields
/// cannot change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpstreamHealth {
    pub host: String,
    pub circuit_open: bool,
    pub reachability: flotilla_upstream::Reachability,
    /// Why the upstream's credential is unusable, if it is. Cached content is still served.
    pub credential_failure: Option<String>,
    /// The remaining rate limit, if the upstream reports one.
    pub rate_limit_remaining: Option<u64>,
}

impl UpstreamHealth {
    /// Keeps the worse of each value. The lowest rate limit is usually the latest, and nodes forget theirs after at
    /// most 15 minutes.
    fn merge(&mut self, other: Self) {
        self.circuit_open |= other.circuit_open;
        self.reachability = self.reachability.max(other.reachability);
        self.credential_failure = self.credential_failure.take().or(other.credential_failure);
        self.rate_limit_remaining = self.rate_limit_remaining.into_iter().chain(other.rate_limit_remaining).min();
    }
}

/// Asks another node what it has observed of the upstreams. A node of an older release answers with a fault.
pub(super) struct GetUpstreamReport;

impl Protocol for GetUpstreamReport {
    const KIND: Kind = Kind(0x0334);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = Duration::from_secs(1);
    const AFTER_SEEN: bool = false;
    type Request = ();
    type Response = Vec<UpstreamHealth>;
}

impl Serve<GetUpstreamReport> for Reports {
    async fn serve(self: Arc<Self>, _: Peer, (): (), _: ByteStream) -> Result<Answer<Vec<UpstreamHealth>>, Fault> {
        Ok(Answer::head(self.own_upstreams()))
    }
}

impl Reports {
    /// Returns the worst that any node has observed of each rule's upstream, ordered by host. Nodes that do not answer
    /// are left out.
    pub async fn upstreams(&self, _: Permit<'_>) -> Vec<UpstreamHealth> {
        let mut upstreams = self.own_upstreams();
        let is_asked = |node: &NodeView| node.record.id != self.node && !node.suspect && !node.record.state.is_gone();
        let ask = async |node: NodeView| self.peers.call::<GetUpstreamReport>(node.record.id, &()).await;
        let answers = join_all(self.nodes.all().into_iter().filter(is_asked).map(ask)).await;
        for reported in answers.into_iter().flatten().flat_map(|answer| answer.head) {
            if let Some(upstream) = upstreams.iter_mut().find(|upstream| upstream.host == reported.host) {
                upstream.merge(reported);
            }
        }
        upstreams
    }

    pub(super) fn own_upstreams(&self) -> Vec<UpstreamHealth> {
        let view = self.view.load();
        let mut by_host = BTreeMap::<&str, Option<String>>::new();
        for rule in view.rules.iter() {
            let failure = by_host.entry(&rule.upstream_host).or_default();
            if failure.is_none() {
                *failure = self.origins.check_credential(rule).err().map(|error| error.to_string());
            }
        }
        let upstreams = by_host.into_iter().map(|(host, failure)| {
            let refused = || "the upstream refuses the credential".to_owned();
            UpstreamHealth {
                host: host.to_owned(),
                circuit_open: self.upstreams.circuit_open(host),
                reachability: self.upstreams.reachability(host),
                credential_failure: failure.or_else(|| self.upstreams.account_refused(host).then(refused)),
                rate_limit_remaining: self.upstreams.rate_limit_remaining(host),
            }
        });
        upstreams.collect()
    }
}

#[cfg(test)]
mod tests {
    use flotilla_upstream::Reachability::{Answered, Failed, Unknown};

    use super::*;

    #[test]
    fn the_worst_of_each_value_is_kept_in_either_order() {
        let health = |circuit_open, reachability, failure: Option<&str>, rate_limit_remaining| UpstreamHealth {
            host: "quay.io".into(),
            circuit_open,
            reachability,
            credential_failure: failure.map(str::to_owned),
            rate_limit_remaining,
        };
        let (idle, fine) = (health(false, Unknown, None, None), health(false, Answered, None, Some(90)));
        let failing = health(true, Failed, Some("refused"), Some(7));
        for (better, worse) in [(&idle, &fine), (&fine, &failing)] {
            for (mut merged, other) in [(better.clone(), worse.clone()), (worse.clone(), better.clone())] {
                merged.merge(other);
                assert_eq!(merged, *worse);
            }
        }
    }
}

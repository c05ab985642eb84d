use flotilla_fleet::SkipReason;
use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

type Labelled = Family<[(&'static str, &'static str); 1], Counter>;

pub(crate) struct Metrics {
    pub from_agents: Counter,
    pub from_nodes: Counter,
    pub sent: Counter,
    pub fills: Gauge,
    skipped: [Counter; 3],
}

impl Metrics {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let (received, skipped) = (Labelled::default(), Labelled::default());
        let (sent, fills) = (Counter::default(), Gauge::default());
        registry.register(
            "flotilla_agent_received_bytes",
            "Bytes of shared blobs, received from `agents` or `nodes`",
            received.clone(),
        );
        registry.register("flotilla_agent_sent_bytes", "Bytes sent to other agents", sent.clone());
        registry.register(
            "flotilla_agent_skipped_parents",
            "Partners that were given up, by reason: `gone`, `slow` (answered nothing), `wrong` (sent corrupt bytes)",
            skipped.clone(),
        );
        registry.register("flotilla_agent_fills_in_flight", "Blobs being fetched into the cache", fills.clone());
        let [from_agents, from_nodes] =
            ["agents", "nodes"].map(|source| received.get_or_create(&[("source", source)]).clone());
        let skipped = ["gone", "slow", "wrong"].map(|reason| skipped.get_or_create(&[("reason", reason)]).clone());
        Self { from_agents, from_nodes, sent, fills, skipped }
    }

    pub(crate) fn count_skip(&self, reason: SkipReason) {
        let [gone, slow, wrong] = &self.skipped;
        match reason {
            SkipReason::Gone => gone.inc(),
            SkipReason::Slow => slow.inc(),
            SkipReason::Wrong => wrong.inc(),
        };
    }
}

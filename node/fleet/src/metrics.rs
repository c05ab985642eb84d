use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

#[derive(Clone)]
pub(crate) struct Metrics {
    pub agents: Gauge,
    pub avoided: Gauge,
    /// The reported bytes from agents, from nodes and from caches.
    pub bytes: [Counter; 3],
    pub fed_bytes: Counter,
}

impl Metrics {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let (agents, avoided, fed_bytes) = (Gauge::default(), Gauge::default(), Counter::default());
        let bytes = Family::<[(&str, &str); 1], Counter>::default();
        registry.register(
            "flotilla_agents",
            "Agents that pulled a blob in the last 24 hours, even if they have stopped; each counts on one node",
            agents.clone(),
        );
        registry.register("flotilla_agents_avoided", "Agents that were reported as slow or lying", avoided.clone());
        registry.register(
            "flotilla_agent_bytes",
            "Blob bytes that agents report, from other `agents`, from `nodes`, or from their own `cache`; a \
             compromised agent can falsify them",
            bytes.clone(),
        );
        registry.register("flotilla_agent_feed_bytes", "Bytes sent to agents for their rollouts", fed_bytes.clone());
        let bytes = ["agents", "nodes", "cache"].map(|source| bytes.get_or_create(&[("source", source)]).clone());
        Self { agents, avoided, bytes, fed_bytes }
    }
}

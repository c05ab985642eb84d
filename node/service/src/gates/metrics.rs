use prometheus_client::{
    metrics::{counter::Counter, family::Family},
    registry::Registry,
};

#[derive(Default)]
pub(super) struct Metrics {
    objections: Family<[(&'static str, &'static str); 1], Counter>,
}

impl Metrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        for result in ["refused", "postponed", "reported", "bypassed"] {
            drop(metrics.objections.get_or_create(&[("result", result)]));
        }
        let help = "Requests for manifests to which a gate objected, by result: `refused`, `postponed` (429), \
             `reported`, `bypassed`";
        registry.register("flotilla_gate_objections", help, metrics.objections.clone());
        metrics
    }

    pub(super) fn count(&self, result: &'static str) {
        self.objections.get_or_create(&[("result", result)]).inc();
    }
}

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family},
    registry::Registry,
};

use super::AuditOutcome;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct OutcomeLabels {
    outcome: &'static str,
}

pub(super) struct Metrics {
    records: Family<OutcomeLabels, Counter>,
    pub lost: Counter,
}

impl Metrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let metrics = Self { records: Family::default(), lost: Counter::default() };
        for outcome in ["done", "unknown", "denied", "wrong_key", "lost"] {
            drop(metrics.records.get_or_create(&OutcomeLabels { outcome }));
        }
        registry.register(
            "flotilla_audit_records",
            "Changes and refusals recorded in the audit log, by outcome: `done`, `unknown`, `denied`, \
             `wrong_key`, `lost`",
            metrics.records.clone(),
        );
        registry.register(
            "flotilla_audit_lost",
            "Audit records dropped because they could not be written in time; the log reports their number",
            metrics.lost.clone(),
        );
        metrics
    }

    pub(super) fn records(&self, outcome: AuditOutcome) {
        let outcome = match outcome {
            AuditOutcome::Done => "done",
            AuditOutcome::Unknown => "unknown",
            AuditOutcome::Denied => "denied",
            AuditOutcome::WrongKey => "wrong_key",
            AuditOutcome::Lost => "lost",
        };
        self.records.get_or_create(&OutcomeLabels { outcome }).inc();
    }
}

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

use super::Limit;

/// Labels of `flotilla_limited`. `who` is `anonymous` or `principal`; the actual network or name appears only in the
/// log.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct LimitedLabels {
    what: &'static str,
    who: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct EntriesLabels {
    who: &'static str,
}

pub(super) struct Metrics {
    limited: Family<LimitedLabels, Counter>,
    entries: Family<EntriesLabels, Gauge>,
}

impl Metrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let metrics = Self { limited: Family::default(), entries: Family::default() };
        for what in Limit::ALL.map(Limit::as_str) {
            for who in ["anonymous", "principal"] {
                drop(metrics.limited.get_or_create(&LimitedLabels { what, who }));
            }
        }
        registry.register(
            "flotilla_limited",
            "Requests refused or deferred because an `anonymous` caller or a `principal` reached its limit of \
             `misses`, `new_repositories`, `revalidations` or `upstream_bytes`",
            metrics.limited.clone(),
        );
        registry.register(
            "flotilla_limit_entries",
            "Callers whose rate limit usage is being tracked",
            metrics.entries.clone(),
        );
        metrics
    }

    pub(super) fn entries_of(&self, who: &'static str) -> Gauge {
        self.entries.get_or_create(&EntriesLabels { who }).clone()
    }

    pub(super) fn limited(&self, what: Limit, is_anonymous: bool) {
        let who = if is_anonymous { "anonymous" } else { "principal" };
        self.limited.get_or_create(&LimitedLabels { what: what.as_str(), who }).inc();
    }
}

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family},
    registry::Registry,
};

/// What whoever asked was told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Told {
    Admitted,
    Waiting,
    Refused,
    /// A secret that is no token's: somebody guesses, or the token was revoked.
    UnknownToken,
    /// Asked for what only a member may.
    Unproven,
    Malformed,
    Failed,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Labels {
    answer: &'static str,
}

pub(super) struct Metrics {
    answers: Family<Labels, Counter>,
}

impl Metrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let metrics = Self { answers: Family::default() };
        registry.register(
            "flotilla_enrolments",
            "Requests to become a member, or for new papers of one, by what they were told",
            metrics.answers.clone(),
        );
        metrics
    }

    pub(super) fn told(&self, told: Told) {
        let answer = match told {
            Told::Admitted => "admitted",
            Told::Waiting => "waiting",
            Told::Refused => "refused",
            Told::UnknownToken => "unknown_token",
            Told::Unproven => "unproven",
            Told::Malformed => "malformed",
            Told::Failed => "failed",
        };
        self.answers.get_or_create(&Labels { answer }).inc();
    }
}

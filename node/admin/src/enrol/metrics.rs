use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family},
    registry::Registry,
};

/// The outcome of an enrolment request, used as a metric label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Told {
    Admitted,
    Waiting,
    Refused,
    /// The secret matches no token: it was guessed, or the token was revoked.
    UnknownToken,
    /// The sender did not prove the key pair or the membership that the request requires.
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
            "Requests to join the cluster or to renew a member's credentials, by answer",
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

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family},
    registry::Registry,
};

/// The outcome of an enrolment request, used as a metric label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EnrolOutcome {
    Admitted,
    Waiting,
    Refused,
    /// The secret matches no token: it was guessed, or the token was revoked.
    UnknownToken,
    /// The sender could not prove its identity. For example, it did not hold the key that its request names, or it sent
    /// a request that only members may send.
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
        for answer in ["admitted", "waiting", "refused", "unknown_token", "unproven", "malformed", "failed"] {
            drop(metrics.answers.get_or_create(&Labels { answer }));
        }
        registry.register(
            "flotilla_enrolments",
            "Requests to join the cluster or to renew a member's credentials, by answer: `admitted`, \
             `waiting`, `refused`, `unknown_token` (guessed or revoked), `unproven`, `malformed`, `failed`",
            metrics.answers.clone(),
        );
        metrics
    }

    pub(super) fn count(&self, outcome: EnrolOutcome) {
        let answer = match outcome {
            EnrolOutcome::Admitted => "admitted",
            EnrolOutcome::Waiting => "waiting",
            EnrolOutcome::Refused => "refused",
            EnrolOutcome::UnknownToken => "unknown_token",
            EnrolOutcome::Unproven => "unproven",
            EnrolOutcome::Malformed => "malformed",
            EnrolOutcome::Failed => "failed",
        };
        self.answers.get_or_create(&Labels { answer }).inc();
    }
}

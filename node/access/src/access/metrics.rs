use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family},
    registry::Registry,
};

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct SignInLabels {
    result: &'static str,
}

/// Sign-in counters by result. Each is a separate field, so that a request needs no label lookup.
pub(super) struct Metrics {
    pub(super) anonymous: Counter,
    pub(super) key: Counter,
    pub(super) token: Counter,
    /// Clients that use this cluster as a mirror and sent a login meant for another registry. They are treated as
    /// anonymous.
    pub(super) foreign: Counter,
    /// Requests without credentials where credentials are required. Clients normally start with such a request.
    pub(super) required: Counter,
    pub(super) wrong: Counter,
    pub(super) expired: Counter,
}

impl Metrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let family: Family<SignInLabels, Counter> = Family::default();
        registry.register(
            "flotilla_sign_ins",
            "Sign-ins of registry clients, by result: `anonymous`, `key`, `token`, `foreign` (another \
             registry's login), `required` (the usual first challenge), `wrong`, `expired`",
            family.clone(),
        );
        let of = |result| family.get_or_create(&SignInLabels { result }).clone();
        Self {
            anonymous: of("anonymous"),
            key: of("key"),
            token: of("token"),
            foreign: of("foreign"),
            required: of("required"),
            wrong: of("wrong"),
            expired: of("expired"),
        }
    }
}

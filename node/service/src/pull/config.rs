use serde::Deserialize;

/// The `[pull]` section of the configuration.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct PullConfig {
    /// Seconds after which a cached tag is revalidated against its upstream, unless its rule overrides this. Varied by
    /// ±10 % per tag, so that tags pulled together do not expire together.
    pub revalidate_after_seconds: u64,
    /// Maximum seconds that a pull waits for the revalidation of a cached tag. After that, the cached image is served
    /// and the check finishes in the background.
    pub revalidate_wait_seconds: u64,
    /// Seconds for which an upstream's "not found" is cached.
    pub negative_seconds: u64,
    /// Whether to also count pulls per repository, which adds one metric series for each pulled repository.
    pub repository_metrics: bool,
    /// How to handle pulls while this node has no contact with a leader.
    pub isolated_pulls: IsolatedPulls,
}

/// How an isolated node handles pulls. A node that has not heard from a leader for 10 s may have missed a deletion or a
/// revoked permission.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum IsolatedPulls {
    /// Serve stored content, even though it may be stale.
    #[default]
    Serve,
    /// Refuse all pulls, so that clients switch to another node.
    Refuse,
}

impl Default for PullConfig {
    fn default() -> Self {
        Self {
            revalidate_after_seconds: 24 * 3600,
            revalidate_wait_seconds: 2,
            negative_seconds: 5,
            repository_metrics: false,
            isolated_pulls: IsolatedPulls::default(),
        }
    }
}

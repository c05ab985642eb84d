/// The kinds of upstream work that are rate-limited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Limit {
    /// Manifests and blobs that have to be requested from an upstream.
    Misses,
    /// Pulls from repositories that do not exist yet.
    NewRepositories,
    /// Requests that ask an upstream whether a cached tag has changed. They count against the caller whose pull causes
    /// them.
    Revalidations,
    /// Bytes of blobs that upstreams send for this caller.
    UpstreamBytes,
}

impl Limit {
    pub const ALL: [Self; 4] = [Self::Misses, Self::NewRepositories, Self::Revalidations, Self::UpstreamBytes];

    /// Returns the name used in metrics and in the configuration.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Misses => "misses",
            Self::NewRepositories => "new_repositories",
            Self::Revalidations => "revalidations",
            Self::UpstreamBytes => "upstream_bytes",
        }
    }
}

use std::{sync::Arc, time::Duration};

use flotilla_oci::Digest;
use flotilla_registry::cache_rule::Origin;
use flotilla_runtime::TtlCache;
use flotilla_upstream::UpstreamError;
use tokio::time::Instant;

use crate::TransferError;

/// Recent upstream failures by digest and origin, so that many requests for a missing blob cause only one upstream
/// request.
pub(crate) struct FailureCache(TtlCache<(Digest, Origin), (TransferError, Instant)>);

/// Maximum number of cached failures. This is enough even if the blobs of many images fail at once, and takes about 1
/// MiB.
const CAPACITY: usize = 4_096;

/// How long a missing blob or a denied request is cached. This is short, because the blob may be pushed right after the
/// request.
const NOT_FOUND_TTL: Duration = Duration::from_secs(5);

/// How long to remember that an upstream sent bytes that did not match the digest. Such an upstream is broken or
/// hostile, and each retry costs a full download.
const MISMATCH_TTL: Duration = Duration::from_secs(60);

/// How long a throttling response without `Retry-After` is cached.
const DEFAULT_THROTTLED_TTL: Duration = Duration::from_secs(5);

/// The maximum time that a throttling response is cached, however long its `Retry-After` is.
const MAX_THROTTLED_TTL: Duration = Duration::from_secs(600);

impl Default for FailureCache {
    fn default() -> Self {
        Self(TtlCache::new(CAPACITY))
    }
}

impl FailureCache {
    /// Returns the cached failure, if any.
    ///
    /// For a throttling error, `retry_after` is the time that still remains. The error may be forwarded to another
    /// node, which would otherwise wait for the full time again.
    pub(crate) fn get(&self, digest: &Digest, origin: &Origin) -> Option<TransferError> {
        let (error, since) = self.0.get(&(*digest, origin.clone()))?;
        let TransferError::Upstream(upstream) = &error else { return Some(error) };
        let UpstreamError::Throttled { host, retry_after } = &**upstream else { return Some(error) };
        let retry_after = Some(retry_after.unwrap_or(DEFAULT_THROTTLED_TTL).saturating_sub(since.elapsed()));
        Some(TransferError::Upstream(Arc::new(UpstreamError::Throttled { host: host.clone(), retry_after })))
    }

    /// Caches `error`, so that a request that would probably fail again is not repeated. The kind of error decides how
    /// long it is cached.
    ///
    /// Timeouts and other signs of an outage are not cached, because the circuit breaker handles outages.
    pub(crate) fn remember(&self, digest: &Digest, origin: &Origin, error: &TransferError) {
        let lifetime = match error {
            TransferError::NotFound(_) => NOT_FOUND_TTL,
            TransferError::Mismatch(_) => MISMATCH_TTL,
            TransferError::Upstream(error) => match **error {
                UpstreamError::Throttled { retry_after, .. } => {
                    retry_after.unwrap_or(DEFAULT_THROTTLED_TTL).min(MAX_THROTTLED_TTL)
                }
                UpstreamError::Mismatch { .. } => MISMATCH_TTL,
                UpstreamError::Denied { .. } | UpstreamError::Unauthorized { .. } => NOT_FOUND_TTL,
                _ => return,
            },
            _ => return,
        };
        self.0.put((*digest, origin.clone()), (error.clone(), Instant::now()), lifetime);
    }
}

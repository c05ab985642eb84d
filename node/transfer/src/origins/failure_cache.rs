use std::{sync::Arc, time::Duration};

use flotilla_oci::Digest;
use flotilla_registry::cache_rule::Origin;
use flotilla_runtime::TtlCache;
use flotilla_upstream::UpstreamError;
use tokio::time::Instant;

use crate::TransferError;

/// Recent upstream failures by digest and origin, so that many requests for a missing blob cause one upstream request.
pub(crate) struct FailureCache {
    failures: TtlCache<(Digest, Origin), (TransferError, Instant)>,
    /// How often each origin has recently sent wrong bytes for each blob.
    mismatches: TtlCache<(Digest, Origin), usize>,
}

/// Maximum number of cached failures. This is enough even if the blobs of many images fail at once, and takes about 1
/// MiB.
const CAPACITY: usize = 4_096;

/// How long a missing blob or a denied request is cached. This is short, because the blob may be pushed right after the
/// request.
const NOT_FOUND_TTL: Duration = Duration::from_secs(5);

/// How long an upstream is not asked for a blob after it has sent wrong bytes for the second and third time. The first
/// time may be a glitch, and causes no pause. After that the upstream is probably broken or hostile, and each retry
/// costs a full download.
const MISMATCH_PAUSES: [Duration; 2] = [Duration::from_secs(5), Duration::from_secs(20)];
const MAX_MISMATCH_PAUSE: Duration = Duration::from_secs(60);
/// How long after the last wrong bytes they are forgotten. It exceeds the time that a large download takes.
const MISMATCH_MEMORY: Duration = Duration::from_secs(3_600);

/// How long a throttling response without `Retry-After` is cached.
const DEFAULT_THROTTLED_TTL: Duration = Duration::from_secs(5);

/// The maximum time that a throttling response is cached, however long its `Retry-After` is.
const MAX_THROTTLED_TTL: Duration = Duration::from_secs(600);

impl Default for FailureCache {
    fn default() -> Self {
        Self { failures: TtlCache::new(CAPACITY), mismatches: TtlCache::new(CAPACITY) }
    }
}

impl FailureCache {
    /// Returns the cached failure, if any.
    ///
    /// For a throttling error, `retry_after` is the time that still remains. The error may be forwarded to another
    /// node, which would otherwise wait for the full time again.
    pub(crate) fn get(&self, digest: &Digest, origin: &Origin) -> Option<TransferError> {
        let (error, since) = self.failures.get(&(*digest, origin.clone()))?;
        let TransferError::Upstream(upstream) = &error else { return Some(error) };
        let UpstreamError::Throttled { host, retry_after } = &**upstream else { return Some(error) };
        let retry_after = Some(retry_after.unwrap_or(DEFAULT_THROTTLED_TTL).saturating_sub(since.elapsed()));
        Some(TransferError::Upstream(Arc::new(UpstreamError::Throttled { host: host.clone(), retry_after })))
    }

    /// Returns whether `origin` has recently sent wrong bytes for the blob.
    pub(crate) fn has_mismatch(&self, digest: &Digest, origin: &Origin) -> bool {
        self.mismatches.get(&(*digest, origin.clone())).is_some()
    }

    /// Caches `error`, so that a request that would probably fail again is not repeated. The kind of error decides how
    /// long it is cached.
    ///
    /// Timeouts and other signs of an outage are not cached, because the circuit breaker handles outages.
    pub(crate) fn remember(&self, digest: &Digest, origin: &Origin, error: &TransferError) {
        if error.is_mismatch() {
            return self.remember_mismatch(digest, origin, error);
        }
        let lifetime = match error {
            TransferError::NotFound(_) => NOT_FOUND_TTL,
            TransferError::Upstream(error) => match **error {
                UpstreamError::Throttled { retry_after, .. } => {
                    retry_after.unwrap_or(DEFAULT_THROTTLED_TTL).min(MAX_THROTTLED_TTL)
                }
                UpstreamError::Denied { .. } | UpstreamError::Unauthorized { .. } => NOT_FOUND_TTL,
                _ => return,
            },
            _ => return,
        };
        self.failures.put((*digest, origin.clone()), (error.clone(), Instant::now()), lifetime);
    }

    fn remember_mismatch(&self, digest: &Digest, origin: &Origin, error: &TransferError) {
        let key = (*digest, origin.clone());
        // During a pause, this is the cached error itself, or comes from a download that began earlier.
        if self.failures.get(&key).is_some_and(|(cached, _)| cached.is_mismatch()) {
            return;
        }
        let earlier = self.mismatches.get(&key).unwrap_or(0);
        self.mismatches.put(key.clone(), earlier.saturating_add(1), MISMATCH_MEMORY);
        if earlier > 0 {
            let pause = MISMATCH_PAUSES.get(earlier - 1).copied().unwrap_or(MAX_MISMATCH_PAUSE);
            self.failures.put(key, (error.clone(), Instant::now()), pause);
        }
    }
}

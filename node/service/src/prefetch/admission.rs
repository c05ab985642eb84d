//! Decides whether a prefetch may fetch one more blob or manifest. Two conditions must hold:
//! - The content fits on this node without evicting anything.
//! - The client that triggered the prefetch keeps enough of its rate limits for real pulls. This matters because the
//!   prefetch counts against those limits.

use std::collections::HashMap;

use flotilla_base::ByteLen;
use flotilla_oci::Digest;
use flotilla_registry::cache_rule::Target;
use parking_lot::Mutex;

use super::{Prefetch, PrefetchError};
use crate::Caller;

/// Prevents concurrent prefetch requests from jointly exceeding the free disk space or a rate limit.
///
/// A request's bytes normally count against those limits only once the upstream responds. Until then, further requests
/// would pass the checks too easily. So this type keeps track of the bytes in the meantime.
#[derive(Default)]
pub(super) struct Admission {
    /// Lets only one request at a time check the limits and add its bytes. Otherwise two requests could both be granted
    /// the same free space.
    ///
    /// Adding the bytes before the check would need no lock. But then a request that ends up refused could block one
    /// that fits.
    check_lock: tokio::sync::Mutex<()>,
    by_payer: Mutex<HashMap<u64, Cost>>,
}

#[derive(Clone, Copy, Default)]
struct Cost {
    requests: u64,
    disk_bytes: u64,
    upstream_bytes: u64,
}

impl Cost {
    fn combine(self, other: Self, operation: fn(u64, u64) -> u64) -> Self {
        Self {
            requests: operation(self.requests, other.requests),
            disk_bytes: operation(self.disk_bytes, other.disk_bytes),
            upstream_bytes: operation(self.upstream_bytes, other.upstream_bytes),
        }
    }
}

/// A guard that keeps a request counted in [`Admission`] until the guard is dropped.
pub(super) struct Admitted<'a> {
    admission: &'a Admission,
    payer: u64,
    cost: Cost,
}

impl Drop for Admitted<'_> {
    fn drop(&mut self) {
        let mut pending = self.admission.by_payer.lock();
        let rest = pending.remove(&self.payer).unwrap_or_default().combine(self.cost, u64::saturating_sub);
        if rest.requests > 0 {
            pending.insert(self.payer, rest);
        }
    }
}

impl Prefetch {
    /// Checks that the disk has room to prefetch `digest`, and that the caller's rate limits allow it. `size` comes
    /// from a manifest and has not been verified.
    pub(super) async fn admit(
        &self,
        caller: &Caller,
        target: &Target,
        digest: &Digest,
        size: ByteLen,
    ) -> Result<Admitted<'_>, PrefetchError> {
        let (admission, limits) = (&self.admission, self.pull.limits());
        let _guard = admission.check_lock.lock().await;
        // A blob that is already partly on this node needs no new disk space. It normally costs no upstream bytes
        // either. The exception is a proof from an operator-added host.
        let has_begun = self.blobs.available_len(digest) > ByteLen(0);
        let is_trusted = target.origin.as_ref().is_some_and(|origin| self.transfer.is_trusted(origin, digest));
        let cost = Cost {
            requests: 1,
            disk_bytes: if has_begun { 0 } else { size.0 },
            upstream_bytes: if has_begun && is_trusted { 0 } else { size.0 },
        };
        let all = admission.by_payer.lock().values().fold(cost, |sum, cost| sum.combine(*cost, u64::saturating_add));
        if cost.disk_bytes > 0 && !self.blobs.fits_below_high_watermark(ByteLen(all.disk_bytes)).await.unwrap_or(false)
        {
            return Err(PrefetchError::NoRoom);
        }
        let (payer, mut pending) = (limits.payer(caller), admission.by_payer.lock());
        let own = pending.get(&payer.key()).map_or(cost, |own| own.combine(cost, u64::saturating_add));
        if !limits.leaves_half(&payer, own.requests, ByteLen(own.upstream_bytes)) {
            return Err(PrefetchError::NoAllowance);
        }
        pending.insert(payer.key(), own);
        Ok(Admitted { admission, payer: payer.key(), cost })
    }
}

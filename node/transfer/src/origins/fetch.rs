use flotilla_base::{ByteLen, ByteRange};
use flotilla_oci::Digest;
use flotilla_registry::cache_rule::Origin;
use flotilla_runtime::{BoxFuture, ByteStream};
use flotilla_upstream::{Download, Priority, SharedPriority};

use crate::{Origins, Proof, TransferError, origins::limits::UpstreamHost};

/// Requests blobs from origins. Tests replace it with a scripted implementation.
pub trait Fetch: Send + Sync + 'static {
    /// Starts downloading a blob at offset `from`. `shared_priority` determines the request's place in the upstream's
    /// queue.
    fn open<'a>(
        &'a self,
        origin: &'a Origin,
        digest: &'a Digest,
        from: u64,
        shared_priority: SharedPriority,
    ) -> BoxFuture<'a, Result<Download, TransferError>>;

    /// Requests a small, non-empty range of a blob of `len` bytes. Fails if the upstream does not serve ranges.
    fn open_range<'a>(
        &'a self,
        origin: &'a Origin,
        digest: &'a Digest,
        range: ByteRange,
        len: ByteLen,
        priority: Priority,
    ) -> BoxFuture<'a, Result<ByteStream, TransferError>>;

    fn prove<'a>(
        &'a self,
        origin: &'a Origin,
        digest: &'a Digest,
        shared_priority: SharedPriority,
    ) -> BoxFuture<'a, Result<Proof, TransferError>>;

    /// Records whether a blob from `origin` has matched its digest.
    fn note_digest_check(&self, _origin: &Origin, _has_matched: bool) {}

    /// Returns whether the upstream's word is enough as a proof. It is not for an operator-added host.
    fn is_trusted(&self, origin: &Origin) -> bool;

    /// Returns the upstream host of `origin`. Returns `None` if the host cannot be determined; call `open` to get an
    /// error that says why.
    fn upstream_host(&self, origin: &Origin) -> Option<UpstreamHost>;
}

impl Fetch for Origins {
    fn open<'a>(
        &'a self,
        origin: &'a Origin,
        digest: &'a Digest,
        from: u64,
        shared_priority: SharedPriority,
    ) -> BoxFuture<'a, Result<Download, TransferError>> {
        Box::pin(async move {
            let resolved = self.resolve(origin).map_err(TransferError::Origin)?;
            let opened = resolved.upstream.with_priority(shared_priority).blob(&resolved.name, digest, from).await;
            opened.map_err(|error| TransferError::from_upstream(digest, error))
        })
    }

    fn open_range<'a>(
        &'a self,
        origin: &'a Origin,
        digest: &'a Digest,
        range: ByteRange,
        len: ByteLen,
        priority: Priority,
    ) -> BoxFuture<'a, Result<ByteStream, TransferError>> {
        Box::pin(async move {
            let resolved = self.resolve(origin).map_err(TransferError::Origin)?;
            let opened = resolved.upstream.with_priority(priority).blob_range(&resolved.name, digest, range, len).await;
            opened.map_err(|error| TransferError::from_upstream(digest, error))
        })
    }

    fn prove<'a>(
        &'a self,
        origin: &'a Origin,
        digest: &'a Digest,
        shared_priority: SharedPriority,
    ) -> BoxFuture<'a, Result<Proof, TransferError>> {
        Box::pin(async move {
            let resolved = self.resolve(origin).map_err(TransferError::Origin)?;
            let head = resolved.upstream.with_priority(shared_priority).blob_head(&resolved.name, digest).await;
            let head = head.map_err(|error| TransferError::from_upstream(digest, error))?;
            Ok(Proof { len: head.len, trusted: resolved.trust_head })
        })
    }

    fn note_digest_check(&self, origin: &Origin, has_matched: bool) {
        self.resolve(origin).into_iter().for_each(|resolved| resolved.upstream.note_digest_check(has_matched));
    }

    fn is_trusted(&self, origin: &Origin) -> bool {
        self.resolve(origin).is_ok_and(|resolved| resolved.trust_head)
    }

    fn upstream_host(&self, origin: &Origin) -> Option<UpstreamHost> {
        let resolved = self.resolve(origin).ok()?;
        // Pass-through downloads get only half of the upstream's slots, because slow clients can hold them up. The
        // other half is reserved for fills.
        Some(UpstreamHost { max_pass_through: resolved.upstream.max_concurrent_blobs() / 2, host: resolved.host })
    }
}

use std::{sync::Arc, time::Duration};

use aws_lc_rs::digest;
use bytes::Bytes;
use flotilla_base::{ByteLen, ByteRange};
use flotilla_oci::{Algorithm, Digest, MANIFEST_LIMIT, MediaType, Name, Reference};
use flotilla_runtime::ByteStream;
use http::{HeaderMap, Method};
use serde::{Deserialize, de::IgnoredAny};

use crate::{
    Priority, SharedPriority, UpstreamError,
    limits::{concurrency::ConcurrencyPermit, contact::Content},
    requests::{
        download,
        exchange::{FinalResponse, RegistryRequest},
        headers, probe, range,
        scan::hash_function,
        stat::stat,
    },
    session::UpstreamSession,
};

/// A client for one upstream registry, with one account and one priority. All calls are cancel safe: dropping one
/// closes its connection.
pub struct Upstream {
    session: Arc<UpstreamSession>,
    priority: SharedPriority,
}

/// The result of a HEAD request for a manifest. Each field is set only if the upstream sent it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManifestHead {
    pub digest: Option<Digest>,
    pub media_type: Option<MediaType>,
    pub len: Option<ByteLen>,
}

/// A manifest whose bytes match `digest`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FetchedManifest {
    /// The requested digest, or the SHA-256 of `bytes` if a tag was requested.
    pub digest: Digest,
    /// The `Content-Type` without parameters.
    pub media_type: Option<MediaType>,
    /// The exact bytes, at most [`flotilla_oci::MANIFEST_LIMIT`].
    pub bytes: Bytes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlobHead {
    /// The blob's length. Although it is an `Option`, [`Upstream::blob_head`] always sets it. If the upstream's headers
    /// give no length, that method downloads the blob and counts the bytes.
    pub len: Option<ByteLen>,
}

/// A blob download that resumes after disconnects and stalls, and ends with an error when its retries are used up. The
/// caller must verify the digest. Dropping the download closes the connection.
pub struct Download {
    /// The length of the entire blob, wherever the body starts.
    pub len: ByteLen,
    /// The bytes from the requested offset to the end. Errors carry an [`UpstreamError`].
    pub body: ByteStream,
}

/// The result of a successful probe: the upstream is a registry and accepts this account.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Probe {
    /// The upstream requires no authentication.
    Open,
    /// The upstream requires a token, and issues them to anonymous clients.
    Anonymous,
    /// The upstream requires authentication, and accepted the credential.
    Authenticated,
}

/// The `Accept` header for manifests. Docker's old schema 1 is left out. So is `*/*`, because some registries would
/// then convert the manifest to another format.
const MANIFEST_TYPES: &str = "application/vnd.oci.image.manifest.v1+json, application/vnd.oci.image.index.v1+json, \
     application/vnd.docker.distribution.manifest.v2+json, application/vnd.docker.distribution.manifest.list.v2+json";

impl Upstream {
    pub(crate) fn new(session: UpstreamSession) -> Self {
        Self { session: Arc::new(session), priority: Priority::default().into() }
    }

    /// Returns a client for the same upstream and account that sends its requests with the given priority.
    #[must_use]
    pub fn with_priority(&self, priority: impl Into<SharedPriority>) -> Self {
        Self { session: self.session.clone(), priority: priority.into() }
    }

    pub(crate) fn session(&self) -> &UpstreamSession {
        &self.session
    }

    /// Returns the number that identifies this client's account in the token cache.
    pub(crate) fn account(&self) -> u64 {
        self.session.number()
    }

    pub(crate) fn is_refused_at(&self, host: &str) -> bool {
        self.session.is_refused() && *self.session.site.name == *host
    }

    /// Returns this account's remaining rate limit, if its upstream is `host`.
    pub(crate) fn remaining_at(&self, host: &str) -> Option<u64> {
        self.session.rate_limit.remaining().filter(|_| *self.session.site.name == *host)
    }

    /// Sends a HEAD request for a manifest.
    ///
    /// # Errors
    /// Fails if the request fails, or if the upstream answers with a web page or another digest. Some upstreams fail
    /// only for HEAD requests. [`UpstreamError::may_be_specific_to_head`] says whether a GET with
    /// [`Upstream::manifest`] is worth trying.
    pub async fn head(&self, name: &Name, reference: &Reference) -> Result<ManifestHead, UpstreamError> {
        let _permit = self.acquire_slot().await?;
        let request = manifest(Method::HEAD, name, reference);
        let FinalResponse { headers, .. } = self.session.with_retries(|| self.send(&request)).await?;
        if headers::is_html(&headers) {
            return Err(self.web_page_error());
        }
        self.session.site.contact.note_delivered(Content::KnownManifest);
        let digest = headers::content_digest(&headers);
        if let (Reference::Digest(requested), Some(digest)) = (reference, &digest)
            && requested.algorithm() == digest.algorithm()
            && requested != digest
        {
            return Err(self.mismatch("a different digest than requested"));
        }
        Ok(ManifestHead { digest, media_type: headers::media_type(&headers), len: headers::content_length(&headers) })
    }

    /// Fetches a manifest, and verifies its bytes if a digest was requested. Of `Docker-Content-Digest` only the
    /// algorithm counts, because many registries get the hash wrong.
    ///
    /// # Errors
    /// Fails if the request fails, or the manifest is too large, uses schema 1 or does not match the digest.
    pub async fn manifest(&self, name: &Name, reference: &Reference) -> Result<FetchedManifest, UpstreamError> {
        let (contact, fetched) = (&self.session.site.contact, self.fetch_manifest(name, reference).await);
        fetched
            .inspect(|_| contact.note_delivered(Content::Manifest))
            .inspect(|_| contact.note_delivered(Content::KnownManifest))
            .inspect_err(|error| contact.note_error(Content::Manifest, error))
    }

    async fn fetch_manifest(&self, name: &Name, reference: &Reference) -> Result<FetchedManifest, UpstreamError> {
        let _permit = self.acquire_slot().await?;
        // Refuse anonymous callers when the upstream's rate limit is nearly used up. Check this only after getting a
        // slot, because the remaining limit and the request's priority can change during the wait.
        if self.priority.priority() == Priority::Anonymous
            && let Some(retry_after) = self.session.rate_limit.reserved_for()
        {
            return Err(UpstreamError::Reserved { host: self.session.site.name.clone(), retry_after });
        }
        let request = manifest(Method::GET, name, reference);
        let (headers, bytes) = self.session.with_retries(|| self.fetch_body(&request, MANIFEST_LIMIT)).await?;
        // Check for schema 1 first. The digest of a signed schema 1 manifest excludes its signatures, so the comparison
        // below would report a misleading mismatch.
        if is_schema_1(&bytes) {
            return Err(UpstreamError::Schema1 { host: self.session.site.name.clone() });
        }
        let algorithm = match reference {
            Reference::Digest(requested) => requested.algorithm(),
            // Attachments name the image by the upstream's algorithm.
            Reference::Tag(_) => {
                headers::content_digest(&headers).map_or(Algorithm::Sha256, |stated| stated.algorithm())
            }
        };
        let digest = hash(algorithm, &bytes).ok_or_else(|| self.mismatch("bytes that cannot be hashed"))?;
        if let Reference::Digest(requested) = reference
            && *requested != digest
        {
            return Err(self.mismatch("bytes that do not match the digest asked for"));
        }
        Ok(FetchedManifest { digest, media_type: headers::media_type(&headers), bytes })
    }

    /// Checks that the repository `name` has a blob, and returns its length.
    ///
    /// # Errors
    /// Fails if the final response, after all redirects, is not a success. Also fails if it is a generic page that the
    /// server sends for any path.
    pub async fn blob_head(&self, name: &Name, digest: &Digest) -> Result<BlobHead, UpstreamError> {
        let ask = || async {
            let _permit = self.acquire_slot().await?;
            Box::pin(stat(&self.session, name, digest)).await
        };
        let stat = self.session.site.ranges.outwait_limit(ask).await?;
        Ok(BlobHead { len: Some(ByteLen(stat.len())) })
    }

    /// Opens a blob at byte `from`, which must not exceed its length. Returns once the response headers have arrived;
    /// the body is streamed.
    ///
    /// # Errors
    /// Fails if the request waits too long under the upstream's concurrency limit, or if the request fails.
    pub async fn blob(&self, name: &Name, digest: &Digest, from: u64) -> Result<Download, UpstreamError> {
        self.download(name, digest, from, true).await
    }

    /// Like [`Upstream::blob`], for a job that outlasts faults and resumes by itself. Its first stream is closed once
    /// ranges take over. On standby, that stream would fill the network's buffers with bytes that arrive twice.
    ///
    /// # Errors
    /// Fails like [`Upstream::blob`].
    pub async fn blob_for_job(&self, name: &Name, digest: &Digest, from: u64) -> Result<Download, UpstreamError> {
        self.download(name, digest, from, false).await
    }

    async fn download(
        &self,
        name: &Name,
        digest: &Digest,
        from: u64,
        keeps_standby: bool,
    ) -> Result<Download, UpstreamError> {
        let open = || async {
            download::open(&self.session, self.acquire_blob_slot().await?, name, digest, from, keeps_standby).await
        };
        let site = &self.session.site;
        site.ranges.outwait_limit(open).await.inspect_err(|error| site.contact.note_error(Content::Blob, error))
    }

    /// Records whether a downloaded blob has matched its digest, which only the caller can find out.
    pub fn note_digest_check(&self, has_matched: bool) {
        match has_matched {
            true => self.session.site.contact.note_delivered(Content::VerifiedBlob),
            false => self.session.site.contact.note_undelivered(Content::VerifiedBlob, Duration::ZERO),
        }
    }

    /// Opens a non-empty range of a blob of `len` bytes. The body is not resumed, and the caller must count its bytes.
    ///
    /// The request takes a slot as a manifest does, so that it does not queue behind the downloads of whole blobs. The
    /// range should therefore be no larger than a manifest, and be read without pauses.
    ///
    /// # Errors
    /// Fails like [`Upstream::blob`], and if the upstream answers with anything but this range of such a blob.
    pub async fn blob_range(
        &self,
        name: &Name,
        digest: &Digest,
        range: ByteRange,
        len: ByteLen,
    ) -> Result<ByteStream, UpstreamError> {
        range::open(&self.session, self.acquire_slot().await?, name, digest, range, len).await
    }

    /// Returns how long work that can wait should fetch no manifests, because only the reserve of the account's rate
    /// limit is left.
    pub fn reserved_for(&self) -> Option<Duration> {
        self.session.rate_limit.reserved_for()
    }

    /// Returns whether the upstream has recently reported a rate limit for this account.
    pub fn has_rate_limit(&self) -> bool {
        self.session.rate_limit.remaining().is_some()
    }

    /// Returns how many blob downloads this node may run at once from this upstream, over all accounts.
    pub fn max_concurrent_blobs(&self) -> usize {
        self.session.site.limiter.current().max_concurrent_blobs()
    }

    /// Checks that the upstream is a registry and accepts this account, without using cached tokens.
    ///
    /// # Errors
    /// `NotARegistry` and `Unauthorized` are definite answers. Any other error means that the check was inconclusive.
    pub async fn probe(&self) -> Result<Probe, UpstreamError> {
        let _permit = self.acquire_slot().await?;
        probe::probe(&self.session).await
    }

    /// Returns whether `/v2/` is neither missing nor a web page, or `None` if the upstream does not tell. Unlike a probe,
    /// it is a single request without a sign-in.
    pub async fn has_registry_root(&self) -> Option<bool> {
        let _permit = self.acquire_slot().await.ok()?;
        probe::has_root(&self.session).await
    }

    /// Checks that a 404 has come from the registry, and not from a proxy that has lost it. The proof is a manifest that
    /// the registry is `known` to have had, or else `/v2/`, which a registry of static files may lack.
    ///
    /// # Errors
    /// Fails if the host has neither, or is down.
    pub async fn confirm_absence(&self, name: &Name, known: Digest) -> Result<(), UpstreamError> {
        let known = &Reference::Digest(known);
        if self.head(name, known).await.is_ok() {
            return Ok(());
        }
        match Box::pin(self.probe()).await {
            // A GET comes last, because it may count against a rate limit.
            Err(UpstreamError::NotARegistry { .. }) if Box::pin(self.manifest(name, known)).await.is_ok() => Ok(()),
            Err(UpstreamError::NotARegistry { host, .. }) => {
                self.session.site.contact.note_undelivered(Content::KnownManifest, Duration::ZERO);
                Err(UpstreamError::NotARegistry { host, reason: "neither /v2/ nor a known image is there" })
            }
            Err(error) if error.is_transient() => Err(error),
            _ => Ok(()),
        }
    }

    pub(crate) async fn acquire_slot(&self) -> Result<ConcurrencyPermit, UpstreamError> {
        let site = &self.session.site;
        site.limiter
            .current()
            .acquire(&self.priority)
            .await
            .ok_or_else(|| UpstreamError::Busy { host: site.name.clone() })
    }

    pub(crate) async fn acquire_blob_slot(&self) -> Result<ConcurrencyPermit, UpstreamError> {
        let site = &self.session.site;
        let permit = site.limiter.current().acquire_blob(&self.priority).await;
        permit.ok_or_else(|| UpstreamError::Busy { host: site.name.clone() })
    }

    async fn send(&self, request: &RegistryRequest) -> Result<FinalResponse, UpstreamError> {
        self.session.check_status(self.session.exchange(request).await?).await
    }

    pub(crate) async fn fetch_body(
        &self,
        request: &RegistryRequest,
        limit: ByteLen,
    ) -> Result<(HeaderMap, Bytes), UpstreamError> {
        let FinalResponse { headers, mut body, .. } = self.send(request).await?;
        if headers::content_length(&headers).is_some_and(|len| len > limit) {
            return Err(UpstreamError::TooLarge { host: self.session.site.name.clone(), limit });
        }
        let bytes = self.session.read_decoded_body(&headers, &mut body, limit).await?;
        if headers::is_html(&headers) && !bytes.trim_ascii_start().starts_with(b"{") {
            return Err(self.web_page_error());
        }
        Ok((headers, bytes))
    }

    pub(crate) fn web_page_error(&self) -> UpstreamError {
        UpstreamError::NotARegistry { host: self.session.site.name.clone(), reason: "it answers with a web page" }
    }

    fn mismatch(&self, reason: &'static str) -> UpstreamError {
        UpstreamError::Mismatch { host: self.session.site.name.clone(), reason }
    }
}

pub(crate) fn manifest(method: Method, name: &Name, reference: &Reference) -> RegistryRequest {
    let path = format!("/v2/{name}/manifests/{reference}");
    RegistryRequest { name: Some(name.clone()), accept: Some(MANIFEST_TYPES), ..RegistryRequest::new(method, path) }
}

pub(crate) fn hash(algorithm: Algorithm, bytes: &[u8]) -> Option<Digest> {
    Digest::from_hash(algorithm, digest::digest(hash_function(algorithm), bytes).as_ref()).ok()
}

fn is_schema_1(bytes: &[u8]) -> bool {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Schema1Markers {
        schema_version: Option<u64>,
        fs_layers: Option<IgnoredAny>,
    }
    serde_json::from_slice(bytes)
        .is_ok_and(|marks: Schema1Markers| marks.schema_version == Some(1) || marks.fs_layers.is_some())
}

//! Downloads a whole blob to check its digest and to count its bytes. This is needed when the response headers leave
//! doubt about the blob's length, or about whether the body is the blob at all.

use std::time::Duration;

use aws_lc_rs::digest;
use bytes::{Bytes, BytesMut};
use flotilla_base::ByteLen;
use flotilla_oci::{Algorithm, Digest};
use http::HeaderMap;

use crate::{
    HttpError, UpstreamError,
    requests::{exchange::FinalResponse, gzip::Gunzip, headers},
    session::UpstreamSession,
};

/// Response bodies up to this size get special treatment:
/// - If the content type is text, the body is checked against the digest before it is used. It could be an error or
///   login page instead of the blob.
/// - Once checked, the body is kept in memory.
const SMALL_BODY_LIMIT: ByteLen = ByteLen::mib(1);
/// Time limit for reading and verifying one response body. Without it, a body of unknown length might never end.
const SCAN_TIMEOUT: Duration = Duration::from_secs(600);

/// A body that matched its digest.
pub(crate) struct Scanned {
    pub(crate) len: u64,
    /// The blob's bytes, if it is small.
    pub(crate) bytes: Option<Bytes>,
    /// Whether the body matched only after gzip decoding.
    pub(crate) gzipped: bool,
}

/// Returns whether a successful response might not be the blob, so that its body must be checked against `digest`.
/// `len` is the length that the response reports.
///
/// Some servers answer every path with 200 and an empty body or a short text. Only the body can tell such an answer
/// from a real blob, because real blobs are sometimes labelled as text or gzip too.
pub(crate) fn needs_scan(headers: &HeaderMap, len: Option<u64>, digest: &Digest) -> bool {
    let names_another = headers::content_digest(headers).is_some_and(|named| named != *digest);
    let may_be_page = (headers::is_text(headers) || names_another) && len.is_none_or(|len| len <= SMALL_BODY_LIMIT.0);
    may_be_page || len == Some(0) || headers::is_encoded(headers)
}

/// Reads a 200 response to a GET to its end, and verifies it against `digest`.
///
/// # Errors
/// Fails with `NotARegistry` or `Mismatch` if the body is not the blob.
pub(crate) async fn scan(
    session: &UpstreamSession,
    answer: FinalResponse,
    digest: &Digest,
) -> Result<Scanned, UpstreamError> {
    let FinalResponse { headers, mut body, .. } = answer;
    let stalled = HttpError::Stalled { target: body.target().clone() };
    let mut raw = StreamHasher::new(digest.algorithm());
    let mut decoded = headers::is_gzip(&headers).then(|| (Gunzip::new(), StreamHasher::new(digest.algorithm())));
    let read = async {
        while let Some(chunk) = body.chunk().await {
            let mut chunk = chunk?;
            raw.add(&chunk);
            while let Some((gunzip, tally)) = decoded.as_mut().filter(|_| !chunk.is_empty()) {
                match gunzip.step(&mut chunk).await {
                    Ok(plain) => tally.add(&plain),
                    Err(_) => decoded = None,
                }
            }
        }
        Ok(())
    };
    tokio::time::timeout(SCAN_TIMEOUT, read).await.unwrap_or(Err(stalled)).map_err(|error| session.failed(error))?;
    let matched = raw.matching(digest, false).or_else(|| decoded?.1.matching(digest, true));
    let host = session.site.name.clone();
    matched.ok_or(match headers::is_html(&headers) {
        true => UpstreamError::NotARegistry { host, reason: "it answers with a web page" },
        false => UpstreamError::Mismatch { host, reason: "bytes that do not match the digest asked for" },
    })
}

/// Hashes a stream and counts its bytes. Also keeps the bytes in memory, unless they exceed `SMALL_BODY_LIMIT`.
struct StreamHasher {
    hash: digest::Context,
    len: u64,
    kept: Option<BytesMut>,
}

impl StreamHasher {
    fn new(algorithm: Algorithm) -> Self {
        Self { hash: digest::Context::new(hash_function(algorithm)), len: 0, kept: Some(BytesMut::new()) }
    }

    fn add(&mut self, bytes: &[u8]) {
        self.hash.update(bytes);
        self.len += bytes.len() as u64;
        match &mut self.kept {
            Some(kept) if self.len <= SMALL_BODY_LIMIT.0 => kept.extend_from_slice(bytes),
            _ => self.kept = None,
        }
    }

    fn matching(self, digest: &Digest, gzipped: bool) -> Option<Scanned> {
        let matches = self.hash.finish().as_ref() == digest.hash();
        matches.then(|| Scanned { len: self.len, bytes: self.kept.map(BytesMut::freeze), gzipped })
    }
}

pub(crate) fn hash_function(algorithm: Algorithm) -> &'static digest::Algorithm {
    match algorithm {
        Algorithm::Sha256 => &digest::SHA256,
        Algorithm::Sha512 => &digest::SHA512,
    }
}

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use flotilla_base::{ByteLen, ByteRange, NodeId};
use flotilla_oci::{Algorithm, Digest};
use flotilla_registry::cache_rule::Origin;
use flotilla_runtime::{BoxFuture, ByteStream};
use flotilla_transfer::{Fetch, Proof, TransferError, UpstreamHost};
use flotilla_upstream::{Download, Priority, SharedPriority};
use parking_lot::Mutex;

use super::{UNTRUSTED_RULE, UPSTREAM};
use crate::bandwidth::Bandwidth;

/// The blobs of a crowd's upstream. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Blobs(Arc<Mutex<BTreeMap<Digest, Bytes>>>);

impl Blobs {
    pub(super) fn add(&self, bytes: Bytes) -> Digest {
        let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &bytes);
        let digest = Digest::from_hash(Algorithm::Sha256, hash.as_ref()).expect("a SHA-256 hash");
        self.0.lock().insert(digest, bytes);
        digest
    }

    fn get(&self, digest: &Digest) -> Bytes {
        self.0.lock()[digest].clone()
    }
}

/// One node's client for an upstream that never fails, and is limited only by that node's link.
pub(super) struct UpstreamClient {
    pub node: NodeId,
    pub blobs: Blobs,
    pub bandwidth: Bandwidth,
}

impl Fetch for UpstreamClient {
    fn open<'a>(
        &'a self,
        _: &'a Origin,
        digest: &'a Digest,
        from: u64,
        _: SharedPriority,
    ) -> BoxFuture<'a, Result<Download, TransferError>> {
        let blob = self.blobs.get(digest);
        let body = self.bandwidth.limit(UPSTREAM, self.node, blob.slice(from as usize..).into());
        Box::pin(std::future::ready(Ok(Download { len: ByteLen(blob.len() as u64), body })))
    }

    fn open_range<'a>(
        &'a self,
        _: &'a Origin,
        digest: &'a Digest,
        range: ByteRange,
        _: ByteLen,
        _: Priority,
    ) -> BoxFuture<'a, Result<ByteStream, TransferError>> {
        let bytes = self.blobs.get(digest).slice(range.start as usize..range.end as usize);
        Box::pin(std::future::ready(Ok(self.bandwidth.limit(UPSTREAM, self.node, bytes.into()))))
    }

    fn prove<'a>(
        &'a self,
        origin: &'a Origin,
        _: &'a Digest,
        _: SharedPriority,
    ) -> BoxFuture<'a, Result<Proof, TransferError>> {
        Box::pin(std::future::ready(Ok(Proof { len: None, trusted: self.is_trusted(origin) })))
    }

    fn is_trusted(&self, origin: &Origin) -> bool {
        origin.rule.as_str() != UNTRUSTED_RULE
    }

    fn upstream_host(&self, origin: &Origin) -> Option<UpstreamHost> {
        Some(UpstreamHost { host: origin.rule.as_str().to_owned(), max_pass_through: 8 })
    }
}

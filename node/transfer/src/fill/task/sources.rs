//! Finds, opens and names each kind of [`Source`].

use flotilla_base::{ByteLen, causes};
use flotilla_runtime::{BucketError, StreamError};

use crate::{
    Supplier, TransferError,
    cluster::{
        protocol::{MAX_ORIGINS, WantMode, WantRequest},
        want::PeerDownloadError,
    },
    core::Core,
    fill::{
        Fill,
        source::{KnownCopy, Read, Source, SourceFailure},
        source_body::{SourceBodyError, SourceDownload},
    },
};

/// Returns the sources that have the blob or its start, best first. Cancel safe.
pub(super) async fn find_copies(core: &Core, fill: &Fill, trusts_hint: bool) -> Vec<KnownCopy> {
    let holders = match trusts_hint {
        true => core.cluster.likely_holders(&fill.digest).await,
        false => core.cluster.holders(&fill.digest).await,
    };
    holders.into_iter().map(KnownCopy::from).collect()
}

pub(super) async fn open(
    core: &Core,
    fill: &Fill,
    read: &Read,
    len: Option<ByteLen>,
    from: u64,
) -> Result<SourceDownload, SourceFailure> {
    match &read.source {
        Source::Peer(node) => {
            let request = want_request(core, fill, read, len, from);
            let remote = match &read.rollout {
                Some(options) => core.cluster.relay(*node, &request, options.clone()).await,
                None => core.cluster.want(*node, &request).await,
            };
            let remote = remote.map_err(SourceFailure::Peer)?;
            for at in &remote.head.confirmed_origins {
                if let Some(origin) = request.origins.get(usize::from(*at)) {
                    fill.mark_confirmed(origin);
                }
            }
            Ok(SourceDownload::Peer(Box::new(remote)))
        }
        Source::Origin(origin) => {
            // The task records a failure. Recording it here too would count wrong bytes twice.
            let result = match core.failures.get(&fill.digest, origin) {
                Some(error) => Err(error),
                None => core.fetch.open(origin, &fill.digest, from, fill.shared_priority()).await,
            };
            result.map(SourceDownload::External).map_err(SourceFailure::External)
        }
        Source::Bucket => {
            let opened = Box::pin(core.open_object(&fill.digest, from)).await;
            opened.map(SourceDownload::External).map_err(SourceFailure::External)
        }
    }
}

pub(super) fn want_request(core: &Core, fill: &Fill, read: &Read, len: Option<ByteLen>, from: u64) -> WantRequest {
    let mut origins = fill.origins(MAX_ORIGINS);
    if read.mode.is_lead() {
        // Leave out upstreams that failed recently, so that the other node does not try them again. Send the
        // request even if none is left, because that node may already have the blob.
        origins.retain(|origin| core.failures.get(&fill.digest, origin).is_none());
    }
    let mode = match fill.rate() {
        Some(bytes_per_second) if read.mode == WantMode::Copy => WantMode::CopySlowly { bytes_per_second },
        _ => read.mode,
    };
    let (digest, priority, seen) = (fill.digest, fill.priority(), core.cluster.applied());
    WantRequest { digest, len, origins, priority, from, mode, seen }
}

pub(super) fn label(source: &Source) -> String {
    match source {
        Source::Peer(node) => node.to_string(),
        Source::Origin(origin) => origin.rule.as_str().to_owned(),
        Source::Bucket => "the bucket".to_owned(),
    }
}

pub(super) fn supplier(core: &Core, source: &Source) -> Supplier {
    match source {
        Source::Peer(node) if core.cluster.is_in_region(*node) => Supplier::Node,
        Source::Peer(_) => Supplier::Region,
        Source::Origin(_) => Supplier::Upstream,
        Source::Bucket => Supplier::Bucket,
    }
}

/// Describes a body that has ended too early, with or without an error.
pub(super) fn body_failure(fill: &Fill, source: &Source, error: Option<SourceBodyError>) -> SourceFailure {
    match (error, source) {
        (Some(SourceBodyError::Peer(error)), _) => SourceFailure::Peer(error),
        (Some(SourceBodyError::External(error)), Source::Bucket) => {
            let cut = |error: Box<_>| BucketError::Unavailable(causes(&StreamError(error))).into();
            SourceFailure::External(error.0.downcast::<TransferError>().map_or_else(cut, |error| *error))
        }
        (Some(SourceBodyError::External(error)), _) => {
            SourceFailure::External(TransferError::from_body(&fill.digest, &label(source), error))
        }
        (None, Source::Peer(node)) => SourceFailure::Peer(PeerDownloadError::Lost { node: *node, source: None }),
        (None, _) => SourceFailure::External(TransferError::short_body(&label(source))),
    }
}

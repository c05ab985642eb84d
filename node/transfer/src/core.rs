use std::sync::Arc;

use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::Digest;
use flotilla_registry::cache_rule::Origin;
use flotilla_runtime::{ByteStream, Host, Recent, SingleFlight};
use flotilla_storage::BlobStore;
use flotilla_upstream::{Download, Turn};

use crate::{
    Lease, Records, TransferError, Wanted,
    cluster::{
        Cluster,
        protocol::{WantMode, WantRequest},
    },
    failures::Failures,
    fetch::Fetch,
    fill::{Fill, Follow, Orphans},
    handover::Verifier,
    metrics::{Metrics, Passing},
    shares::{Pace, Passes, Shares},
    verified::{Verdict, Verified},
};

/// Maximum number of other nodes to try for a blob that cannot be stored here, before falling back to its origin.
const PASS_HEADS_MOST: usize = 2;

/// The state shared by `Transfer`, fills and readers.
pub(crate) struct Core {
    pub host: Host,
    pub blobs: BlobStore,
    pub fetch: Arc<dyn Fetch>,
    pub lease: Arc<dyn Lease>,
    pub cluster: Cluster,
    pub records: Arc<dyn Records>,
    pub fills: SingleFlight<Digest, Arc<Fill>>,
    pub failures: Failures,
    /// Blobs that an untrusted origin has recently sent completely. Other nodes may copy them before the link is
    /// recorded.
    pub delivered: Recent<(Digest, Origin), ()>,
    pub verifier: Verifier,
    pub orphans: Arc<Orphans>,
    pub shares: Arc<Shares>,
    pub passes: Passes,
    pub metrics: Metrics,
}

/// A source of a fill's bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    /// A partial file left by an earlier fill.
    Disk,
    Peer(NodeId),
    Origin(Origin),
}

impl Core {
    /// Returns the running fill of `digest`, if any.
    pub(crate) fn fill_of(&self, digest: &Digest) -> Option<Arc<Fill>> {
        let flight = self.fills.follow(digest)?;
        let fill = flight.borrow();
        fill.clone()
    }

    /// Returns whether `origins` is non-empty and all of them are on the same upstream host as `other`.
    pub(crate) fn are_on_host_of(&self, origins: &[Origin], other: &Origin) -> bool {
        let host = |origin| self.fetch.site(origin).map(|site| site.host);
        let is_on_host = |origin| origin == other || host(origin).is_some_and(|own| Some(own) == host(other));
        !origins.is_empty() && origins.iter().all(is_on_host)
    }

    /// Adds another node as a follower of a local fill. Returns `None` if the fill is about to end.
    pub(crate) fn attach(&self, fill: Arc<Fill>, request: &WantRequest) -> Option<Follow> {
        Follow::attach(fill, &request.origins, request.class, self.orphans.clone())
    }

    /// Requests the blob from `origin`, or returns the cached error if the same request failed recently.
    pub(crate) async fn ask(
        &self,
        origin: &Origin,
        digest: &Digest,
        from: u64,
        turn: Turn,
    ) -> Result<Download, TransferError> {
        if let Some(error) = self.failures.of(digest, origin) {
            return Err(error);
        }
        let asked = self.fetch.open(origin, digest, from, turn).await;
        asked.inspect_err(|error| self.failures.remember(digest, origin, error))
    }

    /// Downloads the blob through another node, which has it or fetches it. Used when this node cannot store the blob.
    async fn through_cluster(&self, wanted: &Wanted, origin: &Origin) -> Option<Download> {
        if self.cluster.is_alone() {
            return None;
        }
        let request = WantRequest {
            digest: wanted.digest,
            len: wanted.len,
            origins: vec![origin.clone()],
            class: wanted.class,
            from: 0,
            mode: WantMode::Lead,
            seen: self.cluster.applied(),
        };
        let heads = self.cluster.others(&wanted.digest).into_iter().take(PASS_HEADS_MOST);
        for node in heads {
            match self.cluster.want(node, &request).await {
                Ok(remote) => return Some(Download { len: remote.len, body: remote.body.into_stream() }),
                Err(cut) => tracing::debug!(digest = %wanted.digest, error = %cut, "failed to stream a blob through another node"),
            }
        }
        None
    }

    /// Streams a blob to a client without storing it, and verifies it on the way.
    ///
    /// The bytes come from another node if possible, and otherwise from `origin`. If the origin still has to prove that
    /// it has the blob, they come only from `origin`. `opened` is a download from that origin that a fill had already
    /// started but could not store.
    pub(crate) async fn pass(
        self: &Arc<Self>,
        wanted: &Wanted,
        origin: &Origin,
        reason: Passing,
        opened: Option<Download>,
        verdict: Verdict,
    ) -> Result<(ByteLen, ByteStream), TransferError> {
        let (digest, len) = (wanted.digest, wanted.len);
        let opened = match opened {
            None if reason != Passing::Unproven => self.through_cluster(wanted, origin).await,
            opened => opened,
        };
        let (place, opened) = match self.fetch.site(origin) {
            Some(site) => match (self.passes.try_enter(&site, wanted.class), opened) {
                (Some(place), opened) => (Some(place), opened),
                (None, opened) => {
                    // Close the download first, so that it does not occupy an upstream slot while waiting for a
                    // pass-through slot.
                    drop(opened);
                    (Some(self.passes.enter(&site, wanted.class).await.ok_or(TransferError::Busy)?), None)
                }
            },
            None => (None, opened),
        };
        let download = match opened {
            Some(download) => download,
            None => self.ask(origin, &digest, 0, wanted.class.into()).await?,
        };
        if len.is_some_and(|len| len != download.len) {
            let error = TransferError::other_len(origin.rule.as_str());
            self.failures.remember(&digest, origin, &error);
            return Err(error);
        }
        self.metrics.passing(reason);
        let (core, blamed) = (self.clone(), origin.clone());
        let verdict: Verdict = Box::new(move |end| {
            if let Err(TransferError::SlowClient(_)) = end {
                core.metrics.slow_clients.inc();
                tracing::info!(%digest, "disconnected a client that read a blob too slowly while it passed through");
            } else if let Err(error) = end {
                tracing::warn!(%digest, error = %error, "pass-through of a blob failed");
                core.failures.remember(&digest, &blamed, error);
            }
            verdict(end);
        });
        let source = origin.rule.as_str().to_owned();
        let body = Verified::stream(download.body, digest, download.len, source, place.map(Pace::new), verdict);
        Ok((download.len, body))
    }
}

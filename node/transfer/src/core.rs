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

/// Nodes that are asked for a blob that cannot be kept here, before its origin is.
const PASS_HEADS_MOST: usize = 2;

/// What fills, readers and the face share.
pub(crate) struct Core {
    pub host: Host,
    pub blobs: BlobStore,
    pub fetch: Arc<dyn Fetch>,
    pub lease: Arc<dyn Lease>,
    pub cluster: Cluster,
    pub records: Arc<dyn Records>,
    pub fills: SingleFlight<Digest, Arc<Fill>>,
    pub failures: Failures,
    /// Blobs that an untrusted origin has just delivered whole. Other nodes may copy them before the link is recorded.
    pub delivered: Recent<(Digest, Origin), ()>,
    pub verifier: Verifier,
    pub orphans: Arc<Orphans>,
    pub shares: Arc<Shares>,
    pub passes: Passes,
    pub metrics: Metrics,
}

/// Who gives bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    /// What an earlier fill left here.
    Disk,
    Peer(NodeId),
    Origin(Origin),
}

impl Core {
    /// The fill of `digest` that runs now.
    pub(crate) fn fill_of(&self, digest: &Digest) -> Option<Arc<Fill>> {
        let flight = self.fills.follow(digest)?;
        let fill = flight.borrow();
        fill.clone()
    }

    /// Returns whether there are `origins` and all are on the same upstream host as `other`.
    pub(crate) fn are_on_host_of(&self, origins: &[Origin], other: &Origin) -> bool {
        let host = |origin| self.fetch.site(origin).map(|site| site.host);
        let is_on_host = |origin| origin == other || host(origin).is_some_and(|own| Some(own) == host(other));
        !origins.is_empty() && origins.iter().all(is_on_host)
    }

    /// Another node follows a fill of this one.
    pub(crate) fn attach(&self, fill: Arc<Fill>, request: &WantRequest) -> Option<Follow> {
        Follow::attach(fill, &request.origins, request.class, self.orphans.clone())
    }

    /// Asks `origin`, unless it failed so lately that the answer is known.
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

    /// The whole blob from another node, whoever has it or gets it, for one that cannot keep it here.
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
                Err(cut) => tracing::debug!(digest = %wanted.digest, error = %cut, "blob does not pass through a node"),
            }
        }
        None
    }

    /// The whole of `wanted`, verified on its way and not kept: from another node if one has it or gets it, else from its
    /// `origin`; only from there for one that must prove what it has. `opened` is a body of it from there that a fill had
    /// no room for.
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
                    // Who waits for a place here holds none there.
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
                tracing::warn!(%digest, error = %error, "blob cut while it passed through");
                core.failures.remember(&digest, &blamed, error);
            }
            verdict(end);
        });
        let source = origin.rule.as_str().to_owned();
        let body = Verified::stream(download.body, digest, download.len, source, place.map(Pace::new), verdict);
        Ok((download.len, body))
    }
}

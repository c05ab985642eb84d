//! The result of this node's last probe of the bucket, on which the eviction of durable blobs depends.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use flotilla_base::NodeId;
use flotilla_oci::Digest;
use flotilla_peer::{Answer, Class, Fault, Kind, Peer, Protocol, Serve};
use flotilla_runtime::ByteStream;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, timeout},
};

use crate::Transfer;

/// The least time between two probes. A result counts as current for that long.
pub const PROBE_PAUSE: Duration = Duration::from_secs(2);
/// How long a question about the bucket waits for a new probe, before it goes by the last one.
const PROBE_PATIENCE: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum BucketStanding {
    /// The node has not probed the bucket yet, or the probe has failed.
    #[default]
    Unknown,
    /// The node reaches another bucket than the cluster's.
    Foreign,
    /// The bucket lacks an object that the state counts on.
    Incomplete,
    Trusted,
    /// The bucket may be another one, and the operator has yet to accept it.
    Unconfirmed,
}

impl BucketStanding {
    /// Returns whether the node reaches the cluster's bucket, even if that has lost objects.
    pub fn has_access(self) -> bool {
        matches!(self, Self::Trusted | Self::Incomplete | Self::Unconfirmed)
    }
}

#[derive(Default)]
pub(crate) struct LastProbe {
    result: watch::Sender<(BucketStanding, Option<Instant>)>,
    wanted: Notify,
    roster_number: OnceLock<u64>,
    /// Whether a read has failed since the bucket was last found trustworthy. It may have prevented an eviction.
    has_failed: AtomicBool,
}

impl LastProbe {
    /// Asks for another probe.
    pub(super) fn note_failure(&self) {
        self.has_failed.store(true, Ordering::Relaxed);
        self.wanted.notify_one();
    }

    /// Waits for a new probe if the bucket is trusted on the strength of an old one.
    async fn refresh(&self) {
        let mut results = self.result.subscribe();
        let (standing, at) = *results.borrow();
        if standing == BucketStanding::Trusted && at.is_none_or(|at| at.elapsed() > PROBE_PAUSE) {
            self.wanted.notify_one();
            let _may_be_slow = timeout(PROBE_PATIENCE, results.changed()).await;
        }
    }
}

/// Asks a node that talks to the bucket whether it trusts it.
pub(crate) struct TrustsBucket;

impl Protocol for TrustsBucket {
    const KIND: Kind = Kind(0x0215);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = Duration::from_secs(5);
    type Request = ();
    type Response = bool;
}

impl Serve<TrustsBucket> for Transfer {
    async fn serve(self: Arc<Self>, _: Peer, (): (), _: ByteStream) -> Result<Answer<bool>, Fault> {
        self.refresh_bucket_standing().await;
        Ok(Answer::head(self.core.talks_to_bucket() && self.bucket_standing() == BucketStanding::Trusted))
    }
}

/// The result of a node's last probe.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct ProbeReport {
    pub standing: BucketStanding,
    /// The number that the node's present process writes into its roster entry.
    pub roster_number: u64,
}

/// Asks a node about its last probe, if it has made one. This causes no request to the bucket.
pub(crate) struct GetProbeReport;

impl Protocol for GetProbeReport {
    const KIND: Kind = Kind(0x021c);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = Duration::from_secs(5);
    type Request = ();
    type Response = Option<ProbeReport>;
}

impl Serve<GetProbeReport> for Transfer {
    async fn serve(self: Arc<Self>, _: Peer, (): (), _: ByteStream) -> Result<Answer<Option<ProbeReport>>, Fault> {
        let (standing, probed_at) = *self.core.bucket.last_probe.result.borrow();
        Ok(Answer::head(probed_at.map(|_| ProbeReport { standing, roster_number: self.roster_number() })))
    }
}

impl Transfer {
    pub fn bucket_standing(&self) -> BucketStanding {
        self.core.bucket.last_probe.result.borrow().0
    }

    /// Waits for a new probe if the bucket is trusted on the strength of an old one. Cancel safe.
    pub async fn refresh_bucket_standing(&self) {
        self.core.bucket.last_probe.refresh().await;
    }

    pub fn set_bucket_standing(&self, standing: BucketStanding) {
        let probe = &self.core.bucket.last_probe;
        let (before, _) = probe.result.send_replace((standing, Some(Instant::now())));
        if standing == BucketStanding::Trusted
            && (probe.has_failed.swap(false, Ordering::Relaxed) || before != standing)
        {
            self.core.blobs.reconsider_unevictable();
        }
    }

    /// Waits until a failed read or a question about the bucket calls for a probe. Cancel safe.
    pub async fn bucket_probe_wanted(&self) {
        self.core.bucket.last_probe.wanted.notified().await;
    }

    /// Returns the best standing of the bucket on the other nodes that talk to it, or on those in this region.
    pub async fn bucket_standing_elsewhere(&self, in_region: bool) -> BucketStanding {
        let cluster = &self.core.cluster;
        let users = self.core.bucket_users(&cluster.view.load(), &Digest::Sha256([0; 32]));
        for node in
            users.into_iter().filter(|node| *node != cluster.node && (!in_region || cluster.is_in_region(*node)))
        {
            if cluster.peers.call::<TrustsBucket>(node, &()).await.is_ok_and(|answer| answer.head) {
                return BucketStanding::Trusted;
            }
            match self.probe_report_of(node).await.map(|report| report.standing) {
                Some(BucketStanding::Incomplete) if in_region => return BucketStanding::Incomplete,
                Some(BucketStanding::Unconfirmed) => return BucketStanding::Unconfirmed,
                _ => {}
            }
        }
        BucketStanding::Unknown
    }

    /// Returns the random number that distinguishes this process in its roster entry.
    pub fn roster_number(&self) -> u64 {
        *self.core.bucket.last_probe.roster_number.get_or_init(|| self.core.host.entropy.u64())
    }

    /// Returns the result of another node's last probe, or `None` if it has made none or does not answer.
    pub async fn probe_report_of(&self, node: NodeId) -> Option<ProbeReport> {
        if self.core.cluster.is_suspect(node) {
            return None;
        }
        self.core.cluster.peers.call::<GetProbeReport>(node, &()).await.ok()?.head
    }
}

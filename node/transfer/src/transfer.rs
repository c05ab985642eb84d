use std::sync::Arc;

use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::Digest;
use flotilla_peer::{Health, Peers, Router};
use flotilla_registry::cache_rule::{CacheRule, Origin};
use flotilla_runtime::{ByteStream, Host, Published, Publisher, Recent, SingleFlight, StreamError};
use flotilla_state::View;
use flotilla_storage::{BlobReader, BlobStore, Found};
use flotilla_upstream::{Class, Download, Turn};
use prometheus_client::registry::Registry;

use crate::{
    Lease, NoRecords, Origins, Reader, Records, TransferError, Wanted,
    census::Lengths,
    cluster::{
        Cluster,
        lease::MajorityLease,
        protocol::{self, Attach, Claim, Release},
    },
    core::Core,
    failures::Failures,
    fetch::Fetch,
    fill::{Follow, Orphans, Stage},
    fill_origin::FillOrigin,
    handover::{Verifier, Verify},
    join::{FILLS_PER_UPSTREAM, Joined},
    metrics::{Metrics, Passing},
    reader::Rescue,
    shares::{Passes, Shares},
};

/// Fills that go on without a client (`protocols.md` §1).
pub(crate) const ORPHANS_MOST: usize = 32;

/// Most deliveries of untrusted origins that are remembered.
const MAX_DELIVERED: usize = 4_096;

/// How often an asker that met a fill in its last moment starts again.
pub(crate) const ATTEMPTS: usize = 8;

/// What a node has of a blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    Sealed,
    /// A fill is writing it.
    Growing,
    Absent,
}

/// A blob whose head is known.
#[expect(clippy::large_enum_variant, reason = "one per response, and nearly all are local: a box would be the waste")]
pub enum Blob {
    /// On this node, sealed or growing.
    Local(Reader),
    /// Passing by: not kept, verified, its last piece held back until the digest matched.
    Through { len: ByteLen, body: ByteStream },
}

impl Blob {
    /// Of the whole blob.
    pub fn len(&self) -> ByteLen {
        match self {
            Self::Local(reader) => reader.len(),
            Self::Through { len, .. } => *len,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.len() == ByteLen(0)
    }

    pub fn into_stream(self) -> ByteStream {
        match self {
            Self::Local(mut reader) => ByteStream::new(futures_util::stream::poll_fn(move |cx| {
                reader.poll_chunk(cx).map_err(|error| StreamError(Box::new(error)))
            })),
            Self::Through { body, .. } => body,
        }
    }
}

/// Told when a blob has passed by whole and matched, of which length it is.
pub type Delivered = Arc<dyn Fn(ByteLen) + Send + Sync>;

/// That an upstream has a blob, as it told for one origin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proof {
    pub len: Option<ByteLen>,
    /// The host may be believed; else only its bytes count.
    pub trusted: bool,
}

pub struct Parts {
    pub node: NodeId,
    pub host: Host,
    pub blobs: BlobStore,
    pub origins: Arc<Origins>,
    pub peers: Peers,
    /// Who lives, as the failure detector knows it.
    pub health: Published<Health>,
    pub view: Published<View>,
    pub records: Arc<dyn Records>,
}

impl Parts {
    /// Of a node that asks no other.
    pub fn alone(node: NodeId, host: Host, blobs: BlobStore, origins: Arc<Origins>, view: Published<View>) -> Self {
        let (_, health) = Publisher::new(Health::default());
        let peers = Peers::none(view.clone());
        Self { node, host, blobs, origins, peers, health, view, records: Arc::new(NoRecords) }
    }
}

pub struct Transfer {
    pub(crate) core: Arc<Core>,
}

impl Transfer {
    /// The data plane of one node among others; it answers them once it is mounted.
    pub fn new(parts: Parts, registry: &mut Registry) -> Arc<Self> {
        let Parts { node, host, blobs, origins, peers, health, view, records } = parts;
        let cluster = Cluster::new(node, host, peers, health, view);
        Self::over(cluster, blobs, origins, records, registry)
    }

    pub(crate) fn over(
        cluster: Cluster,
        blobs: BlobStore,
        fetch: Arc<dyn Fetch>,
        records: Arc<dyn Records>,
        registry: &mut Registry,
    ) -> Arc<Self> {
        let metrics = Metrics::register(registry);
        let host = cluster.host.clone();
        let lease: Arc<dyn Lease> = Arc::new(MajorityLease::new(cluster.clone(), metrics.clone()));
        let orphans = Arc::new(Orphans::new(ORPHANS_MOST, metrics.orphans_paused.clone()));
        let (fills, failures) = (SingleFlight::default(), Failures::default());
        let (shares, passes) = (Shares::new(FILLS_PER_UPSTREAM, FILLS_PER_UPSTREAM / 4 * 3), Passes::default());
        host.tasks.spawn("ring", cluster.clone().watch_ring());
        let delivered = Recent::new(MAX_DELIVERED);
        let core = Core {
            host,
            blobs,
            fetch,
            lease,
            cluster,
            records,
            fills,
            failures,
            delivered,
            verifier: Verifier::default(),
            orphans,
            shares,
            passes,
            metrics,
        };
        Arc::new(Self { core: Arc::new(core) })
    }

    /// Lets other nodes ask this one.
    #[must_use]
    pub fn mount(self: &Arc<Self>, router: Router) -> Router {
        let cluster = Arc::new(self.core.cluster.clone());
        let router = router.mount::<Claim>(&cluster).mount::<Release>(&cluster);
        let router = router.mount::<protocol::Have>(self).mount::<protocol::Want>(self).mount::<Attach>(self);
        self.mount_secure(router.mount::<Lengths>(self).mount::<FillOrigin>(self).mount::<Verify>(self))
    }

    /// The lock of the cluster's fetches, for the keys that are not the data plane's own.
    pub fn lease(&self) -> &Arc<dyn Lease> {
        &self.core.lease
    }

    /// Returns as soon as the length is known; the bytes follow. The fill is a task of its own: dropping the blob does
    /// not stop it. On a full disk the blob passes through. Cancel safe.
    ///
    /// # Errors
    /// [`TransferError::Nowhere`] only when the blob's own origin said so, or there is none.
    pub async fn open(self: &Arc<Self>, wanted: &Wanted) -> Result<Blob, TransferError> {
        for _ in 0..ATTEMPTS {
            if let Found::Sealed(reader) = self.core.blobs.find(&wanted.digest).await? {
                return Ok(Blob::Local(self.reader(reader, wanted, None)));
            }
            let Some(joined) = self.join(wanted, None, None).await? else { continue };
            let led = joined.led;
            match self.follow(joined, wanted).await {
                Ok(Some(blob)) => return Ok(blob),
                Ok(None) => {}
                Err(error) if error.is_circle() && !led => {}
                Err(error) => return Err(error),
            }
        }
        Err(TransferError::Busy)
    }

    /// As [`Transfer::open`], but only where nothing has to be begun for it: the blob is sealed here, or on its way
    /// already; `None` otherwise. Cancel safe.
    ///
    /// # Errors
    /// As [`Transfer::open`].
    pub async fn open_begun(self: &Arc<Self>, wanted: &Wanted) -> Result<Option<Blob>, TransferError> {
        for _ in 0..ATTEMPTS {
            if let Found::Sealed(reader) = self.core.blobs.find(&wanted.digest).await? {
                return Ok(Some(Blob::Local(self.reader(reader, wanted, None))));
            }
            if !self.has_begun(wanted) {
                return Ok(None);
            }
            if let Some(joined) = self.join(wanted, None, None).await?
                && let Some(blob) = self.follow(joined, wanted).await?
            {
                return Ok(Some(blob));
            }
        }
        Err(TransferError::Busy)
    }

    /// A fill is under way that `wanted` may join: one for another origin alone would have to be begun anew.
    fn has_begun(&self, wanted: &Wanted) -> bool {
        self.core.fills.follow(&wanted.digest).is_some_and(|flight| {
            let fill = flight.borrow();
            let only = fill.as_ref().and_then(|fill| fill.only.as_ref());
            only.is_none_or(|only| wanted.origin.as_ref() == Some(only))
        })
    }

    /// Opens a blob for a repository that has no link to it: what comes is what `wanted`'s own origin delivers, or what
    /// it has answered for while its host is trusted; `turn` may rise meanwhile. `None` when the blob is here already,
    /// comes from somewhere else, or cannot be stored: then [`Transfer::prove`] tells whether the origin has it. `done` is called when the blob
    /// passes by and all bytes matched. Cancel safe.
    ///
    /// # Errors
    /// As [`Transfer::open`].
    pub async fn open_unproven(
        self: &Arc<Self>,
        wanted: &Wanted,
        turn: &Turn,
        done: &Delivered,
    ) -> Result<Option<Blob>, TransferError> {
        let origin = wanted.origin.as_ref().ok_or(TransferError::Nowhere(wanted.digest))?;
        let trusted = self.is_trusted(origin, &wanted.digest);
        for _ in 0..ATTEMPTS {
            if let Found::Sealed(_) = self.core.blobs.look(&wanted.digest).await? {
                return Ok(None);
            }
            let Some(joined) = self.join(wanted, (!trusted).then_some(origin), Some(turn)).await? else { continue };
            let alone = joined.follow.fill().only.as_ref() == Some(origin);
            if !trusted && !alone {
                return Ok(None);
            }
            let (fill, led) = (joined.follow.fill().clone(), joined.led);
            let met = match self.meet(joined, wanted).await {
                Ok(Some(met)) => met,
                Ok(None) => continue,
                Err(error) if error.is_circle() && !led => continue,
                Err(error) => return Err(error),
            };
            if !alone && !fill.is_delivered_by(origin) {
                return match fill.failure_for(Some(origin)) {
                    Some(error) if led => Err(error),
                    _ => Ok(None),
                };
            }
            drop(fill);
            // Each of these clients would cost the upstream a download; the caller lets one go first.
            if !trusted && matches!(met, Met::Passes { opened: None, .. }) {
                return Ok(None);
            }
            return self.give(met, wanted, done).await.map(Some);
        }
        Err(TransferError::Busy)
    }

    /// Streams the blob from its own origin, verified, whatever is held here: what an untrusted upstream must do before
    /// a repository of its is linked to content that is here already. `done` is called when all bytes matched.
    ///
    /// # Errors
    /// As [`Transfer::open`].
    pub async fn through(self: &Arc<Self>, wanted: &Wanted, done: &Delivered) -> Result<Blob, TransferError> {
        self.core.metrics.duplicates.inc();
        self.pass(wanted, Passing::Unproven, None, done).await
    }

    /// Opens only what is here, sealed. It counts no use and asks no upstream.
    ///
    /// # Errors
    /// [`TransferError::Storage`].
    pub async fn held(&self, digest: &Digest) -> Result<Option<Reader>, TransferError> {
        let wanted = Wanted { digest: *digest, len: None, origin: None, class: Class::Authenticated };
        match self.core.blobs.look(digest).await? {
            Found::Sealed(reader) => Ok(Some(self.reader(reader, &wanted, None))),
            Found::Partial(_) | Found::Absent => Ok(None),
        }
    }

    /// What there is here, without opening it or counting it as a use.
    ///
    /// # Errors
    /// [`TransferError::Storage`].
    pub async fn presence(&self, digest: &Digest) -> Result<Presence, TransferError> {
        Ok(match self.core.blobs.look(digest).await? {
            Found::Sealed(_) => Presence::Sealed,
            Found::Partial(_) => Presence::Growing,
            Found::Absent => Presence::Absent,
        })
    }

    /// Somebody of `class` waits for the fill of `digest`, if there is one, without having joined it yet.
    pub fn raise(&self, digest: &Digest, class: Class) {
        if let Some(flight) = self.core.fills.follow(digest)
            && let Some(fill) = &*flight.borrow()
        {
            fill.raise(class);
        }
    }

    /// Somebody waits for the end of the fill of `digest`, if there is one, and does not join it: what came slowly comes at once.
    pub fn hurry(&self, digest: &Digest) {
        if let Some(fill) = self.core.fill_of(digest)
            && fill.rate().is_some()
        {
            fill.lead();
        }
    }

    /// Waits until no other node reads from this one what somebody waits for, or waits for a lease of its. A node that drains
    /// begins nothing anew, and what is followed goes on for a while. Cancel safe.
    pub async fn until_free(&self) {
        self.core.cluster.until_free().await;
    }

    /// Fills that run now.
    pub fn fills_in_flight(&self) -> u64 {
        self.core.fills.len() as u64
    }

    /// Waits until a fill of `digest` that runs now has ended; `true` when the blob is sealed here.
    pub async fn sealed(&self, digest: &Digest) -> bool {
        if let Some(mut flight) = self.core.fills.follow(digest) {
            // Closed when the fill's task is gone; an `Ok` would be its first publication.
            while flight.changed().await.is_ok() {}
        }
        matches!(self.core.blobs.look(digest).await, Ok(Found::Sealed(_)))
    }

    /// Returns whether the origin's word proves that it has the blob. That holds for a built-in host, and for a host that has
    /// delivered these very bytes before: it could send them again, so a false answer would gain it nothing.
    pub fn is_trusted(&self, origin: &Origin, digest: &Digest) -> bool {
        let view = self.core.cluster.view.load();
        let has_delivered =
            |rule: &CacheRule| view.tables().was_delivered_by(digest, &rule.upstream_host).unwrap_or(false);
        self.core.fetch.is_trusted(origin) || view.rules.get(&origin.rule).is_some_and(has_delivered)
    }

    /// Asks the origin whether it has the blob (HEAD).
    ///
    /// # Errors
    /// As [`Transfer::open`].
    pub async fn prove(&self, digest: &Digest, origin: &Origin, turn: Turn) -> Result<Proof, TransferError> {
        if let Some(error) = self.core.failures.of(digest, origin) {
            return Err(error);
        }
        let proof = self.core.fetch.prove(origin, digest, turn).await;
        proof.inspect_err(|error| self.core.failures.remember(digest, origin, error))
    }

    #[cfg(test)]
    pub(crate) async fn followers(&self, digest: &Digest, count: usize) {
        let mut flight = self.core.fills.follow(digest).unwrap();
        let fill = flight.wait_for(Option::is_some).await.unwrap().clone().unwrap();
        fill.followed_by(count).await;
    }

    fn reader(&self, reader: BlobReader, wanted: &Wanted, follow: Option<Follow>) -> Reader {
        let reason = follow.as_ref().map_or(Passing::Rescue, |follow| follow.fill().passing(Passing::Rescue));
        let (core, origin, class) = (self.core.clone(), wanted.origin.clone(), wanted.class);
        Reader::new(reader, Rescue { core, origin, class, reason, resumes: true }, follow)
    }

    async fn pass(
        &self,
        wanted: &Wanted,
        reason: Passing,
        opened: Option<Download>,
        done: &Delivered,
    ) -> Result<Blob, TransferError> {
        let origin = wanted.origin.as_ref().ok_or(TransferError::Nowhere(wanted.digest))?;
        let done = done.clone();
        let verdict = Box::new(move |end: Result<ByteLen, &TransferError>| {
            if let Ok(len) = end {
                done(len);
            }
        });
        let (len, body) = self.core.pass(wanted, origin, reason, opened, verdict).await?;
        Ok(Blob::Through { len, body })
    }

    /// Waits for the head; `None` when the fill is no use to this asker, who then tries again.
    async fn follow(&self, joined: Joined, wanted: &Wanted) -> Result<Option<Blob>, TransferError> {
        match self.meet(joined, wanted).await? {
            Some(met) => self.give(met, wanted, &unheard()).await.map(Some),
            None => Ok(None),
        }
    }

    async fn give(&self, met: Met, wanted: &Wanted, done: &Delivered) -> Result<Blob, TransferError> {
        match met {
            Met::Here(reader) => Ok(Blob::Local(reader)),
            Met::Passes { reason, opened } => self.pass(wanted, reason, opened, done).await,
        }
    }

    /// As [`Transfer::follow`], before anything passes by: what passes may come from another node, and is not for who has
    /// proven nothing.
    async fn meet(&self, joined: Joined, wanted: &Wanted) -> Result<Option<Met>, TransferError> {
        let Joined { follow, flight, .. } = joined;
        let stage = follow.fill().decided(flight).await;
        match stage {
            Some(Stage::Flowing | Stage::Sealed) => match self.core.blobs.find(&wanted.digest).await? {
                _ if follow.fill().is_abandoned_proof() => Ok(None),
                Found::Sealed(reader) | Found::Partial(reader) => {
                    Ok(Some(Met::Here(self.reader(reader, wanted, Some(follow)))))
                }
                Found::Absent => Ok(None),
            },
            // What was handed over for others does not wait with this one for its place: the follower goes here.
            Some(Stage::Pass(reason)) => {
                let opened = follow.fill().handed_over(wanted.origin.as_ref());
                Ok(Some(Met::Passes { reason: follow.fill().passing(reason), opened }))
            }
            Some(Stage::Failed(Some(error))) => Err(error),
            Some(Stage::Failed(None)) => match follow.fill().failure_for(wanted.origin.as_ref()) {
                Some(error) => Err(error),
                None => Ok(None),
            },
            Some(Stage::Deciding | Stage::Paused) | None => Ok(None),
        }
    }
}

/// What a fill is to one who waited for its head.
#[expect(clippy::large_enum_variant, reason = "as `Blob`, which it becomes")]
enum Met {
    Here(Reader),
    /// It is not kept; `opened` is a body of the asker's own origin.
    Passes {
        reason: Passing,
        opened: Option<Download>,
    },
}

fn unheard() -> Delivered {
    Arc::new(|_| ())
}

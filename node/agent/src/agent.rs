use std::{path::PathBuf, sync::Arc, time::Duration};

use flotilla_base::{ByteLen, ByteRange, NodeId};
use flotilla_fleet::{Answer, Ask, Contact, Key, MAX_UNSHARED, Received};
use flotilla_oci::Digest;
use flotilla_runtime::{Flight, Host, Lead, SingleFlight, Throttle, TtlCache};
use flotilla_storage::{PIECE_BYTES, StorageError};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout},
};

use crate::{
    Download, Network, Nodes,
    blob::{Blob, WholeFile, living},
    blobs::Blobs,
    cache::Cache,
    download::Cursor,
    fill::{Fill, MAX_WINDOW_BYTES, Stage},
    metrics::Metrics,
    plan::Intake,
    reports::Reports,
};

/// Maximum number of entries in each of the agent's lists of other agents.
const MAX_REMEMBERED: usize = 1_024;
/// How long a request waits for another one that is opening the same blob.
const OPENING_WAIT: Duration = Duration::from_secs(2);

/// The dependencies of an [`Agent`].
pub struct AgentParts {
    pub host: Host,
    pub network: Arc<dyn Network>,
    pub folder: PathBuf,
    pub cache_size: ByteLen,
    pub zone: String,
    /// Maximum bytes per second that all other agents together get.
    pub upload_limit: Option<ByteLen>,
}

/// Opens blobs for local clients, and serves them to other agents.
///
/// A pull begins with [`Agent::prepare`]. The caller sends that ask to a node, and gives the answer to [`Agent::open`].
pub struct Agent {
    pub(crate) host: Host,
    pub(crate) network: Arc<dyn Network>,
    pub(crate) cache: Cache,
    pub(crate) blobs: Blobs,
    pub(crate) reports: Reports,
    pub(crate) intake: Mutex<Intake>,
    pub(crate) upload: Option<Throttle>,
    pub(crate) window_bytes: Arc<Semaphore>,
    pub(crate) metrics: Metrics,
    pub(crate) secret: Key,
    zone: String,
    started: Instant,
    /// The blobs for which a local request is between its ask and its fill.
    opening: SingleFlight<Digest, ()>,
    /// The agents that this one has found stalling or lying.
    pub(crate) avoided: TtlCache<NodeId, ()>,
    /// The agents to which the last connection failed.
    pub(crate) unreached: TtlCache<NodeId, ()>,
}

/// A local request for a blob that no node has answered yet.
pub struct Opening {
    pub ask: Ask,
    /// The blob whose hashes the ask has called known, and their number.
    known: Option<(Arc<Blob>, usize)>,
    digest: Digest,
    lead: Option<Lead<Digest, ()>>,
}

impl Agent {
    /// Opens the cache in `parts.folder`.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub async fn new(parts: AgentParts, registry: &mut Registry) -> Result<Arc<Self>, StorageError> {
        let AgentParts { host, network, folder, cache_size, zone, upload_limit } = parts;
        Ok(Arc::new(Self {
            cache: Cache::open(&host, &folder, cache_size, registry).await?,
            metrics: Metrics::register(registry),
            secret: Key(host.entropy.bytes()),
            blobs: Blobs::default(),
            reports: Reports::default(),
            intake: Mutex::default(),
            upload: upload_limit.map(Throttle::new),
            window_bytes: Arc::new(Semaphore::new(MAX_WINDOW_BYTES)),
            started: Instant::now(),

            opening: SingleFlight::default(),
            unreached: TtlCache::new(MAX_REMEMBERED),
            avoided: TtlCache::new(MAX_REMEMBERED),

            host,
            network,
            zone,
        }))
    }

    pub(crate) fn uptime_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    pub(crate) async fn contact(&self) -> Contact {
        let (address, fingerprint) = self.network.identity().await;
        let (zone, version) = (self.zone.clone(), env!("CARGO_PKG_VERSION").to_owned());
        Contact { secret: self.secret, address, fingerprint, zone, version, uptime_ms: self.uptime_ms() }
    }

    /// Returns whether any of the blob is in the cache, or on its way there.
    pub(crate) fn has(&self, digest: &Digest) -> bool {
        self.blobs.get(digest).is_some() || self.cache.has(digest)
    }

    /// Waits briefly until no local request is opening the blob.
    async fn wait_for_opening(&self, digest: &Digest) {
        if let Some(mut flight) = self.opening.follow(digest) {
            // Nothing is ever published, so this ends when the channel closes.
            let _ = timeout(OPENING_WAIT, flight.changed()).await;
        }
    }

    fn claim(&self, digest: Digest) -> Option<Lead<Digest, ()>> {
        match self.opening.claim(digest) {
            Flight::Lead(lead) => Some(lead),
            Flight::Follow(_) => None,
        }
    }

    /// Begins a local request for a blob, or for the `range` that its header names.
    pub async fn prepare(&self, digest: Digest, range: Option<String>) -> Opening {
        let (lead, known) = (self.claim(digest), self.blobs.get(&digest).map(|blob| (blob.hashes.count(), blob)));
        let ask = Ask::Join { contact: Some(self.contact().await), known: known.as_ref().map_or(0, |it| it.0), range };
        Opening { ask, known: known.map(|(count, blob)| (blob, count)), digest, lead }
    }

    /// Opens a `range` of a blob that a node has allowed with `answer`, and starts a fill if necessary. Returns `None`
    /// if the bytes must pass through from a node instead. Cancel safe.
    pub async fn open(
        self: &Arc<Self>,
        opening: Opening,
        answer: Answer,
        range: ByteRange,
        nodes: Arc<dyn Nodes>,
    ) -> Option<Download> {
        let (Opening { digest, known, mut lead, .. }, deadline) = (opening, Instant::now() + OPENING_WAIT);
        while lead.is_none() && Instant::now() < deadline {
            self.wait_for_opening(&digest).await;
            lead = self.claim(digest);
        }
        let _lead = lead?;
        if answer.is_encrypted {
            self.cache.remove_if_plain(&digest).await.ok()?;
        }
        if let Some(reader) = self.cache.find(&digest).await {
            // A host that is still proving the blob may not really have it.
            (answer.unproven_for.is_none() && reader.len() == answer.len).then_some(())?;
            self.report(nodes, Received { cache: range.len(), ..Received::default() });
            return Some(Download::cached(self.clone(), digest, range));
        }
        let blob = self.blob_for_client(digest, &answer, known)?;
        if answer.is_encrypted && blob.callers.latest().is_none() {
            blob.remove_plain_parts(self).await;
        }
        blob.callers.add(nodes);
        if range.len() >= PIECE_BYTES && range.end < answer.len.0 {
            living(&blob.fills)
                .iter()
                .for_each(|fill| fill.change(|state, _| state.is_superseded |= state.writes_file));
        }
        let wanted = blob.blocks.covering(range);
        let mut cursor = Cursor { agent: self.clone(), blob: blob.clone(), rest: range, fill: None, cached: 0 };
        if blob.is_stored(self, wanted.start) {
            return Some(Download::of(cursor));
        }
        // A node answers a small range sooner, and also one that is ahead of its own download.
        let (running, is_whole) = (cursor.running_fill(), range.len() == answer.len.0);
        let is_ahead = answer.is_growing && wanted.start >= blob.hashes.end();
        if is_ahead && !is_whole && running.is_none() || range.len() <= MAX_UNSHARED.0 {
            return None;
        }
        if running.is_none()
            && is_whole
            && let Ok(Some(file)) = self.cache.patiently(self.cache.begin(digest, answer.len, blob.is_encrypted)).await
        {
            cursor.follow(Some(Fill::start(self, &blob, wanted, answer.place, Some(file))?));
        } else {
            cursor.attach(answer.place)?;
        }
        Some(Download::of(cursor))
    }

    /// Returns `None` while a fill is running whose bytes, or the way in which it stores them, do not suit `answer`.
    fn blob_for_client(&self, digest: Digest, answer: &Answer, known: Option<(Arc<Blob>, usize)>) -> Option<Arc<Blob>> {
        let from = known.as_ref().map_or(0, |(_, count)| *count);
        if let Some(blob) = self.blobs.get(&digest) {
            // Bytes from a proof suit any proven pull once the node has confirmed their hashes.
            let is_alike =
                answer.unproven_for == blob.unproven_for || answer.unproven_for.is_none() && !answer.is_growing;
            let is_current = blob.hashes.are_current() && blob.hashes.may_be_ahead_of(answer);
            if is_alike
                && (blob.is_encrypted || !answer.is_encrypted)
                && (blob.hashes.add_answer(from, answer) || is_current)
            {
                return Some(blob);
            }
            living(&blob.fills).iter().all(|fill| fill.state.lock().stage != Stage::Running).then_some(())?;
        }
        let blob = Blob::new(digest, answer.len, answer.unproven_for.clone(), answer.is_encrypted);
        // If the answer has left hashes out, the fill asks for them.
        blob.hashes.add_answer(from, answer);
        self.blobs.insert(&blob);
        Some(blob)
    }

    /// Returns the blob, if this agent has bytes of it that the holder of a ticket may get.
    pub(crate) async fn blob_for_partner(&self, digest: Digest, unproven_for: Option<&String>) -> Option<Arc<Blob>> {
        // The tracker may name this agent before its own answer has arrived.
        self.wait_for_opening(&digest).await;
        if let Some(blob) = self.blobs.get(&digest) {
            return unproven_for.is_none_or(|it| blob.unproven_for.as_ref() == Some(it)).then_some(blob);
        }
        let file = self.cache.find(&digest).await.filter(|_| unproven_for.is_none())?;
        let blob = Blob::new(digest, file.len(), None, false);
        *blob.file.lock() = WholeFile::Cached;
        self.blobs.insert(&blob);
        Some(blob)
    }
}

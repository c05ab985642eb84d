use std::{
    collections::HashMap,
    path::PathBuf,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use flotilla_base::{ByteLen, NodeId, causes};
use flotilla_fleet::{Answer, Ask, Contact, Key, Received};
use flotilla_oci::Digest;
use flotilla_runtime::{Flight, Host, Lead, SingleFlight, TtlCache};
use flotilla_storage::{BlobReader, StorageError};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use tokio::{
    sync::oneshot,
    time::{Instant, timeout},
};

use crate::{
    Network, Nodes,
    cache::Cache,
    children::Children,
    fill::{self, Fill},
    metrics::Metrics,
};

/// Maximum number of blobs that are fetched at once. Further ones pass through from a node.
const MAX_FILLS: usize = 64;
/// Maximum number of entries in each of the agent's lists of other agents and of proofs.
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
}

/// Opens blobs for local clients, and serves them to other agents.
///
/// A pull begins with [`Agent::prepare`]. The caller sends that ask to a node, and gives the answer to [`Agent::open`].
pub struct Agent {
    pub(crate) host: Host,
    pub(crate) network: Arc<dyn Network>,
    pub(crate) cache: Cache,
    pub(crate) children: Children,
    pub(crate) metrics: Metrics,
    pub(crate) secret: Key,
    zone: String,
    started: Instant,
    pub(crate) fills: Mutex<HashMap<Digest, Arc<Fill>>>,
    /// The blobs for which a local request is between its ask and its fill.
    opening: SingleFlight<Digest, ()>,
    /// The blobs that were fetched whole as a repository's proof.
    pub(crate) proofs: TtlCache<(Digest, String), ()>,
    /// The agents that this one has found slow or lying.
    pub(crate) avoided: TtlCache<NodeId, ()>,
    /// Whether the last attempt to connect to other agents got no answer from any.
    pub(crate) is_cut_off: AtomicBool,
}

/// A local request for a blob that no node has answered yet.
pub struct Opening {
    pub ask: Ask,
    /// Whether the client wants only a range. A hit in the cache is then not reported.
    pub is_part: bool,
    digest: Digest,
    lead: Option<Lead<Digest, ()>>,
}

impl Agent {
    /// Opens the cache in `parts.folder`.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub async fn new(parts: AgentParts, registry: &mut Registry) -> Result<Arc<Self>, StorageError> {
        let AgentParts { host, network, folder, cache_size, zone } = parts;
        Ok(Arc::new(Self {
            cache: Cache::open(&host, &folder, cache_size, registry).await?,
            metrics: Metrics::register(registry),
            secret: Key(host.entropy.bytes()),
            children: Children::default(),
            started: Instant::now(),
            fills: Mutex::default(),
            opening: SingleFlight::default(),
            proofs: TtlCache::new(MAX_REMEMBERED),
            avoided: TtlCache::new(MAX_REMEMBERED),
            is_cut_off: AtomicBool::new(false),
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

    pub(crate) fn fill_of(&self, digest: &Digest) -> Option<Arc<Fill>> {
        self.fills.lock().get(digest).cloned()
    }

    /// Returns whether the blob is in the cache, or on its way there.
    pub(crate) fn has(&self, digest: &Digest) -> bool {
        self.fill_of(digest).is_some() || self.cache.has(digest)
    }

    pub(crate) fn is_opening(&self, digest: &Digest) -> bool {
        self.opening.follow(digest).is_some()
    }

    /// Waits briefly until no local request is opening the blob.
    pub(crate) async fn wait_for_opening(&self, digest: &Digest) {
        if let Some(mut flight) = self.opening.follow(digest) {
            // Nothing is ever published, so this ends when the channel closes.
            let _ = timeout(OPENING_WAIT, flight.changed()).await;
        }
    }

    /// Begins a local request for a blob. Only the first of concurrent requests asks for a place.
    pub async fn prepare(&self, digest: Digest) -> Opening {
        let lead = self.claim(digest);
        let needs_place = lead.is_some() && self.fill_of(&digest).is_none();
        let contact = if needs_place { Some(self.contact().await) } else { None };
        Opening { ask: Ask::Open { contact, cache: self.cache.size }, is_part: false, digest, lead }
    }

    fn claim(&self, digest: Digest) -> Option<Lead<Digest, ()>> {
        match self.opening.claim(digest) {
            Flight::Lead(lead) => Some(lead),
            Flight::Follow(_) => None,
        }
    }

    /// Opens a blob that a node has allowed with `answer`, and starts its fill if necessary. Returns `None` if the blob
    /// must pass through from a node instead. Cancel safe.
    pub async fn open(self: &Arc<Self>, opening: Opening, answer: Answer, nodes: Arc<dyn Nodes>) -> Option<BlobReader> {
        let (agent, (sender, receiver)) = (self.clone(), oneshot::channel());
        // Other agents may already have this one as their parent, so the fill starts even if the client leaves.
        self.host.tasks.spawn_for_request("open", async move {
            let opened = agent.open_here(opening, answer, nodes).await.unwrap_or_else(|error| {
                tracing::warn!(
                    error = causes(&error),
                    "the cache cannot take a blob, so it passes through from a node"
                );
                None
            });
            let _ = sender.send(opened);
        });
        receiver.await.ok()?
    }

    async fn open_here(
        self: Arc<Self>,
        Opening { digest, is_part, mut lead, .. }: Opening,
        answer: Answer,
        nodes: Arc<dyn Nodes>,
    ) -> Result<Option<BlobReader>, StorageError> {
        let deadline = Instant::now() + OPENING_WAIT;
        loop {
            if let Some(fill) = self.fill_of(&digest) {
                return Ok(fill.join(&answer, nodes));
            }
            if lead.is_some() {
                break;
            }
            if Instant::now() >= deadline {
                return Ok(None);
            }
            self.wait_for_opening(&digest).await;
            lead = self.claim(digest);
        }
        if answer.is_encrypted {
            self.cache.remove_if_plain(&digest).await?;
        }
        if let Some(reader) = self.cache.find(&digest).await {
            // A host that is still proving the blob may not really have it.
            if answer.unproven_for.is_some() || reader.len() != answer.len {
                return Ok(None);
            }
            if !is_part {
                self.report(nodes, Received { cache: answer.len.0, ..Received::default() });
            }
            return Ok(Some(reader));
        }
        if self.fills.lock().len() >= MAX_FILLS {
            return Ok(None);
        }
        let writer = self.cache.begin(&digest, answer.len, answer.is_encrypted).await?;
        let reader = writer.reader();
        fill::start(self, writer, answer, nodes);
        Ok(Some(reader))
    }

    /// Tells the nodes where a blob's bytes came from. A lost report costs only statistics.
    pub(crate) fn report(self: &Arc<Self>, nodes: Arc<dyn Nodes>, received: Received) {
        let agent = self.clone();
        self.host.tasks.spawn("report", async move {
            let _ = nodes.ask(&Ask::Done { contact: agent.contact().await, received }, 0).await;
        });
    }
}

//! Test fixture: QUIC peers on loopback, with a member directory that the test can edit.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use flotilla_base::{BootId, ClusterId, NodeId, Timestamp, store::InMemoryStore};
use flotilla_runtime::{BoxFuture, ByteStream, Clock, Host, Publisher};
use flotilla_state::View;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::{
    Answer, Class, ClusterAuthority, Departure, Directory, DirectoryEntry, EmptyGreeting, Enrol, Fault, Greeting, Kind,
    NodeIdentity, NodeKey, Peer, PeerConfig, PeerMetrics, PeerRefusal, Peers, Protocol, Quic, QuicParts, Router, Serve,
};

pub(super) const CLUSTER: ClusterId = ClusterId(0xc1);
/// A timeout long enough for a heavily loaded machine. A passing test never waits for it.
pub(super) const TEST_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Default)]
pub(super) struct Members(Arc<Mutex<BTreeMap<NodeId, DirectoryEntry>>>, Arc<Mutex<BTreeMap<NodeId, DirectoryEntry>>>);

impl Members {
    pub(super) fn edit(&self, node: NodeId, edit: impl FnOnce(&mut DirectoryEntry)) {
        edit(self.0.lock().unwrap().get_mut(&node).unwrap());
    }

    pub(super) fn insert(&self, node: NodeId, known: DirectoryEntry) {
        self.0.lock().unwrap().insert(node, known);
    }

    /// Hides the node from the directory until the next refresh.
    pub(super) fn hide(&self, node: NodeId) {
        let hidden = self.0.lock().unwrap().remove(&node).unwrap();
        self.1.lock().unwrap().insert(node, hidden);
    }

    pub(super) fn forget(&self, node: NodeId) -> DirectoryEntry {
        self.0.lock().unwrap().remove(&node).unwrap()
    }
}

impl Directory for Members {
    fn lookup(&self, node: NodeId) -> Option<DirectoryEntry> {
        self.0.lock().unwrap().get(&node).cloned()
    }

    fn expects_key(&self, spki: &[u8; 32]) -> bool {
        self.0.lock().unwrap().values().any(|known| known.spki == *spki && known.gone != Some(Departure::Removed))
    }

    fn refresh(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let learnt = std::mem::take(&mut *self.1.lock().unwrap());
            self.0.lock().unwrap().extend(learnt);
        })
    }
}

pub(super) struct World {
    pub(super) host: Host,
    pub(super) authority: ClusterAuthority,
    pub(super) members: Members,
}

pub(super) struct Node {
    pub(super) id: NodeId,
    pub(super) quic: Arc<Quic>,
    pub(super) peers: Peers,
    pub(super) metrics: PeerMetrics,
    pub(super) echo: Arc<Echo>,
    _publisher: Publisher<View>,
}

/// The settings of a test node. [`World::default_options`] returns the defaults.
pub(super) struct NodeOptions {
    pub(super) boot: u64,
    pub(super) cluster: ClusterId,
    pub(super) host: Host,
    pub(super) key: Arc<NodeKey>,
    pub(super) greeting: Arc<dyn Greeting>,
    pub(super) enrol: Option<Arc<dyn Enrol>>,
    pub(super) config: PeerConfig,
}

impl World {
    pub(super) fn new() -> Self {
        let host = Host::system();
        let authority = ClusterAuthority::create(CLUSTER, 1, host.clock.now()).unwrap();
        Self { host, authority, members: Members::default() }
    }

    pub(super) fn default_options(&self) -> NodeOptions {
        NodeOptions {
            boot: 1,
            cluster: CLUSTER,
            host: self.host.clone(),
            key: Arc::new(NodeKey::generate().unwrap()),
            greeting: Arc::new(EmptyGreeting),
            enrol: None,
            config: PeerConfig { listen: vec!["127.0.0.1:0".parse().unwrap()], ..PeerConfig::default() },
        }
    }

    pub(super) fn issue_identity(&self, id: u64, options: &NodeOptions) -> NodeIdentity {
        issue_identity(&self.authority, id, options.cluster, options.key.clone(), options.host.clock.now())
    }

    pub(super) fn node(&self, id: u64) -> Node {
        self.node_with(id, self.default_options())
    }

    /// Starts a node, and records it in the directory with the address that it listens on.
    pub(super) fn node_with(&self, id: u64, options: NodeOptions) -> Node {
        let identity = self.issue_identity(id, &options);
        self.start(identity, options)
    }

    pub(super) fn start(&self, identity: NodeIdentity, options: NodeOptions) -> Node {
        let metrics = PeerMetrics::default();
        let (id, spki) = (identity.node, identity.key().pin());
        let parts = QuicParts {
            host: Host { tasks: flotilla_runtime::Tasks::default(), ..options.host },
            config: options.config,
            identity,
            boot: BootId(options.boot),
            level: 3,
            metrics: metrics.clone(),
        };
        let quic = Arc::new(Quic::bind(parts).unwrap());
        let addresses = quic.addresses().iter().map(ToString::to_string).collect();
        self.members.insert(id, DirectoryEntry { addresses, spki, gone: None });
        let (publisher, view) = Publisher::new(View::load(Arc::new(InMemoryStore::default())).unwrap());
        quic.connect(view.clone(), Arc::new(self.members.clone()), options.greeting);
        if let Some(enrol) = options.enrol {
            quic.set_enrol_handler(enrol);
        }
        let peers = Peers::new(quic.clone(), view.clone());
        let (dropped, drops) = mpsc::channel(16);
        let echo = Arc::new(Echo { node: id, dropped, drops: tokio::sync::Mutex::new(drops) });
        let router = Router::new(view)
            .mount::<Say>(&echo)
            .mount::<BodyProtocol>(&echo)
            .mount::<Hang>(&echo)
            .mount::<AskId>(&echo);
        peers.serve(Arc::new(router));
        Node { id, quic, peers, metrics, echo, _publisher: publisher }
    }
}

pub(super) fn issue_identity(
    authority: &ClusterAuthority,
    id: u64,
    cluster: ClusterId,
    key: Arc<NodeKey>,
    now: Timestamp,
) -> NodeIdentity {
    let issued = authority.issue(&key.request().unwrap(), NodeId(id), cluster, 7, now).unwrap();
    NodeIdentity::new(key, &issued.certificate, &[Bytes::copy_from_slice(authority.certificate())]).unwrap()
}

pub(super) fn host_with_clock(clock: Timestamp) -> Host {
    let clock = Clock::Simulated(Arc::new(std::sync::atomic::AtomicU64::new(clock.0)));
    Host { clock, ..Host::system() }
}

impl Node {
    pub(super) async fn say(&self, to: &Self, text: &str) -> Result<String, crate::PeerError> {
        Ok(self.peers.call::<Say>(to.id, &text.to_owned()).await?.head)
    }

    /// Repeats the call until it succeeds, because connections can fail while nodes restart.
    pub(super) async fn say_with_retries(&self, to: &Self, text: &str) -> String {
        let asked = async {
            loop {
                match self.say(to, text).await {
                    Ok(answer) => return answer,
                    Err(_) => tokio::task::yield_now().await,
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, asked).await.unwrap()
    }

    pub(super) fn refusal_count(&self, refusal: PeerRefusal) -> u64 {
        self.metrics.refusals.of(refusal)
    }
}

/// Waits for a condition that another task makes true. On timeout, panics with the message `what`.
pub(super) async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let watched = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, watched).await.unwrap_or_else(|_| panic!("timed out waiting for: {what}"));
}

/// A test protocol whose response contains the caller's id, the server's id and the request text.
pub(super) struct Say;
/// A test protocol for streaming bodies. The request selects what the server does.
pub(super) struct BodyProtocol;
/// A test protocol that never responds. The server reports when the request arrives and when it is cancelled.
pub(super) struct Hang;
/// A test protocol that reaches a node by its key, and returns its id.
pub(super) struct AskId;

#[derive(Serialize, Deserialize)]
pub(super) enum BodyRequest {
    Echo,
    Generate {
        bytes: u64,
    },
    /// Reads the request body, and responds with its hash.
    Hash,
    /// Sends a few bytes, and then stalls.
    Stall,
    /// Sends `after` bytes, and then fails.
    Fail {
        after: u64,
    },
}

pub(super) struct Echo {
    node: NodeId,
    dropped: mpsc::Sender<&'static str>,
    drops: tokio::sync::Mutex<mpsc::Receiver<&'static str>>,
}

impl Echo {
    pub(super) async fn drops(&self) -> &'static str {
        let mut drops = self.drops.lock().await;
        tokio::time::timeout(TEST_TIMEOUT, drops.recv()).await.expect("the server must see the cancellation").unwrap()
    }
}

struct DropNotifier(mpsc::Sender<&'static str>, &'static str);

impl Drop for DropNotifier {
    fn drop(&mut self) {
        let _ = self.0.try_send(self.1);
    }
}

macro_rules! protocol {
    ($name:ident, $kind:literal, $class:ident, $request:ty, $response:ty) => {
        impl Protocol for $name {
            const KIND: Kind = Kind($kind);
            const CLASS: Class = Class::$class;
            const DEADLINE: Duration = TEST_TIMEOUT;
            type Request = $request;
            type Response = $response;
        }
    };
}

protocol!(Say, 0x7001, Control, String, String);
protocol!(BodyProtocol, 0x7002, Bulk, BodyRequest, Vec<u8>);
protocol!(Hang, 0x7003, Control, (), ());
protocol!(AskId, 0x7004, ByKey, (), NodeId);

impl Serve<AskId> for Echo {
    async fn serve(self: Arc<Self>, _: Peer, (): (), _: ByteStream) -> Result<Answer<NodeId>, Fault> {
        Ok(Answer::head(self.node))
    }
}

impl Serve<Say> for Echo {
    async fn serve(self: Arc<Self>, from: Peer, text: String, _: ByteStream) -> Result<Answer<String>, Fault> {
        if text == "fail" {
            return Err(Fault::new(crate::FaultKind::Failed, "x".repeat(5000)));
        }
        Ok(Answer::head(format!("{} to {}: {text}", from.node.0, self.node.0)))
    }
}

impl Serve<BodyProtocol> for Echo {
    async fn serve(self: Arc<Self>, _: Peer, how: BodyRequest, mut body: ByteStream) -> Result<Answer<Vec<u8>>, Fault> {
        match how {
            BodyRequest::Echo => Ok(Answer { head: Vec::new(), body }),
            BodyRequest::Generate { bytes } => {
                let notifier = DropNotifier(self.dropped.clone(), "pour");
                Ok(Answer { head: Vec::new(), body: generated_body(bytes, None, notifier) })
            }
            BodyRequest::Hash => {
                let hash = hash(&mut body).await.map_err(|error| Fault::failed(&error))?;
                Ok(Answer::head(hash))
            }
            BodyRequest::Stall => {
                let notifier = DropNotifier(self.dropped.clone(), "stall");
                let some = futures_util::stream::once(std::future::ready(Ok(Bytes::from_static(b"some"))));
                let none = futures_util::stream::once(async move {
                    let _notifier = notifier;
                    std::future::pending().await
                });
                Ok(Answer { head: Vec::new(), body: ByteStream::new(futures_util::StreamExt::chain(some, none)) })
            }
            BodyRequest::Fail { after } => {
                let notifier = DropNotifier(self.dropped.clone(), "break");
                Ok(Answer { head: Vec::new(), body: generated_body(u64::MAX, Some(after), notifier) })
            }
        }
    }
}

impl Serve<Hang> for Echo {
    async fn serve(self: Arc<Self>, _: Peer, (): (), _: ByteStream) -> Result<Answer<()>, Fault> {
        let _notifier = DropNotifier(self.dropped.clone(), "hang");
        let _ = self.dropped.try_send("asked");
        std::future::pending().await
    }
}

const CHUNK: u64 = 1 << 20;

/// Returns a stream of `bytes` bytes in which each 8-byte word holds its own index. The stream owns `kept`, so that a
/// test can see when it is dropped.
pub(super) fn generated_body(bytes: u64, fail_after: Option<u64>, kept: impl Send + 'static) -> ByteStream {
    let state = (0u64, kept, false);
    ByteStream::new(futures_util::stream::unfold(state, move |(offset, kept, failed)| async move {
        if failed || offset >= bytes {
            return None;
        }
        if fail_after.is_some_and(|after| offset >= after) {
            let error = flotilla_runtime::StreamError("the disk failed".into());
            return Some((Err(error), (offset, kept, true)));
        }
        let len = CHUNK.min(bytes - offset).min(fail_after.map_or(CHUNK, |after| after - offset));
        let mut chunk = BytesMut::zeroed(usize::try_from(len).unwrap());
        for (word, place) in chunk.chunks_mut(8).zip((offset / 8)..) {
            word.copy_from_slice(&place.to_le_bytes()[..word.len()]);
        }
        Some((Ok(chunk.freeze()), (offset + len, kept, false)))
    }))
}

pub(super) async fn hash(body: &mut ByteStream) -> Result<Vec<u8>, flotilla_runtime::StreamError> {
    let mut context = aws_lc_rs::digest::Context::new(&aws_lc_rs::digest::SHA256);
    while let Some(chunk) = body.chunk().await {
        context.update(&chunk?);
    }
    Ok(context.finish().as_ref().to_vec())
}

//! A cluster of peer ports on loopback, with a directory that the test edits.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use flotilla_base::{BootId, ClusterId, NodeId, Timestamp, store::Memory};
use flotilla_runtime::{BoxFuture, ByteStream, Clock, Host, Publisher};
use flotilla_state::View;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::{
    Answer, Class, ClusterAuthority, Directory, Enrol, Fault, Greeting, Kind, Known, NoMarks, NodeIdentity, NodeKey,
    Peer, PeerConfig, PeerMetrics, Peers, Protocol, Quic, QuicParts, Refusal, Router, Serve,
};

pub(super) const CLUSTER: ClusterId = ClusterId(0xc1);
/// Long enough for a machine that builds something else meanwhile; never waited for in a good run.
pub(super) const PATIENCE: Duration = Duration::from_secs(60);

#[derive(Clone, Default)]
pub(super) struct Members(Arc<Mutex<BTreeMap<NodeId, Known>>>, Arc<Mutex<BTreeMap<NodeId, Known>>>);

impl Members {
    pub(super) fn edit(&self, node: NodeId, edit: impl FnOnce(&mut Known)) {
        edit(self.0.lock().unwrap().get_mut(&node).unwrap());
    }

    pub(super) fn insert(&self, node: NodeId, known: Known) {
        self.0.lock().unwrap().insert(node, known);
    }

    /// Known only after a refresh.
    pub(super) fn hide(&self, node: NodeId) {
        let hidden = self.0.lock().unwrap().remove(&node).unwrap();
        self.1.lock().unwrap().insert(node, hidden);
    }

    pub(super) fn forget(&self, node: NodeId) -> Known {
        self.0.lock().unwrap().remove(&node).unwrap()
    }
}

impl Directory for Members {
    fn lookup(&self, node: NodeId) -> Option<Known> {
        self.0.lock().unwrap().get(&node).cloned()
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

/// How a test's node differs from a plain one.
pub(super) struct With {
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

    pub(super) fn plain(&self) -> With {
        With {
            boot: 1,
            cluster: CLUSTER,
            host: self.host.clone(),
            key: Arc::new(NodeKey::generate().unwrap()),
            greeting: Arc::new(NoMarks),
            enrol: None,
            config: PeerConfig { listen: vec!["127.0.0.1:0".parse().unwrap()], ..PeerConfig::default() },
        }
    }

    pub(super) fn papers(&self, id: u64, with: &With) -> NodeIdentity {
        papers(&self.authority, id, with.cluster, with.key.clone(), with.host.clock.now())
    }

    pub(super) fn node(&self, id: u64) -> Node {
        self.node_with(id, self.plain())
    }

    /// Starts it, and records it as a member where it listens.
    pub(super) fn node_with(&self, id: u64, with: With) -> Node {
        let identity = self.papers(id, &with);
        self.start(identity, with)
    }

    pub(super) fn start(&self, identity: NodeIdentity, with: With) -> Node {
        let metrics = PeerMetrics::default();
        let (id, spki) = (identity.node, identity.key().pin());
        let parts = QuicParts {
            host: Host { tasks: flotilla_runtime::Tasks::default(), ..with.host },
            config: with.config,
            identity,
            boot: BootId(with.boot),
            level: 3,
            metrics: metrics.clone(),
        };
        let quic = Arc::new(Quic::bind(parts).unwrap());
        let addresses = quic.addresses().iter().map(ToString::to_string).collect();
        self.members.insert(id, Known { addresses, spki, gone: None });
        let (publisher, view) = Publisher::new(View::load(Arc::new(Memory::default())).unwrap());
        quic.connect(view.clone(), Arc::new(self.members.clone()), with.greeting);
        if let Some(enrol) = with.enrol {
            quic.enrol_by(enrol);
        }
        let peers = Peers::new(quic.clone(), view.clone());
        let (dropped, drops) = mpsc::channel(16);
        let echo = Arc::new(Echo { node: id, dropped, drops: tokio::sync::Mutex::new(drops) });
        let router = Router::new(view).mount::<Say>(&echo).mount::<Pour>(&echo).mount::<Hang>(&echo);
        peers.serve(Arc::new(router));
        Node { id, quic, peers, metrics, echo, _publisher: publisher }
    }
}

pub(super) fn papers(
    authority: &ClusterAuthority,
    id: u64,
    cluster: ClusterId,
    key: Arc<NodeKey>,
    now: Timestamp,
) -> NodeIdentity {
    let issued = authority.issue(&key.request().unwrap(), NodeId(id), cluster, 7, now).unwrap();
    NodeIdentity::new(key, &issued.certificate, &[Bytes::copy_from_slice(authority.certificate())]).unwrap()
}

pub(super) fn at(clock: Timestamp) -> Host {
    let clock = Clock::Simulated(Arc::new(std::sync::atomic::AtomicU64::new(clock.0)));
    Host { clock, ..Host::system() }
}

impl Node {
    pub(super) async fn say(&self, to: &Self, text: &str) -> Result<String, crate::PeerError> {
        Ok(self.peers.call::<Say>(to.id, &text.to_owned()).await?.head)
    }

    /// Until the other answers: connections come and go while nodes restart.
    pub(super) async fn say_until(&self, to: &Self, text: &str) -> String {
        let asked = async {
            loop {
                match self.say(to, text).await {
                    Ok(answer) => return answer,
                    Err(_) => tokio::task::yield_now().await,
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(PATIENCE, asked).await.unwrap()
    }

    pub(super) fn refused(&self, refusal: Refusal) -> u64 {
        self.metrics.refusals.of(refusal)
    }
}

/// Waits for a condition that another task makes true.
pub(super) async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let watched = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(PATIENCE, watched).await.unwrap_or_else(|_| panic!("never came: {what}"));
}

/// Answers who was asked, who asked, and what was said.
pub(super) struct Say;
/// Returns the body, or makes one of the length asked for.
pub(super) struct Pour;
/// Never answers; tells when it is asked and when it is dropped.
pub(super) struct Hang;

#[derive(Serialize, Deserialize)]
pub(super) enum Poured {
    Echo,
    Make {
        bytes: u64,
    },
    /// Reads the body, answers with the hash.
    Hash,
    /// Sends a little, then nothing.
    Stall,
    /// Sends so many bytes, then fails.
    Break {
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
        tokio::time::timeout(PATIENCE, drops.recv()).await.expect("the server sees the cancellation").unwrap()
    }
}

struct Witness(mpsc::Sender<&'static str>, &'static str);

impl Drop for Witness {
    fn drop(&mut self) {
        let _ = self.0.try_send(self.1);
    }
}

macro_rules! protocol {
    ($name:ident, $kind:literal, $class:ident, $request:ty, $response:ty) => {
        impl Protocol for $name {
            const KIND: Kind = Kind($kind);
            const CLASS: Class = Class::$class;
            const DEADLINE: Duration = PATIENCE;
            type Request = $request;
            type Response = $response;
        }
    };
}

protocol!(Say, 0x7001, Control, String, String);
protocol!(Pour, 0x7002, Bulk, Poured, Vec<u8>);
protocol!(Hang, 0x7003, Control, (), ());

impl Serve<Say> for Echo {
    async fn serve(self: Arc<Self>, from: Peer, said: String, _: ByteStream) -> Result<Answer<String>, Fault> {
        if said == "fail" {
            return Err(Fault::new(crate::FaultKind::Failed, "x".repeat(5000)));
        }
        Ok(Answer::head(format!("{} to {}: {said}", from.node.0, self.node.0)))
    }
}

impl Serve<Pour> for Echo {
    async fn serve(self: Arc<Self>, _: Peer, how: Poured, mut body: ByteStream) -> Result<Answer<Vec<u8>>, Fault> {
        match how {
            Poured::Echo => Ok(Answer { head: Vec::new(), body }),
            Poured::Make { bytes } => {
                let witness = Witness(self.dropped.clone(), "pour");
                Ok(Answer { head: Vec::new(), body: made(bytes, None, witness) })
            }
            Poured::Hash => {
                let hash = hash(&mut body).await.map_err(|error| Fault::failed(&error))?;
                Ok(Answer::head(hash))
            }
            Poured::Stall => {
                let witness = Witness(self.dropped.clone(), "stall");
                let some = futures_util::stream::once(std::future::ready(Ok(Bytes::from_static(b"some"))));
                let none = futures_util::stream::once(async move {
                    let _witness = witness;
                    std::future::pending().await
                });
                Ok(Answer { head: Vec::new(), body: ByteStream::new(futures_util::StreamExt::chain(some, none)) })
            }
            Poured::Break { after } => {
                let witness = Witness(self.dropped.clone(), "break");
                Ok(Answer { head: Vec::new(), body: made(u64::MAX, Some(after), witness) })
            }
        }
    }
}

impl Serve<Hang> for Echo {
    async fn serve(self: Arc<Self>, _: Peer, (): (), _: ByteStream) -> Result<Answer<()>, Fault> {
        let _witness = Witness(self.dropped.clone(), "hang");
        let _ = self.dropped.try_send("asked");
        std::future::pending().await
    }
}

const CHUNK: u64 = 1 << 20;

/// Bytes that tell their place.
pub(super) fn made(bytes: u64, fail_after: Option<u64>, kept: impl Send + 'static) -> ByteStream {
    let state = (0u64, kept, false);
    ByteStream::new(futures_util::stream::unfold(state, move |(at, kept, failed)| async move {
        if failed || at >= bytes {
            return None;
        }
        if fail_after.is_some_and(|after| at >= after) {
            let error = flotilla_runtime::StreamError("the disk failed".into());
            return Some((Err(error), (at, kept, true)));
        }
        let len = CHUNK.min(bytes - at).min(fail_after.map_or(CHUNK, |after| after - at));
        let mut chunk = BytesMut::zeroed(usize::try_from(len).unwrap());
        for (word, place) in chunk.chunks_mut(8).zip((at / 8)..) {
            word.copy_from_slice(&place.to_le_bytes()[..word.len()]);
        }
        Some((Ok(chunk.freeze()), (at + len, kept, false)))
    }))
}

pub(super) async fn hash(body: &mut ByteStream) -> Result<Vec<u8>, flotilla_runtime::StreamError> {
    let mut context = aws_lc_rs::digest::Context::new(&aws_lc_rs::digest::SHA256);
    while let Some(chunk) = body.chunk().await {
        context.update(&chunk?);
    }
    Ok(context.finish().as_ref().to_vec())
}

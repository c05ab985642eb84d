//! The shaper's socket tasks, and its queue of delayed datagrams.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::{net::UdpSocket, runtime::Runtime, sync::mpsc, task::JoinHandle};

use super::{NodeIndex, Routing, Shared};

/// The maximum size of a UDP datagram.
const MAX_DATAGRAM_BYTES: usize = 65_535;
/// How long an idle guest keeps its socket.
const GUEST_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of guests per node. A further guest evicts an arbitrary one.
const MAX_GUESTS: usize = 64;
/// The capacity of the channel from the sockets to the delay queue. When it is full, the sockets stop reading and the
/// kernel drops datagrams.
const CHANNEL_CAPACITY: usize = 4096;

#[derive(Clone)]
pub(super) struct Relay(mpsc::Sender<DelayedDatagram>);

/// A datagram that waits for its delivery time.
struct DelayedDatagram {
    due: Instant,
    from: Arc<UdpSocket>,
    to: SocketAddr,
    bytes: Vec<u8>,
}

/// An entry of the delay queue, ordered by delivery time and then by order of arrival.
struct Queued {
    order: (Instant, u64),
    datagram: DelayedDatagram,
}

impl PartialEq for Queued {
    fn eq(&self, other: &Self) -> bool {
        self.order == other.order
    }
}

impl Eq for Queued {}

impl PartialOrd for Queued {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Queued {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.order.cmp(&other.order)
    }
}

impl Relay {
    pub(super) fn start(runtime: &Runtime) -> Self {
        let (send, receive) = mpsc::channel(CHANNEL_CAPACITY);
        runtime.spawn(deliver(receive));
        Self(send)
    }

    /// Relays the datagrams that arrive at the front of `node`, until the shaper is dropped.
    pub(super) async fn run_front(self, node: NodeIndex, front: Arc<UdpSocket>, shared: Arc<Shared>) {
        let mut guests =
            Guests { node, front: Arc::clone(&front), shared: Arc::clone(&shared), known: BTreeMap::new() };
        let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
        loop {
            let Ok((len_bytes, sender)) = front.recv_from(&mut buffer).await else {
                // The error is an ICMP "port unreachable" for an earlier datagram to a node that is down.
                continue;
            };
            let now = Instant::now();
            let routing = shared.lock().route(sender, node, len_bytes, now);
            let bytes = &buffer[..len_bytes];
            match routing {
                Routing::Dropped => {}
                Routing::Sent { from, to, due } if due <= now => _ = from.send_to(bytes, to).await,
                Routing::Sent { from, to, due } => {
                    _ = self.0.send(DelayedDatagram { due, from, to, bytes: bytes.to_vec() }).await;
                }
                Routing::Guest { to } => guests.forward(sender, to, bytes).await,
            }
        }
    }
}

/// Sends each datagram when it is due.
async fn deliver(mut arriving: mpsc::Receiver<DelayedDatagram>) {
    let mut queue: BinaryHeap<Reverse<Queued>> = BinaryHeap::new();
    let mut number = 0;
    loop {
        let next = queue.peek().map(|Reverse(queued)| queued.datagram.due);
        let datagram = match next {
            None => arriving.recv().await,
            Some(due) => match tokio::time::timeout_at(due.into(), arriving.recv()).await {
                Ok(datagram) => datagram,
                Err(_) => {
                    while let Some(Reverse(queued)) = queue.pop_if_due() {
                        let DelayedDatagram { from, to, bytes, .. } = queued.datagram;
                        let _ = from.send_to(&bytes, to).await;
                    }
                    continue;
                }
            },
        };
        let Some(datagram) = datagram else { return };
        number += 1;
        queue.push(Reverse(Queued { order: (datagram.due, number), datagram }));
    }
}

trait PopIfDue {
    fn pop_if_due(&mut self) -> Option<Reverse<Queued>>;
}

impl PopIfDue for BinaryHeap<Reverse<Queued>> {
    fn pop_if_due(&mut self) -> Option<Reverse<Queued>> {
        let is_due = self.peek().is_some_and(|Reverse(queued)| queued.datagram.due <= Instant::now());
        if is_due { self.pop() } else { None }
    }
}

/// The senders to one node that are not nodes themselves. Each has its own socket towards the node.
struct Guests {
    node: NodeIndex,
    front: Arc<UdpSocket>,
    shared: Arc<Shared>,
    known: BTreeMap<SocketAddr, (Arc<UdpSocket>, JoinHandle<()>)>,
}

impl Guests {
    async fn forward(&mut self, guest: SocketAddr, to: SocketAddr, bytes: &[u8]) {
        self.known.retain(|_, (_, back)| !back.is_finished());
        if !self.known.contains_key(&guest) {
            if self.known.len() >= MAX_GUESTS
                && let Some((_, (_, back))) = self.known.pop_first()
            {
                back.abort();
            }
            let Ok(socket) = self.open(to).await else { return };
            let socket = Arc::new(socket);
            let back =
                relay_replies(self.node, guest, Arc::clone(&socket), Arc::clone(&self.front), Arc::clone(&self.shared));
            self.known.insert(guest, (socket, tokio::spawn(back)));
        }
        if let Some((socket, _)) = self.known.get(&guest) {
            let _ = socket.send(bytes).await;
        }
    }

    async fn open(&self, to: SocketAddr) -> io::Result<UdpSocket> {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        socket.connect(to).await?;
        Ok(socket)
    }
}

/// Relays the node's replies to a guest, until the node has sent none for `GUEST_IDLE_TIMEOUT`.
async fn relay_replies(
    node: NodeIndex,
    guest: SocketAddr,
    socket: Arc<UdpSocket>,
    front: Arc<UdpSocket>,
    shared: Arc<Shared>,
) {
    let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
    while let Ok(received) = tokio::time::timeout(GUEST_IDLE_TIMEOUT, socket.recv(&mut buffer)).await {
        let Ok(len_bytes) = received else { continue };
        let is_reachable = shared.lock().reaches_guests(node);
        if is_reachable {
            let _ = front.send_to(&buffer[..len_bytes], guest).await;
        }
    }
}

//! A user-space UDP network emulator for the nodes of a cluster. It applies delay, jitter, rate limits, loss and cuts
//! to each direction of each pair of nodes. `tc netem` is not used, because it needs root and is missing from some
//! kernels.
//!
//! Every node has a *front*: a socket in the shaper, whose address the node advertises. When node A sends to B's front,
//! the shaper recognizes A by its source address, since a QUIC endpoint sends from its listening port. The datagram
//! passes through the link A → B and is sent to B from A's front. B therefore replies to A's front, and each node sees
//! the other at its advertised address.
//!
//! Any other sender is a *guest*, such as a joining node on another port or `flotilla peer check`. A guest gets its own
//! socket towards the node and no link emulation. Only [`Shaper::isolate`] blocks it.
//!
//! A datagram waits in one queue, which is bounded by the link's queue size and delay. Datagrams already in flight
//! still arrive after a link is cut, as in a real network. Dropping the shaper closes all its sockets.

mod link;
mod relay;

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Instant,
};

pub use link::{Counts, Link};
use link::{Direction, FreeAt};
use parking_lot::{Mutex, MutexGuard};
use socket2::SockRef;
use tokio::{net::UdpSocket, runtime::Runtime};

use crate::rng::Rng;

/// The index of a node in the shaper, in the order of the [`Shaper::add`] calls.
pub type NodeIndex = usize;

/// The receive buffer size of each front socket.
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;

/// A running network; dropping it closes its sockets.
pub struct Shaper {
    shared: Arc<Shared>,
    relay: relay::Relay,
    runtime: Option<Runtime>,
}

struct Shared(Mutex<State>);

struct State {
    nodes: Vec<Node>,
    directions: BTreeMap<(NodeIndex, NodeIndex), Direction>,
    rng: Rng,
}

#[derive(Clone)]
struct Node {
    /// The address on which the node really listens.
    address: SocketAddr,
    front: Arc<UdpSocket>,
    is_isolated: bool,
}

impl Shaper {
    /// Starts a shaper. `seed` determines loss and jitter, but the arrival times of datagrams still depend on the
    /// machine.
    pub fn start(seed: u64) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("shaper")
            .enable_all()
            .build()
            .expect("a runtime for the shaper");
        let state = State { nodes: Vec::new(), directions: BTreeMap::new(), rng: Rng::new(seed) };
        let shared = Arc::new(Shared(Mutex::new(state)));
        let relay = relay::Relay::start(&runtime);
        Self { shared, relay, runtime: Some(runtime) }
    }

    /// Adds a node that listens, or will listen, on `address`. Returns its index and the address that it must
    /// advertise.
    pub fn add(&self, address: SocketAddr) -> (NodeIndex, SocketAddr) {
        let runtime = self.runtime.as_ref().expect("the shaper must run until it is dropped");
        let front = runtime.block_on(UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))).expect("a port for a front");
        // With the default buffer, the kernel would drop bursts that the emulated link could carry. The kernel clamps a
        // size that is too large.
        let _ = SockRef::from(&front).set_recv_buffer_size(RECEIVE_BUFFER_BYTES);
        let front = Arc::new(front);
        let advertised = front.local_addr().expect("a bound socket has an address");
        let mut state = self.shared.lock();
        let index = state.nodes.len();
        state.nodes.push(Node { address, front: Arc::clone(&front), is_isolated: false });
        drop(state);
        runtime.spawn(self.relay.clone().run_front(index, front, Arc::clone(&self.shared)));
        (index, advertised)
    }

    /// Sets the link for one direction.
    pub fn set_one_way(&self, from: NodeIndex, to: NodeIndex, link: Link) {
        self.shared.lock().direction(from, to).configure(link, FreeAt::default());
    }

    /// Sets one link for all of `directions`, which share its rate.
    pub fn set_shared(&self, directions: &[(NodeIndex, NodeIndex)], link: Link) {
        let free_at = FreeAt::default();
        let mut state = self.shared.lock();
        for (from, to) in directions {
            state.direction(*from, *to).configure(link, Arc::clone(&free_at));
        }
    }

    /// Sets the link for both directions between two nodes.
    pub fn set(&self, one: NodeIndex, other: NodeIndex, link: Link) {
        self.set_one_way(one, other, link);
        self.set_one_way(other, one, link);
    }

    /// Sets the link between every pair of nodes added so far.
    pub fn set_all(&self, link: Link) {
        self.shared.lock().for_each_direction(|direction, _, _| direction.configure(link, FreeAt::default()));
    }

    pub fn cut_one_way(&self, from: NodeIndex, to: NodeIndex) {
        self.shared.lock().direction(from, to).is_cut = true;
    }

    pub fn cut(&self, one: NodeIndex, other: NodeIndex) {
        self.cut_one_way(one, other);
        self.cut_one_way(other, one);
    }

    /// Cuts every link between `side` and the rest.
    pub fn partition(&self, side: &[NodeIndex]) {
        self.shared.lock().for_each_direction(|direction, from, to| {
            if side.contains(&from) != side.contains(&to) {
                direction.is_cut = true;
            }
        });
    }

    /// Cuts a node off from all other nodes and all guests.
    pub fn isolate(&self, node: NodeIndex) {
        self.partition(&[node]);
        self.shared.lock().nodes[node].is_isolated = true;
    }

    /// Restores all cut links. Their delay, rate and loss settings are unchanged.
    pub fn heal(&self) {
        let mut state = self.shared.lock();
        state.for_each_direction(|direction, _, _| direction.is_cut = false);
        state.nodes.iter_mut().for_each(|node| node.is_isolated = false);
    }

    pub fn counts(&self, from: NodeIndex, to: NodeIndex) -> Counts {
        self.shared.lock().direction(from, to).counts
    }
}

impl Drop for Shaper {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

/// What the relay does with a datagram.
enum Routing {
    Dropped,
    /// Send the datagram from the socket `from` to the address `to` at the time `due`.
    Sent {
        from: Arc<UdpSocket>,
        to: SocketAddr,
        due: Instant,
    },
    /// The sender is not a node, so relay the datagram as a guest's.
    Guest {
        to: SocketAddr,
    },
}

impl State {
    fn direction(&mut self, from: NodeIndex, to: NodeIndex) -> &mut Direction {
        self.directions.entry((from, to)).or_default()
    }

    fn for_each_direction(&mut self, mut change: impl FnMut(&mut Direction, NodeIndex, NodeIndex)) {
        let count = self.nodes.len();
        for from in 0..count {
            for to in (0..count).filter(|to| *to != from) {
                change(self.direction(from, to), from, to);
            }
        }
    }

    /// Decides what to do with a datagram that `sender` sent to the front of node `to`.
    fn route(&mut self, sender: SocketAddr, to: NodeIndex, len_bytes: usize, now: Instant) -> Routing {
        let address = self.nodes[to].address;
        let Some(from) = self.nodes.iter().position(|node| node.address == sender) else {
            return if self.nodes[to].is_isolated { Routing::Dropped } else { Routing::Guest { to: address } };
        };
        let front = Arc::clone(&self.nodes[from].front);
        // Do not call `self.direction()`, which would also borrow `self.rng`.
        let direction = self.directions.entry((from, to)).or_default();
        match direction.admit(len_bytes, now, &mut self.rng) {
            Some(due) => Routing::Sent { from: front, to: address, due },
            None => Routing::Dropped,
        }
    }

    /// Returns whether the node's replies are relayed to guests.
    fn reaches_guests(&self, node: NodeIndex) -> bool {
        !self.nodes[node].is_isolated
    }
}

#[cfg(test)]
mod tests;

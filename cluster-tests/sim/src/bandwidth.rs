//! Gives each simulated node a link of limited rate, in both directions. Bodies that share a link take turns.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_base::NodeId;
use flotilla_runtime::ByteStream;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep_until};

/// The one-way delay between two nodes. This is the resolution of tokio's timers.
pub const DELAY: Duration = Duration::from_millis(1);
/// Maximum bytes that one body sends in one turn.
const TURN_BYTES: u64 = 32 << 10;
/// On a slow link, turns are smaller so that at least this many fit in a second. The receiver could otherwise time out
/// while it waits for a long turn.
const MIN_TURNS_PER_SECOND: u64 = 48;
/// Chunks below this size do not wait for a turn. A real link would send them between the packets of the other bodies.
const SMALL_BYTES: usize = 1 << 10;

/// The links of all nodes. Clones share the state.
#[derive(Clone, Default)]
pub struct Bandwidth(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    links: BTreeMap<NodeId, Link>,
    /// The bytes that each sender has sent to each receiver.
    sent: BTreeMap<(NodeId, NodeId), u64>,
}

struct Link {
    bytes_per_second: u64,
    /// The times until which the sending and the receiving direction are reserved.
    busy_until: [Instant; 2],
}

impl Bandwidth {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Limits the node's link. A node without a limit is infinitely fast.
    pub fn set_rate(&self, node: NodeId, bytes_per_second: u64) {
        self.state().links.insert(node, Link { bytes_per_second, busy_until: [Instant::now(); 2] });
    }

    /// Returns the bytes sent by each sender to each receiver since the last call.
    pub fn take_counts(&self) -> BTreeMap<(NodeId, NodeId), u64> {
        std::mem::take(&mut self.state().sent)
    }

    /// Returns `body` limited to the rates of the links of `from` and `to`.
    pub fn limit(&self, from: NodeId, to: NodeId, body: ByteStream) -> ByteStream {
        let state = (self.clone(), body, Bytes::new(), Instant::now());
        ByteStream::new(futures_util::stream::unfold(state, move |(links, mut body, mut rest, last)| async move {
            if rest.is_empty() {
                rest = match body.chunk().await? {
                    Ok(chunk) => chunk,
                    Err(error) => return Some((Err(error), (links, body, rest, last))),
                };
            }
            let turn = rest.split_to(rest.len().min(links.turn_bytes(from, to)));
            if turn.len() < SMALL_BYTES {
                return Some((Ok(turn), (links, body, rest, last)));
            }
            // The timer rounds up. If the body has not paused, continue from the exact end of its last turn.
            let now = Instant::now();
            let done = links.book(from, to, turn.len() as u64, if now <= last + DELAY { last } else { now });
            sleep_until(done).await;
            Some((Ok(turn), (links, body, rest, done)))
        }))
    }

    fn turn_bytes(&self, from: NodeId, to: NodeId) -> usize {
        let state = self.state();
        let rates = [from, to].into_iter().filter_map(|node| state.links.get(&node)).map(|link| link.bytes_per_second);
        rates.map(|rate| rate / MIN_TURNS_PER_SECOND).fold(TURN_BYTES, u64::min).max(SMALL_BYTES as u64) as usize
    }

    /// Reserves both links for `len` bytes from `earliest` on, and returns when the last byte has passed.
    pub(crate) fn book(&self, from: NodeId, to: NodeId, len: u64, earliest: Instant) -> Instant {
        let mut state = self.state();
        *state.sent.entry((from, to)).or_default() += len;
        let mut done = earliest;
        for (direction, node) in [from, to].into_iter().enumerate() {
            if let Some(link) = state.links.get_mut(&node) {
                let busy_until = &mut link.busy_until[direction];
                *busy_until =
                    earliest.max(*busy_until) + Duration::from_secs_f64(len as f64 / link.bytes_per_second as f64);
                done = done.max(*busy_until);
            }
        }
        done
    }
}

//! Limits incoming handshakes. Each one costs a signature, and its source address may be forged until the sender has
//! answered a QUIC retry.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv6Addr},
    sync::{Arc, Mutex},
    time::Duration,
};

use flotilla_runtime::Recent;
use tokio::time::Instant;

use super::shared::lock;

/// With this many half-open handshakes, a new sender must first prove its address.
const HALF_OPEN: usize = 64;
/// Maximum number of half-open handshakes in total.
const MOST: usize = 256;
/// Number of half-open slots that are reserved for addresses from which a member has connected.
const KEPT: usize = 64;
/// Maximum number of half-open handshakes per address. This exceeds `MAX_UNVALIDATED`, because an attacker can open
/// that many with a forged address.
const PER_ADDRESS: usize = 96;
/// Maximum number of incoming handshakes that quinn queues before they are accepted.
pub(super) const WAITING: usize = 1024;
/// Maximum bytes buffered per queued handshake, and for all of them together. These are small because handshakes are
/// processed as they arrive.
pub(super) const WAITING_BYTES: u64 = 64 << 10;
pub(super) const ALL_WAITING_BYTES: u64 = 4 << 20;
/// The burst size of each address's handshake rate limit. A restarted node opens three connections per listener at
/// once, and many nodes may share an address.
const BURST: f64 = 128.0;
const PER_SECOND: f64 = 16.0;
const ADDRESSES: usize = 4096;
/// How long an address is remembered as a member's. After that it gets no reserved slots.
const MEMBER_KNOWN: Duration = Duration::from_secs(24 * 3600);
const MEMBERS: usize = 1024;

pub(super) struct Gate {
    half_open: Arc<Mutex<Open>>,
    /// The token bucket of each address. Validated senders have a separate bucket, so forged packets cannot drain it.
    rates: Recent<(IpAddr, bool), Bucket>,
    members: Recent<IpAddr, ()>,
}

#[derive(Default)]
struct Open {
    all: usize,
    /// The number of half-open handshakes per address. Entries are removed at zero.
    by_address: BTreeMap<IpAddr, usize>,
}

#[derive(Clone, Copy)]
struct Bucket {
    tokens: f64,
    at: Instant,
}

pub(super) enum Verdict {
    Begin(HalfOpen),
    Prove,
    Refuse,
}

/// A guard that counts one handshake as half-open.
pub(super) struct HalfOpen {
    open: Arc<Mutex<Open>>,
    from: IpAddr,
}

impl Drop for HalfOpen {
    fn drop(&mut self) {
        let mut open = lock(&self.open);
        open.all -= 1;
        if let Some(own) = open.by_address.get_mut(&self.from) {
            *own -= 1;
            if *own == 0 {
                open.by_address.remove(&self.from);
            }
        }
    }
}

impl Default for Gate {
    fn default() -> Self {
        Self { half_open: Arc::default(), rates: Recent::new(ADDRESSES), members: Recent::new(MEMBERS) }
    }
}

/// Returns the address under which a sender is rate-limited. IPv6 addresses are reduced to their /64, because one host
/// can use all of it.
pub(crate) fn who(from: IpAddr) -> IpAddr {
    match from.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & !u128::from(u64::MAX)).into(),
        v4 => v4,
    }
}

impl Gate {
    /// Decides whether to start a handshake. `validated` says whether the sender has answered a retry or presented an
    /// earlier address token.
    pub(super) fn judge(&self, from: IpAddr, proven: bool) -> Verdict {
        let from = who(from);
        // An unvalidated address may be forged, so send a retry instead of refusing. Otherwise an attacker could lock
        // out its real owner.
        let no = || if proven { Verdict::Refuse } else { Verdict::Prove };
        let most = match proven {
            false => HALF_OPEN,
            true if self.members.get(&from).is_some() => MOST,
            true => MOST - KEPT,
        };
        let mut open = lock(&self.half_open);
        let own = open.by_address.get(&from).copied().unwrap_or_default();
        if open.all >= most || own >= PER_ADDRESS || !self.take((from, proven)) {
            return no();
        }
        open.all += 1;
        open.by_address.insert(from, own + 1);
        Verdict::Begin(HalfOpen { open: self.half_open.clone(), from })
    }

    /// Records that a member is at this address.
    pub(super) fn met(&self, at: IpAddr) {
        self.members.put(who(at), (), MEMBER_KNOWN);
    }

    fn take(&self, from: (IpAddr, bool)) -> bool {
        let now = Instant::now();
        let before = self.rates.get(&from).unwrap_or(Bucket { tokens: BURST, at: now });
        let tokens = (before.tokens + now.duration_since(before.at).as_secs_f64() * PER_SECOND).min(BURST);
        let taken = tokens >= 1.0;
        let tokens = if taken { tokens - 1.0 } else { tokens };
        // The entry can expire after this long, because the bucket would be full again.
        let lifetime = Duration::from_secs_f64(BURST / PER_SECOND);
        self.rates.put(from, Bucket { tokens, at: now }, lifetime);
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1));

    #[tokio::test(start_paused = true)]
    async fn the_crowded_gate_asks_for_proof_and_frees_with_the_handshakes() {
        let gate = Gate::default();
        let begin = || match gate.judge(ONE, false) {
            Verdict::Begin(half_open) => Some(half_open),
            _ => None,
        };
        let mut open: Vec<_> = (0..HALF_OPEN).map(|_| begin().unwrap()).collect();
        assert!(matches!(gate.judge(ONE, false), Verdict::Prove));
        assert!(matches!(gate.judge(ONE, true), Verdict::Begin(_)), "a proven address goes on");
        open.pop();
        assert!(begin().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn strangers_leave_places_for_members_and_one_address_cannot_take_all() {
        let gate = Gate::default();
        let address = |n: usize| IpAddr::from([10, 0, 1, u8::try_from(n).unwrap()]);
        let member = address(200);
        gate.met(member);
        let mut open = Vec::new();
        for n in 0..3 {
            let mut own = 0;
            while let Verdict::Begin(half_open) = gate.judge(address(n), true) {
                open.push(half_open);
                own += 1;
            }
            assert!(own <= PER_ADDRESS, "{own} of one address");
        }
        assert_eq!(open.len(), MOST - KEPT, "strangers have no more");
        assert!(matches!(gate.judge(address(4), true), Verdict::Refuse));
        assert!(matches!(gate.judge(member, true), Verdict::Begin(_)));
        drop(open);
        assert!(matches!(gate.judge(address(4), true), Verdict::Begin(_)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_whole_network_of_ipv6_is_one_and_forged_packets_take_nothing_from_their_owner() {
        let gate = Gate::default();
        let address = |n: u32| IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, (n >> 16) as u16, n as u16]);
        let begun = (0..1000).filter(|n| matches!(gate.judge(address(*n), false), Verdict::Begin(_))).count();
        assert_eq!(begun, BURST as usize);
        assert!(matches!(gate.judge(address(1), true), Verdict::Begin(_)), "it answered: it is not forged");
    }

    #[tokio::test(start_paused = true)]
    async fn an_address_that_comes_too_often_waits_and_others_do_not() {
        let gate = Gate::default();
        for proven in [false, true] {
            while matches!(gate.judge(ONE, proven), Verdict::Begin(_)) {}
        }
        assert!(matches!(gate.judge(ONE, true), Verdict::Refuse));
        assert!(matches!(gate.judge(ONE, false), Verdict::Prove), "it may be forged");
        let other = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 2));
        assert!(matches!(gate.judge(other, false), Verdict::Begin(_)));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(matches!(gate.judge(ONE, true), Verdict::Begin(_)));
    }
}

//! Limits incoming handshakes, because each one costs this node a signature computation.
//!
//! The limits take into account that an attacker can forge its source address. A sender proves that the address is its
//! own by answering a QUIC retry packet.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv6Addr},
    sync::Arc,
    time::Duration,
};

use flotilla_runtime::TtlCache;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Once this many handshakes are unfinished, a new sender must first prove that its address is not forged.
const MAX_UNVALIDATED: usize = 64;
/// Maximum number of half-open handshakes in total.
const MAX_HALF_OPEN: usize = 256;
/// Number of slots for unfinished handshakes that are reserved for cluster members. A sender counts as a member if a
/// member has connected from its address before.
const RESERVED_FOR_MEMBERS: usize = 64;
/// Maximum number of unfinished handshakes from one address.
///
/// It is higher than `MAX_UNVALIDATED`, so that forging an address cannot lock out its real owner. An attacker who
/// forges the address can start at most `MAX_UNVALIDATED` handshakes, and the rest stay free.
const MAX_PER_ADDRESS: usize = 96;
/// Maximum number of incoming handshakes that quinn queues before they are accepted.
pub(super) const MAX_QUEUED: usize = 1024;
/// Maximum bytes buffered for one queued handshake. The next constant limits the total. Both can be small, because
/// handshakes leave the queue almost immediately.
pub(super) const MAX_QUEUED_BYTES: u64 = 64 << 10;
pub(super) const MAX_TOTAL_QUEUED_BYTES: u64 = 4 << 20;
/// How many handshakes one address may start in a burst. This is generous, because many nodes may share an address.
/// When they restart, each opens three connections to this node at once.
const BURST: f64 = 128.0;
const PER_SECOND: f64 = 16.0;
const MAX_TRACKED_ADDRESSES: usize = 4096;
/// After a cluster member connects from an address, that address may use the reserved handshake slots for this long.
const MEMBER_ADDRESS_TTL: Duration = Duration::from_secs(24 * 3600);
const MAX_MEMBER_ADDRESSES: usize = 1024;

pub(super) struct HandshakeLimiter {
    half_open: Arc<Mutex<HalfOpenCounts>>,
    /// The token buckets that limit the rate of handshakes. The key is the sender's address, and whether the sender has
    /// proved that it owns this address. An attacker who forges an address thus cannot use up the allowance of its real
    /// owner.
    rates: TtlCache<(IpAddr, bool), Bucket>,
    members: TtlCache<IpAddr, ()>,
}

#[derive(Default)]
struct HalfOpenCounts {
    all: usize,
    /// The number of half-open handshakes per address. Entries are removed at zero.
    by_address: BTreeMap<IpAddr, usize>,
}

#[derive(Clone, Copy)]
struct Bucket {
    tokens: f64,
    at: Instant,
}

pub(super) enum HandshakeDecision {
    Accept(HalfOpen),
    Retry,
    Refuse,
}

/// A guard that counts one handshake as half-open.
pub(super) struct HalfOpen {
    open: Arc<Mutex<HalfOpenCounts>>,
    from: IpAddr,
}

impl Drop for HalfOpen {
    fn drop(&mut self) {
        let mut open = self.open.lock();
        open.all -= 1;
        if let Some(own) = open.by_address.get_mut(&self.from) {
            *own -= 1;
            if *own == 0 {
                open.by_address.remove(&self.from);
            }
        }
    }
}

impl Default for HandshakeLimiter {
    fn default() -> Self {
        Self {
            half_open: Arc::default(),
            rates: TtlCache::new(MAX_TRACKED_ADDRESSES),
            members: TtlCache::new(MAX_MEMBER_ADDRESSES),
        }
    }
}

/// Returns the address under which a sender is rate-limited. IPv6 addresses are reduced to their /64, because one host
/// can use all of it.
pub(crate) fn rate_limit_key(from: IpAddr) -> IpAddr {
    match from.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & !u128::from(u64::MAX)).into(),
        v4 => v4,
    }
}

impl HandshakeLimiter {
    /// Decides whether to start a handshake. `validated` says whether the sender has proved that it owns its address,
    /// by answering a QUIC Retry or by presenting a token from an earlier connection.
    pub(super) fn check(&self, from: IpAddr, validated: bool) -> HandshakeDecision {
        let from = rate_limit_key(from);
        // Never refuse an unvalidated address, but ask it to prove itself with a QUIC retry. The address may be forged,
        // and refusing it would let an attacker lock out its real owner.
        let reject = || if validated { HandshakeDecision::Refuse } else { HandshakeDecision::Retry };
        let limit = match validated {
            false => MAX_UNVALIDATED,
            true if self.members.get(&from).is_some() => MAX_HALF_OPEN,
            true => MAX_HALF_OPEN - RESERVED_FOR_MEMBERS,
        };
        let mut open = self.half_open.lock();
        let own = open.by_address.get(&from).copied().unwrap_or_default();
        if open.all >= limit || own >= MAX_PER_ADDRESS || !self.take_token((from, validated)) {
            return reject();
        }
        open.all += 1;
        open.by_address.insert(from, own + 1);
        HandshakeDecision::Accept(HalfOpen { open: self.half_open.clone(), from })
    }

    /// Records that a member is at this address.
    pub(super) fn record_member(&self, at: IpAddr) {
        self.members.put(rate_limit_key(at), (), MEMBER_ADDRESS_TTL);
    }

    fn take_token(&self, from: (IpAddr, bool)) -> bool {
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
    async fn too_many_half_open_handshakes_require_address_validation_until_one_ends() {
        let gate = HandshakeLimiter::default();
        let begin = || match gate.check(ONE, false) {
            HandshakeDecision::Accept(half_open) => Some(half_open),
            _ => None,
        };
        let mut open: Vec<_> = (0..MAX_UNVALIDATED).map(|_| begin().unwrap()).collect();
        assert!(matches!(gate.check(ONE, false), HandshakeDecision::Retry));
        assert!(matches!(gate.check(ONE, true), HandshakeDecision::Accept(_)), "a validated address must be accepted");
        open.pop();
        assert!(begin().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn slots_are_reserved_for_members_and_one_address_cannot_take_all() {
        let gate = HandshakeLimiter::default();
        let address = |n: usize| IpAddr::from([10, 0, 1, u8::try_from(n).unwrap()]);
        let member = address(200);
        gate.record_member(member);
        let mut open = Vec::new();
        for n in 0..3 {
            let mut own = 0;
            while let HandshakeDecision::Accept(half_open) = gate.check(address(n), true) {
                open.push(half_open);
                own += 1;
            }
            assert!(own <= MAX_PER_ADDRESS, "one address must not get {own} slots");
        }
        assert_eq!(open.len(), MAX_HALF_OPEN - RESERVED_FOR_MEMBERS, "strangers must not get the members' slots");
        assert!(matches!(gate.check(address(4), true), HandshakeDecision::Refuse));
        assert!(matches!(gate.check(member, true), HandshakeDecision::Accept(_)));
        drop(open);
        assert!(matches!(gate.check(address(4), true), HandshakeDecision::Accept(_)));
    }

    #[tokio::test(start_paused = true)]
    async fn an_ipv6_network_shares_one_limit_and_spoofed_packets_do_not_block_a_validated_address() {
        let gate = HandshakeLimiter::default();
        let address = |n: u32| IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, (n >> 16) as u16, n as u16]);
        let begun =
            (0..1000).filter(|n| matches!(gate.check(address(*n), false), HandshakeDecision::Accept(_))).count();
        assert_eq!(begun, BURST as usize);
        assert!(
            matches!(gate.check(address(1), true), HandshakeDecision::Accept(_)),
            "a validated address must be accepted"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn the_rate_limit_applies_per_address() {
        let gate = HandshakeLimiter::default();
        for validated in [false, true] {
            while matches!(gate.check(ONE, validated), HandshakeDecision::Accept(_)) {}
        }
        assert!(matches!(gate.check(ONE, true), HandshakeDecision::Refuse));
        assert!(
            matches!(gate.check(ONE, false), HandshakeDecision::Retry),
            "an unvalidated address must get a retry, because it may be forged"
        );
        let other = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 2));
        assert!(matches!(gate.check(other, false), HandshakeDecision::Accept(_)));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(matches!(gate.check(ONE, true), HandshakeDecision::Accept(_)));
    }
}

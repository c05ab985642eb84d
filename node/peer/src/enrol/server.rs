//! Answers the requests of nodes that want to join the cluster or renew their certificate.
//!
//! Anyone can connect, so the work per connection is small: a handshake, one small request and one call to the handler.
//! All three are rate-limited.

use std::{
    net::{IpAddr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use flotilla_base::NodeId;
use flotilla_runtime::TtlCache;
use quinn::{Connection, RecvStream, SendStream};
use tokio::time::{Instant, timeout};

use super::{ANSWER, Enrol, FAULT, MAX_PAYLOAD_BYTES, ProvenIdentity, encode_fault};
use crate::{Fault, FaultKind, PeerRefusal, quic::rate_limit_key};

/// The timeout for reading the request and sending the response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of concurrent requests, from all addresses together.
const MAX_CONCURRENT: usize = 8;
/// Number of those request slots that are reserved for members.
const RESERVED_FOR_MEMBERS: usize = 2;
/// Maximum number of requests from one address per `WINDOW`.
const MAX_PER_ADDRESS: u32 = 10;
const WINDOW: Duration = Duration::from_secs(60);
const MAX_TRACKED_ADDRESSES: usize = 4096;
/// How long to wait for the client to close the connection, which it does after reading the response.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Limits join requests, both per address and in total. Existing members also send such requests, to renew an expired
/// certificate. Part of the total is therefore reserved for members.
pub(crate) struct JoinRateLimiter {
    in_flight: Arc<AtomicUsize>,
    /// For each address, the number of requests in the current rate-limit period, and when that period ends. Each
    /// member has a count of its own, because a whole region may return from behind one address.
    recent: TtlCache<(IpAddr, Option<NodeId>), (u32, Instant)>,
}

/// A guard that counts one request as in flight.
struct RequestSlot(Arc<AtomicUsize>);

impl Drop for RequestSlot {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Default for JoinRateLimiter {
    fn default() -> Self {
        Self { in_flight: Arc::default(), recent: TtlCache::new(MAX_TRACKED_ADDRESSES) }
    }
}

impl JoinRateLimiter {
    fn admit(&self, from: IpAddr, member: Option<NodeId>) -> Option<RequestSlot> {
        let (key, now) = ((rate_limit_key(from), member), Instant::now());
        let (count, until) = self.recent.get(&key).unwrap_or((0, now + WINDOW));
        if count >= MAX_PER_ADDRESS {
            return None;
        }
        let in_flight = self.in_flight.fetch_add(1, Ordering::Relaxed);
        let in_flight = (in_flight, RequestSlot(self.in_flight.clone()));
        let limit = if member.is_some() { MAX_CONCURRENT } else { MAX_CONCURRENT - RESERVED_FOR_MEMBERS };
        if in_flight.0 >= limit {
            return None;
        }
        // Count the request without extending the rate limit window. Otherwise the count would never reset for a node
        // that waits for approval. Such a node asks every ten seconds for hours, and would be locked out.
        self.recent.put(key, (count + 1, until), until.saturating_duration_since(now));
        Some(in_flight.1)
    }
}

/// Serves a connection that a node opened in order to join or to renew its certificate. It carries a single request.
///
/// # Errors
/// If the request is refused, returns the [`PeerRefusal`] with which to close the connection.
pub(crate) async fn answer(
    limiter: &JoinRateLimiter,
    enrol: Option<&Arc<dyn Enrol>>,
    connection: &Connection,
    proven: ProvenIdentity,
) -> Result<(), PeerRefusal> {
    // A join token may be restricted to an IPv4 network. Convert an IPv4-mapped IPv6 address back to IPv4, so that it
    // can match.
    let from = connection.remote_address();
    let from = SocketAddr::new(from.ip().to_canonical(), from.port());
    let enrol = enrol.ok_or(PeerRefusal::NoEnrolment)?;
    let _slot = limiter.admit(from.ip(), proven.node).ok_or(PeerRefusal::Crowded)?;
    let sent = timeout(REQUEST_TIMEOUT, handle_request(enrol, connection, from, proven))
        .await
        .map_err(|_| PeerRefusal::Silent)??;
    if sent {
        let _ = timeout(CLOSE_TIMEOUT, connection.closed()).await;
    }
    Ok(())
}

/// Reads one request and writes its response. Returns whether the response was sent.
pub(super) async fn handle_request(
    enrol: &Arc<dyn Enrol>,
    connection: &Connection,
    from: SocketAddr,
    proven: ProvenIdentity,
) -> Result<bool, PeerRefusal> {
    let streams: Result<(SendStream, RecvStream), _> = connection.accept_bi().await;
    let Ok((mut send, mut recv)) = streams else { return Ok(false) };
    let request = match recv.read_to_end(MAX_PAYLOAD_BYTES).await {
        Ok(request) => request,
        Err(quinn::ReadToEndError::TooLong) => return Err(PeerRefusal::Oversized),
        Err(quinn::ReadToEndError::Read(_)) => return Ok(false),
    };
    let answer = enrol.enrol(from, proven, request.into()).await.and_then(|answer| match answer.len() {
        ..=MAX_PAYLOAD_BYTES => Ok(answer),
        long => Err(Fault::new(FaultKind::Failed, format!("the response of {long} bytes is too long"))),
    });
    let (kind, rest) = match answer {
        Ok(answer) => (ANSWER, answer),
        Err(fault) => (FAULT, encode_fault(fault)),
    };
    let written = async {
        send.write_chunk(Bytes::copy_from_slice(&[kind])).await?;
        send.write_chunk(rest).await
    };
    Ok(written.await.is_ok() && send.finish().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn join_requests_are_limited_per_address_and_in_total_with_slots_reserved_for_members() {
        let limiter = JoinRateLimiter::default();
        let one: IpAddr = "10.0.0.1".parse().unwrap();
        let stranger = |from: IpAddr| limiter.admit(from, None);
        for _ in 0..MAX_PER_ADDRESS {
            assert!(stranger(one).is_some());
        }
        assert!(stranger(one).is_none());
        let others: Vec<_> = (2..2 + MAX_CONCURRENT - RESERVED_FOR_MEMBERS)
            .map(|n| stranger(format!("10.0.0.{n}").parse().unwrap()).unwrap())
            .collect();
        assert!(stranger("10.0.1.1".parse().unwrap()).is_none(), "a stranger must be refused at the total limit");
        assert!(limiter.admit(one, Some(NodeId(1))).is_some(), "slots must remain for members");
        drop(others);
        assert!(stranger("10.0.1.1".parse().unwrap()).is_some());
        tokio::time::advance(WINDOW).await;
        assert!(stranger(one).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn an_address_below_the_rate_limit_is_always_admitted() {
        let limiter = JoinRateLimiter::default();
        let one: IpAddr = "10.0.0.1".parse().unwrap();
        for count in 0..10 * MAX_PER_ADDRESS {
            assert!(limiter.admit(one, None).is_some(), "after {count}");
            tokio::time::advance(Duration::from_secs(10)).await;
        }
    }
}

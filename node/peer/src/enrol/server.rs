//! The server side of enrolment. An unknown client can cause a handshake, one small request and one call to the
//! handler. All three are rate-limited.

use std::{
    net::{IpAddr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use flotilla_runtime::Recent;
use quinn::{Connection, RecvStream, SendStream};
use tokio::time::{Instant, timeout};

use super::{ANSWER, Enrol, FAULT, LIMIT_BYTES, Proven, encode_fault};
use crate::{Fault, FaultKind, Refusal, quic::who};

/// The timeout for reading the request and sending the response.
const DEADLINE: Duration = Duration::from_secs(10);
/// Maximum number of concurrent requests, from all addresses together.
const AT_A_TIME: usize = 8;
/// Number of those request slots that are reserved for members.
const KEPT: usize = 2;
/// Maximum number of requests from one address per `WINDOW`.
const PER_ADDRESS: u32 = 10;
const WINDOW: Duration = Duration::from_secs(60);
const ADDRESSES: usize = 4096;
/// How long to wait for the client to close the connection, which it does after reading the response.
const READ: Duration = Duration::from_secs(2);

/// Limits join requests per address and in total, reserving slots for members.
pub(crate) struct Doorman {
    inside: Arc<AtomicUsize>,
    /// The number of requests from each address, and when its window ends. Members are counted separately from unknown
    /// nodes at the same address.
    recent: Recent<(IpAddr, bool), (u32, Instant)>,
}

/// A guard that counts one request as in flight.
struct Inside(Arc<AtomicUsize>);

impl Drop for Inside {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Default for Doorman {
    fn default() -> Self {
        Self { inside: Arc::default(), recent: Recent::new(ADDRESSES) }
    }
}

impl Doorman {
    fn admit(&self, from: IpAddr, is_member: bool) -> Option<Inside> {
        let (who, now) = ((who(from), is_member), Instant::now());
        let (came, until) = self.recent.get(&who).unwrap_or((0, now + WINDOW));
        if came >= PER_ADDRESS {
            return None;
        }
        let inside = self.inside.fetch_add(1, Ordering::Relaxed);
        let inside = (inside, Inside(self.inside.clone()));
        let most = if is_member { AT_A_TIME } else { AT_A_TIME - KEPT };
        if inside.0 >= most {
            return None;
        }
        // New requests do not extend the window, because a node that waits for approval asks every ten seconds for
        // hours.
        self.recent.put(who, (came + 1, until), until.saturating_duration_since(now));
        Some(inside.1)
    }
}

/// Serves the single request of a connection that uses the join ALPN.
///
/// # Errors
/// The [`PeerRefusal`] with which to close the connection.
pub(crate) async fn answer(
    doorman: &Doorman,
    enrol: Option<&Arc<dyn Enrol>>,
    connection: &Connection,
    proven: Proven,
) -> Result<(), Refusal> {
    // Convert an IPv4-mapped IPv6 address back to IPv4, because join tokens can be restricted to networks.
    let from = connection.remote_address();
    let from = SocketAddr::new(from.ip().to_canonical(), from.port());
    let enrol = enrol.ok_or(Refusal::NoEnrolment)?;
    let _inside = doorman.admit(from.ip(), proven.node.is_some()).ok_or(Refusal::Crowded)?;
    let sent = timeout(DEADLINE, converse(enrol, connection, from, proven)).await.map_err(|_| Refusal::Silent)??;
    if sent {
        let _ = timeout(READ, connection.closed()).await;
    }
    Ok(())
}

async fn converse(
    enrol: &Arc<dyn Enrol>,
    connection: &Connection,
    from: SocketAddr,
    proven: Proven,
) -> Result<bool, Refusal> {
    let streams: Result<(SendStream, RecvStream), _> = connection.accept_bi().await;
    let Ok((mut send, mut recv)) = streams else { return Ok(false) };
    let request = match recv.read_to_end(LIMIT_BYTES).await {
        Ok(request) => request,
        Err(quinn::ReadToEndError::TooLong) => return Err(Refusal::Oversized),
        Err(quinn::ReadToEndError::Read(_)) => return Ok(false),
    };
    let answer = enrol.enrol(from, proven, request.into()).await.and_then(|answer| match answer.len() {
        ..=LIMIT_BYTES => Ok(answer),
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
    async fn an_address_that_asks_too_often_waits_a_minute_and_few_are_inside_at_a_time() {
        let doorman = Doorman::default();
        let one: IpAddr = "10.0.0.1".parse().unwrap();
        let stranger = |from: IpAddr| doorman.admit(from, false);
        for _ in 0..PER_ADDRESS {
            assert!(stranger(one).is_some());
        }
        assert!(stranger(one).is_none());
        let others: Vec<_> =
            (2..2 + AT_A_TIME - KEPT).map(|n| stranger(format!("10.0.0.{n}").parse().unwrap()).unwrap()).collect();
        assert!(stranger("10.0.1.1".parse().unwrap()).is_none(), "the room is full");
        assert!(doorman.admit(one, true).is_some(), "members have places of their own");
        drop(others);
        assert!(stranger("10.0.1.1".parse().unwrap()).is_some());
        tokio::time::advance(WINDOW).await;
        assert!(stranger(one).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn who_asks_now_and_then_is_never_turned_away() {
        let doorman = Doorman::default();
        let one: IpAddr = "10.0.0.1".parse().unwrap();
        for count in 0..10 * PER_ADDRESS {
            assert!(doorman.admit(one, false).is_some(), "after {count}");
            tokio::time::advance(Duration::from_secs(10)).await;
        }
    }
}

//! The outgoing connection to one peer for one traffic class. It is dialled on first use by a separate task, so the
//! dial continues even if the request that triggered it is cancelled. A connection that is no longer used
//! is closed, and the next request dials again.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use flotilla_base::{BootId, NodeId};
use flotilla_runtime::Backoff;
use parking_lot::Mutex;
use quinn::{Connection, ConnectionError, VarInt};
use tokio::{sync::watch, time::Instant};

use super::{
    dial,
    serve::{CLOSE_REDIAL, CLOSE_REPLACED},
    shared::QuicShared,
};
use crate::{Class, PeerError, PeerRefusal, identity::VerifiedCertificate, metrics::Direction};

/// The delay before dialling again, which doubles with each consecutive failure. Requests fail immediately during the
/// delay.
const RETRY: Backoff = Backoff { first: Duration::from_millis(100), max: Duration::from_secs(2) };
/// The delay before dialling again after a refusal that will not pass by itself, such as for a removed node.
const REFUSED_BACKOFF: Duration = Duration::from_secs(10);
/// The close code for a connection that its dialler no longer uses. The accepting side treats no close as a failure.
const CLOSE_UNUSED: VarInt = VarInt::from_u32(7);

pub(super) struct Link {
    pub(super) node: NodeId,
    pub(super) class: Class,
    state: watch::Sender<LinkState>,
    usage: Mutex<Usage>,
    was_refused: AtomicBool,
}

struct Usage {
    running_exchanges: usize,
    last_ended: Instant,
}

/// A guard that counts one exchange as running, which keeps the link's connection open.
pub(super) struct RunningExchange(Arc<Link>);

impl Drop for RunningExchange {
    fn drop(&mut self) {
        let mut usage = self.0.usage.lock();
        usage.running_exchanges -= 1;
        usage.last_ended = Instant::now();
    }
}

enum LinkState {
    Idle,
    Dialling,
    Up { connection: Connection, boot: BootId, proof: VerifiedCertificate },
    Down { until: Instant, failures: u32, reason: Arc<str> },
}

/// The reason why dialling failed.
pub(super) struct DialError {
    pub(super) reason: String,
    pub(super) refusal: Option<PeerRefusal>,
}

impl Link {
    pub(super) fn new(node: NodeId, class: Class) -> Self {
        let usage = Mutex::new(Usage { running_exchanges: 0, last_ended: Instant::now() });
        Self { node, class, state: watch::Sender::new(LinkState::Idle), usage, was_refused: AtomicBool::new(false) }
    }

    /// Returns whether the last dial ended with a refusal by either side.
    pub(super) fn was_refused(&self) -> bool {
        self.was_refused.load(Ordering::Relaxed)
    }

    /// Counts an exchange as running. Call this before [`Link::connection`].
    pub(super) fn begin_exchange(self: &Arc<Self>) -> RunningExchange {
        self.usage.lock().running_exchanges += 1;
        RunningExchange(self.clone())
    }

    /// Closes the connection if it has carried no exchange for `span`.
    pub(super) fn close_if_unused_for(&self, span: Duration) {
        // The lock is held while closing. An exchange that begins now therefore either prevents the close, or finds the
        // connection closed and dials again.
        let usage = self.usage.lock();
        if usage.running_exchanges == 0
            && usage.last_ended.elapsed() >= span
            && let Some((connection, _)) = self.open()
        {
            connection.close(CLOSE_UNUSED, b"the connection is no longer used");
        }
    }

    /// Returns the open connection, dialling if there is none. Cancel safe: a started dial continues.
    pub(super) async fn connection(self: &Arc<Self>, shared: &Arc<QuicShared>) -> Result<Connection, PeerError> {
        let mut state = self.state.subscribe();
        loop {
            if let Some(failures) = self.try_start_dial() {
                let (link, of) = (self.clone(), shared.clone());
                shared.host.tasks.spawn("peer link", async move { link.run(&of, failures).await });
            }
            match &*state.borrow_and_update() {
                LinkState::Up { connection, .. } if connection.close_reason().is_none() => {
                    return Ok(connection.clone());
                }
                LinkState::Down { until, reason, .. } if *until > Instant::now() => {
                    return Err(PeerError::unreachable(self.node, &**reason));
                }
                LinkState::Idle | LinkState::Down { .. } => continue,
                _ => {}
            }
            // This cannot fail, because `self` holds the sender.
            let _ = state.changed().await;
        }
    }

    /// Marks the link as dialling, so that only the caller connects to the peer. Returns the number of failed attempts
    /// so far.
    ///
    /// Returns `None` if the caller must not dial: the link is already connected or dialling, or it is pausing after a
    /// failure.
    fn try_start_dial(&self) -> Option<u32> {
        let mut begun = None;
        self.state.send_if_modified(|state| {
            begun = match state {
                LinkState::Idle => Some(0),
                LinkState::Down { until, failures, .. } if *until <= Instant::now() => Some(*failures),
                _ => None,
            };
            if begun.is_some() {
                *state = LinkState::Dialling;
            }
            begun.is_some()
        });
        begun
    }

    /// Dials, and then watches the connection until it closes.
    async fn run(&self, shared: &QuicShared, failures: u32) {
        let dialed = tokio::select! {
            dialed = dial::dial(shared, self.node, self.class) => dialed,
            () = shared.closing.cancelled() => Err(DialError { reason: "this node is stopping".to_owned(), refusal: None }),
        };
        self.was_refused.store(dialed.as_ref().is_err_and(|error| error.refusal.is_some()), Ordering::Relaxed);
        let (connection, boot, proof) = match dialed {
            Ok(dialed) => dialed,
            Err(dial_error) => {
                let pause = match dial_error.refusal {
                    Some(refusal) if refusal.is_persistent() => REFUSED_BACKOFF,
                    _ => RETRY.delay(failures),
                };
                // Add jitter, because many nodes may have lost the same peer at once.
                let pause = Backoff::jitter(pause, &shared.host.entropy);
                self.set_down(pause, failures.saturating_add(1), &dial_error.reason);
                return;
            }
        };
        self.state.send_replace(LinkState::Up { connection: connection.clone(), boot, proof });
        let open = shared.metrics.connections(self.class, Direction::Out);
        open.inc();
        let reason = connection.closed().await;
        open.dec();
        shared.metrics.forget_path(self.node, self.class);
        if !matches!(reason, ConnectionError::LocallyClosed) {
            tracing::debug!(peer = %self.node, class = self.class.label(), %reason, "connection to a node ended");
            shared.handle_close_reason(self.node, connection.remote_address().ip(), &reason);
            if self.class == Class::Control && !is_alive(&reason) {
                shared.disconnects.notify(self.node);
            }
        }
        self.set_down(Duration::ZERO, 0, &format!("the connection ended: {reason}"));
    }

    fn set_down(&self, pause: Duration, failures: u32, reason: &str) {
        self.state.send_replace(LinkState::Down { until: Instant::now() + pause, failures, reason: reason.into() });
    }

    /// Call this when the peer has connected to this node. The peer is evidently up, so this node may dial it again at
    /// once.
    ///
    /// `boot` identifies the peer's process. If it has changed, the peer has restarted, and the connection to its old
    /// process is closed.
    pub(super) fn peer_started(&self, boot: BootId) {
        let mut dead = None;
        self.state.send_if_modified(|state| match state {
            LinkState::Up { connection, boot: known, .. } if *known != boot => {
                dead = Some(connection.clone());
                false
            }
            LinkState::Down { .. } => {
                *state = LinkState::Idle;
                true
            }
            _ => false,
        });
        if let Some(connection) = dead {
            connection.close(CLOSE_REPLACED, b"the node was restarted");
        }
    }

    /// Returns the currently open connection, if any.
    pub(super) fn open(&self) -> Option<(Connection, VerifiedCertificate)> {
        match &*self.state.borrow() {
            LinkState::Up { connection, proof, .. } if connection.close_reason().is_none() => {
                Some((connection.clone(), proof.clone()))
            }
            _ => None,
        }
    }

    /// Returns whether the link is neither connected nor dialling.
    pub(super) fn is_unused(&self) -> bool {
        matches!(&*self.state.borrow(), LinkState::Idle | LinkState::Down { .. })
    }
}

/// Returns whether the close code shows that the peer is still running and only wants a new connection.
fn is_alive(closed: &ConnectionError) -> bool {
    matches!(closed, ConnectionError::ApplicationClosed(close) if [CLOSE_REDIAL, CLOSE_REPLACED].contains(&close.error_code))
}

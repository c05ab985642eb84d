//! The way to one peer for one class of exchanges: dialled when it is first needed, by a task of its own, so that a dial
//! outlives the exchange that caused it.

use std::{sync::Arc, time::Duration};

use flotilla_base::{BootId, NodeId};
use flotilla_runtime::Backoff;
use quinn::{Connection, ConnectionError};
use tokio::{sync::watch, time::Instant};

use super::{
    dial,
    serve::{AGAIN, REPLACED},
    shared::Shared,
};
use crate::{Class, PeerError, Refusal, identity::Proof, metrics::Direction};

/// After a failure: doubled with each further one, up to `max`. Until then exchanges fail at once.
const RETRY: Backoff = Backoff { first: Duration::from_millis(100), max: Duration::from_secs(2) };
/// Who refuses for a reason that stays says so again.
const REFUSED: Duration = Duration::from_secs(10);

pub(super) struct Link {
    pub(super) node: NodeId,
    pub(super) class: Class,
    state: watch::Sender<State>,
}

enum State {
    Idle,
    Dialling,
    Up { connection: Connection, boot: BootId, proof: Proof },
    Down { until: Instant, failures: u32, reason: Arc<str> },
}

/// Why there is no connection.
pub(super) struct Unlinked {
    pub(super) reason: String,
    pub(super) refusal: Option<Refusal>,
}

impl Link {
    pub(super) fn new(node: NodeId, class: Class) -> Self {
        Self { node, class, state: watch::Sender::new(State::Idle) }
    }

    /// The open connection, dialled if there is none. Cancel safe: a dial goes on.
    pub(super) async fn connection(self: &Arc<Self>, shared: &Arc<Shared>) -> Result<Connection, PeerError> {
        let mut state = self.state.subscribe();
        loop {
            if let Some(failures) = self.begin() {
                let (link, of) = (self.clone(), shared.clone());
                shared.host.tasks.spawn("peer link", async move { link.run(&of, failures).await });
            }
            match &*state.borrow_and_update() {
                State::Up { connection, .. } if connection.close_reason().is_none() => return Ok(connection.clone()),
                State::Down { until, reason, .. } if *until > Instant::now() => {
                    return Err(PeerError::unreachable(self.node, &**reason));
                }
                State::Idle | State::Down { .. } => continue,
                _ => {}
            }
            // Never ends: the sender is this link's own.
            let _ = state.changed().await;
        }
    }

    /// Takes the turn to dial, with the failures so far; `None` when there is a connection, another dials, or the last
    /// failure was a moment ago.
    fn begin(&self) -> Option<u32> {
        let mut begun = None;
        self.state.send_if_modified(|state| {
            begun = match state {
                State::Idle => Some(0),
                State::Down { until, failures, .. } if *until <= Instant::now() => Some(*failures),
                _ => None,
            };
            if begun.is_some() {
                *state = State::Dialling;
            }
            begun.is_some()
        });
        begun
    }

    /// Dials, and stays with the connection until it ends.
    async fn run(&self, shared: &Shared, failures: u32) {
        let linked = tokio::select! {
            linked = dial::dial(shared, self.node, self.class) => linked,
            () = shared.closing.cancelled() => Err(Unlinked { reason: "this node stops".to_owned(), refusal: None }),
        };
        let (connection, boot, proof) = match linked {
            Ok(linked) => linked,
            Err(unlinked) => {
                let pause = match unlinked.refusal {
                    Some(refusal) if refusal.stays() => REFUSED,
                    _ => RETRY.delay(failures),
                };
                // Spread: many nodes may have lost the same one at once.
                let pause = Backoff::jitter(pause, &shared.host.entropy);
                self.down(pause, failures.saturating_add(1), &unlinked.reason);
                return;
            }
        };
        self.state.send_replace(State::Up { connection: connection.clone(), boot, proof });
        let open = shared.metrics.connections(self.class, Direction::Out);
        open.inc();
        let reason = connection.closed().await;
        open.dec();
        shared.metrics.forget_path(self.node, self.class);
        if !matches!(reason, ConnectionError::LocallyClosed) {
            tracing::debug!(peer = %self.node, class = self.class.label(), %reason, "connection to a node ended");
            shared.told(self.node, connection.remote_address().ip(), &reason);
            if self.class == Class::Control && !is_alive(&reason) {
                shared.lost.tell(self.node);
            }
        }
        self.down(Duration::ZERO, 0, &format!("the connection ended: {reason}"));
    }

    fn down(&self, pause: Duration, failures: u32, reason: &str) {
        self.state.send_replace(State::Down { until: Instant::now() + pause, failures, reason: reason.into() });
    }

    /// The peer is in its start `boot`: a connection to another start of it is dead, and there is no need to wait any
    /// more.
    pub(super) fn peer_started(&self, boot: BootId) {
        let mut dead = None;
        self.state.send_if_modified(|state| match state {
            State::Up { connection, boot: known, .. } if *known != boot => {
                dead = Some(connection.clone());
                false
            }
            State::Down { .. } => {
                *state = State::Idle;
                true
            }
            _ => false,
        });
        if let Some(connection) = dead {
            connection.close(REPLACED, b"the node was restarted");
        }
    }

    /// The connection that is open now.
    pub(super) fn open(&self) -> Option<(Connection, Proof)> {
        match &*self.state.borrow() {
            State::Up { connection, proof, .. } if connection.close_reason().is_none() => {
                Some((connection.clone(), proof.clone()))
            }
            _ => None,
        }
    }

    /// Nothing is open or under way.
    pub(super) fn is_unused(&self) -> bool {
        matches!(&*self.state.borrow(), State::Idle | State::Down { .. })
    }
}

/// Who says this goes on answering.
fn is_alive(closed: &ConnectionError) -> bool {
    matches!(closed, ConnectionError::ApplicationClosed(close) if [AGAIN, REPLACED].contains(&close.error_code))
}

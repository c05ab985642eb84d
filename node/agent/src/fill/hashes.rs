//! Gets a blob's piece hashes from the nodes. They are asked for only just before they are needed, so an agent far down
//! a chain gets many with one ask.

use std::time::Duration;

use flotilla_base::ByteLen;
use flotilla_fleet::{Ask, Key};
use flotilla_storage::{PIECE_BYTES, PieceVerifier};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::{Fill, FillError};
use crate::{AskError, KEPT_WAYS, NodeReply};

/// How long the nodes may have no new piece. They give up a silent upstream sooner.
const MAX_SILENCE: Duration = Duration::from_secs(300);
/// Maximum number of asks in a row that get no hashes, as from an older node.
const MAX_FAILURES: usize = 10;
/// The same for errors. Each may have cost the node a new attempt at the upstream.
const MAX_ERRORS: usize = 3;
const RETRY_PAUSE: Duration = Duration::from_millis(100);

pub(super) struct Hashes {
    len: ByteLen,
    known: watch::Sender<Vec<[u8; 32]>>,
    /// Number of hashes that should be known by now.
    wanted: watch::Sender<usize>,
    is_first_node_busy: bool,
}

/// Which node is asked first. After a failure, that is the agent's usual one, even if it is busy.
struct NodeChoice {
    attempt: usize,
    has_failed: bool,
}

impl Hashes {
    pub(super) fn new(len: ByteLen, first: Vec<Key>, is_first_node_busy: bool) -> Self {
        let known = watch::Sender::new(first.into_iter().map(|hash| hash.0).collect());
        Self { len, known, wanted: watch::Sender::new(1), is_first_node_busy }
    }

    fn count(&self) -> usize {
        self.known.borrow().len()
    }

    /// Returns how many bytes the nodes are known to have.
    pub(super) fn covered(&self) -> u64 {
        self.len.0.min(self.count() as u64 * PIECE_BYTES)
    }

    /// Makes the next ask happen now, to learn how far the nodes are.
    pub(super) fn refresh(&self) {
        self.want(self.count() + 1);
    }

    fn want(&self, count: usize) {
        self.wanted.send_if_modified(|wanted| std::mem::replace(wanted, count.max(*wanted)) < count);
    }

    /// Waits for the hash of `piece`, and has the next one fetched meanwhile. Cancel safe.
    pub(super) async fn of(&self, piece: usize) -> [u8; 32] {
        self.want(piece + 2);
        // This cannot fail, because `self` holds the sender.
        let _ = self.known.subscribe().wait_for(|known| known.len() > piece).await;
        self.known.borrow().get(piece).copied().unwrap_or_default()
    }

    pub(super) fn root(&self) -> Option<[u8; 32]> {
        PieceVerifier::new(self.len, 0, self.known.borrow().clone()).map(|all| all.root())
    }

    /// Fetches hashes whenever they are wanted. Returns only if that fails for good.
    pub(super) async fn fetch(&self, fill: &Fill) -> FillError {
        let mut node = NodeChoice { attempt: usize::from(self.is_first_node_busy), has_failed: false };
        while self.covered() < self.len.0 {
            let from = self.count();
            let _ = self.wanted.subscribe().wait_for(|wanted| *wanted > from).await;
            match self.ask(fill, from, &mut node).await {
                Ok(more) => self.known.send_modify(|known| known.extend(more.iter().map(|hash| hash.0))),
                Err(error) => return error,
            }
        }
        std::future::pending().await
    }

    async fn ask(&self, fill: &Fill, from: usize, node: &mut NodeChoice) -> Result<Vec<Key>, FillError> {
        let (began, mut failures) = (Instant::now(), 0);
        while began.elapsed() < MAX_SILENCE {
            match fill.callers.ask(&Ask::Hashes { from }, if failures == 0 { node.attempt } else { failures - 1 }).await
            {
                Ok(NodeReply::Answer(answer)) if answer.hashes.is_empty() => {}
                Ok(NodeReply::Answer(answer)) => {
                    node.attempt += usize::from(answer.is_busy && !node.has_failed && node.attempt + 1 < KEPT_WAYS);
                    let is_same = answer.len == self.len && answer.earlier == Key::of_all(&self.known.borrow());
                    return if is_same { Ok(answer.hashes) } else { Err(FillError::Restarted) };
                }
                Err(error @ AskError::Refused(_)) => return Err(error.into()),
                Err(error) if failures >= MAX_ERRORS => return Err(error.into()),
                _ if failures >= MAX_FAILURES => break,
                _ => (failures, *node) = (failures + 1, NodeChoice { attempt: 0, has_failed: true }),
            }
            sleep(RETRY_PAUSE * failures.max(1) as u32).await;
        }
        Err(FillError::Stalled)
    }
}

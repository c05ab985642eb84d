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
use crate::{AskError, NodeReply};

/// How long the nodes may have no new piece. They give up a silent upstream sooner.
const MAX_SILENCE: Duration = Duration::from_secs(300);
/// Maximum number of asks in a row that fail.
const MAX_FAILURES: usize = 10;
const RETRY_PAUSE: Duration = Duration::from_millis(100);

pub(super) struct Hashes {
    len: ByteLen,
    known: watch::Sender<Vec<[u8; 32]>>,
    /// Number of hashes that should be known by now.
    wanted: watch::Sender<usize>,
}

impl Hashes {
    pub(super) fn new(len: ByteLen, first: Vec<Key>) -> Self {
        let known = watch::Sender::new(first.into_iter().map(|hash| hash.0).collect());
        Self { len, known, wanted: watch::Sender::new(1) }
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
        while self.covered() < self.len.0 {
            let from = self.count();
            let _ = self.wanted.subscribe().wait_for(|wanted| *wanted > from).await;
            match self.ask(fill, from).await {
                Ok(more) => self.known.send_modify(|known| known.extend(more.iter().map(|hash| hash.0))),
                Err(error) => return error,
            }
        }
        std::future::pending().await
    }

    async fn ask(&self, fill: &Fill, from: usize) -> Result<Vec<Key>, FillError> {
        let (began, mut failures) = (Instant::now(), 0);
        while began.elapsed() < MAX_SILENCE {
            match fill.callers.ask(&Ask::Hashes { from }, failures).await {
                Ok(NodeReply::Answer(answer)) if answer.hashes.is_empty() => {}
                Ok(NodeReply::Answer(answer)) => {
                    let is_same = answer.len == self.len && answer.earlier == Key::of_all(&self.known.borrow());
                    return if is_same { Ok(answer.hashes) } else { Err(FillError::Restarted) };
                }
                Err(error @ AskError::Refused(_)) => return Err(error.into()),
                failed if failures >= MAX_FAILURES => return Err(failed.err().map_or(FillError::Stalled, Into::into)),
                _ => failures += 1,
            }
            sleep(RETRY_PAUSE * failures.max(1) as u32).await;
        }
        Err(FillError::Stalled)
    }
}

//! Gets a blob's piece hashes from the nodes. All of them belong to one download there, and the last one is given only
//! after the digest has matched. Blocks that match them therefore never complete a wrong blob.
//!
//! The hashes are not signed. They depend only on the content, so any node can continue where another stopped.

use std::{sync::Arc, time::Duration};

use flotilla_fleet::{Answer, Ask, Blocks, Key};
use flotilla_storage::PieceVerifier;
use tokio::{
    sync::{Mutex, watch},
    time::timeout,
};

use super::callers::Callers;
use crate::{
    AskError, NodeReply,
    input::{Input, unexpected},
    retries::Retries,
};

/// How long the first batch may take, which a node sends at once. After that, a proxy is taken to hold it back.
const FIRST_BATCH_WAIT: Duration = Duration::from_secs(2);

pub(crate) struct Hashes {
    blocks: Blocks,
    known: watch::Sender<Vec<[u8; 32]>>,
    /// Lets one fill at a time ask.
    asking: Mutex<()>,
    /// An open stream of hashes holds a clone.
    follower: Arc<()>,
}

impl Hashes {
    pub(super) fn new(blocks: Blocks) -> Self {
        Self { blocks, known: watch::Sender::default(), asking: Mutex::default(), follower: Arc::default() }
    }

    pub(crate) fn count(&self) -> usize {
        self.known.borrow().len()
    }

    /// Returns the first block whose hash is not known.
    pub(crate) fn end(&self) -> u32 {
        self.count() as u32 * self.blocks.per_piece()
    }

    pub(crate) fn of(&self, block: u32) -> Option<[u8; 32]> {
        self.known.borrow().get((block / self.blocks.per_piece()) as usize).copied()
    }

    pub(crate) fn changes(&self) -> watch::Receiver<Vec<[u8; 32]>> {
        self.known.subscribe()
    }

    pub(crate) fn root(&self) -> Option<[u8; 32]> {
        PieceVerifier::new(self.blocks.len, 0, self.known.borrow().clone()).map(|all| all.root())
    }

    /// Adds the hashes of an answer, which start with the piece `from`. Returns `false` unless it confirms those before.
    pub(crate) fn add_answer(&self, from: usize, answer: &Answer) -> bool {
        let continues = self.known.borrow().get(..from).is_some_and(|known| Key::of_all(known) == answer.earlier);
        let hashes = Vec::from_iter(answer.hashes.iter().map(|hash| hash.0));
        answer.len == self.blocks.len && continues && self.add(from, &hashes)
    }

    /// Returns whether the answer may come from a node that is behind the others, and so has nothing to compare.
    pub(crate) fn may_be_ahead_of(&self, answer: &Answer) -> bool {
        answer.len == self.blocks.len && answer.is_growing && answer.hashes.is_empty()
    }

    /// Returns whether the hashes belong to a download that has matched its digest.
    pub(crate) fn are_verified(&self) -> bool {
        self.end() >= self.blocks.count()
    }

    /// Returns whether the nodes are known not to have discarded the download. That would end its stream of hashes.
    pub(crate) fn are_current(&self) -> bool {
        self.are_verified() || Arc::strong_count(&self.follower) > 1
    }

    fn add(&self, from: usize, more: &[[u8; 32]]) -> bool {
        let mut agrees = false;
        self.known.send_if_modified(|known| {
            let (old, new) = more.split_at(more.len().min(known.len() - from));
            agrees = known[from..].starts_with(old);
            known.extend(new.iter().filter(|_| agrees));
            agrees && !new.is_empty()
        });
        agrees
    }

    /// Fetches all missing hashes as the nodes get them. Cancel safe.
    pub(crate) async fn fetch(&self, callers: &Callers) -> Result<(), AskError> {
        let (_turn, mut retries, mut polls) = (self.asking.lock().await, Retries::brief(), false);
        while !self.are_verified() {
            let from = self.count();
            let asked = match polls {
                false => self.follow(callers, from, retries.attempt).await.map(|is_streamed| polls = !is_streamed),
                true => callers.ask(&Ask::Hashes { from }, retries.attempt).await.and_then(|reply| match reply {
                    NodeReply::Answer(answer) if self.add_answer(from, &answer) || self.may_be_ahead_of(&answer) => {
                        Ok(())
                    }
                    _ => Err(unexpected()),
                }),
            };
            retries.after(asked, self.count() > from).await?;
        }
        Ok(())
    }

    /// Reads one response to its end. Returns `false` if it does not begin in time.
    async fn follow(&self, callers: &Callers, mut from: usize, attempt: usize) -> Result<bool, AskError> {
        let ask = Ask::Follow { from, earlier: Key::of_all(&self.known.borrow()[..from]) };
        let begin = async {
            let mut input = Input::of(callers.ask(&ask, attempt).await?)?;
            input.take(2).await.map(|_empty_batch| input)
        };
        let Some(mut input) = timeout(FIRST_BATCH_WAIT, begin).await.ok().transpose()? else { return Ok(false) };
        let _follower = self.follower.clone();
        while from as u32 * self.blocks.per_piece() < self.blocks.count() {
            let count = input.take(2).await?;
            let count = usize::from(u16::from_be_bytes([count[0], count[1]]));
            if !self.add(from, input.take(32 * count).await?.as_chunks().0) {
                return Err(unexpected());
            }
            from += count;
        }
        Ok(true)
    }
}

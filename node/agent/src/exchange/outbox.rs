//! Collects what an exchange must send. Everything that comes up while it is busy goes into one note.

use std::ops::Range;

use flotilla_fleet::STRIPES;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::{
    Note,
    plan::{BlockSet, Progress},
};

/// Maximum number of ranges that one note offers.
const MAX_OFFERS: usize = 1_024;

pub(crate) struct Outbox {
    /// The blocks that the partner may take.
    pub(super) span: Range<u32>,
    pending: Mutex<Pending>,
    due: Notify,
}

#[derive(Default)]
struct Pending {
    progress: Option<Progress>,
    offers: Vec<u32>,
    wants: Vec<u32>,
    /// The blocks that the partner has, or has been offered.
    told: BlockSet,
    /// The stripes that a partner in another zone imports. Offers of other blocks can wait.
    imported: Option<u64>,
    is_due: bool,
    has_spoken: bool,
}

impl Outbox {
    pub(super) fn new(span: Range<u32>) -> Self {
        Self { span, pending: Mutex::new(Pending { is_due: true, ..Pending::default() }), due: Notify::new() }
    }

    /// Adds offers to the next note, and returns how many the partner is waiting for.
    pub(crate) fn offer(&self, blocks: impl IntoIterator<Item = u32>) -> usize {
        let Pending { offers, told, imported, .. } = &mut *self.pending.lock();
        offers.extend(blocks.into_iter().filter(|block| self.span.contains(block) && told.set(*block, true)));
        match imported {
            // A whole zone waits for such a block.
            Some(stripes) if offers.iter().any(|block| *stripes >> (block % STRIPES) & 1 == 1) => usize::MAX,
            Some(_) => 0,
            None => offers.len(),
        }
    }

    pub(super) fn set_imported(&self, stripes: Option<u64>) {
        self.pending.lock().imported = stripes;
    }

    /// Sends the offers that wait.
    pub(crate) fn flush(&self) {
        let pending = &mut *self.pending.lock();
        if !pending.offers.is_empty() {
            pending.is_due = true;
            self.due.notify_one();
        }
    }

    /// Sets the progress for the next note. That is sent now if there are `wants`, or if the progress `is_news`.
    pub(crate) fn update(&self, progress: Option<Progress>, wants: impl IntoIterator<Item = u32>, is_news: bool) {
        let pending = &mut *self.pending.lock();
        pending.wants.extend(wants);
        (pending.progress, pending.is_due) = (progress, pending.is_due || is_news || !pending.wants.is_empty());
        if pending.is_due {
            self.due.notify_one();
        }
    }

    /// Sends a note unless one has been sent since the last call.
    pub(super) fn keep_alive(&self) {
        let pending = &mut *self.pending.lock();
        if !std::mem::take(&mut pending.has_spoken) && pending.progress.is_some() {
            pending.is_due = true;
            self.due.notify_one();
        }
    }

    /// Records that the partner needs no offer of `blocks`.
    pub(super) fn omit(&self, blocks: impl Iterator<Item = u32>) {
        let told = &mut self.pending.lock().told;
        blocks.filter(|block| self.span.contains(block)).for_each(|block| _ = told.set(block, true));
    }

    /// Waits until there is something to say. Cancel safe.
    pub(super) async fn next(&self) -> Note {
        loop {
            if let Some(note) = self.take(false) {
                return note;
            }
            self.due.notified().await;
        }
    }

    /// Returns the note that is due, or also one that can wait if it `is_free` because a block is being sent anyway.
    pub(super) fn take(&self, is_free: bool) -> Option<Note> {
        let Pending { progress, offers, wants, is_due, has_spoken, .. } = &mut *self.pending.lock();
        if !*is_due && (!is_free || offers.is_empty()) {
            return None;
        }
        offers.sort_unstable();
        let runs = offers.chunk_by(|one, next| one + 1 == *next).take(MAX_OFFERS);
        let runs = Vec::from_iter(runs.map(|run| run[0]..run[0] + run.len() as u32));
        offers.drain(..runs.iter().map(Range::len).sum::<usize>());
        (*is_due, *has_spoken) = (!offers.is_empty(), true);
        Some(Note { progress: *progress, offers: runs, wants: std::mem::take(wants) })
    }
}

//! Walks through a queue of images, with one page in memory.

use std::collections::VecDeque;

use flotilla_base::{Timestamp, store::StoreError};
use flotilla_state::{View, WaitingImage};

/// Number of queue entries read at a time.
const PAGE_SIZE: usize = 256;

#[derive(Default)]
pub(super) struct Cursor {
    /// The entry after which the next page begins.
    after: Option<WaitingImage>,
    page: VecDeque<WaitingImage>,
    /// The state time up to which the cursor has passed the queue.
    pub(super) reached: Timestamp,
}

impl Cursor {
    /// Returns the next entry, or `None` at the end. Later calls return the entries that were added since, and may
    /// repeat those of the last millisecond.
    pub(super) async fn next(&mut self, view: &View, queue: &str) -> Result<Option<WaitingImage>, StoreError> {
        if self.page.is_empty() {
            let page = view.tables().waiting_page(queue, self.after.as_ref(), PAGE_SIZE)?;
            if page.len() == PAGE_SIZE {
                tokio::task::yield_now().await;
            }
            self.fill(page.into_iter().map(|(image, _)| image).collect(), view.meta.time);
        }
        Ok(self.page.pop_front().inspect(|image| self.reached = image.wanted_at))
    }

    /// Takes a page that was read at the state time `now`.
    fn fill(&mut self, page: VecDeque<WaitingImage>, now: Timestamp) {
        self.page = page;
        if let Some(last) = self.page.back() {
            self.after = Some(last.clone());
            return;
        }
        self.reached = now;
        // Another image may still be queued in this millisecond, and sort before the last one.
        if let Some(after) = &mut self.after {
            after.wanted_at = after.wanted_at.min(Timestamp(now.0.saturating_sub(1)));
        }
    }

    /// Goes back, so that the entries behind `image` are returned again.
    pub(super) fn rewind(&mut self, image: &WaitingImage) {
        if let Some(after) = &mut self.after {
            let next = self.page.front().map(|next| Timestamp(next.wanted_at.0.saturating_sub(1)));
            after.wanted_at = next.unwrap_or(after.wanted_at).min(Timestamp(image.wanted_at.0.saturating_sub(1)));
            self.reached = self.reached.min(after.wanted_at);
            self.page.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_oci::Digest;

    use super::*;

    fn entry(at: u64, name: &str) -> WaitingImage {
        WaitingImage { wanted_at: Timestamp(at), repository: name.parse().unwrap(), digest: Digest::Sha256([0; 32]) }
    }

    #[test]
    fn an_image_that_is_queued_in_the_millisecond_of_the_last_one_is_not_passed_over() {
        let mut cursor = Cursor::default();
        cursor.fill([entry(7, "z")].into(), Timestamp(7));
        cursor.fill([].into(), Timestamp(7));
        assert!(cursor.after < Some(entry(7, "a")));
    }

    #[test]
    fn rewinding_returns_to_the_image_and_loses_nothing_of_the_page() {
        for (back_to, first) in [(3, entry(3, "a")), (8, entry(5, "a"))] {
            let mut cursor = Cursor::default();
            cursor.fill([entry(5, "a"), entry(9, "z")].into(), Timestamp(9));
            cursor.rewind(&entry(back_to, "a"));
            assert!(cursor.page.is_empty() && cursor.after < Some(first));
        }
    }
}

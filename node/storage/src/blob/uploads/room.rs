//! Reserves space for uploads in the store's space accounting.

use std::{
    path::Path,
    sync::{Mutex, MutexGuard, PoisonError},
};

use super::{
    super::{layout, store::Inner},
    UploadError,
};

/// Maximum space reserved ahead of the bytes received.
const STEP_BYTES: u64 = 64 << 20;

/// The bytes reserved for an upload, and how many of them are accounted as written.
#[derive(Clone, Copy, Default)]
pub(super) struct Room {
    pub(super) promised: u64,
    written: u64,
}

impl Room {
    pub(super) fn of(len: u64) -> Self {
        Self { promised: len, written: len }
    }

    pub(super) fn lock(room: &Mutex<Self>) -> MutexGuard<'_, Self> {
        room.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Inner {
    /// Grows an upload's reservation to at least `wanted` bytes, of which `received` have arrived. Reserves extra space
    /// ahead if there is enough.
    pub(super) fn promise_upload(&self, room: &Mutex<Room>, taken: u64, wanted: u64) -> Result<(), UploadError> {
        let mut room = Room::lock(room);
        let least = wanted.saturating_sub(room.promised);
        {
            let mut space = self.space();
            space.unwritten_bytes = space.unwritten_bytes.saturating_sub(taken.saturating_sub(room.written));
            room.written = taken.max(room.written);
        }
        let ahead = least.max(taken.min(STEP_BYTES));
        let got = if self.promise(ahead)? {
            ahead
        } else if ahead > least && self.promise(least)? {
            least
        } else {
            self.warn_full();
            return Err(UploadError::Full);
        };
        room.promised = room.promised.saturating_add(got);
        Ok(())
    }

    fn promise(&self, len: u64) -> Result<bool, UploadError> {
        // Pushed data has no other copy yet, so it may displace even protected cached blobs.
        let room = self.make_room(None, len, true)?;
        let mut space = self.space();
        space.free_bytes = room.usage.free_bytes;
        let fits = space.fits(&self.config, room.usage, len, 0);
        if fits {
            space.promised_bytes = space.promised_bytes.saturating_add(len);
            space.unwritten_bytes = space.unwritten_bytes.saturating_add(len);
        }
        space.report(&self.metrics);
        Ok(fits)
    }

    /// Releases an upload's reservation.
    pub(super) fn settle_upload(&self, room: &Mutex<Room>) {
        let room = std::mem::take(&mut *Room::lock(room));
        let mut space = self.space();
        space.promised_bytes = space.promised_bytes.saturating_sub(room.promised);
        space.unwritten_bytes = space.unwritten_bytes.saturating_sub(room.promised.saturating_sub(room.written));
        space.report(&self.metrics);
    }

    pub(super) fn remove_upload(&self, path: &Path, room: &Mutex<Room>) {
        if let Err(error) = layout::remove(&*self.host.disk, path) {
            tracing::warn!(path = %path.display(), %error, "failed to delete an upload");
        }
        self.settle_upload(room);
    }
}

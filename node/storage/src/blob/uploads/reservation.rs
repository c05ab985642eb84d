//! Reserves space for uploads in the store's space accounting.

use std::path::Path;

use parking_lot::Mutex;

use super::{
    super::{layout, store::Inner},
    UploadError,
};
use crate::blob::eviction::confirmation::Unconfirmed;

/// Maximum space reserved ahead of the bytes received.
const MAX_RESERVE_AHEAD_BYTES: u64 = 64 << 20;

/// The disk space reserved for an upload, and how much of it has been filled so far.
#[derive(Clone, Copy, Default)]
pub(super) struct UploadReservation {
    pub(super) reserved: u64,
    written: u64,
}

impl UploadReservation {
    pub(super) fn of(len: u64) -> Self {
        Self { reserved: len, written: len }
    }
}

impl Inner {
    /// Grows an upload's disk space reservation to at least `wanted` bytes. If the disk has room, reserves extra space
    /// for later writes.
    ///
    /// `received` is the number of bytes that the client has sent so far.
    pub(super) fn reserve_for_upload(
        &self,
        room: &Mutex<UploadReservation>,
        received: u64,
        wanted: u64,
        unconfirmed: &mut Unconfirmed,
    ) -> Result<(), UploadError> {
        let mut room = room.lock();
        let required = wanted.saturating_sub(room.reserved);
        {
            let mut space = self.space();
            space.unwritten_bytes = space.unwritten_bytes.saturating_sub(received.saturating_sub(room.written));
            room.written = received.max(room.written);
        }
        let ahead = required.max(received.min(MAX_RESERVE_AHEAD_BYTES));
        let granted = if self.try_reserve(ahead, unconfirmed)? {
            ahead
        } else if ahead > required && self.try_reserve(required, unconfirmed)? {
            required
        } else {
            if unconfirmed.is_empty() {
                self.warn_full();
            }
            return Err(UploadError::Full);
        };
        room.reserved = room.reserved.saturating_add(granted);
        Ok(())
    }

    fn try_reserve(&self, len: u64, unconfirmed: &mut Unconfirmed) -> Result<bool, UploadError> {
        // Passing `true` allows even frequently used cached blobs to be evicted. An upload matters more than they do,
        // because it has no other copy yet.
        let room = self.make_room(None, len, true, unconfirmed)?;
        let mut space = self.space();
        space.free_bytes = room.usage.free_bytes;
        let fits = space.fits(&self.config, room.usage, len, 0);
        if fits {
            space.reserved_bytes = space.reserved_bytes.saturating_add(len);
            space.unwritten_bytes = space.unwritten_bytes.saturating_add(len);
        }
        space.report(&self.metrics);
        Ok(fits)
    }

    /// Releases an upload's reservation.
    pub(super) fn release_upload_reservation(&self, room: &Mutex<UploadReservation>) {
        let room = std::mem::take(&mut *room.lock());
        let mut space = self.space();
        space.reserved_bytes = space.reserved_bytes.saturating_sub(room.reserved);
        space.unwritten_bytes = space.unwritten_bytes.saturating_sub(room.reserved.saturating_sub(room.written));
        space.report(&self.metrics);
    }

    pub(super) fn remove_upload(&self, path: &Path, room: &Mutex<UploadReservation>) {
        if let Err(error) = layout::remove(&*self.host.disk, path) {
            tracing::warn!(path = %path.display(), %error, "failed to delete an upload");
        }
        self.release_upload_reservation(room);
    }
}

//! Lends the buffers for blocks. They are cut from allocations so large that the allocator returns them to the system.
//! From its heap, an idle agent would keep much of its last window.

use bytes::{Bytes, BytesMut};
use flotilla_fleet::MAX_BLOCK_BYTES;
use parking_lot::Mutex;

/// glibc maps every allocation above 32 MiB on its own. Pages that are never written take no memory.
const BUFFERS_PER_ALLOCATION: usize = 132;
const BUFFER_BYTES: usize = MAX_BLOCK_BYTES as usize;

/// The free buffers, and the number of lent ones.
static POOL: Mutex<(Vec<BytesMut>, usize)> = Mutex::new((Vec::new(), 0));

pub(crate) struct Buffer(pub BytesMut);

impl Buffer {
    pub(crate) fn get() -> Self {
        let (free, lent) = &mut *POOL.lock();
        *lent += 1;
        if free.is_empty() {
            let mut all = BytesMut::with_capacity(BUFFERS_PER_ALLOCATION * BUFFER_BYTES);
            free.extend((0..BUFFERS_PER_ALLOCATION).rev().map(|at| all.split_off(at * BUFFER_BYTES)));
        }
        Self(free.pop().unwrap_or_default())
    }

    pub(crate) fn join(chunks: &[Bytes]) -> Bytes {
        if let [only] = chunks {
            return only.clone();
        }
        let mut joined = Self::get();
        chunks.iter().for_each(|chunk| joined.0.extend_from_slice(chunk));
        Bytes::from_owner(joined)
    }

    pub(crate) fn release_if_idle() {
        if let (free, 0) = &mut *POOL.lock() {
            free.clear();
        }
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        self.0.clear();
        let (free, lent) = &mut *POOL.lock();
        *lent -= 1;
        free.push(std::mem::take(&mut self.0));
    }
}

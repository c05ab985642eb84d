//! Concatenates many small buffers into one, using a pool for medium-sized results.

use bytes::{Bytes, BytesMut};
use parking_lot::{Mutex, MutexGuard};

/// Results of at least this size use a buffer from the pool. Allocating such a large buffer is slow: its memory is
/// freshly mapped, and causes a page fault every 4 KiB. Those faults cost more than copying the bytes.
const MIN_POOLED_BYTES: usize = 128 << 10;
/// The capacity of each pooled buffer. Unused capacity takes no physical memory, because its pages are never touched.
const POOLED_CAPACITY: usize = 512 << 10;
/// Maximum number of idle buffers in the pool.
const MAX_IDLE_BUFFERS: usize = 32;

static IDLE: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());

fn idle() -> MutexGuard<'static, Vec<Vec<u8>>> {
    IDLE.lock()
}

/// A buffer that returns to the pool when the last `Bytes` that refers to it is dropped.
struct PooledBuffer(Vec<u8>);

impl AsRef<[u8]> for PooledBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        let mut idle = idle();
        if idle.len() < MAX_IDLE_BUFFERS {
            self.0.clear();
            idle.push(std::mem::take(&mut self.0));
        }
    }
}

/// Concatenates `parts` into one buffer.
#[must_use]
pub fn concat_bytes(parts: &[Bytes]) -> Bytes {
    let len = parts.iter().map(Bytes::len).sum();
    if !(MIN_POOLED_BYTES..=POOLED_CAPACITY).contains(&len) {
        let mut joined = BytesMut::with_capacity(len);
        parts.iter().for_each(|part| joined.extend_from_slice(part));
        return joined.freeze();
    }
    let used = idle().pop();
    let mut joined = used.unwrap_or_else(|| Vec::with_capacity(POOLED_CAPACITY));
    parts.iter().for_each(|part| joined.extend_from_slice(part));
    Bytes::from_owner(PooledBuffer(joined))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_concatenated_correctly_in_reused_buffers() {
        for len in [10, MIN_POOLED_BYTES / 2, MIN_POOLED_BYTES, POOLED_CAPACITY / 2, POOLED_CAPACITY] {
            for byte in [1, 2] {
                let parts = [Bytes::from(vec![byte; len]), Bytes::from(vec![byte + 2; len / 3])];
                let joined = concat_bytes(&parts);
                assert_eq!(joined, parts.concat());
                let tail = joined.slice(len..);
                drop(joined);
                assert_eq!(tail, parts[1], "a slice keeps its buffer");
            }
        }
        assert!(idle().len() <= MAX_IDLE_BUFFERS);
    }
}

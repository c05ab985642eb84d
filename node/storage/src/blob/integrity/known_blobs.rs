//! Lets the simulator check a blob by comparing it with its known bytes. The result is that of hashing it, but a
//! simulated cluster would spend two fifths of its time on hashing the same few blobs.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_oci::Digest;
use parking_lot::Mutex;

use super::checksum::Checksum;

static KNOWN_BLOBS: Mutex<BTreeMap<Digest, Bytes>> = Mutex::new(BTreeMap::new());

impl Checksum {
    /// Makes this process compare with `bytes` whenever it checks for `digest`, which must be their digest.
    pub fn remember(digest: Digest, bytes: Bytes) {
        KNOWN_BLOBS.lock().insert(digest, bytes);
    }
}

pub(super) struct Comparison {
    /// The bytes that must still arrive, or `None` after a difference.
    expected: Option<Bytes>,
}

impl Comparison {
    /// Returns `None` if the blob's bytes are unknown.
    pub(super) fn with(digest: &Digest) -> Option<Self> {
        KNOWN_BLOBS.lock().get(digest).map(|bytes| Self { expected: Some(bytes.clone()) })
    }

    pub(super) fn update(&mut self, bytes: &[u8]) {
        self.expected =
            self.expected.take().filter(|rest| rest.starts_with(bytes)).map(|rest| rest.slice(bytes.len()..));
    }

    pub(super) fn is_equal(&self) -> bool {
        self.expected.as_ref().is_some_and(Bytes::is_empty)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comparing_gives_the_results_of_hashing() {
        let digest = "sha256:88d4266fd4e6338d13b845fcf289579d209c897823b9217da3e161936f031589".parse().unwrap();
        let results = || {
            ["abcd", "a,,bcd,", "", "abc", "abcd,e", "abce", "x,abcd", "cd,ab"].map(|parts| {
                let mut sum = Checksum::of(&digest);
                parts.split(',').for_each(|part| sum.update(part.as_bytes()));
                sum.matches()
            })
        };
        let hashed = results();
        assert_eq!(hashed, [true, true, false, false, false, false, false, false]);
        Checksum::remember(digest, Bytes::from_static(b"abcd"));
        assert_eq!(results(), hashed);
    }
}

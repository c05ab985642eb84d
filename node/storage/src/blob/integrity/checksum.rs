use flotilla_oci::Digest;

use crate::blob::write::writer::HashWorker;

/// Checks a stream of bytes against a digest, without needing a blob store.
pub struct Checksum(HashWorker);

impl Checksum {
    /// Creates a hasher for the algorithm of `digest`.
    pub fn of(digest: &Digest) -> Self {
        Self(HashWorker::new(digest.algorithm()))
    }

    pub fn update(&mut self, bytes: &[u8]) {
        self.0.0.update(bytes);
    }

    /// Returns whether the bytes hashed so far match `digest`.
    pub fn matches(self, digest: &Digest) -> bool {
        self.0.matches(digest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_bytes_of_the_digest_match() {
        let digest = "sha256:ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad".parse().unwrap();
        let matches = |parts: &[&[u8]]| {
            let mut sum = Checksum::of(&digest);
            parts.iter().for_each(|part| sum.update(part));
            sum.matches(&digest)
        };
        assert!(matches(&[b"a", b"bc"]) && !matches(&[b"ab"]) && !matches(&[]));
    }
}

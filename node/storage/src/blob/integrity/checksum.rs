use aws_lc_rs::digest::{Context, SHA256, SHA512};
use flotilla_oci::{Algorithm, Digest};

#[cfg(feature = "test-support")]
use super::known_blobs::Comparison;

/// Checks a stream of bytes against a digest, without needing a blob store.
pub struct Checksum {
    digest: Digest,
    hasher: Context,
    #[cfg(feature = "test-support")]
    comparison: Option<Comparison>,
}

impl Checksum {
    pub fn of(digest: &Digest) -> Self {
        let algorithm = match digest.algorithm() {
            Algorithm::Sha256 => &SHA256,
            Algorithm::Sha512 => &SHA512,
        };
        Self {
            digest: *digest,
            hasher: Context::new(algorithm),
            #[cfg(feature = "test-support")]
            comparison: Comparison::with(digest),
        }
    }

    pub fn update(&mut self, bytes: &[u8]) {
        #[cfg(feature = "test-support")]
        if let Some(comparison) = &mut self.comparison {
            return comparison.update(bytes);
        }
        self.hasher.update(bytes);
    }

    /// Returns whether the bytes so far match the digest.
    pub fn matches(self) -> bool {
        #[cfg(feature = "test-support")]
        if let Some(comparison) = &self.comparison {
            return comparison.is_equal();
        }
        self.digest.hash() == self.hasher.finish().as_ref()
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
            sum.matches()
        };
        assert!(matches(&[b"a", b"bc"]) && !matches(&[b"ab"]) && !matches(&[]));
    }
}

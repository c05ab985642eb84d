use std::fmt;

use aws_lc_rs::digest;

/// A validated `sha256:…` or `sha512:…` digest. Validation makes it safe to use in file paths and URLs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Digest(String);

/// Hashes a stream of bytes incrementally.
pub(super) struct Hasher(digest::Context);

impl Digest {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (algorithm, hex) = text.split_once(':')?;
        let letters = match algorithm {
            "sha256" => 64,
            "sha512" => 128,
            _ => return None,
        };
        let is_hex = hex.bytes().all(|c| c.is_ascii_digit() || (b'a'..=b'f').contains(&c));
        (hex.len() == letters && is_hex).then(|| Self(text.to_owned()))
    }

    /// Computes the SHA-256 digest of `bytes`.
    pub(super) fn of(bytes: &[u8]) -> Self {
        Self(format!("sha256:{}", hex(digest::digest(&digest::SHA256, bytes).as_ref())))
    }

    pub(super) fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the blob's path within an image layout.
    pub(super) fn path(&self) -> String {
        format!("blobs/{}", self.0.replacen(':', "/", 1))
    }

    pub(super) fn hasher(&self) -> Hasher {
        let algorithm = if self.0.starts_with("sha512:") { &digest::SHA512 } else { &digest::SHA256 };
        Hasher(digest::Context::new(algorithm))
    }

    pub(super) fn matches(&self, bytes: &[u8]) -> bool {
        let mut hasher = self.hasher();
        hasher.update(bytes);
        hasher.matches(self)
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Hasher {
    pub(super) fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// Finishes the hash and returns whether it equals `digest`.
    pub(super) fn matches(self, digest: &Digest) -> bool {
        let hash = self.0.finish();
        digest.0.split_once(':').is_some_and(|(_, named)| named == hex(hash.as_ref()))
    }
}

fn hex(hash: &[u8]) -> String {
    hash.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_are_parsed_and_path_traversal_is_rejected() {
        let empty = "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
        let digest = Digest::parse(empty).unwrap();
        assert!(digest.matches(b"") && !digest.matches(b"x") && Digest::of(b"") == digest);
        assert_eq!(digest.path(), empty.replace("sha256:", "blobs/sha256/"));
        assert!(Digest::parse(&format!("sha512:{}", "0".repeat(128))).is_some());
        for bad in ["", "sha256:", "md5:00", "sha256:../../../etc/passwd", &empty.to_uppercase(), &empty[..70]] {
            assert_eq!(Digest::parse(bad), None, "{bad}");
        }
    }
}

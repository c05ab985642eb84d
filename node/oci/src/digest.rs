use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

/// The hash algorithm of a digest (OCI image spec, "Digests").
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Algorithm {
    Sha256,
    Sha512,
}

/// A content digest, written as `sha256:…` or `sha512:…` in lower-case hex. The hash is stored inline, so a digest is
/// `Copy` and needs no allocation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Digest {
    Sha256([u8; 32]),
    Sha512(Sha512Hash),
}

/// A SHA-512 hash, split into two halves because serde supports arrays of at most 32 elements.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Sha512Hash([u8; 32], [u8; 32]);

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a digest: expected sha256: with 64 or sha512: with 128 lower-case hexadecimal digits")]
pub struct InvalidDigest;

impl Algorithm {
    pub(crate) const fn key(self) -> u8 {
        match self {
            Self::Sha256 => 1,
            Self::Sha512 => 2,
        }
    }
}

impl Digest {
    pub const fn algorithm(&self) -> Algorithm {
        match self {
            Self::Sha256(_) => Algorithm::Sha256,
            Self::Sha512(_) => Algorithm::Sha512,
        }
    }

    /// Builds a digest from the raw bytes of a hash.
    ///
    /// # Errors
    /// Returns [`InvalidDigest`] if `hash` has the wrong length for `algorithm`.
    pub fn from_hash(algorithm: Algorithm, hash: &[u8]) -> Result<Self, InvalidDigest> {
        match algorithm {
            Algorithm::Sha256 => Ok(Self::Sha256(hash.try_into().map_err(|_| InvalidDigest)?)),
            Algorithm::Sha512 => {
                let (low, high) = hash.split_at_checked(32).ok_or(InvalidDigest)?;
                let half = |bytes: &[u8]| bytes.try_into().map_err(|_| InvalidDigest);
                Ok(Self::Sha512(Sha512Hash(half(low)?, half(high)?)))
            }
        }
    }

    /// Returns the raw hash: 32 or 64 bytes.
    pub fn hash(&self) -> Vec<u8> {
        match self {
            Self::Sha256(hash) => hash.to_vec(),
            Self::Sha512(Sha512Hash(low, high)) => [*low, *high].concat(),
        }
    }

    /// Encodes the digest as a key for ordered tables: one byte for the algorithm, then the hash.
    pub fn key(&self) -> Vec<u8> {
        [&[self.algorithm().key()], self.hash().as_slice()].concat()
    }

    /// Decodes a key that [`Digest::key`] produced.
    ///
    /// # Errors
    /// Returns [`InvalidDigest`] for any other input.
    pub fn from_key(key: &[u8]) -> Result<Self, InvalidDigest> {
        match key.split_first() {
            Some((1, hash)) => Self::from_hash(Algorithm::Sha256, hash),
            Some((2, hash)) => Self::from_hash(Algorithm::Sha512, hash),
            _ => Err(InvalidDigest),
        }
    }

    /// Returns the hash in hexadecimal without the algorithm prefix, as used in file names.
    pub fn hex(&self) -> String {
        self.write_hex(&mut [0; 128]).to_owned()
    }

    fn write_hex<'a>(&self, buffer: &'a mut [u8; 128]) -> &'a str {
        for (digits, byte) in buffer.as_chunks_mut().0.iter_mut().zip(self.hash()) {
            *digits = [byte >> 4, byte & 15].map(|nibble| b"0123456789abcdef"[usize::from(nibble)]);
        }
        str::from_utf8(&buffer[..2 * self.hash().len()]).unwrap_or_default()
    }
}

impl FromStr for Digest {
    type Err = InvalidDigest;

    fn from_str(text: &str) -> Result<Self, InvalidDigest> {
        let (algorithm, hex) = text.split_once(':').ok_or(InvalidDigest)?;
        let algorithm = match algorithm {
            "sha256" => Algorithm::Sha256,
            "sha512" => Algorithm::Sha512,
            _ => return Err(InvalidDigest),
        };
        let nibble = |c: u8| match c {
            b'0'..=b'9' => Ok(c - b'0'),
            b'a'..=b'f' => Ok(c - b'a' + 10),
            _ => Err(InvalidDigest),
        };
        let (pairs, rest) = hex.as_bytes().as_chunks();
        if hex.len() > 128 || !rest.is_empty() {
            return Err(InvalidDigest);
        }
        let hash =
            pairs.iter().map(|&[high, low]| Ok(nibble(high)? << 4 | nibble(low)?)).collect::<Result<Vec<u8>, _>>()?;
        Self::from_hash(algorithm, &hash)
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let algorithm = match self.algorithm() {
            Algorithm::Sha256 => "sha256:",
            Algorithm::Sha512 => "sha512:",
        };
        f.write_str(algorithm)?;
        f.write_str(self.write_hex(&mut [0; 128]))
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn bad_digests_are_refused() {
        let hex = "ab".repeat(32);
        for bad in [
            String::new(),
            "sha256:".into(),
            hex.clone(),
            format!("sha256:{}", &hex[1..]),
            format!("sha256:{hex}0"),
            format!("SHA256:{hex}"),
            format!("sha256:{}", hex.to_uppercase()),
            format!("sha512:{hex}"),
            format!("md5:{hex}"),
            format!("sha256:{}é", &hex[2..]),
            format!("sha256:../{}", &hex[3..]),
        ] {
            assert_eq!(bad.parse::<Digest>(), Err(InvalidDigest), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn digests_round_trip(low: [u8; 32], high: [u8; 32]) {
            for digest in [Digest::Sha256(low), Digest::Sha512(Sha512Hash(low, high))] {
                prop_assert_eq!(digest.to_string().parse::<Digest>(), Ok(digest));
                prop_assert_eq!(Digest::from_key(&digest.key()), Ok(digest));
            }
        }

        #[test]
        fn hostile_text_never_panics(text: String) {
            let _ = text.parse::<Digest>();
        }
    }
}

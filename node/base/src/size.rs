use std::{fmt, str::FromStr};

use serde::{Deserialize, Deserializer, Serialize, de};

/// A number of bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ByteLen(pub u64);

impl ByteLen {
    pub const fn kib(n: u64) -> Self {
        Self(n << 10)
    }

    pub const fn mib(n: u64) -> Self {
        Self(n << 20)
    }

    pub const fn gib(n: u64) -> Self {
        Self(n << 30)
    }
}

/// Deserializes a size in a configuration file, where it is a number of bytes or a text such as `"20 GiB"`.
///
/// # Errors
/// Fails if the value is neither.
pub fn readable_size<'de, D: Deserializer<'de>>(deserializer: D) -> Result<ByteLen, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Size {
        Bytes(u64),
        Text(String),
    }
    match Size::deserialize(deserializer)? {
        Size::Bytes(bytes) => Ok(ByteLen(bytes)),
        Size::Text(text) => text.parse().map_err(de::Error::custom),
    }
}

const UNITS: [(&str, u64); 4] = [("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];

impl fmt::Display for ByteLen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match UNITS.iter().find(|(_, size)| self.0 >= *size) {
            Some((unit, size)) if self.0.is_multiple_of(*size) => write!(f, "{} {unit}", self.0 / size),
            Some((unit, size)) => write!(f, "{:.1} {unit}", self.0 as f64 / *size as f64),
            None => write!(f, "{} B", self.0),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("'{0}' is not a size: write a number of bytes, or one with a unit, such as 500MB, 10GB, 10Gi or 1.5TiB")]
pub struct InvalidByteLen(String);

impl FromStr for ByteLen {
    type Err = InvalidByteLen;

    /// Parses a size such as `1048576`, `10GB`, `10Gi` or `1.5 TiB`. As in Kubernetes, a unit with an `i` is a power of
    /// 1024, and one without it is a power of 1000.
    fn from_str(text: &str) -> Result<Self, InvalidByteLen> {
        let invalid = || InvalidByteLen(text.to_owned());
        let upper = text.trim().to_ascii_uppercase();
        let scaled = upper.strip_suffix('B').unwrap_or(&upper);
        let (rest, base) = scaled.strip_suffix('I').map_or((scaled, 1000_u64), |rest| (rest, 1024));
        for (letter, power) in ['K', 'M', 'G', 'T'].into_iter().zip(1..) {
            if let Some(number) = rest.strip_suffix(letter) {
                let bytes = number.trim().parse::<f64>().map_err(|_| invalid())? * base.pow(power) as f64;
                // As a float, 4.1 times a million is just below 4,100,000.
                let bytes = if base == 1000 { bytes.round() } else { bytes };
                return if (0.0..u64::MAX as f64).contains(&bytes) { Ok(Self(bytes as u64)) } else { Err(invalid()) };
            }
        }
        scaled.trim().parse().map(Self).map_err(|_| invalid())
    }
}

/// Half-open range of bytes within a blob: `start <= end`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ByteRange {
    pub start: u64,
    pub end: u64,
}

impl ByteRange {
    pub const fn len(&self) -> u64 {
        self.end - self.start
    }

    pub const fn is_empty(&self) -> bool {
        self.start == self.end
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_read_and_print() {
        for (text, bytes, printed) in [
            ("20 GiB", 20 << 30, "20 GiB"),
            ("1.5TiB", 3 << 39, "1.5 TiB"),
            ("512", 512, "512 B"),
            ("4KiB", 4096, "4 KiB"),
            ("10Gi", 10 << 30, "10 GiB"),
            ("10GB", 10_000_000_000, "9.3 GiB"),
            ("4.1 mb", 4_100_000, "3.9 MiB"),
        ] {
            let len: ByteLen = text.parse().unwrap();
            assert_eq!((len.0, len.to_string().as_str()), (bytes, printed));
        }
        for bad in ["", "x", "-1", "-1 GiB", "GiB", "1e400 GiB", "NaN MiB", "1iB", "1GG"] {
            assert!(bad.parse::<ByteLen>().is_err(), "{bad}");
        }
    }
}

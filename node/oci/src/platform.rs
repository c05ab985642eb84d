use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::Digest;

/// The platform that an image runs on, written as for `docker pull --platform`: `linux/amd64`, `linux/arm/v7`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Platform {
    #[serde(default)]
    pub os: String,
    #[serde(default)]
    pub architecture: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub variant: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("'{0}' is not a platform: write OS/ARCHITECTURE or OS/ARCHITECTURE/VARIANT")]
pub struct InvalidPlatform(String);

#[derive(Deserialize)]
struct Index {
    #[serde(default)]
    manifests: Vec<Child>,
}

#[derive(Deserialize)]
struct Child {
    digest: String,
    platform: Option<Platform>,
}

impl Platform {
    /// Returns whether an image for `other` satisfies a request for this platform. A request without a variant accepts
    /// any variant.
    pub fn is_met_by(&self, other: &Self) -> bool {
        let is_same = self.os == other.os && self.architecture == other.architecture;
        is_same && (self.variant.is_none() || self.normal_variant() == other.normal_variant())
    }

    /// Returns the variant, which defaults to `v8` for `arm64`.
    fn normal_variant(&self) -> Option<&str> {
        let default = (self.architecture == "arm64").then_some("v8");
        self.variant.as_deref().filter(|variant| !variant.is_empty()).or(default)
    }

    /// Returns the digest and platform of each manifest in an index. Manifests without a platform are skipped. Returns
    /// an empty list if `bytes` is not an index.
    pub fn of_index(bytes: &[u8]) -> Vec<(Digest, Self)> {
        let index = serde_json::from_slice::<Index>(bytes).unwrap_or(Index { manifests: Vec::new() });
        let children = index.manifests.into_iter();
        children.filter_map(|child| Some((child.digest.parse().ok()?, child.platform?))).collect()
    }
}

impl FromStr for Platform {
    type Err = InvalidPlatform;

    fn from_str(text: &str) -> Result<Self, InvalidPlatform> {
        let is_part = |part: &&str| {
            !part.is_empty()
                && part.len() <= 32
                && part.bytes().all(|c| c.is_ascii_alphanumeric() || b"._-".contains(&c))
        };
        let parts: Vec<&str> = text.split('/').collect();
        match parts.as_slice() {
            [os, architecture, rest @ ..] if rest.len() <= 1 && parts.iter().all(is_part) => Ok(Self {
                os: (*os).to_owned(),
                architecture: (*architecture).to_owned(),
                variant: rest.first().map(|variant| (*variant).to_owned()),
            }),
            _ => Err(InvalidPlatform(text.chars().take(100).collect())),
        }
    }
}

impl fmt::Display for Platform {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.os, self.architecture)?;
        match self.variant.as_deref().filter(|variant| !variant.is_empty()) {
            Some(variant) => write!(f, "/{variant}"),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_platform_matches_compatible_images() {
        let platform = |text: &str| text.parse::<Platform>().unwrap();
        for (asked, image, is_met) in [
            ("linux/amd64", "linux/amd64", true),
            ("linux/amd64", "windows/amd64", false),
            ("linux/amd64", "linux/386", false),
            ("linux/arm", "linux/arm/v6", true),
            ("linux/arm/v7", "linux/arm/v6", false),
            ("linux/arm64", "linux/arm64/v8", true),
            ("linux/arm64/v8", "linux/arm64", true),
            ("linux/arm64/v9", "linux/arm64", false),
        ] {
            assert_eq!(platform(asked).is_met_by(&platform(image)), is_met, "{asked} by {image}");
            assert_eq!(platform(image).to_string(), image);
        }
        for bad in ["", "linux", "linux/", "/amd64", "a/b/c/d", "linux/am d64"] {
            assert!(bad.parse::<Platform>().is_err(), "{bad}");
        }
    }

    #[test]
    fn platforms_are_read_from_an_index() {
        let digest = |n: u8| format!("sha256:{}", hex(n));
        let index = format!(
            r#"{{"manifests": [{{"digest": "{}", "platform": {{"os": "linux", "architecture": "arm", "variant": "v7"}}}},
                {{"digest": "{}"}}, {{"digest": "x", "platform": {{"os": "linux", "architecture": "arm"}}}}]}}"#,
            digest(1),
            digest(2)
        );
        assert_eq!(
            Platform::of_index(index.as_bytes()),
            [(digest(1).parse().unwrap(), "linux/arm/v7".parse().unwrap())]
        );
        assert!(Platform::of_index(b"{}").is_empty() && Platform::of_index(b"no").is_empty());
    }

    fn hex(n: u8) -> String {
        format!("{n:02x}").repeat(32)
    }
}

//! The limits that operators can set. Each count has a default limit, while bytes have none.

use std::fmt;

use flotilla_base::ByteLen;
use serde::{Deserialize, Serialize};

use crate::{
    Prefix,
    document::{Documents, Quotas},
};

/// The most bytes that the pushed images below a prefix may have. A blob counts once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ByteLimit {
    pub prefix: Prefix,
    pub limit: ByteLen,
}

/// A push that would exceed a [`ByteLimit`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OverLimit {
    pub prefix: Prefix,
    pub used: ByteLen,
    /// The bytes that are new to the prefix, as far as they are known.
    pub added: ByteLen,
    pub limit: ByteLen,
}

impl fmt::Display for OverLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self { used, added, limit, .. }, prefix) = (self, self.prefix.label());
        write!(
            f,
            "the quota of {prefix} would be exceeded: {used} of {limit} are used, and this needs at least {added} \
             more. Delete images there, or ask an administrator to raise the limit: \
             flotilla quota update --prefix {prefix} bytes SIZE"
        )
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quota {
    /// The maximum number of repositories. A pull through a cache rule may create a repository beyond this limit, so
    /// that the pull does not fail.
    Repositories,
    TagsPerImage,
    LifecycleRules,
    CacheRules,
    Templates,
    /// The number of pushed images per repository. Cached images are not counted, so that this limit never makes a pull
    /// fail.
    PushedImages,
}

impl Quota {
    pub const ALL: [Self; 6] = [
        Self::Repositories,
        Self::PushedImages,
        Self::TagsPerImage,
        Self::LifecycleRules,
        Self::CacheRules,
        Self::Templates,
    ];

    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|quota| quota.name() == name)
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Repositories => "repositories",
            Self::TagsPerImage => "tags-per-image",
            Self::LifecycleRules => "lifecycle-rules",
            Self::CacheRules => "cache-rules",
            Self::Templates => "templates",
            Self::PushedImages => "images-per-repository",
        }
    }

    /// Returns a description of the counted items, for messages.
    pub fn description(self) -> &'static str {
        match self {
            Self::Repositories => "repositories",
            Self::TagsPerImage => "tags of an image",
            Self::LifecycleRules => "rules of a lifecycle policy",
            Self::CacheRules => "cache rules",
            Self::Templates => "templates",
            Self::PushedImages => "pushed images of a repository",
        }
    }

    /// Returns the default limit. It is AWS's, except for cache rules and templates.
    pub fn default(self) -> u64 {
        match self {
            Self::Repositories | Self::PushedImages => 100_000,
            Self::TagsPerImage => 1_000,
            Self::LifecycleRules => 50,
            Self::CacheRules | Self::Templates => 10_000,
        }
    }

    /// Returns the highest value to which this quota may be raised. The maximums bound memory use. For example, each
    /// node keeps all rules and templates in memory. It also loads all tags of an image, or all images of a repository,
    /// at once.
    pub fn max(self) -> u64 {
        match self {
            Self::Repositories => 10_000_000,
            Self::PushedImages => 1_000_000,
            Self::TagsPerImage => 10_000,
            Self::LifecycleRules => 500,
            Self::CacheRules | Self::Templates => 50_000,
        }
    }
}

impl Quotas {
    pub fn limit(&self, quota: Quota) -> u64 {
        self.limits.get(quota.name()).copied().unwrap_or_else(|| quota.default())
    }
}

impl Documents {
    pub fn limit(&self, quota: Quota) -> u64 {
        self.only::<Quotas>().map_or_else(|| quota.default(), |quotas| quotas.limit(quota))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unset_quota_uses_its_default_and_defaults_are_within_the_maximum() {
        let quotas = Quotas { limits: [("templates".to_owned(), 5)].into() };
        assert_eq!((quotas.limit(Quota::Templates), quotas.limit(Quota::CacheRules)), (5, 10_000));
        for quota in Quota::ALL {
            assert_eq!(Quota::named(quota.name()), Some(quota));
            assert!(quota.default() <= quota.max(), "{quota:?}");
        }
    }
}

//! Which images a cache rule fetches in the background.

use std::{collections::BTreeMap, time::Duration};

use flotilla_base::Timestamp;
use flotilla_oci::Platform;
use serde::{Deserialize, Serialize};

use crate::Prefix;

/// A platform that no client has pulled for this long is no longer prefetched.
const PLATFORM_TTL: Duration = Duration::from_secs(30 * 24 * 3600);
/// The last pull of a platform is recorded at most this often, because each record is a Raft write.
const RECORD_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// Maximum number of platforms that are remembered for one rule.
const MAX_PLATFORMS: usize = 16;

/// A rule's prefetch option and the platforms that its clients use. It is deleted with the rule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheRulePrefetch {
    pub prefix: Prefix,
    pub mode: PrefetchMode,
    /// The time of the last recorded pull of each platform, such as `linux/arm64`.
    pub pulled: BTreeMap<String, Timestamp>,
}

/// Whether the blobs of a newly imported image are fetched before a client asks for them. `None` turns this off. The
/// other modes choose which platforms of a multi-platform image are fetched.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PrefetchMode {
    /// Fetch the platforms that clients have recently pulled through this cache rule. Without such pulls, fetch the
    /// node's own platform.
    #[default]
    Pulled,
    All,
    None,
}

impl CacheRulePrefetch {
    /// Returns the default prefetch settings, for a cache rule that has none stored.
    pub fn new(prefix: Prefix) -> Self {
        Self { prefix, mode: PrefetchMode::default(), pulled: BTreeMap::new() }
    }

    /// Returns whether to prefetch one image of a multi-platform index.
    ///
    /// - `offered` is the image's platform. An image without a platform suits every client.
    /// - `own` is this node's platform. If there were no recent pulls, clients are assumed to need this one.
    pub fn wants(&self, offered: Option<&Platform>, own: &Platform, now: Timestamp) -> bool {
        match (self.mode, offered) {
            (PrefetchMode::None, _) => false,
            (PrefetchMode::All, _) | (PrefetchMode::Pulled, None) => true,
            (PrefetchMode::Pulled, Some(offered)) => {
                let recent = self.pulled.iter().filter(|(_, at)| now.since(**at) < PLATFORM_TTL);
                let mut pulled = recent.filter_map(|(name, _)| name.parse::<Platform>().ok()).peekable();
                match pulled.peek() {
                    Some(_) => pulled.any(|platform| platform.is_met_by(offered)),
                    None => own.is_met_by(offered),
                }
            }
        }
    }

    /// Records that a client pulled `platform`. If the list is full, the least recently pulled platform is dropped.
    pub fn note_pull(&mut self, platform: &Platform, now: Timestamp) {
        let name = platform.to_string();
        // Skip attestations, which are metadata with the platform `unknown/unknown`. Also skip an invalid platform
        // name, because it comes from an upstream and could be arbitrarily long.
        if platform.architecture == "unknown" || name.parse::<Platform>().is_err() {
            return;
        }
        if self.pulled.get(&name).is_some_and(|at| now.since(*at) < RECORD_INTERVAL) {
            return;
        }
        self.pulled.insert(name, now);
        if self.pulled.len() > MAX_PLATFORMS
            && let Some((oldest, _)) = self.pulled.iter().min_by_key(|(_, at)| **at)
        {
            self.pulled.remove(&oldest.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 24 * 3600 * 1000;

    fn platform(name: &str) -> Platform {
        name.parse().unwrap()
    }

    fn wanted(rule: &CacheRulePrefetch, day: u64) -> Vec<&'static str> {
        let offered = ["linux/amd64", "linux/arm64/v8", "windows/amd64", "unknown/unknown"];
        let wants = |name: &&str| rule.wants(Some(&platform(name)), &platform("linux/amd64"), Timestamp(day * DAY));
        offered.into_iter().filter(wants).collect()
    }

    #[test]
    fn pulled_platforms_replace_the_nodes_own_until_they_expire() {
        let mut rule = CacheRulePrefetch::new(Prefix::Root);
        rule.note_pull(&platform("unknown/unknown"), Timestamp(0));
        assert_eq!(wanted(&rule, 0), ["linux/amd64"]);
        rule.note_pull(&platform("linux/arm64"), Timestamp(0));
        rule.note_pull(&platform("windows/amd64"), Timestamp(10 * DAY));
        assert_eq!(wanted(&rule, 29), ["linux/arm64/v8", "windows/amd64"]);
        assert_eq!(wanted(&rule, 30), ["windows/amd64"]);
        assert_eq!(wanted(&rule, 40), ["linux/amd64"]);
        assert_eq!(wanted(&CacheRulePrefetch { mode: PrefetchMode::All, ..rule.clone() }, 0).len(), 4);
        assert!(wanted(&CacheRulePrefetch { mode: PrefetchMode::None, ..rule }, 0).is_empty());
    }

    #[test]
    fn the_list_of_platforms_is_bounded_and_changes_at_most_daily() {
        let mut rule = CacheRulePrefetch::new(Prefix::Root);
        (0..40).for_each(|n| rule.note_pull(&platform(&format!("linux/cpu{n}")), Timestamp(n)));
        assert_eq!((rule.pulled.len(), rule.pulled.values().min()), (MAX_PLATFORMS, Some(&Timestamp(24))));
        let before = rule.clone();
        rule.note_pull(&platform("linux/cpu39"), Timestamp(DAY));
        assert_eq!(rule, before);
    }
}

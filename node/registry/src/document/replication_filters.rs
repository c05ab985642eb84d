//! The filters of replication rules, which select repositories by prefix and tags by pattern.

use std::collections::BTreeSet;

use flotilla_oci::{Name, Tag};

use super::{Destination, Replication, ReplicationRule};
use crate::Glob;

/// Marks a tag pattern among a rule's stored prefixes. No prefix of a repository's name has a colon.
const TAG_MARK: &str = "tag:";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicationFilter<'a> {
    /// A plain string prefix of repository names. A rule without one covers all repositories.
    Prefix(&'a str),
    /// A pattern for whole tags, from level 15 on. A rule without one sends all images.
    Tag(&'a str),
}

/// The tags that the rules let through to one destination, from one repository.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TagFilter {
    /// All images travel, with or without a tag.
    All,
    Patterns(BTreeSet<String>),
}

impl ReplicationFilter<'_> {
    /// Returns the filter as an entry of [`ReplicationRule::prefixes`].
    pub fn stored(self) -> String {
        match self {
            Self::Prefix(prefix) => prefix.to_owned(),
            Self::Tag(pattern) => format!("{TAG_MARK}{pattern}"),
        }
    }
}

impl TagFilter {
    pub fn matches(&self, tag: &Tag) -> bool {
        match self {
            Self::All => true,
            Self::Patterns(patterns) => patterns.iter().any(|pattern| Glob(pattern.clone()).matches(tag.as_str())),
        }
    }

    /// Returns the tags that any of the rules lets through, or `None` if there is no rule.
    fn of<'a>(rules: impl Iterator<Item = &'a ReplicationRule>) -> Option<Self> {
        let mut patterns = BTreeSet::new();
        for rule in rules {
            if rule.tag_patterns().next().is_none() {
                return Some(Self::All);
            }
            patterns.extend(rule.tag_patterns().map(str::to_owned));
        }
        (!patterns.is_empty()).then_some(Self::Patterns(patterns))
    }
}

impl ReplicationRule {
    /// Returns the rule's filters in the order in which they were given.
    pub fn filters(&self) -> impl Iterator<Item = ReplicationFilter<'_>> {
        let stored = self.prefixes.iter();
        stored.map(|text| text.strip_prefix(TAG_MARK).map_or(ReplicationFilter::Prefix(text), ReplicationFilter::Tag))
    }

    pub fn tag_patterns(&self) -> impl Iterator<Item = &str> {
        self.prefixes.iter().filter_map(|text| text.strip_prefix(TAG_MARK))
    }

    pub(super) fn covers(&self, repository: &Name) -> bool {
        let mut prefixes = self.prefixes.iter().filter(|text| !text.starts_with(TAG_MARK)).peekable();
        prefixes.peek().is_none() || prefixes.any(|prefix| repository.as_str().starts_with(prefix.as_str()))
    }

    pub fn replicates_deletions(&self) -> bool {
        self.delete_replication == Some(true)
    }
}

impl Replication {
    /// Returns the tags that travel to the destination, or `None` if no rule sends the repository there.
    pub fn sent_tags(&self, repository: &Name, to: &Destination) -> Option<TagFilter> {
        TagFilter::of(self.rules_for(repository, to))
    }

    /// Returns the tags whose deletion follows to the destination, or `None` if no rule asks for that.
    pub fn deleted_tags(&self, repository: &Name, to: &Destination) -> Option<TagFilter> {
        TagFilter::of(self.rules_for(repository, to).filter(|rule| rule.replicates_deletions()))
    }

    fn rules_for(&self, repository: &Name, to: &Destination) -> impl Iterator<Item = &ReplicationRule> {
        self.rules.iter().filter(move |rule| rule.destinations.contains(to) && rule.covers(repository))
    }
}

#[cfg(test)]
mod tests {
    use super::{
        ReplicationFilter::{Prefix, Tag},
        *,
    };

    #[test]
    fn the_tag_patterns_of_the_rules_that_cover_a_repository_add_up() {
        let to = Destination { region: "r".into(), account_id: "1".into() };
        let rule = |filters: &[ReplicationFilter<'_>], deletes| ReplicationRule {
            destinations: vec![to.clone()],
            prefixes: filters.iter().map(|filter| filter.stored()).collect(),
            delete_replication: Some(deletes),
        };
        let rules =
            vec![rule(&[Tag("v*")], false), rule(&[Tag("dev"), Prefix("a")], true), rule(&[Prefix("ab")], false)];
        assert_eq!(rules[1].filters().collect::<Vec<_>>(), [Tag("dev"), Prefix("a")]);
        let replication = Replication { rules };
        let only = |patterns: &[&str]| Some(TagFilter::Patterns(patterns.iter().map(|&it| it.into()).collect()));
        for (name, sent, deleted) in [
            ("tag", only(&["v*"]), None),
            ("a", only(&["v*", "dev"]), only(&["dev"])),
            ("ab", Some(TagFilter::All), only(&["dev"])),
        ] {
            let name = name.parse().unwrap();
            assert_eq!((replication.sent_tags(&name, &to), replication.deleted_tags(&name, &to)), (sent, deleted));
            assert_eq!(replication.sent_tags(&name, &Destination { region: "s".into(), ..to.clone() }), None);
        }
    }
}

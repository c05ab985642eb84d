//! Maps the name in a client's request to exactly one repository. Permissions are checked afterwards.
//!
//! A client can use this registry as a mirror of another one, such as `docker.io`. It does so with the `?ns=`
//! parameter, or by connecting to the mirror port. Such a client can reach only the repositories that cache that other
//! registry.
//!
//! The other registry's host name only selects a cache rule. It is never used as an address to connect to.

use std::collections::{BTreeMap, btree_map::Entry};

use flotilla_oci::Name;

use crate::{
    Prefix,
    cache_rule::{CacheRule, CacheRules, Target},
    upstream,
};

/// The registry in which a client expects to find the image name that it requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Namespace<'a> {
    /// This registry: the name is a repository name.
    Own,
    /// Another registry, by its canonical host.
    Other(&'a str),
}

/// The reason why a name maps to no repository. No upstream is contacted in any of these cases.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MappingError {
    #[error("no cache rule of this registry mirrors '{host}'")]
    NoRule { host: String },
    /// Two rules match equally well.
    #[error("cache rules '{}' and '{}' both mirror '{name}' of '{host}'", .rules.0, .rules.1)]
    Ambiguous { host: String, name: String, rules: (Prefix, Prefix) },
    /// `rule` maps the name to `repository`, but that repository belongs to another rule with a longer prefix. Serving
    /// it would return content from the other rule's upstream.
    #[error("'{name}' of '{host}' would be repository '{repository}', which does not belong to cache rule '{rule}'")]
    Shadowed { host: String, name: String, repository: String, rule: Prefix },
    /// A caller created a repository with that name, so its content did not come from `host`.
    #[error(
        "'{name}' of '{host}' would be repository '{repository}', which was created here and not by cache rule '{rule}'"
    )]
    CreatedHere { host: String, name: String, repository: String, rule: Prefix },
}

/// Finds the cache rules that mirror a given upstream registry. The outer key is the upstream's host. The inner key is
/// the rule's prefix for names at the upstream, or empty if it has none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Mirrors(BTreeMap<String, BTreeMap<String, Candidates>>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Candidates {
    first: Prefix,
    second: Option<Prefix>,
}

impl<'a> FromIterator<&'a CacheRule> for Mirrors {
    fn from_iter<I: IntoIterator<Item = &'a CacheRule>>(rules: I) -> Self {
        let mut mirrors = Self::default();
        for rule in rules {
            let upstream_prefix = rule.upstream_prefix.as_ref().map_or("", Name::as_str);
            match mirrors.0.entry(rule.upstream_host.clone()).or_default().entry(upstream_prefix.to_owned()) {
                Entry::Vacant(entry) => {
                    entry.insert(Candidates { first: rule.prefix.clone(), second: None });
                }
                Entry::Occupied(mut entry) => {
                    entry.get_mut().second.get_or_insert_with(|| rule.prefix.clone());
                }
            }
        }
        mirrors
    }
}

impl Mirrors {
    /// Finds the rules that mirror the repository `name` of the registry `host`. If several upstream prefixes match,
    /// the longest wins. Also returns the part of `name` after that prefix.
    fn covering<'a>(&self, host: &str, name: &'a str) -> Option<(&Candidates, &'a str)> {
        let by_prefix = self.0.get(host)?;
        let mut end = name.rfind('/');
        while let Some(at) = end {
            if let Some(candidates) = by_prefix.get(&name[..at]) {
                return Some((candidates, &name[at + 1..]));
            }
            end = name[..at].rfind('/');
        }
        by_prefix.get("").map(|candidates| (candidates, name))
    }
}

impl CacheRules {
    /// Maps the name that a client requested to a local repository. All name mapping goes through here. Permissions are
    /// checked afterwards, on the repository.
    ///
    /// # Errors
    /// Fails if the client asks for an image of another registry, and the name does not map to exactly one cache rule.
    /// Never fails for [`Namespace::Own`].
    pub fn map(&self, namespace: Namespace<'_>, name: &Name) -> Result<Target, MappingError> {
        match namespace {
            Namespace::Own => Ok(self.resolve(name)),
            Namespace::Other(host) => self.map_foreign(host, name),
        }
    }

    fn map_foreign(&self, host: &str, name: &Name) -> Result<Target, MappingError> {
        // The name may already be a local repository name, which starts with the prefix of a cache rule for this host.
        // containerd sends such names when it is configured with `override_path`.
        if let Some(rule) = self.rule_by_local_prefix(host, name) {
            return self.resolve_within_rule(host, name, rule, name.as_str());
        }
        let upstream_name = upstream::full_name(host, name.as_str());
        let Some((candidates, rest)) = self.mirrors.covering(host, &upstream_name) else {
            return Err(MappingError::NoRule { host: host.to_owned() });
        };
        if let Some(second) = &candidates.second {
            let rules = (candidates.first.clone(), second.clone());
            return Err(MappingError::Ambiguous { host: host.to_owned(), name: name.to_string(), rules });
        }
        match &candidates.first {
            Prefix::Root => self.resolve_within_rule(host, name, &Prefix::Root, rest),
            rule @ Prefix::Below(prefix) => self.resolve_within_rule(host, name, rule, &format!("{prefix}/{rest}")),
        }
    }

    /// Finds the rule whose prefix `name` starts with, among the rules that have `host` as their upstream. The longest
    /// prefix wins. The catch-all `ROOT` rule has no prefix, so it is never returned.
    fn rule_by_local_prefix(&self, host: &str, name: &Name) -> Option<&Prefix> {
        let text = name.as_str();
        let mut end = text.rfind('/');
        while let Some(at) = end {
            if let Ok(prefix) = text[..at].parse::<Name>()
                && let Some(rule) = self.rules.get(&Prefix::Below(prefix))
                && rule.upstream_host == host
            {
                return Some(&rule.prefix);
            }
            end = text[..at].rfind('/');
        }
        None
    }

    /// Resolves `repository`, and fails unless it belongs to `rule`.
    fn resolve_within_rule(
        &self,
        host: &str,
        name: &Name,
        rule: &Prefix,
        repository: &str,
    ) -> Result<Target, MappingError> {
        let target = repository.parse().ok().map(|repository: Name| self.resolve(&repository));
        target.filter(|target| target.rule() == Some(rule)).ok_or_else(|| MappingError::Shadowed {
            host: host.to_owned(),
            name: name.to_string(),
            repository: repository.to_owned(),
            rule: rule.clone(),
        })
    }
}

impl Target {
    /// Returns the prefix of the cache rule that covers the repository. The rule is returned even if its filters
    /// exclude this name.
    pub fn rule(&self) -> Option<&Prefix> {
        let denied = self.import_denied.as_ref().map(|denied| &denied.rule);
        self.origin.as_ref().map(|origin| &origin.rule).or(self.filtered_by.as_ref()).or(denied)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{
        Glob,
        cache_rule::{CacheRuleOptions, tests::rule},
        upstream::DOCKER_HUB,
    };

    fn rules_from(all: &[(&str, &str, Option<&str>, bool)]) -> CacheRules {
        let made: CacheRules =
            all.iter().map(|(prefix, host, upstream_prefix, _)| rule(prefix, host, *upstream_prefix)).collect();
        made.with_options(all.iter().map(|(prefix, _, _, mirror)| {
            (prefix.parse().unwrap(), CacheRuleOptions { mirror: *mirror, ..CacheRuleOptions::default() })
        }))
    }

    /// Maps `name` of the registry `host`. Returns the repository, the rule's prefix and the upstream name.
    fn mapped(rules: &CacheRules, host: &str, name: &str) -> Result<(String, String, String), MappingError> {
        let target = rules.map(Namespace::Other(host), &name.parse().unwrap())?;
        let origin = target.origin.unwrap();
        Ok((target.repository.to_string(), origin.rule.to_string(), origin.name.to_string()))
    }

    #[test]
    fn names_of_a_host_map_only_through_rules_for_that_host() {
        let rules = rules_from(&[
            ("docker-hub", DOCKER_HUB, None, true),
            ("quay", "quay.io", None, true),
            ("team", "quay.io", Some("org/team"), true),
            ("plain", "ghcr.io", None, false),
            ("at-port", "registry.example:5000", None, true),
        ]);
        for (host, name, repository, rule, upstream_name) in [
            (DOCKER_HUB, "nginx", "docker-hub/library/nginx", "docker-hub", "library/nginx"),
            (DOCKER_HUB, "library/nginx", "docker-hub/library/nginx", "docker-hub", "library/nginx"),
            (DOCKER_HUB, "org/app", "docker-hub/org/app", "docker-hub", "org/app"),
            // With `override_path`, containerd sends the rule's prefix. Such a name is taken literally, so it maps to
            // the same repository as a direct pull.
            (DOCKER_HUB, "docker-hub/nginx", "docker-hub/nginx", "docker-hub", "library/nginx"),
            (DOCKER_HUB, "docker-hub/org/app", "docker-hub/org/app", "docker-hub", "org/app"),
            // The prefix of a rule for another host is treated as part of the image name.
            (DOCKER_HUB, "quay/app", "docker-hub/quay/app", "docker-hub", "quay/app"),
            ("quay.io", "org/app", "quay/org/app", "quay", "org/app"),
            ("quay.io", "org/team/app", "team/app", "team", "org/team/app"),
            ("quay.io", "org/teams/app", "quay/org/teams/app", "quay", "org/teams/app"),
            ("quay.io", "org/team", "quay/org/team", "quay", "org/team"),
            ("quay.io", "one", "quay/one", "quay", "one"),
            // A rule addressed by its prefix does not need the `mirror` option, because any client may use that name
            // directly.
            ("ghcr.io", "plain/org/app", "plain/org/app", "plain", "org/app"),
            ("registry.example:5000", "app", "at-port/app", "at-port", "app"),
        ] {
            let wanted = (repository.to_owned(), rule.to_owned(), upstream_name.to_owned());
            assert_eq!(mapped(&rules, host, name), Ok(wanted), "{host} {name}");
        }
        for (host, name) in
            [("ghcr.io", "org/app"), ("registry.example", "app"), ("unknown.example", "docker-hub/nginx"), ("", "app")]
        {
            assert_eq!(mapped(&rules, host, name), Err(MappingError::NoRule { host: host.into() }), "{host} {name}");
        }
    }

    #[test]
    fn the_root_rule_can_be_a_mirror() {
        let rules = rules_from(&[("ROOT", DOCKER_HUB, None, true), ("own-quay", "quay.io", None, true)]);
        let wanted = ("library/nginx".to_owned(), "ROOT".to_owned(), "library/nginx".to_owned());
        assert_eq!(mapped(&rules, DOCKER_HUB, "nginx"), Ok(wanted));
        // `own-quay/x` belongs to the `own-quay` rule, so the Docker Hub image of that name is shadowed.
        assert!(matches!(mapped(&rules, DOCKER_HUB, "own-quay/x"), Err(MappingError::Shadowed { .. })));
        let unmarked = rules_from(&[("ROOT", DOCKER_HUB, None, false)]);
        assert!(matches!(mapped(&unmarked, DOCKER_HUB, "nginx"), Err(MappingError::NoRule { .. })));
    }

    #[test]
    fn two_equally_specific_rules_make_a_name_ambiguous() {
        let rules = rules_from(&[
            ("a", "quay.io", None, true),
            ("b", "quay.io", None, true),
            ("c", "quay.io", Some("org"), true),
            ("d", "quay.io", None, false),
        ]);
        let ambiguous = mapped(&rules, "quay.io", "x/app").unwrap_err();
        let MappingError::Ambiguous { rules: (first, second), .. } = ambiguous else { panic!("{ambiguous:?}") };
        assert_eq!((first.as_str(), second.as_str()), ("a", "b"));
        assert_eq!(
            mapped(&rules, "quay.io", "org/app").unwrap().0,
            "c/app",
            "the rule with the longer upstream prefix must win"
        );
        assert_eq!(
            mapped(&rules, "quay.io", "b/x/app").unwrap().0,
            "b/x/app",
            "a name that begins with a rule's prefix must select that rule"
        );
    }

    #[test]
    fn a_rule_with_a_longer_prefix_shadows_mirrored_names() {
        let rules = rules_from(&[("hub", DOCKER_HUB, None, true), ("hub/org", "quay.io", None, true)]);
        assert_eq!(mapped(&rules, DOCKER_HUB, "nginx").unwrap().0, "hub/library/nginx");
        for name in ["org/app", "hub/org/app"] {
            assert!(matches!(mapped(&rules, DOCKER_HUB, name), Err(MappingError::Shadowed { .. })), "{name}");
        }
        let same_host = rules_from(&[("hub", DOCKER_HUB, None, true), ("hub/org", DOCKER_HUB, None, false)]);
        assert!(matches!(mapped(&same_host, DOCKER_HUB, "org/app"), Err(MappingError::Shadowed { .. })));
        assert_eq!(mapped(&same_host, DOCKER_HUB, "hub/org/app").unwrap().1, "hub/org");
    }

    #[test]
    fn a_local_name_maps_to_itself_and_a_mirrored_name_only_through_a_rule() {
        let rules = rules_from(&[("hub", DOCKER_HUB, None, true)]);
        let name: Name = "library/nginx".parse().unwrap();
        let own = rules.map(Namespace::Own, &name).unwrap();
        assert_eq!((&own.repository, own.rule()), (&name, None));
        let foreign = rules.map(Namespace::Other(DOCKER_HUB), &name).unwrap();
        assert_eq!(foreign.repository.as_str(), "hub/library/nginx");
        let long: Name = format!("{}/x", "a".repeat(252)).parse().unwrap();
        assert!(matches!(rules.map(Namespace::Other(DOCKER_HUB), &long), Err(MappingError::Shadowed { .. })));
    }

    proptest! {
        /// For any set of rules, a mapped name uses a rule for the requested host, and its repository resolves back to
        /// that same rule.
        #[test]
        fn random_rules_never_map_a_host_to_another_hosts_rule(
            made in prop::collection::vec(
                (("[ab]{1}(/[ab]){0,2}|ROOT"), 0usize..3, prop::option::of("[ab](/[ab])?"), any::<bool>()),
                0..8,
            ),
            host in 0usize..3,
            name in "[ab](/[ab]){0,4}",
        ) {
            const HOSTS: [&str; 3] = [DOCKER_HUB, "quay.io", "ghcr.io"];
            let made: Vec<_> = made.iter().map(|(p, host, upstream_prefix, m)| (p.as_str(), HOSTS[*host], upstream_prefix.as_deref(), *m)).collect();
            let rules = rules_from(&made);
            let name: Name = name.parse().unwrap();
            if let Ok(target) = rules.map(Namespace::Other(HOSTS[host]), &name) {
                let rule = target.rule().and_then(|prefix| rules.get(prefix)).unwrap();
                prop_assert_eq!(rule.upstream_host.as_str(), HOSTS[host]);
                prop_assert!(rule.prefix.rest(&target.repository).is_some());
                prop_assert_eq!(&rules.resolve(&target.repository), &target);
                let upstream_name = target.origin.unwrap().name;
                let is_prefixed = target.repository == name && rule.prefix != Prefix::Root;
                prop_assert!(is_prefixed || upstream_name.as_str() == upstream::full_name(HOSTS[host], name.as_str()));
            }
        }
    }

    #[test]
    fn a_name_that_is_filtered_maps_and_has_no_origin() {
        let made: CacheRules = [rule("hub", DOCKER_HUB, None)].into_iter().collect();
        let options =
            CacheRuleOptions { mirror: true, deny: vec![Glob("org/*".into())], ..CacheRuleOptions::default() };
        let rules = made.with_options([("hub".parse().unwrap(), options)]);
        let target = rules.map(Namespace::Other(DOCKER_HUB), &"org/app".parse().unwrap()).unwrap();
        assert_eq!((target.repository.as_str(), target.origin.is_none()), ("hub/org/app", true));
        assert_eq!(target.rule().map(Prefix::as_str), Some("hub"));
    }
}

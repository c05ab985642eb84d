//! Maps upstream image references to references in the cache, and back, using the cluster's cache rules.

use flotilla_aws::{ecr::PullThroughCacheRule, flotilla::CacheRuleOptions, validate::is_repository_name};
use flotilla_base::Glob;
use serde::Deserialize;

use super::reference::{DOCKER_HUB, Reference};

/// Maximum length of a repository name.
const NAME_MAX: usize = 256;

#[derive(Clone, Debug)]
pub(super) struct Rules {
    /// The cache's host, with which rewritten references begin.
    pub(super) registry: String,
    pub(super) rules: Vec<Rule>,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Rule {
    /// The repository prefix in the cache; empty for `ROOT`.
    prefix: String,
    host: String,
    /// The repository prefix at the upstream; empty if the rule covers every name.
    upstream_prefix: String,
    allow: Vec<Glob>,
    deny: Vec<Glob>,
}

/// The output of `flotilla rule list --json` or `aws ecr describe-pull-through-cache-rules`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Listing {
    pull_through_cache_rules: Vec<PullThroughCacheRule>,
    #[serde(default)]
    cache_rule_options: Vec<CacheRuleOptions>,
}

impl From<CacheRuleOptions> for Rule {
    fn from(options: CacheRuleOptions) -> Self {
        Self {
            prefix: normalize_prefix(&options.ecr_repository_prefix),
            host: options.upstream_host,
            upstream_prefix: normalize_prefix(&options.upstream_prefix.unwrap_or_default()),
            allow: options.allow.into_iter().map(Glob).collect(),
            deny: options.deny.into_iter().map(Glob).collect(),
        }
    }
}

impl Listing {
    pub(super) fn into_rules(self) -> Vec<Rule> {
        if !self.cache_rule_options.is_empty() {
            return self.cache_rule_options.into_iter().map(Rule::from).collect();
        }
        self.pull_through_cache_rules.into_iter().map(Rule::from_aws).collect()
    }
}

impl Rule {
    fn from_aws(rule: PullThroughCacheRule) -> Self {
        let url = rule.upstream_registry_url;
        let url = url.split_once("://").map_or(url.as_str(), |(_, rest)| rest);
        let (host, path) = url.split_once('/').unwrap_or((url, ""));
        let host = if ["docker.io", "index.docker.io"].contains(&host) { DOCKER_HUB } else { host };
        let given = rule.upstream_repository_prefix.unwrap_or_default();
        Self {
            prefix: normalize_prefix(&rule.ecr_repository_prefix),
            host: host.to_owned(),
            upstream_prefix: normalize_prefix(if path.is_empty() { &given } else { path }),
            allow: Vec::new(),
            deny: Vec::new(),
        }
    }

    /// Returns the reference's repository name in the cache, or `None` if this rule does not cover it.
    fn forward(&self, reference: &Reference) -> Option<String> {
        let admits = |globs: &[Glob]| globs.iter().any(|glob| glob.matches(&reference.name));
        let is_open = !admits(&self.deny) && (self.allow.is_empty() || admits(&self.allow));
        let rest = below(&self.upstream_prefix, &reference.name).filter(|_| is_open && self.host == reference.host)?;
        let name = joined(&self.prefix, rest);
        (name.len() <= NAME_MAX && is_repository_name(&name)).then_some(name)
    }
}

impl Rules {
    /// Returns the reference that pulls the same image through the cache, or `None` if no rule covers it.
    pub(super) fn forward(&self, reference: &Reference) -> Option<Reference> {
        let mut rules: Vec<&Rule> = self.rules.iter().collect();
        // Try the rule with the longest upstream prefix first.
        rules.sort_by_key(|rule| (std::cmp::Reverse(rule.upstream_prefix.len()), &rule.prefix));
        let name = rules.into_iter().find_map(|rule| {
            // Skip this rule if the rewritten name would be served by another rule, one with a longer prefix.
            rule.forward(reference).filter(|name| self.covering(name) == Some(rule))
        })?;
        Some(Reference { host: self.registry.clone(), name, version: reference.version.clone() })
    }

    /// Returns the upstream reference of an image in the cache. Returns `None` if no rule covers the image or it
    /// belongs to another registry.
    pub(super) fn reverse(&self, reference: &Reference) -> Option<Reference> {
        let rule = self.covering(&reference.name).filter(|_| reference.host == self.registry)?;
        let name = joined(&rule.upstream_prefix, below(&rule.prefix, &reference.name)?);
        let name = if rule.host == DOCKER_HUB && !name.contains('/') { format!("library/{name}") } else { name };
        Some(Reference { host: rule.host.clone(), name, version: reference.version.clone() })
    }

    /// Returns the rule that a pull of this name would use.
    fn covering(&self, name: &str) -> Option<&Rule> {
        let covering = self.rules.iter().filter(|rule| below(&rule.prefix, name).is_some());
        covering.max_by_key(|rule| rule.prefix.len())
    }
}

/// Normalizes a prefix: `ROOT` becomes empty, and trailing slashes are removed.
fn normalize_prefix(prefix: &str) -> String {
    if prefix == "ROOT" { String::new() } else { prefix.trim_end_matches('/').to_owned() }
}

fn joined(prefix: &str, rest: &str) -> String {
    if prefix.is_empty() { rest.to_owned() } else { format!("{prefix}/{rest}") }
}

fn below<'a>(prefix: &str, name: &'a str) -> Option<&'a str> {
    if prefix.is_empty() { Some(name) } else { name.strip_prefix(prefix)?.strip_prefix('/') }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    const LISTING: &str = r#"{
        "pullThroughCacheRules": [{"ecrRepositoryPrefix": "ignored", "upstreamRegistryUrl": "ignored.example"}],
        "cacheRuleOptions": [
            {"ecrRepositoryPrefix": "hub", "upstreamHost": "registry-1.docker.io"},
            {"ecrRepositoryPrefix": "quay", "upstreamHost": "quay.io", "deny": ["secret/*"]},
            {"ecrRepositoryPrefix": "team", "upstreamHost": "quay.io", "upstreamPrefix": "our-team"},
            {"ecrRepositoryPrefix": "quay/taken", "upstreamHost": "ghcr.io", "allow": ["a/*", "*-b"]}
        ]}"#;

    pub(in crate::rewrite) fn rules() -> Rules {
        let listing: Listing = serde_json::from_str(LISTING).unwrap();
        Rules { registry: "cache:5000".into(), rules: listing.into_rules() }
    }

    #[test]
    fn names_are_mapped_through_the_rules_and_back() {
        let rules = rules();
        for (upstream, here) in [
            ("nginx:1", "cache:5000/hub/library/nginx:1"),
            ("bitnami/redis", "cache:5000/hub/bitnami/redis"),
            ("quay.io/a/b@sha256:ab", "cache:5000/quay/a/b@sha256:ab"),
            ("quay.io/our-team/app", "cache:5000/team/app"),
            ("ghcr.io/a/x", "cache:5000/quay/taken/a/x"),
            ("ghcr.io/x-b", "cache:5000/quay/taken/x-b"),
        ] {
            let reference = Reference::parse(upstream).unwrap();
            let forward = rules.forward(&reference).unwrap_or_else(|| panic!("{upstream}"));
            assert_eq!(forward.familiar(), here);
            assert_eq!(rules.reverse(&forward), Some(reference), "{here}");
        }
        for nowhere in
            ["gcr.io/ab", "quay.io/secret/x", "quay.io/taken/x", "ghcr.io/c/x", "cache:5000/hub/library/nginx"]
        {
            assert_eq!(rules.forward(&Reference::parse(nowhere).unwrap()), None, "{nowhere}");
        }
        for own in ["cache:5000/own/app", "nginx", "other:5000/hub/library/nginx"] {
            assert_eq!(rules.reverse(&Reference::parse(own).unwrap()), None, "{own}");
        }
    }

    #[test]
    fn rules_can_be_read_from_a_plain_aws_listing() {
        let listing = r#"{"pullThroughCacheRules": [
            {"ecrRepositoryPrefix": "ROOT", "upstreamRegistryUrl": "docker.io"},
            {"ecrRepositoryPrefix": "lib", "upstreamRegistryUrl": "public.ecr.aws/docker/library"}]}"#;
        let listing: Listing = serde_json::from_str(listing).unwrap();
        let rules = Rules { registry: "cache:5000".into(), rules: listing.into_rules() };
        for (upstream, here) in
            [("nginx", "cache:5000/library/nginx"), ("public.ecr.aws/docker/library/nginx", "cache:5000/lib/nginx")]
        {
            let forward = rules.forward(&Reference::parse(upstream).unwrap()).unwrap();
            assert_eq!(
                (forward.familiar().as_str(), rules.reverse(&forward).unwrap().familiar().as_str()),
                (here, upstream)
            );
        }
    }

    #[test]
    fn globs_match_whole_names() {
        for (glob, name, is_match) in [
            ("a", "a", true),
            ("a", "ab", false),
            ("a*", "ab", true),
            ("*b", "ab", true),
            ("a*a", "a", false),
            ("a*b*c", "axbxbxc", true),
            ("a*b*c", "axc", false),
            ("*", "", true),
            ("**", "x", true),
        ] {
            assert_eq!(Glob(glob.into()).matches(name), is_match, "{glob} {name}");
        }
    }
}

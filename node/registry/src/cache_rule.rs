//! Pull through cache rules, and the mapping from a repository's name to its upstream.

mod supplier;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use flotilla_base::Timestamp;
use flotilla_oci::{Name, looks_like_host};
use serde::{Deserialize, Serialize};

use self::supplier::FormerSuppliers;
pub use self::supplier::Supplier;
use crate::{Glob, Prefix, access::Action, mapping::Mirrors, upstream};

/// A pull through cache rule.
///
/// Besides the parsed values, it keeps the operator's original input. API replies must repeat that input exactly.
/// Otherwise Terraform would see a difference and replace the rule on every apply.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheRule {
    pub prefix: Prefix,
    /// The upstream's address exactly as the rule's creator gave it: a host, optionally with a path. It may be an
    /// `http://` URL only if the node's configuration allows that.
    pub upstream_url: String,
    /// The canonical host of `upstream_url`, to which requests are sent.
    pub upstream_host: String,
    /// The prefix to put before a repository name when asking the upstream for it. It comes from the path of
    /// `upstream_url`, or from the API parameter `upstreamRepositoryPrefix`.
    pub upstream_prefix: Option<Name>,
    /// The `upstreamRepositoryPrefix` exactly as the rule's creator gave it, if at all. API replies show this value.
    pub upstream_prefix_sent: Option<String>,
    /// AWS's short name for the upstream registry, such as `docker-hub`. If the rule's creator gave none, it is looked
    /// up from the host. `None` if that lookup finds nothing.
    pub upstream_registry: Option<String>,
    pub credential_arn: Option<String>,
    pub custom_role_arn: Option<String>,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    /// Increases with each change of this rule, so that upstream answers obtained before the change can be recognized
    /// and checked again.
    pub version: u64,
    /// How long a cached tag is served before it is checked against the upstream; `None` uses the cluster's default.
    pub revalidate_after: Option<Duration>,
    /// Whether `flotilla dev` created the rule. Creating another rule with the same prefix then replaces it instead of
    /// failing.
    pub is_default: bool,
}

impl CacheRule {
    /// Returns the role with which the rule signs in to its upstream. A role counts only for Amazon ECR, and only
    /// without a secret. Nodes assume no role below level 13, where its content would not be marked as private.
    pub fn role(&self) -> Option<&str> {
        let applies =
            |_: &&str| self.credential_arn.is_none() && upstream::EcrHost::parse(&self.upstream_host).is_some();
        self.custom_role_arn.as_deref().filter(applies)
    }

    /// Returns the name that a repository below the rule's prefix has at the upstream.
    pub fn upstream_name(&self, repository: &Name) -> Option<Name> {
        let rest = self.prefix.rest(repository)?;
        let name = match &self.upstream_prefix {
            Some(prefix) => format!("{prefix}/{rest}"),
            None => upstream::full_name(&self.upstream_host, rest).into_owned(),
        };
        name.parse().ok()
    }

    /// Returns patterns of full upstream names for `given` ones, which may be spelled as images and scopes are
    /// elsewhere: with the host, short, or as a folder.
    pub fn full_patterns(&self, given: &[Glob]) -> Vec<Glob> {
        let mut full = Vec::new();
        for pattern in given.iter().flat_map(|pattern| self.meanings(&pattern.0)).map(Glob) {
            if !full.contains(&pattern) {
                full.push(pattern);
            }
        }
        full
    }

    fn meanings(&self, pattern: &str) -> Vec<String> {
        let pattern = if pattern.ends_with('/') { format!("{pattern}*") } else { pattern.to_owned() };
        let pattern = match pattern.split_once('/') {
            Some((host, rest)) if looks_like_host(host) && upstream::canonical_host(host) == self.upstream_host => rest,
            _ => &pattern,
        };
        let start = pattern.split_once('*').map(|(start, _)| start);
        let folder = match &self.upstream_prefix {
            Some(prefix) => format!("{prefix}/"),
            None if upstream::is_docker_hub(&self.upstream_host) && !pattern.contains('/') && start != Some("") => {
                // `redis*` means the official image as well as the organisations that begin so.
                return start.map(|_| pattern.to_owned()).into_iter().chain([format!("library/{pattern}")]).collect();
            }
            None => String::new(),
        };
        let can_match = pattern.starts_with(&folder) || start.is_some_and(|start| folder.starts_with(start));
        vec![if can_match { pattern.to_owned() } else { folder + pattern }]
    }
}

/// Flotilla's own options for a cache rule, which do not exist in AWS's API. They are stored next to the rule, and
/// deleted with it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheRuleOptions {
    /// Whether clients can use this rule as a registry mirror of its upstream host. They do so by naming that host in
    /// `?ns=`, or by connecting to the dedicated mirror port.
    pub mirror: bool,
    /// Whether anonymous callers may use the rule even though it has a credential.
    pub anonymous_allowed: bool,
    /// Patterns of the upstream names that may be pulled. An empty list allows all. The patterns must match the full
    /// name, so Docker Hub's `nginx` is `library/nginx`.
    pub allow: Vec<Glob>,
    /// Patterns of the denied upstream names. They take precedence over `allow`.
    pub deny: Vec<Glob>,
}

impl CacheRuleOptions {
    /// Returns whether the filters allow the upstream name `name`. Checked before any request is sent upstream.
    pub fn admits(&self, name: &Name) -> bool {
        let matches = |globs: &[Glob]| globs.iter().any(|glob| glob.matches(name.as_str()));
        (self.allow.is_empty() || matches(&self.allow)) && !matches(&self.deny)
    }
}

static DEFAULT_OPTIONS: CacheRuleOptions =
    CacheRuleOptions { mirror: false, anonymous_allowed: false, allow: Vec::new(), deny: Vec::new() };

/// The source of a repository's content: a cache rule, and the repository's name at that rule's upstream.
///
/// It deliberately holds no address, because nodes send it to each other in fetch requests. The receiver looks up the
/// address in the rule. So one node cannot make another connect to an arbitrary host.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Origin {
    pub rule: Prefix,
    pub name: Name,
}

/// The one repository that a client's name maps to, and the source of its content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    pub repository: Name,
    /// Where to fetch missing content. `None` if no rule covers the repository, or if the rule's filters exclude the
    /// name. In that case only stored content can be served.
    pub origin: Option<Origin>,
    /// Set if a cache rule covers the repository, but the rule's filters exclude the name. The value is the rule's
    /// prefix.
    pub filtered_by: Option<Prefix>,
    /// Set if a rule could fetch the content, but the caller may not import it.
    pub import_denied: Option<ImportDenied>,
    /// Another repository name for the same upstream repository, such as `hub/library/nginx` for `hub/nginx`
    /// ([`CacheRules::alias_of`]). Set only if the caller may read that one too.
    pub alias: Option<Name>,
}

/// Records that a cache rule could fetch an image, but the caller lacks the permission to trigger that import.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImportDenied {
    pub rule: Prefix,
    /// The permission that the caller lacks.
    pub action: Action,
}

impl Target {
    /// Restricts the target to stored content, because the caller lacks the permission `action` to import from the
    /// upstream.
    #[must_use]
    pub fn without_import(self, action: Action) -> Self {
        let import_denied = self.origin.map(|origin| ImportDenied { rule: origin.rule, action }).or(self.import_denied);
        Self { origin: None, import_denied, ..self }
    }
}

/// All cache rules, by prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CacheRules {
    pub(crate) rules: BTreeMap<Prefix, CacheRule>,
    options: BTreeMap<Prefix, CacheRuleOptions>,
    pub(crate) mirrors: Mirrors,
    former: Arc<FormerSuppliers>,
}

impl FromIterator<CacheRule> for CacheRules {
    fn from_iter<I: IntoIterator<Item = CacheRule>>(rules: I) -> Self {
        let rules = rules.into_iter().map(|rule| (rule.prefix.clone(), rule)).collect();
        Self { rules, ..Self::default() }
    }
}

impl CacheRules {
    pub fn get(&self, prefix: &Prefix) -> Option<&CacheRule> {
        self.rules.get(prefix)
    }

    /// Attaches the rules' options, and rebuilds the index of the rules that act as registry mirrors.
    #[must_use]
    pub fn with_options(self, options: impl IntoIterator<Item = (Prefix, CacheRuleOptions)>) -> Self {
        let options: BTreeMap<_, _> = options.into_iter().collect();
        let is_mirror = |rule: &&CacheRule| options.get(&rule.prefix).is_some_and(|options| options.mirror);
        let mirrors = self.rules.values().filter(is_mirror).collect();
        Self { options, mirrors, ..self }
    }

    /// Notes a repository's supplier, so that the repository keeps its names under rules that map it differently.
    /// Copies the rules only if that changes them.
    pub fn note_supplier(rules: &mut Arc<Self>, repository: &Name, supplier: Option<Supplier>) {
        let present = rules.rule_of(repository).and_then(|rule| Supplier::of(rule, repository));
        let former = supplier.filter(|it| Some(it) != present.as_ref());
        if rules.former.of(repository) != former.as_ref() {
            Arc::make_mut(&mut Arc::make_mut(rules).former).set(repository, former);
        }
    }

    /// Returns a rule's options, or the defaults if none were set.
    pub fn options(&self, prefix: &Prefix) -> &CacheRuleOptions {
        self.options.get(prefix).unwrap_or(&DEFAULT_OPTIONS)
    }

    pub fn iter(&self) -> impl Iterator<Item = &CacheRule> {
        self.rules.values()
    }

    /// Returns the rule that [`CacheRules::resolve`] uses for a repository.
    pub fn rule_of(&self, repository: &Name) -> Option<&CacheRule> {
        self.covering(repository).map(|(rule, _)| rule)
    }

    /// Maps a repository to its upstream. It uses the rule with the longest matching prefix, or the catch-all `ROOT`
    /// rule if no prefix matches.
    ///
    /// For Docker Hub, a name such as `nginx` becomes `library/nginx` at the upstream. The local repository keeps the
    /// requested name.
    pub fn resolve(&self, repository: &Name) -> Target {
        let (origin, filtered_by) = match self.origin_of(repository) {
            Some(origin) if !self.options(&origin.rule).admits(&origin.name) => (None, Some(origin.rule)),
            origin => (origin, None),
        };
        Target { repository: repository.clone(), origin, filtered_by, import_denied: None, alias: None }
    }

    /// Returns the other spelling of a Docker Hub repository: `hub/library/nginx` for `hub/nginx`, and the reverse.
    ///
    /// Both names must belong to the same cache rule, and that rule's filters must allow the repository. Otherwise
    /// returns `None`.
    pub fn alias_of(&self, repository: &Name) -> Option<Name> {
        self.present_spelling(repository).filter(|_| self.resolve(repository).origin.is_some())
    }

    /// Returns the repository's name, followed by its other spelling if it has one, whatever the rule's filters allow.
    pub fn spellings(&self, repository: &Name) -> Vec<Name> {
        [repository.clone()].into_iter().chain(self.other_spelling(repository)).collect()
    }

    /// Returns the names of a cached repository at its upstream and at the one that has filled it, each with a host that
    /// `is_wanted`.
    pub fn upstream_names(&self, repository: &Name, is_wanted: impl Fn(&str) -> bool) -> Vec<Name> {
        let names_at = |host: &str, name: &dyn Fn() -> Option<Name>| -> Vec<Name> {
            let aliases =
                ["docker.io", "index.docker.io"].into_iter().filter(|it| upstream::canonical_host(it) == host);
            let hosts = Vec::from_iter(aliases.chain([host]).filter(|host| is_wanted(host)));
            let Some(name) = hosts.first().and_then(|_| name()) else { return Vec::new() };
            let short =
                name.as_str().strip_prefix("library/").filter(|it| upstream::full_name(host, it) == name.as_str());
            let names = short.into_iter().chain([name.as_str()]);
            names.flat_map(|name| hosts.iter().filter_map(move |host| format!("{host}/{name}").parse().ok())).collect()
        };
        let present =
            self.rule_of(repository).map(|rule| names_at(&rule.upstream_host, &|| rule.upstream_name(repository)));
        let mut names = present.unwrap_or_default();
        if let Some(former) = self.former.of(repository) {
            names.extend(names_at(&former.host, &|| Some(former.name.clone())));
        }
        names
    }

    /// Returns a repository's names that a search below `prefix` may mean: its spellings here, and its names at its
    /// upstream if the prefix begins with that host.
    pub fn names_for_search(&self, repository: &Name, prefix: &str) -> Vec<Name> {
        let mut names = self.spellings(repository);
        if let Some(first) = prefix.split('/').next().filter(|first| looks_like_host(first)) {
            names.extend(self.upstream_names(repository, |host| host == first));
        }
        names
    }

    /// Returns the repositories that cache `name`, if it begins with the host of an upstream.
    pub fn caches_of(&self, name: &Name) -> Vec<Name> {
        let Some((host, rest)) = name.as_str().split_once('/') else { return Vec::new() };
        let host = upstream::canonical_host(host);
        let full = upstream::full_name(host, rest);
        let cache = |rule: &CacheRule| {
            let start = rule.upstream_prefix.as_ref().map(|prefix| format!("{prefix}/")).unwrap_or_default();
            format!("{}{}", rule.prefix.beginning(), full.strip_prefix(&start)?).parse::<Name>().ok()
        };
        let caches = self.rules.values().filter(|rule| rule.upstream_host == host).filter_map(cache);
        let mut caches = Vec::from_iter(caches);
        caches.extend(Vec::from_iter(self.former.caches_of(host, &full).filter(|it| !caches.contains(it))));
        caches
            .into_iter()
            .filter(|it| self.upstream_names(it, |_| true).contains(name))
            .flat_map(|it| self.spellings(&it))
            .collect()
    }

    /// Like [`CacheRules::alias_of`], whatever the rule's filters allow, and even if the rule has gone.
    pub fn other_spelling(&self, repository: &Name) -> Option<Name> {
        self.present_spelling(repository).or_else(|| self.former.other_spelling(repository))
    }

    fn present_spelling(&self, repository: &Name) -> Option<Name> {
        let (rule, rest) = self.covering(repository)?;
        let short = rest.strip_prefix("library/").unwrap_or(rest);
        if !upstream::is_docker_hub(&rule.upstream_host) || short.contains('/') {
            return None;
        }
        let prefix = repository.as_str().strip_suffix(rest)?;
        let alias = if short == rest { format!("{prefix}library/{short}") } else { format!("{prefix}{short}") };
        let origin = self.origin_of(repository)?;
        alias.parse().ok().filter(|alias| self.origin_of(alias) == Some(origin))
    }

    /// Returns where a repository's content comes from: the cache rule that covers it, and its name at that rule's
    /// upstream. The rule's filters are ignored.
    pub fn origin_of(&self, repository: &Name) -> Option<Origin> {
        let rule = self.rule_of(repository)?;
        Some(Origin { rule: rule.prefix.clone(), name: rule.upstream_name(repository)? })
    }

    fn covering<'a>(&self, repository: &'a Name) -> Option<(&CacheRule, &'a str)> {
        // Look up each parent path, longest first, instead of scanning the rules: names are short, but there may be
        // 10,000 rules.
        let text = repository.as_str();
        for parent in repository.parents() {
            let rest = &text[parent.as_str().len() + 1..];
            if let Some(rule) = self.rules.get(&Prefix::Below(parent)) {
                return Some((rule, rest));
            }
        }
        self.rules.get(&Prefix::Root).map(|rule| (rule, text))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn rule(prefix: &str, host: &str, upstream_prefix: Option<&str>) -> CacheRule {
        CacheRule {
            prefix: prefix.parse().unwrap(),
            upstream_url: host.into(),
            upstream_host: host.into(),
            upstream_prefix: upstream_prefix.map(|p| p.parse().unwrap()),
            upstream_prefix_sent: None,
            upstream_registry: None,
            credential_arn: None,
            custom_role_arn: None,
            created_at: Timestamp(0),
            updated_at: Timestamp(0),
            version: 1,
            revalidate_after: None,
            is_default: false,
        }
    }

    #[test]
    fn names_map_to_their_upstream() {
        let rules: CacheRules = [
            rule("docker-hub", "registry-1.docker.io", None),
            rule("docker-hub/team", "quay.io", None),
            rule("team-a", "ghcr.io", Some("team-a")),
            rule("ROOT", "mcr.microsoft.com", None),
        ]
        .into_iter()
        .collect();
        for (name, prefix, upstream_name) in [
            ("docker-hub/library/nginx", "docker-hub", "library/nginx"),
            ("docker-hub/nginx", "docker-hub", "library/nginx"),
            ("docker-hub/team/x", "docker-hub/team", "x"),
            ("docker-hub/teams/x", "docker-hub", "teams/x"),
            ("team-a/myapp/i", "team-a", "team-a/myapp/i"),
            ("dotnet/sdk", "ROOT", "dotnet/sdk"),
            ("docker-hub", "ROOT", "docker-hub"),
        ] {
            let target = rules.resolve(&name.parse().unwrap());
            let origin = target.origin.unwrap();
            assert_eq!((origin.rule.as_str(), origin.name.as_str()), (prefix, upstream_name), "{name}");
            assert_eq!(target.repository.as_str(), name);
        }
    }

    #[test]
    fn a_name_that_its_rule_does_not_admit_has_no_origin() {
        let glob = |text: &str| Glob(text.to_owned());
        let options = CacheRuleOptions {
            allow: vec![glob("library/*"), glob("team/*")],
            deny: vec![glob("team/secret*")],
            ..CacheRuleOptions::default()
        };
        let rules: CacheRules = [rule("dh", "registry-1.docker.io", None), rule("dh/x", "quay.io", None)]
            .into_iter()
            .collect::<CacheRules>()
            .with_options([("dh".parse().unwrap(), options)]);
        for (name, admitted) in [
            ("dh/nginx", true),
            ("dh/library/nginx", true),
            ("dh/team/app", true),
            ("dh/team/secret-app", false),
            ("dh/other/app", false),
            ("dh/x/other/app", true),
        ] {
            let target = rules.resolve(&name.parse().unwrap());
            assert_eq!(target.origin.is_some(), admitted, "{name}");
            assert_eq!(target.filtered_by.as_ref().map(Prefix::as_str), (!admitted).then_some("dh"), "{name}");
        }
    }

    #[test]
    fn only_two_names_for_one_repository_of_docker_hub_are_aliases() {
        let rules: CacheRules = [
            rule("hub", "registry-1.docker.io", None),
            rule("ROOT", "registry-1.docker.io", None),
            rule("team", "registry-1.docker.io", Some("team")),
            rule("split", "registry-1.docker.io", None),
            rule("split/library", "quay.io", None),
            rule("quay", "quay.io", None),
        ]
        .into_iter()
        .collect();
        let alias = |name: &str| rules.alias_of(&name.parse().unwrap()).map(|alias| alias.to_string());
        for (short, long) in [("hub/nginx", "hub/library/nginx"), ("nginx", "library/nginx")] {
            assert_eq!((alias(short).as_deref(), alias(long).as_deref()), (Some(long), Some(short)));
        }
        for name in ["hub/org/app", "hub/library/a/b", "team/app", "split/nginx", "split/library/nginx", "quay/app"] {
            assert_eq!(alias(name), None, "{name}");
        }
    }

    #[test]
    fn patterns_in_other_spellings_become_those_of_full_names() {
        let (hub, team) = (rule("hub", "registry-1.docker.io", None), rule("team", "quay.io", Some("org/team")));
        for (rule, given, expected) in [
            (&hub, "redis", "library/redis"),
            (&hub, "redis*", "redis* library/redis*"),
            (&hub, "docker.io/redis library/redis", "library/redis"),
            (&hub, "index.docker.io/org/ docker.io/", "org/* *"),
            (&hub, "*-dev hub/* quay.io/a", "*-dev hub/* quay.io/a"),
            (&team, "app quay.io/org/team/db org", "org/team/app org/team/db org/team/org"),
            (&team, "org/* */app org/team/a* a*", "org/* */app org/team/a*"),
            (&rule("quay", "quay.io", None), "quay* app", "quay* app"),
            (&rule("own", "registry", None), "registry/*", "registry/*"),
            (&rule("own", "registry:5000", None), "registry:5000/team/*", "team/*"),
            (&rule("own", "localhost", None), "localhost/team/*", "team/*"),
        ] {
            let globs = |text: &str| Vec::from_iter(text.split(' ').map(|it| Glob(it.to_owned())));
            assert_eq!(rule.full_patterns(&globs(given)), globs(expected));
            assert_eq!(rule.full_patterns(&globs(expected)), globs(expected), "storing them again changes nothing");
        }
    }

    #[test]
    fn a_name_that_no_rule_covers_has_no_origin() {
        let rules: CacheRules = [rule("quay", "quay.io", None)].into_iter().collect();
        for name in ["own/app", "quay", "quayx/y"] {
            assert_eq!(rules.resolve(&name.parse().unwrap()).origin, None, "{name}");
        }
    }
}

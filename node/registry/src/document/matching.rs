//! Finds the registry-wide settings, such as replication or scanning rules, that apply to a given repository or
//! principal. As in ECR, each kind of setting has its own way of matching names.

use std::collections::BTreeSet;

use flotilla_oci::Name;

use super::{Destination, Documents, PullTimeExclusion, Replication, ScanFrequency, ScanType, Scanning, Signing};
use crate::{Glob, access::PrincipalArn};

impl Replication {
    /// Returns the destinations to which the repository's images are replicated.
    pub fn destinations_of(&self, repository: &Name) -> BTreeSet<&Destination> {
        self.rules.iter().filter(|rule| rule.covers(repository)).flat_map(|rule| &rule.destinations).collect()
    }

    /// Returns whether an image can be restored for a while after it is deleted from the repository.
    ///
    /// That is true for replicated repositories, unless one of their replication rules is set to replicate deletions.
    /// A rule that names only `remotes` asks for deletions there, so it does not make them final here.
    pub fn keeps_deleted(&self, repository: &Name, remotes: &[Destination]) -> bool {
        let are_remotes = |named: &[Destination]| !named.is_empty() && named.iter().all(|to| remotes.contains(to));
        let mut rules = self.rules.iter().filter(|rule| rule.covers(repository)).peekable();
        rules.peek().is_some() && rules.all(|rule| !rule.replicates_deletions() || are_remotes(&rule.destinations))
    }
}

impl Scanning {
    /// Returns when the repository's images should be scanned, and which filters of the scan rules matched its name.
    ///
    /// `scan_on_push` is the repository's own setting. It is used only if no rule matches and the scan type is `Basic`.
    pub fn frequency_for<'a>(&'a self, repository: &Name, scan_on_push: bool) -> (ScanFrequency, Vec<&'a str>) {
        let matches = |filter: &&String| match filter.contains('*') {
            true => Glob((*filter).clone()).matches(repository.as_str()),
            false => repository.as_str().contains(filter.as_str()),
        };
        let by_rules = [ScanFrequency::Continuous, ScanFrequency::OnPush].into_iter().find_map(|frequency| {
            let rules = self.rules.iter().filter(|rule| rule.frequency == frequency);
            let filters: Vec<&str> =
                rules.flat_map(|rule| rule.filters.iter().filter(matches)).map(String::as_str).collect();
            (!filters.is_empty()).then_some((frequency, filters))
        });
        by_rules.unwrap_or_else(|| match (self.scan_type, scan_on_push) {
            (ScanType::Basic, true) => (ScanFrequency::OnPush, Vec::new()),
            _ => (ScanFrequency::Manual, Vec::new()),
        })
    }
}

impl Signing {
    /// Returns the signing profiles that should sign the repository's images.
    pub fn profiles_of(&self, repository: &Name) -> BTreeSet<&str> {
        let matches = |filter: &Glob| filter.matches(repository.as_str());
        let rules = self.rules.iter().filter(|rule| rule.filters.is_empty() || rule.filters.iter().any(matches));
        rules.map(|rule| rule.profile_arn.as_str()).collect()
    }
}

impl PullTimeExclusion {
    /// Returns whether the exclusion applies to `principal`. An exclusion for a role also applies to all sessions of
    /// that role.
    ///
    /// For example, `role/team/ci` covers `assumed-role/ci/build-1`. A session's ARN omits the role's path (`team/`),
    /// so only the account and the role's name are compared.
    pub fn covers(&self, principal: &PrincipalArn) -> bool {
        if self.principal == *principal {
            return true;
        }
        let session = principal.0.split_once(":sts::").and_then(|(_, rest)| rest.split_once(":assumed-role/"));
        let role = self.principal.0.split_once(":iam::").and_then(|(_, rest)| rest.split_once(":role/"));
        let (Some((account, session)), Some((of_account, role))) = (session, role) else { return false };
        account == of_account && session.split('/').next() == role.rsplit('/').next()
    }
}

impl Documents {
    /// Returns whether this principal's pulls are excluded from updating an image's last pull time.
    pub fn ignores_pulls_of(&self, principal: &PrincipalArn) -> bool {
        self.all::<PullTimeExclusion>().any(|(_, exclusion)| exclusion.covers(principal))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::document::{ReplicationRule, ScanRule, SigningRule};

    fn name(text: &str) -> Name {
        text.parse().unwrap()
    }

    #[test]
    fn replication_rules_match_by_name_prefix() {
        let to = |region: &str| Destination { region: region.into(), account_id: "0".into() };
        let rule = |region: &str, prefixes: &[&str]| ReplicationRule {
            destinations: vec![to(region)],
            prefixes: prefixes.iter().map(|prefix| (*prefix).into()).collect(),
            delete_replication: None,
        };
        let replication =
            Replication { rules: vec![rule("a", &["prod", "x"]), rule("b", &[]), rule("a", &["prod-a/"])] };
        let regions = |text: &str| {
            let destinations = replication.destinations_of(&name(text));
            destinations.into_iter().map(|to| to.region.clone()).collect::<Vec<_>>()
        };
        assert_eq!(regions("production"), ["a", "b"]);
        assert_eq!(regions("prod-a/x"), ["a", "b"]);
        assert_eq!(regions("dev/prod"), ["b"]);
    }

    #[test]
    fn a_deleted_image_is_not_kept_if_any_matching_rule_replicates_deletions() {
        let rule = |prefix: &str, delete_replication| ReplicationRule {
            destinations: Vec::new(),
            prefixes: vec![prefix.into()],
            delete_replication,
        };
        let rules = vec![rule("a/", None), rule("a/b", Some(false)), rule("a/b/c", Some(true))];
        let replication = Replication { rules };
        for (text, keeps) in [("a/x", true), ("a/b", true), ("a/b/c", false), ("b/a", false)] {
            assert_eq!(replication.keeps_deleted(&name(text), &[]), keeps, "{text}");
        }
    }

    #[test]
    fn scan_filters_match_substrings_unless_they_have_a_wildcard() {
        use ScanFrequency::{Continuous, Manual, OnPush};
        let rule = |frequency, filters: &[&str]| ScanRule {
            frequency,
            filters: filters.iter().map(|filter| (*filter).into()).collect(),
        };
        let rules = vec![rule(OnPush, &["prod", "dev*"]), rule(Continuous, &["prod*repo"])];
        let enhanced = Scanning { scan_type: ScanType::Enhanced, rules };
        for (text, frequency, filters) in [
            ("prod-repo", Continuous, &["prod*repo"][..]),
            ("repo-prod-repo", OnPush, &["prod"]),
            ("dev/a", OnPush, &["dev*"]),
            ("a/dev", Manual, &[]),
        ] {
            assert_eq!(enhanced.frequency_for(&name(text), true), (frequency, filters.to_vec()), "{text}");
        }
        let basic = Scanning { scan_type: ScanType::Basic, ..enhanced };
        assert_eq!(
            (basic.frequency_for(&name("a/dev"), true).0, basic.frequency_for(&name("a/dev"), false).0),
            (OnPush, Manual)
        );
    }

    #[test]
    fn each_matching_signing_profile_is_listed_once() {
        let rule = |profile: &str, filters: &[&str]| SigningRule {
            profile_arn: profile.into(),
            filters: filters.iter().map(|filter| Glob((*filter).into())).collect(),
        };
        let signing = Signing { rules: vec![rule("p", &["a/*"]), rule("q", &[]), rule("p", &["a/b"])] };
        assert_eq!(signing.profiles_of(&name("a/b")), ["p", "q"].into());
        assert_eq!(signing.profiles_of(&name("b/a")), ["q"].into());
    }

    #[test]
    fn an_excluded_role_is_excluded_in_each_of_its_sessions() {
        let of = |arn: &str| PullTimeExclusion { principal: PrincipalArn(arn.into()) };
        let session = PrincipalArn("arn:aws:sts::012345678901:assumed-role/scanner/i-1".into());
        assert!(of("arn:aws:iam::012345678901:role/tools/scanner").covers(&session));
        for other in [
            "arn:aws:iam::012345678901:role/scanner/other",
            "arn:aws:iam::999999999999:role/scanner",
            "arn:aws:iam::012345678901:user/scanner",
        ] {
            assert!(!of(other).covers(&session), "{other}");
        }
        let user = PrincipalArn::user("012345678901", "scanner");
        assert!(of(&user.0).covers(&user) && !of(&user.0).covers(&PrincipalArn::anonymous()));
    }
}

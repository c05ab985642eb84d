//! The Flotilla-specific options of a cache rule, which the AWS API has no members for.

use clap::Args;
use flotilla_aws::{
    ecr::{DescribePullThroughCacheRulesOutput, PullThroughCacheRule},
    flotilla::{CacheRuleOptions, DescribeCacheRuleOptions, DescribeCacheRuleOptionsInput, OptionsToSet},
};
use flotilla_base::{ByteLen, Timestamp};
use serde::Serialize;

use super::secret_name;
use crate::{
    error::CliError,
    output::{age, facts, yes_no},
    session::{Session, WARNING, paged},
};

#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "Options of the rule")]
pub struct RuleOptions {
    /// Act as a mirror of the upstream: clients can pull its images by their original names, without the rule's prefix
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub mirror: Option<bool>,
    /// Allow anonymous pulls although the rule has a credential
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub anonymous: Option<bool>,
    /// Fetch only images whose upstream name matches this pattern; `*` matches any text. May be repeated
    #[arg(long, value_name = "GLOB", value_delimiter = ',')]
    pub allow: Vec<String>,
    /// Remove the restriction of --allow
    #[arg(long, conflicts_with = "allow")]
    pub no_allow: bool,
    /// Never fetch images whose names at the upstream match, even if they are allowed. May be repeated
    #[arg(long, value_name = "GLOB", value_delimiter = ',')]
    pub deny: Vec<String>,
    /// Deny nothing
    #[arg(long, conflicts_with = "deny")]
    pub no_deny: bool,
    /// Allow pushes to the repositories of this rule; pushed tags are not checked against the upstream
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub allow_push: Option<bool>,
    /// Serve only stored images, and do not contact the upstream
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub offline: Option<bool>,
    /// What to do with a stored tag that no longer exists upstream
    #[arg(long, value_name = "WHAT", value_parser = ["serve", "hide"])]
    pub on_upstream_missing: Option<String>,
    /// When an image is pulled, fetch these of its platforms completely in the background: the ones that clients have
    /// pulled (the default), all, or none
    #[arg(long, value_name = "PLATFORMS", value_parser = ["pulled", "all", "none"])]
    pub prefetch: Option<String>,
}

paged!(DescribeCacheRuleOptions, cache_rule_options);

impl RuleOptions {
    /// Warns of the patterns that may match less than their author meant.
    pub(super) fn warnings(&self, prefix: &str) -> Vec<String> {
        let bare =
            self.deny.iter().find(|name| !name.contains(['/', '*']) && !self.deny.contains(&format!("{name}/*")));
        let bare = bare.map(|name| format!("{WARNING}'{name}' denies one image; '{name}/*' denies an organisation's"));
        self.prefix_warning(prefix).into_iter().chain(bare).collect()
    }

    /// Warns of a pattern that looks like a name in the cache. An upstream may also have a folder named like the rule.
    fn prefix_warning(&self, prefix: &str) -> Option<String> {
        let folder = format!("{}/", prefix.trim_end_matches('/'));
        let pattern = self.allow.iter().chain(&self.deny).find(|pattern| pattern.starts_with(&folder))?;
        Some(format!("{WARNING}'{pattern}' must match names at the upstream; omit '{folder}' unless those begin so"))
    }

    /// Converts the flags to the API's options. Returns `None` if no option is set.
    pub(super) fn to_set(&self, revalidate_after: Option<u64>) -> Option<OptionsToSet> {
        let globs = |given: &[String], none: bool| (none || !given.is_empty()).then(|| given.to_vec());
        let options = OptionsToSet {
            revalidate_after_seconds: revalidate_after,
            mirror: self.mirror,
            anonymous_allowed: self.anonymous,
            allow: globs(&self.allow, self.no_allow),
            deny: globs(&self.deny, self.no_deny),
            allow_push: self.allow_push,
            offline: self.offline,
            on_upstream_missing: self.on_upstream_missing.as_ref().map(|what| what.to_uppercase()),
            prefetch: self.prefetch.as_ref().map(|mode| mode.to_uppercase()),
            // This option is set by `flotilla cache update --budget`, not by these flags.
            max_bytes: None,
        };
        (options != OptionsToSet::default()).then_some(options)
    }
}

/// Fetches the options of the rule with `prefix`, or of all rules.
pub(crate) async fn describe(session: &Session, prefix: Option<String>) -> Result<Vec<CacheRuleOptions>, CliError> {
    let input = DescribeCacheRuleOptionsInput {
        ecr_repository_prefixes: prefix.map(|prefix| vec![prefix]),
        ..Default::default()
    };
    Ok(session.call_all::<DescribeCacheRuleOptions>(input).await?.cache_rule_options)
}

/// All cache rules and their options, which come from two API calls.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct RuleListing {
    #[serde(flatten)]
    pub(super) rules: DescribePullThroughCacheRulesOutput,
    #[serde(rename = "cacheRuleOptions")]
    pub(super) options: Vec<CacheRuleOptions>,
}

impl RuleListing {
    /// Summarizes the options of a rule for one table cell.
    pub(super) fn options_summary(&self, prefix: &str) -> String {
        let Some(options) = self.options.iter().find(|options| options.ecr_repository_prefix == prefix) else {
            return "-".to_owned();
        };
        let filtered = !options.allow.is_empty() || !options.deny.is_empty();
        let words = [
            (options.mirror, "mirror"),
            (options.anonymous_allowed, "anonymous"),
            (filtered, "filter"),
            (options.allow_push, "push"),
            (options.offline, "offline"),
        ];
        let words: Vec<&str> = words.into_iter().filter_map(|(set, word)| set.then_some(word)).collect();
        if words.is_empty() { "-".to_owned() } else { words.join(",") }
    }
}

/// One cache rule with its options, for `flotilla rule show`.
#[derive(Serialize)]
pub(super) struct RuleView {
    pub(super) rule: PullThroughCacheRule,
    pub(super) options: CacheRuleOptions,
}

impl RuleView {
    pub(super) fn text(&self, now: Timestamp) -> String {
        let rule = &self.rule;
        let upstream = facts([
            ("prefix", Some(rule.ecr_repository_prefix.clone())),
            ("upstream", Some(rule.upstream_registry_url.clone())),
            ("upstream prefix", rule.upstream_repository_prefix.clone()),
            ("credential", secret_name(rule.credential_arn.as_deref()).map(str::to_owned)),
            ("age", Some(age(rule.created_at, now))),
        ]);
        upstream + &text(&self.options)
    }
}

pub(super) fn text(options: &CacheRuleOptions) -> String {
    let globs = |globs: &[String], none: &str| if globs.is_empty() { none.to_owned() } else { globs.join(" ") };
    facts([
        ("mirror", Some(yes_no(options.mirror))),
        (
            "anonymous",
            Some(if options.anonymous_allowed { "also with a credential" } else { "not with a credential" }.into()),
        ),
        ("allow", Some(globs(&options.allow, "everything"))),
        ("deny", Some(globs(&options.deny, "nothing"))),
        ("pushes", options.allow_push.then(|| "allowed".to_owned())),
        ("offline", options.offline.then(|| "yes: only stored images are served, and nothing is fetched".to_owned())),
        ("gone upstream", (options.on_upstream_missing == "HIDE").then(|| "hidden here, too".to_owned())),
        ("prefetch", Some(options.prefetch.to_lowercase()).filter(|mode| !mode.is_empty())),
        ("revalidates", options.revalidate_after_seconds.map(|after| format!("after {after} s"))),
        ("budget", options.max_bytes.map(|bytes| format!("{} on each node", ByteLen(bytes)))),
    ])
}

#[cfg(test)]
mod tests {
    use crate::{
        fake_node::FakeNode,
        run::tests::{calls, execute_line},
    };

    const SET: &str =
        r#"{"ecrRepositoryPrefix": "quay", "mirror": true, "deny": ["a/*", "b"], "revalidateAfterSeconds": 60}"#;

    #[tokio::test]
    async fn only_the_given_options_are_sent() {
        let node = FakeNode::start(&[(200, SET), (200, SET), (200, SET)]).await;
        let report = execute_line(&node, &["rule", "set", "quay", "--mirror", "--deny", "a/*,b"]).await.unwrap();
        assert_eq!(
            report.text,
            "mirror       yes\nanonymous    not with a credential\nallow        everything\ndeny         a/* b\n\
             revalidates  after 60 s\n"
        );
        execute_line(&node, &["rule", "set", "quay", "--mirror=false", "--no-allow"]).await.unwrap();
        execute_line(&node, &["rule", "set", "quay", "--revalidate-after", "60"]).await.unwrap();
        let bodies: Vec<String> = calls(&node).into_iter().map(|(_, body)| body).collect();
        assert_eq!(
            bodies,
            [
                r#"{"ecrRepositoryPrefix":"quay","mirror":true,"deny":["a/*","b"]}"#,
                r#"{"ecrRepositoryPrefix":"quay","mirror":false,"allow":[]}"#,
                r#"{"ecrRepositoryPrefix":"quay","revalidateAfterSeconds":60}"#,
            ]
        );
        let error = execute_line(&node, &["rule", "set", "quay"]).await.unwrap_err();
        assert_eq!(error.code(), 2);
    }

    #[tokio::test]
    async fn a_rule_is_not_added_when_its_filters_are_wrong() {
        let node = FakeNode::start(&[]).await;
        let error = execute_line(&node, &["rule", "add", "quay", "--deny", "UPPER/*"]).await.unwrap_err();
        assert_eq!((error.code(), node.calls().len()), (2, 0), "{error}");
    }

    #[tokio::test]
    async fn a_rule_and_its_options_are_created_in_one_call() {
        let rule = r#"{"ecrRepositoryPrefix": "quay", "upstreamRegistryUrl": "quay.io", "createdAt": 1.5}"#;
        let node = FakeNode::start(&[(200, rule)]).await;
        execute_line(&node, &["rule", "add", "quay", "--mirror", "--anonymous", "--allow", "org/*"]).await.unwrap();
        let body = r#"{"ecrRepositoryPrefix":"quay","upstreamRegistryUrl":"quay.io","mirror":true,"anonymousAllowed":true,"allow":["org/*"]}"#;
        assert_eq!(calls(&node)[0], ("CreateCacheRule".to_owned(), body.to_owned()));
    }
}

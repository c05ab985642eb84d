//! Operations on the Flotilla-specific options of pull through cache rules, which AWS's API has no members for.

use crate::{
    Operation,
    ecr::{CreatePullThroughCacheRule, CreatePullThroughCacheRuleInput, CreatePullThroughCacheRuleOutput},
    operation::operation,
    shape::shapes,
    validate::{self, Checked},
};

/// The rule's options after the change.
pub type PutCacheRuleOptionsOutput = CacheRuleOptions;

operation!(
    /// Sets the Flotilla-specific options of a cache rule. Absent members are left unchanged.
    Flotilla::PutCacheRuleOptions(PutCacheRuleOptionsInput) -> PutCacheRuleOptionsOutput, check = check_options
);
operation!(
    /// Creates a cache rule like AWS's `CreatePullThroughCacheRule`, and sets its options in the same step.
    Flotilla::CreateCacheRule(CreateCacheRuleInput) -> CreatePullThroughCacheRuleOutput, check = check_create
);
operation!(
    /// Returns the Flotilla-specific options of cache rules.
    Flotilla::DescribeCacheRuleOptions(DescribeCacheRuleOptionsInput) -> DescribeCacheRuleOptionsOutput,
    check = check_describe_options
);

shapes! {
    PutCacheRuleOptionsInput {
        ecr_repository_prefix: String,
        #[serde(flatten)]
        options: OptionsToSet,
    }

    /// The options to set on a cache rule. An absent option keeps its current value, or its default for a new rule.
    OptionsToSet {
        + /// Age at which a tag is validated against the upstream again, in seconds; at least 1.
        revalidate_after_seconds: u64,
        + /// Whether clients can use the rule as a registry mirror of its upstream host. They do so by naming that host
        /// in `?ns=`, or by connecting to the dedicated mirror port.
        mirror: bool,
        + /// Whether anonymous callers may use the rule even though it has a credential.
        anonymous_allowed: bool,
        + /// Globs of the upstream names that may be fetched. A glob must match the entire name, and `*` matches any
        /// text. An empty list allows all names.
        allow: Vec<String>,
        + /// Globs of the upstream names that are never fetched. They take precedence over `allow`.
        deny: Vec<String>,
        + /// Whether images may be pushed to the rule's repositories. Pushed tags are not validated upstream.
        allow_push: bool,
        + /// Whether the rule serves only cached images and never contacts the upstream.
        offline: bool,
        + /// The policy for a cached tag that the upstream no longer has: `SERVE` or `HIDE`.
        on_upstream_missing: String,
        + /// Which platforms of a multi-platform image are fetched in advance: `PULLED` for those that clients use, or
        /// `ALL`. `NONE` turns off all prefetching.
        prefetch: String,
        + /// Maximum space that the rule's cached blobs may use on each node. Use `PutCacheBudget` to remove the limit.
        max_bytes: u64,
    }

    /// A cache rule's current options. The upstream host and prefix are included, because tools need them to configure
    /// a mirror.
    CacheRuleOptions {
        ecr_repository_prefix: String,
        /// The upstream's canonical host, such as `registry-1.docker.io` for Docker Hub.
        upstream_host: String,
        + /// The prefix that the rule puts before every repository name when it asks the upstream. It comes from the
        /// path of the upstream's URL, or from `upstreamRepositoryPrefix`.
        upstream_prefix: String,
        /// Whether clients can use the rule as a registry mirror of its upstream host.
        mirror: bool,
        /// Whether anonymous callers may use the rule even though it has a credential.
        anonymous_allowed: bool,
        /// Globs of the upstream names that may be fetched. An empty list allows all.
        allow: Vec<String>,
        /// Globs of the upstream names that are never fetched.
        deny: Vec<String>,
        /// Whether images may be pushed to the rule's repositories.
        allow_push: bool,
        /// Whether the rule serves only cached images and never contacts the upstream.
        offline: bool,
        /// The policy for a cached tag that the upstream no longer has: `SERVE` keeps serving it, and `HIDE` answers
        /// 404.
        on_upstream_missing: String,
        /// Which platforms of an image are fetched in advance: `PULLED` for those that clients use, or `ALL`. `NONE`
        /// turns off all prefetching.
        prefetch: String,
        + /// The age at which a tag is revalidated; absent if the node's default applies.
        revalidate_after_seconds: u64,
        + /// Maximum space that the rule's cached blobs may use on each node; absent if there is no limit.
        max_bytes: u64,
    }

    CreateCacheRuleInput {
        #[serde(flatten)]
        rule: CreatePullThroughCacheRuleInput,
        #[serde(flatten)]
        options: OptionsToSet,
    }

    DescribeCacheRuleOptionsInput {
        + /// The prefixes of the rules to describe. If absent, all rules are described.
        ecr_repository_prefixes: Vec<String>,
        + next_token: String,
        + max_results: i64,
    }

    DescribeCacheRuleOptionsOutput {
        cache_rule_options: Vec<CacheRuleOptions>,
        + next_token: String,
    }
}

/// Maximum number of globs in `allow` and in `deny`. Every pull through the rule may have to check all of them.
const MAX_GLOBS: usize = 100;
/// Maximum length of a glob, which equals that of a repository name.
const MAX_GLOB_LEN: usize = 256;

fn check_options(input: &PutCacheRuleOptionsInput) -> Checked {
    validate::required("ecrRepositoryPrefix", &input.ecr_repository_prefix)?;
    if input.options == OptionsToSet::default() {
        return Err(validate::InvalidParameter::new("ecrRepositoryPrefix", "must come with an option to set"));
    }
    check_set(&input.options)
}

fn check_create(input: &CreateCacheRuleInput) -> Checked {
    CreatePullThroughCacheRule::check(&input.rule)?;
    check_set(&input.options)
}

fn check_set(options: &OptionsToSet) -> Checked {
    match options.revalidate_after_seconds {
        // The limit is one year. Clients that never want revalidation should pull by digest.
        None | Some(1..=31_536_000) => {}
        _ => return Err(validate::InvalidParameter::new("revalidateAfterSeconds", "must be between 1 and 31536000")),
    }
    if options.max_bytes == Some(0) {
        return Err(validate::InvalidParameter::new("maxBytes", "must be greater than or equal to 1"));
    }
    if let Some(what) = &options.on_upstream_missing {
        validate::one_of("onUpstreamMissing", what, &["SERVE", "HIDE"])?;
    }
    if let Some(mode) = &options.prefetch {
        validate::one_of("prefetch", mode, &["PULLED", "ALL", "NONE"])?;
    }
    globs("allow", options.allow.as_deref())?;
    globs("deny", options.deny.as_deref())
}

fn globs(member: &str, globs: Option<&[String]>) -> Checked {
    let globs = globs.unwrap_or_default();
    // A node stores `redis*` together with `library/redis*`, and must accept the list that it has returned.
    let is_added =
        |glob: &&String| glob.strip_prefix("library/").is_some_and(|short| globs.iter().any(|it| it == short));
    let given = Vec::from_iter(globs.iter().filter(|glob| globs.len() > 2 * MAX_GLOBS || !is_added(glob)));
    validate::count(member, &given, 0, MAX_GLOBS)?;
    for (index, glob) in globs.iter().enumerate() {
        let member = format!("{member}.{}.member", index + 1);
        validate::length(&member, glob, 1, MAX_GLOB_LEN)?;
        // A glob with other characters can never match a name. That is a mistake, and a dangerous one in `deny`.
        if !glob.bytes().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || b"._-/*".contains(&c)) {
            return Err(validate::InvalidParameter::new(
                member,
                "must consist of characters of a repository name and *",
            ));
        }
    }
    Ok(())
}

fn check_describe_options(input: &DescribeCacheRuleOptionsInput) -> Checked {
    if let Some(prefixes) = &input.ecr_repository_prefixes {
        validate::count("ecrRepositoryPrefixes", prefixes, 1, 100)?;
    }
    validate::max_results(input.max_results, 1000)
}

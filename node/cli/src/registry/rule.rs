mod options;
#[cfg(test)]
mod tests;

use clap::Subcommand;
use flotilla_aws::{
    ecr::{
        CreatePullThroughCacheRule, CreatePullThroughCacheRuleInput, DeletePullThroughCacheRule,
        DeletePullThroughCacheRuleInput, DescribePullThroughCacheRules, DescribePullThroughCacheRulesInput,
        GetAccountSetting, GetAccountSettingInput, PutAccountSetting, PutAccountSettingInput, PutAccountSettingOutput,
        UpdatePullThroughCacheRule, UpdatePullThroughCacheRuleInput, ValidatePullThroughCacheRule,
        ValidatePullThroughCacheRuleInput, setting,
    },
    flotilla::{
        CheckImageReference, CheckImageReferenceInput, CheckImageReferenceOutput, CreateCacheRule,
        CreateCacheRuleInput, PutCacheRuleOptions, PutCacheRuleOptionsInput, RefreshImage, RefreshImageInput,
        RefreshImageOutput, RefreshOutcome,
    },
};
use flotilla_base::Timestamp;

pub use self::options::RuleOptions;
pub(crate) use self::options::describe;
use self::options::{RuleListing, RuleView};
use crate::{
    access::{policy, secret},
    error::CliError,
    names,
    output::{age, facts, plain, short_digest, table, yes_no},
    session::{Report, Session, WARNING, paged},
    time_arg,
};

/// Well-known rule prefixes and the upstream that each implies.
const WELL_KNOWN: &[(&str, &str)] = &[
    ("chainguard", "cgr.dev"),
    ("docker-hub", "registry-1.docker.io"),
    ("ecr-public", "public.ecr.aws"),
    ("gcr", "gcr.io"),
    ("ghcr", "ghcr.io"),
    ("gitlab", "registry.gitlab.com"),
    ("k8s", "registry.k8s.io"),
    ("lscr", "lscr.io"),
    ("mcr", "mcr.microsoft.com"),
    ("nvcr", "nvcr.io"),
    ("quay", "quay.io"),
    ("redhat", "registry.access.redhat.com"),
];

#[derive(Subcommand, Clone, Debug)]
pub enum RuleCommand {
    /// Add a cache rule, which fetches the repositories below a prefix from an upstream registry
    #[command(after_long_help = "Examples:\n  \
        flotilla rule create docker-hub                   # a well-known prefix needs no upstream\n  \
        flotilla rule create hub registry-1.docker.io\n  \
        flotilla rule create team quay.io --upstream-prefix our-team\n  \
        flotilla rule create quay --mirror --deny 'secret-org/*'\n  \
        flotilla rule create private ghcr.io --secret ghcr # after `flotilla secret create ghcr`\n  \
        flotilla rule create ROOT registry-1.docker.io    # every name no other rule covers\n\n\
        Well-known prefixes: chainguard, docker-hub, ecr-public, gcr, ghcr, gitlab, k8s, lscr, mcr, nvcr, quay, redhat.")]
    Create {
        /// Prefix of the repository names that the rule covers, or ROOT for all names that no other rule covers
        prefix: String,
        /// Host of the upstream registry; may be left out for a well-known prefix
        upstream: Option<String>,
        /// Replace the rule's prefix with this one to form the repository's name at the upstream
        #[arg(long, value_name = "PREFIX")]
        upstream_prefix: Option<String>,
        /// Credential for signing in to the upstream, stored with `flotilla secret create`
        #[arg(long, value_name = "NAME", conflicts_with = "credential_arn")]
        secret: Option<String>,
        /// Credential for signing in to the upstream, given by its ARN
        #[arg(long, value_name = "ARN")]
        credential_arn: Option<String>,
        #[command(flatten)]
        options: RuleOptions,
    },
    /// List the rules
    List,
    /// Show one rule with its options
    Show {
        /// Prefix of the rule, as `flotilla rule list` shows it
        prefix: String,
    },
    /// Show which rule, upstream name and template a pull of NAME would use
    #[command(after_long_help = "Examples:\n  \
        flotilla rule check docker-hub/library/nginx:latest\n  \
        flotilla rule check nginx --ns docker.io            # as a mirror's client asks for docker.io/nginx")]
    Check {
        /// Image name as a client pulls it; it may include a host, a tag or a digest
        name: String,
        /// Registry that the client wants when it uses the node as a mirror (the `ns` parameter that containerd sends)
        #[arg(long, value_name = "HOST")]
        ns: Option<String>,
    },
    /// Remove a rule; images that were cached through it are still served
    Delete {
        /// Prefix of the rule, as `flotilla rule list` shows it
        prefix: String,
    },
    /// Ask the upstream now whether stored tags have moved
    #[command(after_long_help = "Examples:\n  \
        flotilla rule refresh docker-hub/library/nginx:latest\n  \
        flotilla rule refresh docker-hub/library/nginx          # all stored tags")]
    Refresh {
        /// Repository, or repository and tag
        #[arg(value_name = "REPOSITORY[:TAG]")]
        reference: String,
    },
    /// Change how a rule works
    #[command(after_long_help = "Examples:\n  \
        flotilla rule update docker-hub --revalidate-after 1h\n  \
        flotilla rule update docker-hub --mirror=false\n  \
        flotilla rule update quay --allow 'our-org/*' --allow 'prometheus/*'\n  \
        flotilla rule update quay --no-allow                # allow everything again")]
    Update {
        /// Prefix of the rule, as `flotilla rule list` shows it
        prefix: String,
        #[command(flatten)]
        options: RuleOptions,
        /// Age at which a stored tag is checked upstream again, such as 1h
        #[arg(long, value_name = "TIME", value_parser = time_arg::in_seconds)]
        revalidate_after: Option<u64>,
        /// Credential for signing in to the upstream, stored with `flotilla secret create`
        #[arg(long, value_name = "NAME")]
        secret: Option<String>,
    },
    /// Take all rules offline or online; without an argument, show the current state
    #[command(
        after_long_help = "While rules are offline, only stored images are served, and no upstream is contacted for a \
            pull. For a single rule: \
        flotilla rule update PREFIX --offline"
    )]
    Offline {
        /// on: contact no upstream; off: back to normal
        #[arg(value_parser = ["on", "off"])]
        state: Option<String>,
    },
    /// The earlier spelling of `update --secret`
    #[command(hide = true)]
    SetSecret { prefix: String, secret: String },
    /// Contact a rule's upstream and sign in there
    Validate {
        /// Prefix of the rule, as `flotilla rule list` shows it
        prefix: String,
    },
}

paged!(DescribePullThroughCacheRules, pull_through_cache_rules);

pub(crate) async fn run(command: RuleCommand, session: &Session) -> Result<Report, CliError> {
    match command {
        RuleCommand::Create { prefix, upstream, upstream_prefix, secret, credential_arn, options } => {
            let credential_arn = arn_of(secret, session).await?.or(credential_arn);
            let is_unfiltered = credential_arn.is_some() && options.allow.is_empty();
            let input = CreatePullThroughCacheRuleInput {
                upstream_registry_url: upstream_of(&prefix, upstream.as_deref())?,
                ecr_repository_prefix: prefix,
                upstream_repository_prefix: upstream_prefix,
                credential_arn,
                ..Default::default()
            };
            let rule = match options.to_set(None) {
                // Create the rule together with its options. Otherwise it could briefly fetch images that its filters
                // exclude.
                Some(options) => {
                    session.call::<CreateCacheRule>(&CreateCacheRuleInput { rule: input, options }).await?
                }
                None => session.call::<CreatePullThroughCacheRule>(&input).await?,
            };
            let mut report = session.report(&rule, || {
                let prefix = plain(rule.ecr_repository_prefix.trim_end_matches('/'));
                let pull = if prefix == "ROOT" { "NAME".to_owned() } else { format!("{prefix}/NAME") };
                format!(
                    "added {prefix}, cached from {}\ntry: docker pull {}/{pull}\n",
                    plain(&rule.upstream_registry_url),
                    session.example_host(),
                )
            });
            if is_unfiltered {
                report.notes.push(unfiltered_warning(&rule.ecr_repository_prefix, &rule.upstream_registry_url));
            }
            report.notes.extend(options.warnings(&rule.ecr_repository_prefix));
            report.notes.extend(policy::first_pull_hint(session).await);
            Ok(report)
        }
        RuleCommand::List => {
            let input = DescribePullThroughCacheRulesInput::default();
            let rules = session.call_all::<DescribePullThroughCacheRules>(input).await?;
            let rules = RuleListing { rules, options: describe(session, None).await? };
            Ok(session.report(&rules, || list(&rules, session.now)))
        }
        RuleCommand::Show { prefix } => {
            let input = DescribePullThroughCacheRulesInput {
                ecr_repository_prefixes: Some(vec![prefix.clone()]),
                ..Default::default()
            };
            let rules = session.call::<DescribePullThroughCacheRules>(&input).await?;
            let view = RuleView {
                rule: rules.pull_through_cache_rules.into_iter().next().unwrap_or_default(),
                options: describe(session, Some(prefix)).await?.into_iter().next().unwrap_or_default(),
            };
            Ok(session.report(&view, || view.text(session.now)))
        }
        RuleCommand::Check { name, ns } => {
            // The rule depends only on the name, so a short digest need not match an image.
            let name = if ns.is_none() {
                match names::pulled(&name, session).await {
                    Err(CliError::Outcome(_)) => name,
                    pulled => pulled?,
                }
            } else {
                name
            };
            let found = session.call::<CheckImageReference>(&CheckImageReferenceInput { name, ns }).await?;
            Ok(session.report(&found, || explain(&found)))
        }
        RuleCommand::Delete { prefix } => {
            let input = DeletePullThroughCacheRuleInput { ecr_repository_prefix: prefix, registry_id: None };
            let rule = session.call::<DeletePullThroughCacheRule>(&input).await?;
            Ok(session.report(&rule, || {
                format!(
                    "removed {}; its cached images stay (see `flotilla repository list`)\n",
                    plain(&rule.ecr_repository_prefix)
                )
            }))
        }
        RuleCommand::Refresh { reference } => {
            if reference.contains('@') {
                return Err(CliError::Usage(
                    "a digest always names the same bytes: refresh a tag or a repository".into(),
                ));
            }
            let image = names::image(&reference, session).await?;
            let input = RefreshImageInput { repository_name: image.repository, image_tag: image.tag };
            let refreshed = session.call_patiently::<RefreshImage>(&input).await?;
            let mut report = session.report(&refreshed, || refreshes(&refreshed));
            let failed = |outcome| matches!(outcome, RefreshOutcome::UpstreamFailed);
            if refreshed.refreshed.iter().any(|image| failed(image.outcome)) {
                report.outcome = Err(CliError::Outcome("some tags could not be checked at the upstream".into()));
            }
            Ok(report)
        }
        RuleCommand::Update { prefix, options, revalidate_after, secret } => {
            let credential_arn = arn_of(secret, session).await?;
            let (mut report, notes) = (None, options.warnings(&prefix));
            // The options come first, so that a new credential is never used without its filters.
            if let Some(options) = options.to_set(revalidate_after) {
                let input = PutCacheRuleOptionsInput { ecr_repository_prefix: prefix.clone(), options };
                let set = session.call::<PutCacheRuleOptions>(&input).await?;
                report = Some(Report { notes, ..session.report(&set, || options::text(&set)) });
            }
            match (report, credential_arn) {
                (None, None) => Err(CliError::Usage("nothing to set: see `flotilla rule update --help`".into())),
                (None, Some(arn)) => set_credential(prefix, arn, session).await,
                (Some(report), None) => Ok(report),
                (Some(report), Some(arn)) => Ok(match set_credential(prefix, arn, session).await {
                    Ok(changed) => Report { notes: [report.notes, changed.notes].concat(), ..report },
                    Err(error) => Report { outcome: Err(error), ..report },
                }),
            }
        }
        RuleCommand::Offline { state } => {
            let name = setting::PULL_THROUGH_OFFLINE.to_owned();
            let value = match state.as_deref() {
                Some(state) => {
                    let value = if state == "on" { "ENABLED" } else { "DISABLED" }.to_owned();
                    session.call::<PutAccountSetting>(&PutAccountSettingInput { name, value }).await?.value
                }
                None => session.call::<GetAccountSetting>(&GetAccountSettingInput { name }).await?.value,
            };
            let text = match value.as_str() {
                "ENABLED" => "offline: only stored images are served, and no upstream is contacted\n",
                _ => "online: rules contact their upstreams, except rules that are set offline individually\n",
            };
            Ok(session.report(&PutAccountSettingOutput { name: setting::PULL_THROUGH_OFFLINE.into(), value }, || {
                text.to_owned()
            }))
        }
        RuleCommand::SetSecret { prefix, secret } => {
            set_credential(prefix, secret::arn(&secret, session).await?, session).await
        }
        RuleCommand::Validate { prefix } => {
            let input = ValidatePullThroughCacheRuleInput { ecr_repository_prefix: prefix, registry_id: None };
            let validation = session.call::<ValidatePullThroughCacheRule>(&input).await?;
            let name = plain(&validation.ecr_repository_prefix);
            let mut report = session.report(&validation, || {
                let upstream = plain(&validation.upstream_registry_url);
                if validation.is_valid { format!("{name} is valid: {upstream} answers\n") } else { String::new() }
            });
            if !validation.is_valid {
                let failure = plain(validation.failure.as_deref().unwrap_or("no reason given"));
                report.outcome = Err(CliError::Outcome(format!("{name} is not valid: {failure}")));
            }
            Ok(report)
        }
    }
}

async fn arn_of(secret: Option<String>, session: &Session) -> Result<Option<String>, CliError> {
    let Some(name) = secret else { return Ok(None) };
    secret::arn(&name, session).await.map(Some)
}

async fn set_credential(prefix: String, arn: String, session: &Session) -> Result<Report, CliError> {
    let input = UpdatePullThroughCacheRuleInput {
        ecr_repository_prefix: prefix.clone(),
        credential_arn: Some(arn),
        ..Default::default()
    };
    let rule = session.call::<UpdatePullThroughCacheRule>(&input).await?;
    let name = plain(&rule.ecr_repository_prefix);
    let mut report = session.report(&rule, || format!("changed the credential of {name}\n"));
    // The change is made, so a caller who may not read the options just misses the warning.
    if describe(session, Some(prefix)).await.unwrap_or_default().iter().any(|options| !options.anonymous_allowed) {
        report.notes.push(format!(
            "{WARNING}a credential closes {name} to anonymous pulls, including docker's through a mirror; if it reads \
             only public images, run `flotilla rule update {name} --anonymous`"
        ));
    }
    Ok(report)
}

fn unfiltered_warning(prefix: &str, upstream: &str) -> String {
    format!(
        "no filter: every repository of {upstream} that this account may read can be pulled by everybody who may pull \
         below {prefix}; --allow narrows it"
    )
}

/// Returns the upstream for a new cache rule. That is `given`, or else the host that a well-known `prefix` stands for.
///
/// A leading `https://` is removed, because HTTPS is the API's default, and so is such a URL's `/v2`. A leading
/// `http://` is kept, because it selects plain HTTP.
fn upstream_of(prefix: &str, given: Option<&str>) -> Result<String, CliError> {
    if let Some(given) = given {
        let given = given.trim_end_matches('/');
        let Some(rest) = given.strip_prefix("https://") else { return Ok(given.to_owned()) };
        return Ok(rest.strip_suffix("/v2").filter(|host| !host.contains('/')).unwrap_or(rest).to_owned());
    }
    let prefix = prefix.trim_end_matches('/');
    WELL_KNOWN.iter().find(|(known, _)| *known == prefix).map(|(_, host)| (*host).to_owned()).ok_or_else(|| {
        let known: Vec<&str> = WELL_KNOWN.iter().map(|(known, _)| *known).collect();
        CliError::Usage(format!(
            "'{prefix}' is not a well-known prefix ({}): name its upstream, as in `flotilla rule \
            create {prefix} quay.io`",
            known.join(", ")
        ))
    })
}

fn list(rules: &RuleListing, now: Timestamp) -> String {
    let header = ["PREFIX", "UPSTREAM", "UPSTREAM PREFIX", "CREDENTIAL", "OPTIONS", "AGE"];
    table(
        header,
        rules.rules.pull_through_cache_rules.iter().map(|rule| {
            [
                rule.ecr_repository_prefix.clone(),
                rule.upstream_registry_url.clone(),
                rule.upstream_repository_prefix.clone().unwrap_or_else(|| "-".into()),
                secret_name(rule.credential_arn.as_deref().or(rule.custom_role_arn.as_deref()))
                    .unwrap_or("-")
                    .to_owned(),
                rules.options_summary(&rule.ecr_repository_prefix),
                age(rule.created_at, now),
            ]
        }),
    )
}

/// Extracts the name of a secret or a role from its ARN, for display.
fn secret_name(arn: Option<&str>) -> Option<&str> {
    arn.and_then(|arn| arn.rsplit(':').next())
}

fn explain(found: &CheckImageReferenceOutput) -> String {
    let upstream = match (&found.upstream_host, &found.upstream_name) {
        (Some(host), Some(name)) => Some(format!("{host}/{name}")),
        _ => None,
    };
    let rule =
        found.ecr_repository_prefix.clone().unwrap_or_else(|| "none: the name is not fetched from anywhere".into());
    let mut text = facts([
        ("repository", Some(found.repository_name.clone())),
        ("exists", Some(yes_no(found.repository_exists))),
        ("rule", Some(rule)),
        ("upstream", upstream),
        (
            "filtered",
            found.filtered.then(|| "yes: it is never fetched, and only served if it is already stored".into()),
        ),
        ("template", found.template_prefix.clone()),
    ]);
    for note in &found.notes {
        text.push_str(&format!("note: {}\n", plain(note)));
    }
    text
}

fn refreshes(output: &RefreshImageOutput) -> String {
    let header = ["TAG", "OUTCOME", "DIGEST", "BEFORE", "MESSAGE"];
    table(
        header,
        output.refreshed.iter().map(|image| {
            let outcome = match image.outcome {
                RefreshOutcome::Unchanged => "unchanged",
                RefreshOutcome::Moved => "moved",
                RefreshOutcome::Frozen => "frozen",
                RefreshOutcome::MissingUpstream => "missing upstream",
                RefreshOutcome::UpstreamFailed => "upstream failed",
            };
            [
                image.image_tag.clone(),
                outcome.to_owned(),
                short_digest(&image.image_digest),
                image.previous_digest.as_deref().map_or_else(|| "-".into(), short_digest),
                image.message.clone().unwrap_or_default(),
            ]
        }),
    )
}

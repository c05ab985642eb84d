use std::collections::BTreeMap;

use flotilla_aws::{
    ecr::{
        CreatePullThroughCacheRule, CreatePullThroughCacheRuleInput, DeletePullThroughCacheRule,
        DeletePullThroughCacheRuleInput, DescribePullThroughCacheRules, DescribePullThroughCacheRulesInput,
        UpdatePullThroughCacheRule, UpdatePullThroughCacheRuleInput,
    },
    flotilla::{CreateCacheRule, CreateCacheRuleInput, OptionsToSet},
};

use super::{
    super::property::{Change, Default as Otherwise, Shape, property},
    *,
};
use crate::registry::rule::describe;

pub(in crate::apply) static KIND: ResourceKind = ResourceKind {
    name: "AWS::ECR::PullThroughCacheRule",
    properties: &[
        property("EcrRepositoryPrefix", Shape::Text, Change::Replaces),
        property("UpstreamRegistryUrl", Shape::Text, Change::Replaces),
        // The node infers this property if the template omits it.
        property("UpstreamRegistry", Shape::Text, Change::Replaces).or(Otherwise::Anything),
        property("UpstreamRepositoryPrefix", Shape::Text, Change::Replaces),
        property("CredentialArn", Shape::Text, Change::OnlySet),
        property("CustomRoleArn", Shape::Text, Change::OnlySet),
    ],
    identity: Identity::Named("EcrRepositoryPrefix"),
    attributes: &["Ref"],
    handler: &CacheRules,
};

struct CacheRules;

impl ResourceHandler for CacheRules {
    fn list<'a>(&'a self, session: &'a Session) -> Pending<'a, BTreeMap<String, LiveResource>> {
        Box::pin(async {
            let input = DescribePullThroughCacheRulesInput { max_results: Some(1000), ..Default::default() };
            let rules = session.call_all::<DescribePullThroughCacheRules>(input).await?.pull_through_cache_rules;
            let to_live = |rule| {
                let properties = properties(&rule);
                let id = text(&properties, "EcrRepositoryPrefix").unwrap_or_default();
                let id = id.trim_end_matches('/').to_owned();
                (id.clone(), LiveResource { properties, attributes: only_ref(&id) })
            };
            Ok(rules.into_iter().map(to_live).collect())
        })
    }

    fn check(&self, _: &str, wanted: &Properties) -> Checked {
        CreatePullThroughCacheRule::check(&input(wanted))
    }

    fn create<'a>(&'a self, session: &'a Session, id: &'a str, wanted: &'a Properties) -> Pending<'a, Attributes> {
        Box::pin(async move {
            session.call::<CreatePullThroughCacheRule>(&input(wanted)).await?;
            Ok(only_ref(id))
        })
    }

    fn update<'a>(&'a self, session: &'a Session, change: Update<'a>) -> Pending<'a, ()> {
        Box::pin(async move {
            let input = UpdatePullThroughCacheRuleInput {
                ecr_repository_prefix: change.id.to_owned(),
                registry_id: None,
                credential_arn: text(change.wanted, "CredentialArn"),
                custom_role_arn: text(change.wanted, "CustomRoleArn"),
            };
            session.call::<UpdatePullThroughCacheRule>(&input).await?;
            Ok(())
        })
    }

    /// Deletes and recreates the rule. Flotilla-specific options are carried over from the old rule, because templates
    /// cannot express them.
    ///
    /// The rule and its options are created in a single call. Otherwise the rule would briefly exist without its allow
    /// and deny filters. If the new rule is refused, the old one is put back, because it alone holds the options.
    fn replace<'a>(&'a self, session: &'a Session, id: &'a str, wanted: &'a Properties) -> Pending<'a, Attributes> {
        Box::pin(async move {
            let options = describe(session, Some(id.to_owned())).await?.into_iter().next().unwrap_or_default();
            let old = self.list(session).await?.remove(id);
            self.delete(session, id, false).await?;
            let (rule, old_folder) = (input(wanted), options.upstream_prefix);
            let options = OptionsToSet {
                revalidate_after_seconds: options.revalidate_after_seconds,
                mirror: Some(options.mirror),
                anonymous_allowed: Some(options.anonymous_allowed),
                allow: Some(options.allow),
                deny: Some(options.deny),
                allow_push: Some(options.allow_push),
                offline: Some(options.offline),
                on_upstream_missing: Some(options.on_upstream_missing).filter(|what| !what.is_empty()),
                prefetch: Some(options.prefetch).filter(|mode| !mode.is_empty()),
                max_bytes: options.max_bytes,
            };
            let mut new = CreateCacheRuleInput { rule, options: options.clone() };
            if let Some((from, to)) = old_folder.zip(upstream_folder(&new.rule)) {
                let patterns = new.options.allow.iter_mut().chain(&mut new.options.deny).flatten();
                patterns.for_each(|pattern| move_pattern(pattern, &from, &to));
            }
            let Err(refusal) = session.call::<CreateCacheRule>(&new).await else { return Ok(only_ref(id)) };
            if let Some(old) = old
                && let Err(error) = session
                    .call::<CreateCacheRule>(&CreateCacheRuleInput { rule: input(&old.properties), options })
                    .await
                && !error.is_already_exists()
            {
                let (refusal, error) = (refusal.chain(), error.chain());
                return Err(CliError::Outcome(format!("{refusal}; the old rule and its options are lost: {error}")));
            }
            Err(refusal)
        })
    }

    fn delete<'a>(&'a self, session: &'a Session, id: &'a str, _: bool) -> Pending<'a, ()> {
        Box::pin(async move {
            let input = DeletePullThroughCacheRuleInput { ecr_repository_prefix: id.to_owned(), registry_id: None };
            session.call::<DeletePullThroughCacheRule>(&input).await?;
            Ok(())
        })
    }
}

/// Returns the folder of the upstream that a rule serves, unless it serves the whole upstream.
fn upstream_folder(rule: &CreatePullThroughCacheRuleInput) -> Option<String> {
    let url = &rule.upstream_registry_url;
    let path = match url.split_once("://") {
        Some((_, rest)) => rest.split_once('/').filter(|(_, path)| path.trim_end_matches('/') != "v2"),
        None => url.split_once('/'),
    };
    let folder = rule.upstream_repository_prefix.as_deref().or(path.map(|(_, path)| path))?.trim_end_matches('/');
    (!["", "ROOT"].contains(&folder)).then(|| folder.to_owned())
}

/// Lets a filter that could match nothing in the upstream's folder `to` cover the same names of the cache as before.
fn move_pattern(pattern: &mut String, from: &str, to: &str) {
    let to = format!("{to}/");
    let can_match = pattern.starts_with(&to) || pattern.split_once('*').is_some_and(|(start, _)| to.starts_with(start));
    if let Some(rest) = pattern.strip_prefix(&format!("{from}/")).filter(|_| !can_match) {
        *pattern = to + rest;
    }
}

fn input(wanted: &Properties) -> CreatePullThroughCacheRuleInput {
    CreatePullThroughCacheRuleInput {
        ecr_repository_prefix: text(wanted, "EcrRepositoryPrefix").unwrap_or_default(),
        upstream_registry_url: text(wanted, "UpstreamRegistryUrl").unwrap_or_default(),
        registry_id: None,
        upstream_registry: text(wanted, "UpstreamRegistry"),
        credential_arn: text(wanted, "CredentialArn"),
        custom_role_arn: text(wanted, "CustomRoleArn"),
        upstream_repository_prefix: text(wanted, "UpstreamRepositoryPrefix"),
    }
}

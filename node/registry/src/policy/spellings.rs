//! A Docker Hub repository has two spellings, such as `hub/nginx` and `hub/library/nginx`. A Deny of reads covers both,
//! whereas an Allow covers the one that it names.

use flotilla_oci::Name;

use super::{
    Correction, Policy,
    keys::Key,
    pattern::matches_outline,
    statement::{Effect, Statement},
};
use crate::{cache_rule::CacheRules, upstream};

/// The actions that give the same images under both spellings.
pub const CONTENT_READS: [&str; 5] = [
    "ecr:BatchGetImage",
    "ecr:GetDownloadUrlForLayer",
    "ecr:BatchCheckLayerAvailability",
    "ecr:ListImages",
    "ecr:BatchImportUpstreamImage",
];

impl Policy {
    /// Returns a correction for each Deny that covered one spelling in release 0.3.0. `repository` is the repository
    /// whose policy this is.
    pub fn one_sided_denies(&self, repository: Option<&Name>, rules: &CacheRules, account_id: &str) -> Vec<Correction> {
        let is_one_sided = |statement: &&Statement| {
            statement.effect == Effect::Deny
                && CONTENT_READS.iter().any(|action| statement.actions.cover(action))
                && match repository {
                    Some(name) => rules.other_spelling(name).is_some(),
                    None => {
                        statement.names_one_spelling(rules, account_id) || statement.reads_tags_at_docker_hub(rules)
                    }
                }
        };
        let correction = |statement: &Statement| Correction {
            text: format!("statement '{}' denies reads under both spellings of a Docker Hub name", statement.name),
            needs_review: true,
        };
        self.statements.iter().filter(is_one_sided).map(correction).collect()
    }
}

impl Statement {
    fn reads_tags_at_docker_hub(&self, rules: &CacheRules) -> bool {
        self.conditions.iter().any(|condition| matches!(condition.key, Key::ResourceTag(_)))
            && rules.iter().any(|rule| upstream::is_docker_hub(&rule.upstream_host))
    }

    /// Tries names below each rule for Docker Hub: those that the resources end with, and an arbitrary one.
    fn names_one_spelling(&self, rules: &CacheRules, account_id: &str) -> bool {
        let is_positive = self.resources.as_ref().is_some_and(|resources| !resources.negated);
        let Some(outlines) = self.named_resources().filter(|_| is_positive) else { return false };
        let is_named = |name: &Name| {
            let arn = format!("arn:aws:ecr::{account_id}:repository/{name}");
            outlines.iter().any(|outline| matches_outline(outline, &arn))
        };
        let ends = outlines.iter().filter_map(|outline| outline.rsplit('/').next()).chain(["*"]);
        let samples = Vec::from_iter(ends.map(|end| end.replace('*', "x")));
        rules.iter().filter(|rule| upstream::is_docker_hub(&rule.upstream_host)).any(|rule| {
            let mut names = samples.iter().filter_map(|end| format!("{}{end}", rule.prefix.beginning()).parse().ok());
            names.any(|name| rules.other_spelling(&name).is_some_and(|other| is_named(&name) != is_named(&other)))
        })
    }
}

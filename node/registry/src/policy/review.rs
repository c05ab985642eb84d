//! Finds the parts of a policy that cannot do what their author wants.

use super::{
    Policy,
    condition::Condition,
    element::{NamedPrincipal, Principals},
    service_keys,
    statement::{Effect, Statement},
};

/// Actions that take no resource, but that a statement limits to some.
pub struct IdleActions<'a> {
    pub statement: &'a str,
    pub actions: Vec<&'a str>,
    /// Whether the statement is a Deny, and has no other action.
    pub is_whole_deny: bool,
}

/// An issuer that a statement of a trust policy names.
pub struct TrustedIssuer<'a> {
    pub statement: &'a str,
    /// The issuer's URL without its scheme and its final slash.
    pub name: &'a str,
    arn: &'a str,
    pub allows: bool,
    /// The tested claims in lowercase, each with the outlines of the values that the statement demands.
    pub claims: Vec<(&'a str, Vec<String>)>,
}

/// The issuers at which strangers get tokens with an audience of their choice.
const SHARED_ISSUERS: [&str; 5] = [
    "token.actions.githubusercontent.com",
    "gitlab.com",
    "accounts.google.com",
    "agent.buildkite.com",
    "app.terraform.io",
];
/// The claims of those issuers that name an owner. A stranger can choose or share the values of all others.
const OWNER_CLAIMS: &str = "sub actor actor_id email enterprise enterprise_id groups groups_direct hd namespace_id \
    namespace_path nickname organization_id organization_slug preferred_username project_id project_path repository \
    repository_id repository_owner repository_owner_id terraform_organization_id terraform_organization_name \
    user_email user_id user_login workflow_ref";

impl TrustedIssuer<'_> {
    /// Returns whether the trust statement admits every holder of a token from this issuer.
    pub fn is_open(&self) -> bool {
        !self.narrows(|claim, value| claim != "aud" && value.contains(|c| c != '*'))
    }

    fn narrows(&self, is_narrow: impl Fn(&str, &str) -> bool) -> bool {
        !self.allows
            || self
                .claims
                .iter()
                .any(|(claim, values)| !values.is_empty() && values.iter().all(|it| is_narrow(claim, it)))
    }
}

/// Returns whether the outline of a value spells out a whole owner before its first wildcard.
fn names_owner(claim: &str, value: &str) -> bool {
    OWNER_CLAIMS.split(' ').any(|known| known == claim)
        && match value.split_once('*') {
            _ if claim == "sub" && value.contains(':') => subject_names_owner(value),
            None => true,
            Some(_) if claim.ends_with("email") => value.rsplit('*').next().is_some_and(|end| end.contains('@')),
            Some((start, _)) => start.contains('/'),
        }
}

/// Like [`names_owner`], for a subject of the form `KEY:VALUE:KEY:VALUE`.
fn subject_names_owner(subject: &str) -> bool {
    let parts = Vec::from_iter(subject.split(':'));
    for [key, value] in parts.as_chunks().0 {
        let is_of_owner = ["repo", "organization"].into_iter().chain(OWNER_CLAIMS.split(' ')).any(|it| it == *key);
        match value.split_once('*') {
            Some((start, _)) => return is_of_owner && start.contains(['/', '@']),
            None if is_of_owner || key.contains('*') => return is_of_owner,
            None => {}
        }
    }
    false
}

impl Statement {
    pub(super) fn issuers(&self) -> impl Iterator<Item = TrustedIssuer<'_>> {
        self.principals.iter().flat_map(|principals| &principals.named).filter_map(|named| {
            let NamedPrincipal::Federated(arn) = named else { return None };
            let name = arn.split_once(":oidc-provider/").map_or(&**arn, |(_, name)| name);
            let start = format!("{}:", name.to_ascii_lowercase());
            let claims =
                self.conditions.iter().filter_map(|it| Some((it.unknown_key()?.strip_prefix(&start)?, it.demanded())));
            Some(TrustedIssuer {
                statement: &self.name,
                name,
                arn,
                allows: self.effect == Effect::Allow,
                claims: claims.collect(),
            })
        })
    }
}

impl Policy {
    /// Returns why the policy must not be stored, although it is well-formed.
    pub fn refusal(&self) -> Option<String> {
        if let Some(TrustedIssuer { statement, name, .. }) = self.issuers().find(|it| self.admits_strangers(it)) {
            return Some(format!(
                "statement '{statement}' admits strangers who have an account at {name}: let a condition on \
                 {name}:sub name your whole organisation before any wildcard"
            ));
        }
        self.statements.iter().filter(|statement| statement.effect == Effect::Allow).find_map(|statement| {
            let mut keys = statement.conditions.iter().filter_map(Condition::unknown_key);
            let key = keys.find(|key| service_keys::is_unsupported(key))?;
            Some(format!(
                "statement '{}' would allow nothing, because the condition key {key} has no value here",
                statement.name
            ))
        })
    }

    /// Drops the statements that admit strangers. Earlier releases have stored such trust policies.
    pub fn close_to_strangers(&mut self) {
        let kept = self.statements.iter().filter(|statement| !statement.issuers().any(|it| self.admits_strangers(&it)));
        self.statements = kept.cloned().collect();
    }

    pub(super) fn admits_strangers(&self, trusted: &TrustedIssuer<'_>) -> bool {
        // A Deny of all other owners narrows every Allow.
        let denies_others = |statement: &Statement| {
            let [condition] = &statement.conditions[..] else { return false };
            let claim = condition.unknown_key().and_then(|key| key.strip_prefix(trusted.name)?.strip_prefix(':'));
            let is_for_issuer = statement.issuers().any(|it| it.arn == trusted.arn)
                || statement.principals.as_ref().is_some_and(Principals::name_everybody);
            statement.effect == Effect::Deny
                && is_for_issuer
                && statement.actions.cover("sts:AssumeRoleWithWebIdentity")
                && claim
                    .zip(condition.exempted())
                    .is_some_and(|(claim, all)| all.iter().all(|it| names_owner(claim, it)))
        };
        SHARED_ISSUERS.contains(&trusted.name)
            && !trusted.narrows(names_owner)
            && !self.statements.iter().any(denies_others)
    }

    pub fn issuers(&self) -> impl Iterator<Item = TrustedIssuer<'_>> {
        self.statements.iter().flat_map(Statement::issuers)
    }

    /// Returns whether a statement allows everybody something without a condition.
    pub fn is_public(&self) -> bool {
        self.statements.iter().any(|statement| {
            statement.effect == Effect::Allow
                && statement.conditions.is_empty()
                && statement.principals.as_ref().is_some_and(|named| named.negated || named.name_everybody())
        })
    }

    /// Describes the conditions that no request can decide, and the usual mistakes in trust policies.
    pub fn warnings(&self) -> Vec<String> {
        let mut found = Vec::new();
        for statement in &self.statements {
            let is_claim = |key: &str| {
                statement.issuers().any(|it| key.starts_with(&format!("{}:", it.name.to_ascii_lowercase())))
            };
            let result = if statement.effect == Effect::Deny { "denies as if it held" } else { "allows nothing" };
            if statement.issuers().next().is_some()
                && !statement.actions.cover("sts:AssumeRoleWithWebIdentity")
                && statement.actions.cover("sts:AssumeRole")
            {
                found.push(format!(
                    "statement '{}' names an issuer, but not sts:AssumeRoleWithWebIdentity",
                    statement.name
                ));
            }
            if statement.conditions.iter().any(|it| it.unknown_key().is_some() && it.has_literal_star()) {
                found.push(format!("statement '{}' takes * literally: a wildcard needs StringLike", statement.name));
            }
            for condition in &statement.conditions {
                let what = match condition.unknown_key().filter(|key| !is_claim(key)) {
                    Some(key) => format!("the unknown key {key}"),
                    None if condition.has_unknown_operator() => "an unknown operator".to_owned(),
                    None => continue,
                };
                found.push(format!("statement '{}' has a condition with {what}, and {result}", statement.name));
            }
        }
        found
    }

    /// Returns the ARNs of the principals that an Allow names.
    pub fn admitted_arns(&self) -> impl Iterator<Item = &str> {
        let allows = self.statements.iter().filter(|statement| statement.effect == Effect::Allow);
        let named = allows.flat_map(|statement| &statement.principals).flat_map(|principals| &principals.named);
        named.filter_map(|named| if let NamedPrincipal::Arn(arn) = named { Some(&**arn) } else { None })
    }

    pub fn names(&self, action: &str) -> bool {
        self.statements.iter().any(|statement| statement.actions.name(action))
    }

    pub fn denies_by_name(&self, action: &str) -> bool {
        self.statements.iter().any(|statement| statement.effect == Effect::Deny && statement.actions.name(action))
    }

    /// Finds the statements that name one of `global` together with particular resources. Those in `deniable` heed a
    /// Deny on such a resource.
    pub fn idle_actions<'a>(&'a self, global: &[&'a str], deniable: &[&str]) -> Vec<IdleActions<'a>> {
        let idle = |statement: &'a Statement| {
            statement.named_resources().and(statement.resources.as_ref().filter(|resources| !resources.negated))?;
            let is_heeded = |action| statement.effect == Effect::Deny && deniable.contains(action);
            let actions =
                Vec::from_iter(global.iter().filter(|it| statement.actions.name(it) && !is_heeded(*it)).copied());
            let is_whole_deny = statement.effect == Effect::Deny && actions.len() >= statement.actions.patterns.len();
            (!actions.is_empty()).then_some(IdleActions { statement: &statement.name, actions, is_whole_deny })
        };
        self.statements.iter().filter_map(idle).collect()
    }
}

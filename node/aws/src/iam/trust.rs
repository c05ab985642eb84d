//! Writes the trust policies of roles for groups of people and for workloads.

use serde_json::{Value, json};

use crate::{
    flotilla::SignInProvider,
    validate::{self, Checked, InvalidParameter},
};

/// The maximum session duration of a role for people: one working day.
pub const PERSON_SESSION_SECONDS: i64 = 8 * 3600;

/// Maximum number of groups in one trust policy. That many names of the greatest length fit into a policy.
const GROUPS_MAX: usize = 20;
const GROUP_LEN_MAX: usize = 256;

/// A trust policy that admits the members of some groups of one identity provider.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupTrust {
    provider_arn: String,
    /// The condition key that holds a person's groups.
    groups_key: String,
    audiences: Vec<String>,
    pub groups: Vec<String>,
}

impl GroupTrust {
    /// Builds the policy for the provider that `issuer` names, or for the only one. Groups are read from the claim
    /// `groups`, or else from the first that the provider lists.
    ///
    /// # Errors
    /// Says what to configure or to choose.
    pub fn new(providers: &[SignInProvider], issuer: Option<&str>, groups: &[String]) -> Result<Self, String> {
        let is_named = |provider: &&SignInProvider| issuer.is_none_or(|it| provider.condition_prefix == name_of(it));
        let named: Vec<_> = providers.iter().filter(is_named).collect();
        let mut issuers: Vec<&str> = providers.iter().map(|provider| provider.issuer.as_str()).collect();
        issuers.sort_unstable();
        issuers.dedup();
        let provider = match named[..] {
            _ if providers.is_empty() => {
                return Err(
                    "groups need single sign-on: add an `[[access.oidc]]` entry with `issuer` and `client_id` \
                            to the configuration of every node"
                        .to_owned(),
                );
            }
            [first, ..] if named.iter().all(|other| other.provider_arn == first.provider_arn) => first,
            _ => return Err(format!("choose the issuer of the groups: {}", issuers.join(" or "))),
        };
        let claim = provider.claims.iter().find(|claim| *claim == "groups").or(provider.claims.first());
        let claim = claim.ok_or_else(|| {
            format!("`claims` is empty in the `[[access.oidc]]` entry of {}: list the claim of groups", provider.issuer)
        })?;
        Ok(Self {
            provider_arn: provider.provider_arn.clone(),
            groups_key: format!("{}:{claim}", provider.condition_prefix),
            audiences: named.iter().map(|provider| provider.client_id.clone()).collect(),
            groups: groups.to_vec(),
        })
    }

    /// Reads a policy that [`GroupTrust::text`] wrote. Returns `None` if it says anything more or less.
    pub fn parse(text: &str) -> Option<Self> {
        let policy: Value = serde_json::from_str(text).ok()?;
        let statement = policy.pointer("/Statement/0")?;
        let condition = |operator: &str| {
            let (key, values) = statement.get("Condition")?.get(operator)?.as_object()?.iter().next()?;
            let values = values.as_array()?.iter().map(|value| value.as_str().map(str::to_owned));
            Some((key.clone(), values.collect::<Option<Vec<_>>>()?))
        };
        let (groups_key, groups) = condition("ForAnyValue:StringEquals")?;
        let provider_arn = statement.pointer("/Principal/Federated")?.as_str()?.to_owned();
        let trust = Self { provider_arn, groups_key, audiences: condition("StringEquals")?.1, groups };
        (trust.policy() == policy).then_some(trust)
    }

    /// Returns the issuer's URL without its scheme.
    pub fn issuer(&self) -> &str {
        self.provider_arn.split_once(":oidc-provider/").map_or("", |(_, name)| name)
    }

    pub fn text(&self) -> String {
        format!("{:#}", self.policy())
    }

    fn policy(&self) -> Value {
        let condition = json!({
            "StringEquals": {format!("{}:aud", self.issuer()): self.audiences},
            "ForAnyValue:StringEquals": {&self.groups_key: self.groups},
        });
        policy(&self.provider_arn, &condition)
    }
}

/// Returns a trust policy that admits the tokens of `issuer` whose subject matches one of `subjects`, where `*` matches
/// any text. Without `audience`, it admits every audience that the nodes accept from the issuer.
pub fn subject_trust(account_id: &str, issuer: &str, audience: Option<&str>, subjects: &[String]) -> String {
    let name = name_of(issuer);
    let mut condition = json!({"StringLike": {format!("{name}:sub"): subjects}});
    if let Some(audience) = audience {
        condition["StringEquals"] = json!({format!("{name}:aud"): audience});
    }
    format!("{:#}", policy(&format!("arn:aws:iam::{account_id}:oidc-provider/{name}"), &condition))
}

/// Checks names of groups. A policy would read `${` as the start of a variable.
///
/// # Errors
/// Fails if there are too many names, or if one is empty, too long or not plain text.
pub fn check_groups(member: &str, groups: &[String]) -> Checked {
    validate::count(member, groups, 0, GROUPS_MAX)?;
    for group in groups {
        validate::length(member, group, 1, GROUP_LEN_MAX)?;
        if group.contains("${") || group.contains(char::is_control) {
            return Err(InvalidParameter::new(member, "must contain neither `${` nor control characters"));
        }
    }
    Ok(())
}

fn policy(provider_arn: &str, condition: &Value) -> Value {
    json!({"Version": "2012-10-17", "Statement": [{
        "Effect": "Allow",
        "Principal": {"Federated": provider_arn},
        "Action": "sts:AssumeRoleWithWebIdentity",
        "Condition": condition,
    }]})
}

/// Returns the name that policies use for an issuer.
fn name_of(issuer: &str) -> &str {
    issuer.split_once("://").map_or(issuer, |(_, rest)| rest).trim_end_matches('/')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn provider(host: &str, client_id: &str) -> SignInProvider {
        SignInProvider {
            issuer: format!("https://{host}/"),
            provider_arn: format!("arn:aws:iam::0:oidc-provider/{host}"),
            condition_prefix: host.into(),
            client_id: client_id.into(),
            claims: vec!["email".into(), "groups".into()],
            ..SignInProvider::default()
        }
    }

    #[test]
    fn a_policy_names_provider_audiences_and_groups_and_is_recognized_until_it_is_edited() {
        let providers = [provider("a.example", "console"), provider("a.example", "cli")];
        let trust = GroupTrust::new(&providers, None, &["cn=\"dev\", ou=x".into()]).unwrap();
        let mut policy: Value = serde_json::from_str(&trust.text()).unwrap();
        let condition = &mut policy["Statement"][0]["Condition"];
        assert_eq!(condition["StringEquals"], json!({"a.example:aud": ["console", "cli"]}));
        assert_eq!(condition["ForAnyValue:StringEquals"], json!({"a.example:groups": ["cn=\"dev\", ou=x"]}));
        assert_eq!(GroupTrust::parse(&trust.text()), Some(trust));
        condition["IpAddress"] = json!({"aws:SourceIp": "10.0.0.0/8"});
        assert_eq!(GroupTrust::parse(&policy.to_string()), None);
    }

    #[test]
    fn one_of_several_providers_must_be_chosen() {
        let providers = [provider("a.example", "x"), provider("b.example", "y")];
        let chosen = |issuer| GroupTrust::new(&providers, issuer, &[]).map(|trust| trust.audiences);
        assert_eq!(chosen(Some("https://b.example")), Ok(vec!["y".to_owned()]));
        for unclear in [None, Some("https://c.example")] {
            assert!(chosen(unclear).unwrap_err().ends_with("https://a.example/ or https://b.example/"));
        }
        assert!(GroupTrust::new(&[], None, &[]).unwrap_err().contains("[[access.oidc]]"));
    }
}

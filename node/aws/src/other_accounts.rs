//! Finds the accounts that a policy names. A cluster is one account, so a policy that was copied from AWS is valid but
//! often matches nobody. The console and the client commands warn of that.

use std::{collections::BTreeSet, slice};

use serde_json::Value;

use crate::arn::{Arn, is_account};

/// Maximum number of accounts that a warning lists.
const MAX_LISTED: usize = 3;

/// Returns a warning if `policy` names an account other than `own`.
pub fn warning(policy: &str, own: &str) -> Option<String> {
    let others: Vec<String> = named(policy).into_iter().filter(|account| account != own).collect();
    let others = match others.len() {
        0 => return None,
        1 => format!("the account {}", others[0]),
        2..=MAX_LISTED => format!("the accounts {}", others.join(", ")),
        count => format!("the accounts {} and {} more", others[..MAX_LISTED].join(", "), count - MAX_LISTED),
    };
    Some(format!(
        "The policy names {others}, but all callers and resources here belong to {own} (`cluster.account_id`). A name \
         in another account matches nothing, so it allows, denies and exempts nothing. Write {own} instead."
    ))
}

/// Returns the accounts in the principals, resources and conditions of `policy`. Invalid JSON has none.
pub fn named(policy: &str) -> BTreeSet<String> {
    let policy: Value = serde_json::from_str(policy).unwrap_or_default();
    let names = items(&policy["Statement"]).iter().flat_map(|statement| {
        principals(statement).into_iter().chain(resources(statement)).chain(compared_values(statement))
    });
    names.filter_map(account_of).collect()
}

fn principals(statement: &Value) -> Vec<&Value> {
    let both = [&statement["Principal"], &statement["NotPrincipal"]];
    both.into_iter().flat_map(|principal| [&principal["AWS"], &principal["Federated"]]).flat_map(items).collect()
}

/// Returns a statement's resources, except for those that can be at AWS: KMS keys, and the roles of cache rules.
fn resources(statement: &Value) -> Vec<&Value> {
    let passes_roles = |action: &Value| action.as_str().is_some_and(|it| it.eq_ignore_ascii_case("iam:PassRole"));
    let passes_roles = items(&statement["Action"]).iter().any(passes_roles);
    let is_at_aws = |arn: Arn<'_>| arn.service == "kms" || (passes_roles && arn.service == "iam");
    let all = [&statement["Resource"], &statement["NotResource"]].into_iter().flat_map(items);
    all.filter(|resource| !resource.as_str().and_then(Arn::parse).is_some_and(is_at_aws)).collect()
}

/// Returns the values that a statement's conditions compare with an account or an ARN. A tag or a token's claim may
/// look like one, but is any text.
fn compared_values(statement: &Value) -> Vec<&Value> {
    let is_about_account = |key: &str| {
        let key = key.to_ascii_lowercase();
        let name = key.strip_prefix("aws:").or(key.strip_prefix("kms:")).filter(|name| !name.contains('/'));
        name.is_some_and(|name| name.ends_with("account") || name.ends_with("arn"))
    };
    let operators = statement["Condition"].as_object().into_iter().flat_map(|operators| operators.values());
    let keys = operators.filter_map(Value::as_object).flatten();
    keys.filter(|(key, _)| is_about_account(key)).flat_map(|(_, values)| items(values)).collect()
}

fn account_of(name: &Value) -> Option<String> {
    let text = name.as_str().map_or_else(|| name.to_string(), str::to_owned);
    // `Arn::parse` would refuse a pattern such as `arn:*:iam::…`.
    let account = if text.starts_with("arn:") { text.split(':').nth(4)? } else { &text };
    is_account(account).then(|| account.to_owned())
}

/// Returns the items of a list. In a policy, a single value stands for a list of one.
fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(slice::from_ref(value), Vec::as_slice)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const OWN: &str = "000000000000";
    const OTHER: &str = "123456789012";

    fn warning_for(statement: &Value) -> Option<String> {
        let listed = warning(&json!({"Statement": [{}, statement]}).to_string(), OWN);
        assert_eq!(listed, warning(&json!({"Statement": statement}).to_string(), OWN));
        listed
    }

    #[test]
    fn another_account_is_found_in_principals_resources_and_conditions() {
        let role = format!("arn:aws:iam::{OTHER}:role/ci");
        for statement in [
            json!({"Principal": {"AWS": OTHER}}),
            json!({"NotPrincipal": {"AWS": [OWN, role]}}),
            json!({"Principal": {"Federated": format!("arn:aws:iam::{OTHER}:oidc-provider/example.com")}}),
            json!({"Resource": format!("arn:*:ecr:*:{OTHER}:repository/*")}),
            json!({"Action": "sts:AssumeRole", "NotResource": [role]}),
            json!({"Condition": {"ArnNotEquals": {"aws:PrincipalArn": role}}}),
            json!({"Condition": {"StringEquals": {"AWS:principalaccount": [123_456_789_012_u64]}}}),
        ] {
            let warning = warning_for(&statement).unwrap_or_else(|| panic!("{statement}"));
            assert!(warning.contains("the account 123456789012,") && warning.contains("cluster.account_id"));
        }
    }

    #[test]
    fn names_that_can_match_get_no_warning() {
        for statement in [
            json!({"Sid": OTHER, "Principal": "*", "Resource": ["*", "arn:aws:ecr:*:*:repository/123456789012"]}),
            json!({"Principal": {"AWS": format!("arn:aws:iam::{OWN}:root")}}),
            json!({"Resource": format!("arn:aws:kms:eu-west-1:{OTHER}:key/1")}),
            json!({"Action": ["iam:PassRole"], "Resource": format!("arn:aws:iam::{OTHER}:role/pull")}),
            json!({"Condition": {"StringEquals": {"aws:PrincipalTag/account": OTHER, "example.com:account": OTHER}}}),
            json!(7),
        ] {
            assert_eq!(warning_for(&statement), None, "{statement}");
        }
        assert_eq!([warning("", OWN), warning("[1]", OWN)], [None, None]);
    }

    #[test]
    fn a_warning_lists_only_the_first_accounts() {
        let accounts: Vec<String> = (1..=5).map(|digit| digit.to_string().repeat(12)).collect();
        let warning = warning_for(&json!({"Principal": {"AWS": accounts}})).unwrap();
        assert!(warning.contains("222222222222, 333333333333 and 2 more,"), "{warning}");
    }
}

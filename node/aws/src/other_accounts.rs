//! Finds the accounts that a policy names. A cluster is one account, so a policy that was copied from AWS is valid but
//! often matches nobody. The console and the client commands warn of that, except for accounts that replicate here.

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
         in another account matches nothing but that account's replication, which the registry policy allows with \
         `ecr:ReplicateImage`. For all other access, write {own} instead."
    ))
}

/// Returns the accounts in the principals, resources and conditions of `policy`. Invalid JSON has none. An account
/// that may replicate here is left out, unless a resource names it.
pub fn named(policy: &str) -> BTreeSet<String> {
    let policy: Value = serde_json::from_str(policy).unwrap_or_default();
    let statements = items(&policy["Statement"]);
    let callers = |statement| principals(statement).into_iter().chain(compared_values(statement));
    let senders = statements.iter().filter(|it| is_about_replication(it)).flat_map(callers);
    let senders: BTreeSet<String> = senders.filter(|name| is_whole_account(name)).filter_map(account_of).collect();
    let is_sender = |name: &Value| is_whole_account(name) && account_of(name).is_some_and(|id| senders.contains(&id));
    let others = statements.iter().flat_map(callers).filter(|name| !is_sender(name));
    others.chain(statements.iter().flat_map(resources)).filter_map(account_of).collect()
}

/// Returns whether a statement lists `ecr:ReplicateImage` and has the form of a registry policy's. A repository policy
/// has no resources, and an identity policy no principals.
fn is_about_replication(statement: &Value) -> bool {
    let has = |element: &str| !statement[element].is_null() || !statement[format!("Not{element}")].is_null();
    has("Principal") && has("Resource") && lists_action(statement, "ecr:ReplicateImage")
}

fn lists_action(statement: &Value, wanted: &str) -> bool {
    items(&statement["Action"]).iter().any(|action| action.as_str().is_some_and(|it| it.eq_ignore_ascii_case(wanted)))
}

/// Returns whether `name` is an account's id or its root. A key for another account never stands for a user or role.
fn is_whole_account(name: &Value) -> bool {
    name.as_str().is_none_or(|text| is_account(text) || text.ends_with(":root"))
}

fn principals(statement: &Value) -> Vec<&Value> {
    let both = [&statement["Principal"], &statement["NotPrincipal"]];
    both.into_iter().flat_map(|principal| [&principal["AWS"], &principal["Federated"]]).flat_map(items).collect()
}

/// Returns a statement's resources, except for those that can be at AWS: KMS keys, and the roles of cache rules.
fn resources(statement: &Value) -> Vec<&Value> {
    let passes_roles = lists_action(statement, "iam:PassRole");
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
    fn an_account_that_replicates_here_gets_no_warning() {
        let root = format!("arn:aws:iam::{OTHER}:root");
        let grant = |principal: &str, action: &str, resource: Value| {
            let principal = json!({"AWS": principal});
            json!({"Principal": principal, "Action": [action], "Resource": resource})
        };
        let both = [grant(&root, "ecr:ReplicateImage", json!("*")), grant(OTHER, "ecr:BatchDeleteImage", json!("*"))];
        assert_eq!(warning(&json!({"Statement": both}).to_string(), OWN), None);
        for statement in [
            grant(&root, "ecr:BatchGetImage", json!("*")),
            grant(&root, "ecr:ReplicateImage", Value::Null),
            grant(&root, "ecr:ReplicateImage", json!(format!("arn:aws:ecr:*:{OTHER}:repository/*"))),
            grant(&format!("arn:aws:iam::{OTHER}:role/ci"), "ecr:ReplicateImage", json!("*")),
        ] {
            assert!(warning_for(&statement).is_some(), "{statement}");
        }
    }

    #[test]
    fn a_warning_lists_only_the_first_accounts() {
        let accounts: Vec<String> = (1..=5).map(|digit| digit.to_string().repeat(12)).collect();
        let warning = warning_for(&json!({"Principal": {"AWS": accounts}})).unwrap();
        assert!(warning.contains("222222222222, 333333333333 and 2 more,"), "{warning}");
    }
}

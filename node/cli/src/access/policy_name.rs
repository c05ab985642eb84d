//! Resolves the short names of managed policies.

use flotilla_aws::{
    ErrorCode,
    iam::{ListPolicies, ListPoliciesInput},
};

use crate::{error::CliError, session::Session};

/// The built-in policies, each with its short name and AWS's name.
const BUILT_IN: [(&str, &str); 5] = [
    ("PullOnly", "AmazonEC2ContainerRegistryPullOnly"),
    ("ReadOnly", "AmazonEC2ContainerRegistryReadOnly"),
    ("PowerUser", "AmazonEC2ContainerRegistryPowerUser"),
    ("FullAccess", "AmazonEC2ContainerRegistryFullAccess"),
    ("Administrator", "AdministratorAccess"),
];

/// Returns the ARN of a policy that is given by its ARN or by its name. A name that means two policies is refused,
/// because a guess could grant more than was meant.
pub(super) async fn resolve(policy: &str, session: &Session) -> Result<String, CliError> {
    if policy.starts_with("arn:") {
        return Ok(policy.to_owned());
    }
    let is_meant = |name: &str| name.eq_ignore_ascii_case(policy);
    let built_in = BUILT_IN.iter().find(|(short, full)| is_meant(short) || is_meant(full));
    let built_in = built_in.map(|(_, full)| format!("arn:aws:iam::aws:policy/{full}"));
    let own = match session.call_all::<ListPolicies>(ListPoliciesInput::default()).await {
        Ok(listed) => listed.policies.into_iter().find(|own| own.policy_name == policy).map(|own| own.arn),
        Err(CliError::Call(error)) if built_in.is_some() && error.code() == Some(ErrorCode::ACCESS_DENIED.0) => None,
        Err(error) => return Err(error),
    };
    match (built_in, own) {
        (Some(arn), None) | (None, Some(arn)) => Ok(arn),
        (Some(built_in), Some(own)) => {
            Err(CliError::Usage(format!("'{policy}' is ambiguous: write {built_in} or {own}")))
        }
        (None, None) => Err(CliError::Usage(format!(
            "there is no policy '{policy}': write {}, the name of a policy of your own, or an ARN",
            BUILT_IN.map(|(short, _)| short).join(", ")
        ))),
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        fake_node::FakeNode,
        run::tests::{calls, execute_line},
    };

    const OWN: &str = r#"{"Policies": [{"PolicyName": "mine", "Arn": "arn:aws:iam::0:policy/teams/mine"},
        {"PolicyName": "PowerUser", "Arn": "arn:aws:iam::0:policy/PowerUser"}]}"#;
    const READ_ONLY: &str = "arn:aws:iam::aws:policy/AmazonEC2ContainerRegistryReadOnly";

    #[tokio::test]
    async fn a_policy_is_attached_by_any_of_its_names() {
        let denied = (400, r#"{"__type": "AccessDeniedException", "message": "no"}"#);
        for (name, listing, arn) in [
            ("ReadOnly", (200, OWN), READ_ONLY),
            ("ReadOnly", denied, READ_ONLY),
            ("AmazonEC2ContainerRegistryReadOnly", (200, OWN), READ_ONLY),
            (READ_ONLY, (200, "{}"), READ_ONLY),
            ("mine", (200, OWN), "arn:aws:iam::0:policy/teams/mine"),
        ] {
            let node = FakeNode::start(&[listing, (200, "{}")]).await;
            execute_line(&node, &["user", "policy", "attach", "dev", name]).await.unwrap();
            let body = format!(r#"{{"UserName":"dev","PolicyArn":"{arn}"}}"#);
            assert_eq!(calls(&node).pop(), Some(("AttachUserPolicy".to_owned(), body)), "{name}");
        }
    }

    #[tokio::test]
    async fn an_unknown_or_ambiguous_name_attaches_nothing() {
        let node = FakeNode::start(&[(200, OWN), (200, OWN)]).await;
        for (name, hint) in [("PowerUser", "is ambiguous"), ("Reader", "write PullOnly, ReadOnly")] {
            let error = execute_line(&node, &["role", "policy", "attach", "dev", name]).await.unwrap_err();
            assert!(error.to_string().contains(hint), "{error}");
        }
        assert!(calls(&node).iter().all(|(operation, _)| operation == "ListPolicies"));
    }
}

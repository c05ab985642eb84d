//! Tests typical policy documents that users bring from AWS, without any changes.

use super::fixtures::{PolicyTexts, decision_letter};

/// Allows the devops role to create and delete repositories. On its own, this statement restricts no other principal.
const ALLOW_DEVOPS: &str = r#"{
  "Sid": "DevopsMay",
  "Effect": "Allow",
  "Principal": {"AWS": "arn:aws:iam::$A:role/devops-role"},
  "Action": ["ecr:CreateRepository", "ecr:DeleteRepository"],
  "Resource": "arn:aws:ecr:us-east-1:$A:repository/*"
}"#;

/// Denies creating and deleting repositories to every principal except the devops role.
const DENY_OTHERS: &str = r#"{
  "Sid": "NobodyElse",
  "Effect": "Deny",
  "Principal": "*",
  "Action": ["ecr:CreateRepository", "ecr:DeleteRepository"],
  "Resource": "arn:aws:ecr:us-east-1:$A:repository/*",
  "Condition": {"ArnNotEquals": {"aws:PrincipalArn": "arn:aws:iam::$A:role/devops-role"}}
}"#;

fn assert_decisions(texts: PolicyTexts<'_>, rows: &[(&str, &str, char)]) {
    let policies = texts.parse();
    for (caller, action, expected) in rows {
        let found = policies.evaluate(caller, action, "team/app", "").decision;
        assert_eq!(decision_letter(&found), *expected, "{caller} {action}: {found:?}");
    }
}

#[test]
fn only_devops_creates_and_deletes_repositories() {
    let admin = r#"{"Effect":"Allow","Action":"*","Resource":"*"}"#;
    let (create, delete, pull) = ("ecr:CreateRepository", "ecr:DeleteRepository", "ecr:BatchGetImage");
    assert_decisions(
        PolicyTexts { registry: ALLOW_DEVOPS, ..PolicyTexts::default() },
        &[("devops-role/alice", create, 'A'), ("devops-role/alice", pull, '-'), ("ci", create, '-')],
    );
    assert_decisions(
        PolicyTexts { registry: ALLOW_DEVOPS, identity: admin, ..PolicyTexts::default() },
        &[("ci", create, 'A')],
    );
    let both = format!("{ALLOW_DEVOPS},{DENY_OTHERS}");
    assert_decisions(
        PolicyTexts { registry: &both, identity: admin, ..PolicyTexts::default() },
        &[
            ("devops-role/alice", create, 'A'),
            ("devops-role/alice", delete, 'A'),
            ("ci", create, 'D'),
            ("ci", delete, 'D'),
            ("root", create, 'D'),
            ("anonymous", create, 'D'),
            ("ci", pull, 'A'),
        ],
    );
}

#[test]
fn a_repository_is_closed_to_everybody_but_ci() {
    let everything = r#"{"Effect":"Allow","Action":"*","Resource":"*"}"#;
    for closed in [
        r#"{"Sid":"OnlyCi","Effect":"Deny","NotPrincipal":{"AWS":["arn:aws:iam::$A:user/ci","arn:aws:iam::$A:root"]},"Action":"ecr:*"}"#,
        r#"{"Sid":"OnlyCi","Effect":"Deny","Principal":"*","Action":"ecr:*","Condition":{"StringNotEquals":{"aws:PrincipalArn":["arn:aws:iam::$A:user/ci","arn:aws:iam::$A:root"]}}}"#,
        r#"{"Version":"2008-10-17","Statement":[{"Sid":"OnlyCi","Effect":"Deny","Principal":{"AWS":"*"},"Action":["ecr:*"],"Condition":{"ArnNotLike":{"aws:PrincipalArn":["arn:aws:iam::$A:user/c?","arn:aws:iam::$A:root"]}}}]}"#,
    ] {
        assert_decisions(
            PolicyTexts { identity: everything, repository: closed, ..PolicyTexts::default() },
            &[
                ("ci", "ecr:BatchGetImage", 'A'),
                ("ci", "ecr:PutImage", 'A'),
                ("root", "ecr:SetRepositoryPolicy", 'A'),
                ("alice", "ecr:BatchGetImage", 'D'),
                ("devops/alice", "ecr:BatchGetImage", 'D'),
                ("anonymous", "ecr:BatchGetImage", 'D'),
            ],
        );
    }
}

#[test]
fn a_pull_only_policy_allows_pulls_and_nothing_else() {
    let node = r#"{
        "Effect": "Allow",
        "Action": ["ecr:GetAuthorizationToken", "ecr:BatchCheckLayerAvailability", "ecr:GetDownloadUrlForLayer", "ecr:BatchGetImage"],
        "Resource": "*"
    }"#;
    assert_decisions(
        PolicyTexts { identity: node, ..PolicyTexts::default() },
        &[
            ("node/i-1", "ecr:GetAuthorizationToken", 'A'),
            ("node/i-1", "ecr:BatchCheckLayerAvailability", 'A'),
            ("node/i-1", "ecr:GetDownloadUrlForLayer", 'A'),
            ("node/i-1", "ecr:BatchGetImage", 'A'),
            ("node/i-1", "ecr:BatchImportUpstreamImage", '-'),
            ("node/i-1", "ecr:CreateRepository", '-'),
            ("node/i-1", "ecr:ListImages", '-'),
            ("node/i-1", "ecr:DescribeRepositories", '-'),
            ("node/i-1", "ecr:PutImage", '-'),
            ("node/i-1", "ecr:DeleteRepository", '-'),
            ("node/i-1", "iam:CreateUser", '-'),
            ("node/i-1", "flotilla:GetStatus", '-'),
        ],
    );
}

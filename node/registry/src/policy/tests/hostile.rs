//! Tests that invalid or malicious policy texts are refused.

use proptest::prelude::*;

use crate::policy::{InvalidPolicy, Kind, MAX_BYTES, Policies, Policy, managed};

const GOOD: &str = r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Action":"ecr:*","Resource":"*"}]}"#;

#[test]
fn policies_that_iam_rejects_are_refused() {
    Policy::parse(GOOD, Kind::Identity).unwrap();
    for (from, to) in [
        ("2012-10-17", "2012-10-18"),
        ("\"2012-10-17\"", "2012"),
        ("Version", "version"),
        ("\"Version\":\"2012-10-17\"", "\"Id\":1"),
        ("Allow", "allow"),
        ("\"Allow\"", "true"),
        ("\"Effect\":\"Allow\",", ""),
        ("\"Action\":\"ecr:*\",", ""),
        (",\"Resource\":\"*\"", ""),
        ("ecr:*", "ecr"),
        ("ecr:*", "*:*"),
        ("ecr:*", "ecr:"),
        ("ecr:*", "ecr:Get Image"),
        ("\"ecr:*\"", "[]"),
        ("\"ecr:*\"", "[\"ecr:*\",1]"),
        ("\"ecr:*\"", "[[\"ecr:*\"]]"),
        ("\"ecr:*\"", "null"),
        ("\"Resource\":\"*\"", "\"Resource\":\"repository/a\""),
        ("\"Resource\":\"*\"", "\"Resource\":\"arn:aws:ecr:*:*:repository/${aws:username\""),
        ("\"Resource\":\"*\"", "\"Resource\":\"*\",\"NotResource\":\"*\""),
        ("\"Resource\":\"*\"", "\"Resource\":\"*\",\"Resource\":\"*\""),
        ("\"Resource\":\"*\"", "\"Resource\":\"*\",\"NotAction\":\"*\""),
        ("\"Resource\":\"*\"", "\"Resource\":\"*\",\"Principal\":\"*\""),
        ("\"Resource\":\"*\"", "\"Resource\":\"*\",\"Else\":\"*\""),
        ("\"Resource\":\"*\"", "\"Resource\":\"*\",\"Sid\":1"),
        ("\"Resource\":\"*\"", "\"Resource\":\"*\",\"Condition\":[]"),
        ("\"Resource\":\"*\"", "\"Resource\":\"*\",\"Condition\":{\"Bool\":\"x\"}"),
        ("\"Resource\":\"*\"", "\"Resource\":\"*\",\"Condition\":{\"Bool\":{\"aws:SecureTransport\":\"maybe\"}}"),
        ("\"Resource\":\"*\"", "\"Resource\":\"*\",\"Condition\":{\"Bool\":{\"aws:SecureTransport\":{}}}"),
        ("\"Resource\":\"*\"", "\"Resource\":\"*\",\"Condition\":{\"IpAddress\":{\"aws:SourceIp\":\"10.0.0.0/33\"}}"),
        ("\"Resource\":\"*\"", "\"Resource\":\"*\",\"Condition\":{\"NumericEquals\":{\"aws:EpochTime\":\"NaN\"}}"),
        ("\"Resource\":\"*\"", "\"Resource\":\"*\",\"Condition\":{\"DateEquals\":{\"aws:CurrentTime\":\"soon\"}}"),
        ("[{", "{"),
        ("]}", "],\"Statement\":[]}"),
        ("]}", "]} {}"),
    ] {
        let bad = GOOD.replacen(from, to, 1);
        assert_ne!(bad, GOOD, "{from}");
        assert!(Policy::parse(&bad, Kind::Identity).is_err(), "{bad}");
    }
    for bad in ["", "null", "[]", "{}", r#"{"Statement":[]}"#, r#"{"Statement":"x"}"#, r#"{"Version":"2012-10-17"}"#] {
        assert!(Policy::parse(bad, Kind::Identity).is_err(), "{bad}");
    }
}

#[test]
fn each_policy_kind_has_its_own_required_and_forbidden_elements() {
    let with = |more: &str| format!(r#"{{"Statement":{{"Effect":"Deny","Action":"ecr:*"{more}}}}}"#);
    let (principal, resource) = (r#","Principal":"*""#, r#","Resource":"*""#);
    for (more, identity, trust, repository, registry) in [
        (String::new(), false, false, false, false),
        (resource.to_owned(), true, false, false, false),
        (principal.to_owned(), false, true, true, false),
        (format!("{principal}{resource}"), false, false, true, true),
    ] {
        let text = with(&more);
        for (kind, taken) in [
            (Kind::Identity, identity),
            (Kind::Trust, trust),
            (Kind::Repository, repository),
            (Kind::Registry, registry),
        ] {
            assert_eq!(Policy::parse(&text, kind).is_ok(), taken, "{kind:?} {text}");
        }
    }
    let foreign = with(principal).replace("ecr:*", "s3:*");
    assert!(Policy::parse(&foreign, Kind::Repository).is_err() && Policy::parse(&foreign, Kind::Trust).is_ok());
    for invalid in [
        r#""x""#,
        r#"{}"#,
        r#"{"AWS":"arn:aws:iam::123456789012:user/*"}"#,
        r#"{"AWS":[]}"#,
        r#"{"X":"*"}"#,
        r#"["*"]"#,
    ] {
        let text = with(&format!(r#","Principal":{invalid}"#));
        assert!(Policy::parse(&text, Kind::Repository).is_err(), "{invalid}");
    }
}

#[test]
fn oversized_and_deeply_nested_texts_are_refused() {
    let long = format!("{GOOD}{}", " ".repeat(MAX_BYTES));
    assert!(matches!(Policy::parse(&long, Kind::Identity), Err(InvalidPolicy::TooLong)));
    let deep = "{\"Statement\":".repeat(700);
    assert!(matches!(Policy::parse(&deep, Kind::Identity), Err(InvalidPolicy::Json(_))));
}

#[test]
fn all_aws_managed_policies_parse() {
    for (name, text) in managed::ALL {
        Policy::parse(text, Kind::Identity).unwrap();
        assert_eq!(managed::text(&format!("arn:aws:iam::aws:policy/{name}")), Some(text));
    }
    assert_eq!(managed::text("arn:aws:iam::aws:policy/AmazonS3FullAccess"), None);
}

#[test]
fn a_policy_can_be_checked_against_a_list_of_allowed_actions() {
    let policy = |actions: &str| {
        let text = format!(r#"{{"Statement":{{"Effect":"Allow","Principal":"*","Resource":"*",{actions}}}}}"#);
        Policy::parse(&text, Kind::Registry).unwrap()
    };
    let known = ["ecr:ReplicateImage", "ecr:CreateRepository", "ecr:*"];
    for (actions, only) in [
        (r#""Action":["ecr:ReplicateImage","ecr:createRepository"]"#, true),
        (r#""Action":"ecr:*""#, true),
        (r#""Action":"ecr:Replicate*""#, false),
        (r#""Action":["ecr:ReplicateImage","ecr:PutImage"]"#, false),
        (r#""NotAction":"ecr:ReplicateImage""#, false),
    ] {
        assert_eq!(policy(actions).uses_only_actions(&known), only, "{actions}");
    }
}

proptest! {
    #[test]
    fn garbage_is_refused_without_a_panic(text in ".{0,200}") {
        prop_assert!(Policy::parse(&text, Kind::Identity).is_err());
    }

    #[test]
    fn mutated_policies_never_panic(at in 0..GOOD.len(), with in "[\\[\\]{}\",:*$a1]{0,3}", cut in 0usize..4) {
        let end = (at + cut).min(GOOD.len());
        let text = format!("{}{with}{}", &GOOD[..at], &GOOD[end..]);
        for kind in [Kind::Identity, Kind::Trust, Kind::Repository, Kind::Registry] {
            if let Ok(policy) = Policy::parse(&text, kind) {
                let _ = Policies::one("x", policy);
            }
        }
    }
}

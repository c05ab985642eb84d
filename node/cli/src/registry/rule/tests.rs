use super::*;
use crate::{
    fake_node::FakeNode,
    run::tests::{calls, execute_line},
};

#[tokio::test]
async fn adding_infers_a_well_known_upstream_and_says_what_to_try() {
    let reply =
        r#"{"ecrRepositoryPrefix": "docker-hub", "upstreamRegistryUrl": "registry-1.docker.io", "createdAt": 1.5}"#;
    let setting = r#"{"name": "PULL_THROUGH_IMPORT_PERMISSION", "value": "CALLER"}"#;
    let node = FakeNode::start(&[(200, reply), (200, setting)]).await;
    let report = execute_line(&node, &["rule", "add", "docker-hub"]).await.unwrap();
    assert!(report.notes[0].contains("ecr:BatchImportUpstreamImage"), "{:?}", report.notes);
    assert_eq!(
        report.text,
        format!(
            "added docker-hub, cached from registry-1.docker.io\ntry: docker pull {}/docker-hub/NAME\n",
            node.endpoint().authority()
        )
    );
    let body = r#"{"ecrRepositoryPrefix":"docker-hub","upstreamRegistryUrl":"registry-1.docker.io"}"#;
    assert_eq!(calls(&node)[0], ("CreatePullThroughCacheRule".to_owned(), body.to_owned()));
}

#[tokio::test]
async fn adding_a_rule_with_a_secret_resolves_its_arn_and_warns_without_a_filter() {
    let rule = r#"{"ecrRepositoryPrefix": "private", "upstreamRegistryUrl": "ghcr.io", "credentialArn": "arn:s"}"#;
    let node = FakeNode::start(&[(200, r#"{"ARN": "arn:s", "Name": "ecr-pullthroughcache/g"}"#)]).await;
    let refused = execute_line(&node, &["rule", "add", "private", "ghcr.io", "--secret", "g"]).await.unwrap_err();
    assert!(refused.to_string().contains("credentialArn"), "the client must validate the secret's ARN: {refused}");
    let arn = "arn:aws:secretsmanager:us-east-1:000000000000:secret:ecr-pullthroughcache/g-AbCd12";
    let secret = format!(r#"{{"ARN": "{arn}", "Name": "ecr-pullthroughcache/g"}}"#);
    let node = FakeNode::start(&[(200, &secret), (200, rule)]).await;
    let report = execute_line(&node, &["rule", "add", "private", "ghcr.io", "--secret", "g"]).await.unwrap();
    assert!(report.notes.iter().any(|note| note.starts_with("no filter: every repository of ghcr.io")));
    let calls = calls(&node);
    assert_eq!(calls[0].1, r#"{"SecretId":"ecr-pullthroughcache/g"}"#);
    assert!(calls[1].1.contains(&format!(r#""credentialArn":"{arn}""#)), "{}", calls[1].1);
}

#[tokio::test]
async fn a_secret_that_ends_anonymous_pulls_is_warned_of() {
    let arn = "arn:aws:secretsmanager:us-east-1:000000000000:secret:ecr-pullthroughcache/g-AbCd12";
    let secret = format!(r#"{{"ARN": "{arn}", "Name": "ecr-pullthroughcache/g"}}"#);
    for is_open in [false, true] {
        let options =
            format!(r#"{{"cacheRuleOptions": [{{"ecrRepositoryPrefix": "hub", "anonymousAllowed": {is_open}}}]}}"#);
        let node =
            FakeNode::start(&[(200, &secret), (200, r#"{"ecrRepositoryPrefix": "hub"}"#), (200, &options)]).await;
        let report = execute_line(&node, &["rule", "update", "hub", "--secret", "g"]).await.unwrap();
        assert_eq!(report.notes.iter().any(|note| note.contains("rule update hub --anonymous")), !is_open);
    }
}

#[test]
fn upstream_arguments_are_normalized() {
    for (prefix, given, host) in [
        ("quay", None, "quay.io"),
        ("quay/", None, "quay.io"),
        ("x", Some("https://ghcr.io/"), "ghcr.io"),
        ("x", Some("https://ghcr.io/v2/"), "ghcr.io"),
        ("x", Some("http://localhost:5001"), "http://localhost:5001"),
        ("x", Some("public.ecr.aws/docker/library"), "public.ecr.aws/docker/library"),
    ] {
        assert_eq!(upstream_of(prefix, given).unwrap(), host);
    }
    assert_eq!(upstream_of("mine", None).unwrap_err().code(), 2);
}

#[tokio::test]
async fn rules_are_listed_as_a_table() {
    let reply = r#"{"pullThroughCacheRules": [
        {"ecrRepositoryPrefix": "docker-hub", "upstreamRegistryUrl": "registry-1.docker.io", "createdAt": 9e12},
        {"ecrRepositoryPrefix": "t", "upstreamRegistryUrl": "quay.io", "upstreamRepositoryPrefix": "team", "createdAt": 9e12,
         "credentialArn": "arn:aws:secretsmanager:us-east-1:012345678910:secret:ecr-pullthroughcache/q"}]}"#;
    let options = r#"{"cacheRuleOptions": [{"ecrRepositoryPrefix": "docker-hub", "mirror": true, "deny": ["x/*"]}]}"#;
    let node = FakeNode::start(&[(200, reply), (200, options), (200, reply), (200, options)]).await;
    let report = execute_line(&node, &["rule", "list"]).await.unwrap();
    assert_eq!(
        report.text,
        "PREFIX      UPSTREAM              UPSTREAM PREFIX  CREDENTIAL              OPTIONS        AGE\n\
         docker-hub  registry-1.docker.io  -                -                       mirror,filter  0s\n\
         t           quay.io               team             ecr-pullthroughcache/q  -              0s\n"
    );
    let report = execute_line(&node, &["rule", "list", "--json"]).await.unwrap();
    let shown: serde_json::Value = serde_json::from_str(&report.text).unwrap();
    assert_eq!(shown["cacheRuleOptions"][0]["mirror"], true);
    assert_eq!(shown["pullThroughCacheRules"][1]["ecrRepositoryPrefix"], "t");
}

#[tokio::test]
async fn check_explains_how_a_name_resolves() {
    let reply = r#"{"repositoryName": "docker-hub/nginx", "ecrRepositoryPrefix": "docker-hub", "upstreamHost": "registry-1.docker.io",
        "upstreamName": "library/nginx", "repositoryExists": false, "notes": ["docker-hub/library/nginx is another repository"]}"#;
    let node = FakeNode::start(&[(200, reply), (200, r#"{"repositoryName": "own"}"#)]).await;
    let report = execute_line(&node, &["rule", "check", "docker-hub/nginx"]).await.unwrap();
    assert_eq!(
        report.text,
        "repository  docker-hub/nginx\nexists      no\nrule        docker-hub\n\
         upstream    registry-1.docker.io/library/nginx\nnote: docker-hub/library/nginx is another repository\n"
    );
    let report = execute_line(&node, &["rule", "check", "own"]).await.unwrap();
    assert!(report.text.contains("rule        none"), "{}", report.text);
}

#[tokio::test]
async fn a_rule_that_is_not_valid_fails_the_command() {
    let node = FakeNode::start(&[
        (200, r#"{"ecrRepositoryPrefix": "quay", "upstreamRegistryUrl": "quay.io", "isValid": true}"#),
        (200, r#"{"ecrRepositoryPrefix": "quay", "isValid": false, "failure": "wrong password"}"#),
    ])
    .await;
    let report = execute_line(&node, &["rule", "validate", "quay"]).await.unwrap();
    assert_eq!((report.text.as_str(), report.outcome.is_ok()), ("quay is valid: quay.io answers\n", true));
    let report = execute_line(&node, &["rule", "validate", "quay", "--json"]).await.unwrap();
    let error = report.outcome.unwrap_err();
    assert_eq!((error.code(), error.to_string().as_str()), (1, "quay is not valid: wrong password"));
    assert!(report.text.contains(r#""isValid": false"#));
}

#[tokio::test]
async fn refresh_shows_each_tag_and_fails_if_the_upstream_does() {
    let reply = r#"{"refreshed": [
        {"imageTag": "latest", "imageDigest": "sha256:0123456789abcdef", "previousDigest": "sha256:fedcba9876543210", "outcome": "MOVED"},
        {"imageTag": "v1", "imageDigest": "sha256:00", "outcome": "UPSTREAM_FAILED", "message": "429"}]}"#;
    let node = FakeNode::start(&[(200, reply)]).await;
    let reference = format!("{}/docker-hub/library/nginx:latest", node.endpoint().authority());
    let report = execute_line(&node, &["rule", "refresh", &reference]).await.unwrap();
    assert_eq!(
        report.text,
        "TAG     OUTCOME          DIGEST               BEFORE               MESSAGE\n\
         latest  moved            sha256:0123456789ab  sha256:fedcba987654\n\
         v1      upstream failed  sha256:00            -                    429\n"
    );
    assert_eq!(report.outcome.unwrap_err().code(), 1);
    let body = r#"{"repositoryName":"docker-hub/library/nginx","imageTag":"latest"}"#;
    assert_eq!(calls(&node), [("RefreshImage".to_owned(), body.to_owned())]);
}

#[tokio::test]
async fn refresh_takes_a_repository_or_a_tag_but_no_digest() {
    let node = FakeNode::start(&[(200, "{}"), (200, "{}")]).await;
    for name in ["a/b:v1", &format!("{}/a/b", node.endpoint().authority())] {
        execute_line(&node, &["rule", "refresh", name]).await.unwrap();
    }
    assert_eq!(execute_line(&node, &["rule", "refresh", "a@sha256:00"]).await.unwrap_err().code(), 2);
    let sent: Vec<String> = node.calls().into_iter().map(|call| call.body).collect();
    assert_eq!(sent, [r#"{"repositoryName":"a/b","imageTag":"v1"}"#, r#"{"repositoryName":"a/b"}"#]);
}

use serde_json::{Value, json};

use super::{Purpose::*, *};
use crate::{fake_node::FakeNode, run::tests::execute_line};

fn chosen(purpose: Purpose, text: &str, found: &Value) -> Result<String, u8> {
    let found = serde_json::from_value(found.clone()).unwrap();
    let image = TypedName::parse(text, "127.0.0.1:5000").and_then(|typed| typed.choose(purpose, &found));
    image.map(|image| image.to_string()).map_err(|error| error.code())
}

#[test]
fn a_change_never_chooses_between_meanings() {
    let hub = |stored: &[&str]| {
        let matches: Vec<_> = stored.iter().map(|name| json!({"repositoryName": name})).collect();
        json!({"matches": matches, "pulledName": "hub/pg", "upstreamName": "docker.io/pg"})
    };
    let (none, one, two) = (hub(&[]), hub(&["hub/pg"]), hub(&["hub/pg", "twin/pg"]));
    let assumed = json!({"matches": [{"repositoryName": "app"}], "pulledName": "app", "hostAssumed": true});
    for (purpose, text, found, expected) in [
        (Read, "pg:16", &two, Ok("hub/pg:16")),
        (Change, "pg:16", &one, Ok("hub/pg:16")),
        (Change, "pg:16", &two, Err(2)),
        (Change, "pg:16", &none, Ok("pg:16")),
        (Change, "pg", &json!({"matches": one["matches"], "prefix": true}), Err(2)),
        (Change, "a.b/c:v1", &json!({}), Ok("a.b/c:v1")),
        (Exact, "pg", &one, Ok("pg")),
        (Exact, "docker.io/pg", &one, Ok("docker.io/pg")),
        (Read, "team/web:v1", &one, Ok("team/web:v1")),
        (Change, "team/web:v1", &one, Ok("team/web:v1")),
        (Change, "127.0.0.1:5000/pg:16", &one, Ok("pg:16")),
        (Cover, "pg:16", &two, Ok("docker.io/pg:16")),
        (Cover, "docker.io/library/pg", &two, Ok("docker.io/library/pg")),
        (Fetch, "pg:16", &none, Ok("hub/pg:16")),
        (Fetch, "team/typo", &none, Ok("team/typo")),
        (Read, "prod.example/app:v1", &assumed, Ok("prod.example/app:v1")),
        (Change, "prod.example/app:v1", &assumed, Ok("prod.example/app:v1")),
        (Cover, "prod.example/app:v1", &assumed, Ok("prod.example/app:v1")),
        (Change, "localhost:5000/app:v1", &json!({}), Ok("app:v1")),
        (Change, "other:5000/app:v1", &json!({}), Err(2)),
    ] {
        assert_eq!(chosen(purpose, text, found), expected.map(str::to_owned), "{purpose:?} {text}");
    }
}

#[test]
fn a_short_digest_must_match_one_image() {
    let [first, second] = ["a", "b"].map(|last| format!("sha256:{last:1>64}"));
    let entry = |digest: &str| json!({"repositoryName": "app", "imageDigest": digest});
    let (one, two) = (json!({"matches": [entry(&first)]}), json!({"matches": [entry(&first), entry(&second)]}));
    for purpose in [Read, Fetch, Change, Restore, Cover] {
        for text in ["app@sha256:111111111111", "app@111111111111"] {
            assert_eq!(chosen(purpose, text, &one), Ok(format!("app@{first}")));
            assert_eq!((chosen(purpose, text, &two), chosen(purpose, text, &json!({}))), (Err(2), Err(1)));
        }
        for bad in ["app@sha256:1111", "app@", "sha256:111111111111", "app@md5:111111111111", "App"] {
            assert_eq!(chosen(purpose, bad, &one), Err(2), "{bad}");
        }
    }
}

#[tokio::test]
async fn an_older_node_deletes_nothing_by_a_short_digest() {
    let node = FakeNode::start(&[]).await;
    let error = execute_line(&node, &["image", "delete", "app:v1", "app@sha256:111111111111"]).await.unwrap_err();
    assert!(error.to_string().contains("too old") && node.calls().is_empty(), "{error}");
}

#[tokio::test]
async fn bad_names_keep_their_released_exit_codes() {
    let node = FakeNode::start(&[]).await;
    for (line, code) in [
        ("pulls --digest sha256:111111111111", 1),
        ("quota set repositories 1 --prefix Bad", 2),
        ("pulls --prefix=", 2),
        ("repository delete Bad", 2),
        ("rule remove Bad", 2),
    ] {
        let error = execute_line(&node, &Vec::from_iter(line.split(' '))).await.unwrap_err();
        assert_eq!((error.code(), node.calls().len()), (code, 0), "{line}: {error}");
    }
}

#[tokio::test]
async fn rollouts_are_listed_below_a_prefix_of_one_letter() {
    for prefix in ["t", "t/", "t/*"] {
        let node = FakeNode::start(&[(200, "{}")]).await;
        execute_line(&node, &["rollout", "list", prefix]).await.unwrap();
        assert_eq!(node.calls()[0].body, r#"{"repositoryName":"t"}"#);
    }
}

//! Tests signing in to Amazon ECR with passwords from a scripted `GetAuthorizationToken`.

use std::sync::Arc;

use base64::{Engine, prelude::BASE64_STANDARD};
use flotilla_aws::ecr::{DescribeRepositories, DescribeRepositoriesInput};

use super::{
    HOST, Node, name,
    server::{Reply, Request, Server},
    tag,
};
use crate::{Account, AuthFailure, AwsKeys, Credential, EcrCallError, REPLICA_HEADER, Upstream, UpstreamError};

/// Answers `GetAuthorizationToken` with a password that is valid for an hour: `p0` for the first call, `p1` for the
/// second, and so on.
fn password(request: &Request) -> Reply {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs();
    let token = BASE64_STANDARD.encode(format!("AWS:p{}", request.nth));
    let data = format!(r#"{{"authorizationToken":"{token}","expiresAt":{}.5,"proxyEndpoint":"x"}}"#, now + 3600);
    Reply::ok(format!(r#"{{"authorizationData":[{data}]}}"#))
}

/// Starts a registry that requires Basic authentication and checks passwords with `accepts`. `answer` handles
/// `GetAuthorizationToken`.
async fn registry(
    answer: impl Fn(&Request) -> Reply + Send + Sync + 'static,
    accepts: impl Fn(&str) -> bool + Send + Sync + 'static,
) -> Server {
    Server::start(move |request| {
        if request.method == "POST" {
            return answer(request);
        }
        let basic = request.header("authorization").and_then(|value| value.strip_prefix("Basic "));
        let pair = basic.and_then(|basic| String::from_utf8(BASE64_STANDARD.decode(basic).ok()?).ok());
        match pair.as_deref().and_then(|pair| pair.strip_prefix("AWS:")) {
            Some(password) if accepts(password) => Reply::ok("{}"),
            _ => {
                Reply::new(401).header("WWW-Authenticate", "Basic realm=\"x\",service=\"ecr.amazonaws.com\"").body("{}")
            }
        }
    })
    .await
}

fn upstream(node: &Node) -> Arc<Upstream> {
    node.upstreams.client(&account())
}

fn account() -> Account {
    let keys = AwsKeys {
        access_key_id: "AKID".to_owned(),
        secret_access_key: "secret-access-key".to_owned().into(),
        session_token: Some("session".to_owned().into()),
    };
    Account { host: HOST.to_owned(), credential: Some(Credential::Aws(keys)) }
}

fn node(server: &Server) -> Node {
    Node::with(server, |config| {
        let own = config.hosts.get_mut(HOST).unwrap();
        own.ecr_endpoint = own.base_url.clone();
    })
}

fn logins(server: &Server) -> Vec<Request> {
    server.log().into_iter().filter(|request| request.method == "POST").collect()
}

#[tokio::test]
async fn concurrent_requests_share_one_signed_call_that_does_not_contain_the_secret_key() {
    let server = registry(password, |password| password == "p0").await;
    let node = node(&server);
    let upstream = upstream(&node);
    let asked = (0..10).map(|_| async { upstream.head(&name(), &tag()).await.map(|_| ()) });
    for result in futures_util::future::join_all(asked).await {
        result.unwrap();
    }
    let logins = logins(&server);
    assert_eq!(logins.len(), 1);
    let header = |name: &str| logins[0].header(name).unwrap().to_owned();
    assert!(header("x-amz-target").ends_with(".GetAuthorizationToken"));
    assert_eq!(
        (header("x-amz-security-token"), header("content-type")),
        ("session".into(), "application/x-amz-json-1.1".into())
    );
    let signed = header("authorization");
    assert!(signed.starts_with("AWS4-HMAC-SHA256 Credential=AKID/") && signed.contains("/us-east-1/ecr/"), "{signed}");
    assert!(server.log().iter().all(|request| !format!("{request:?}").contains("secret-access-key")));
    assert!(!node.upstreams.account_refused(HOST));
}

#[tokio::test]
async fn a_refused_password_is_renewed_once() {
    let used = std::sync::atomic::AtomicU32::new(0);
    // The first password works only once, as if it were then revoked.
    let accepts = move |password: &str| match password {
        "p0" => used.fetch_add(1, std::sync::atomic::Ordering::Relaxed) == 0,
        other => other == "p1",
    };
    let server = registry(password, accepts).await;
    let node = node(&server);
    let upstream = upstream(&node);
    for _ in 0..3 {
        upstream.head(&name(), &tag()).await.unwrap();
    }
    assert_eq!(logins(&server).len(), 2);

    let server = registry(password, |_| false).await;
    let node = self::node(&server);
    assert!(self::upstream(&node).head(&name(), &tag()).await.is_err());
    assert!(logins(&server).len() <= 2, "a refused password must be renewed at most once");
}

#[tokio::test]
async fn ecr_errors_map_to_specific_reasons_and_mark_the_account_as_refused() {
    for (code, reason) in [
        ("UnrecognizedClientException", AuthFailure::AwsKeys),
        ("com.amazonaws#AccessDeniedException", AuthFailure::AwsDenied),
        ("ExpiredTokenException", AuthFailure::AwsExpired),
    ] {
        let refuse = move |_: &Request| Reply::new(400).body(format!(r#"{{"__type":"{code}","message":"no"}}"#));
        let server = registry(refuse, |_| false).await;
        let node = node(&server);
        let error = upstream(&node).head(&name(), &tag()).await.unwrap_err();
        assert!(matches!(&error, UpstreamError::Unauthorized { reason: found, .. } if *found == reason), "{error}");
        assert!(node.upstreams.account_refused(HOST), "{code}");
    }
    // No signed request is sent for a host that is not an ECR registry.
    let server = registry(password, |_| true).await;
    let node = Node::new(&server);
    let error = upstream(&node).head(&name(), &tag()).await.unwrap_err();
    assert!(matches!(error, UpstreamError::Unauthorized { reason: AuthFailure::NotEcr, .. }), "{error}");
    assert_eq!(logins(&server).len(), 0);
}

#[tokio::test]
async fn a_forgotten_account_signs_in_again() {
    let server = registry(password, |_| true).await;
    let node = node(&server);
    let keys = |secret: &str| AwsKeys {
        access_key_id: "AKID".to_owned(),
        secret_access_key: secret.to_owned().into(),
        session_token: None,
    };
    let account = |secret: &str| Account { host: HOST.to_owned(), credential: Some(Credential::Aws(keys(secret))) };
    assert!(account("a").is_same_as(&account("a")) && !account("a").is_same_as(&account("b")));
    for times in 1..=3 {
        node.upstreams.client(&account("a")).head(&name(), &tag()).await.unwrap();
        node.upstreams.client(&account("a")).head(&name(), &tag()).await.unwrap();
        assert_eq!(logins(&server).len(), times);
        node.upstreams.forget(&account("a"));
    }
}

/// Lists the repositories of a migration's source that has no `ecr_endpoint`, and returns their number.
async fn describe(server: &Server) -> Result<usize, EcrCallError> {
    let source = Node::new(server).upstreams.source(&account());
    Ok(source.ecr::<DescribeRepositories>(&DescribeRepositoriesInput::default()).await?.repositories.len())
}

fn fail(code: &str) -> Reply {
    Reply::new(400).body(format!(r#"{{"__type":"com.amazonaws#{code}","message":"not\n now","Message":""}}"#))
}

#[tokio::test]
async fn an_api_call_is_signed_and_outlasts_throttling() {
    let server = Server::start(|request| match request.nth {
        0 => Reply::new(500),
        1 => fail("ThrottlingException"),
        _ => Reply::ok(r#"{"repositories":[{"repositoryName":"app"}]}"#),
    })
    .await;
    assert_eq!(describe(&server).await.unwrap(), 1);
    let call = server.log().pop().unwrap();
    assert!(call.headers["x-amz-target"].ends_with(".DescribeRepositories"));
    assert!(call.headers["authorization"].starts_with("AWS4-HMAC-SHA256 Credential=AKID/"));
}

#[tokio::test]
async fn a_failed_api_call_names_its_cause() {
    type Script = fn(&Request) -> Reply;
    let servers: [(Script, &str); 4] = [
        (|_| fail("AccessDeniedException"), "AccessDeniedException: not now"),
        (|_| fail("UnrecognizedClientException"), "does not accept the AWS keys"),
        (|_| Reply::new(200), "does not answer like ECR's API"),
        (|_| Reply::new(404), "does not answer like ECR's API"),
    ];
    for (script, cause) in servers {
        let error = describe(&Server::start(script).await).await.unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[tokio::test]
async fn a_writer_with_aws_keys_also_says_that_it_replicates() {
    let server = registry(password, |password| password == "p0").await;
    let writer = Node::new(&server).upstreams.writer(&account(), "111111111111/us-east-1");
    assert!(writer.has_ecr_api() && writer.head(&name(), &tag()).await.unwrap().is_some());
    assert!(server.log().pop().unwrap().header(REPLICA_HEADER).is_some());
}

#[tokio::test]
async fn an_api_call_names_the_account_of_the_host() {
    let server = Server::start(|_| Reply::ok(r#"{"repositories":[]}"#)).await;
    let host = "222222222222.dkr.ecr.eu-west-1.amazonaws.com".to_owned();
    let node = Node::with(&server, |config| {
        let mut own = config.hosts[HOST].clone();
        own.ecr_endpoint = own.base_url.clone();
        config.hosts.insert(host.clone(), own);
    });
    let source = node.upstreams.source(&Account { host, ..account() });
    source.ecr::<DescribeRepositories>(&DescribeRepositoriesInput::default()).await.unwrap();
    assert_eq!(server.log()[0].body, r#"{"registryId":"222222222222"}"#);
}

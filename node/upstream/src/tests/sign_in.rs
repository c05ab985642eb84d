//! Tests the authentication flows that container engines support, and which hosts receive the credential in each.

use base64::{Engine, prelude::BASE64_STANDARD};
use flotilla_base::Secret;

use super::{
    HOST, Node, name,
    server::{Reply, Request, Server},
    tag,
};
use crate::{Account, Credential, UpstreamError};

const TOKEN: &str = r#"{"token":"t"}"#;

fn basic() -> String {
    format!("Basic {}", BASE64_STANDARD.encode("user:s3cret"))
}

fn challenge(request: &Request, more: &str) -> Reply {
    let realm = format!("http://{}/token", request.header("host").unwrap());
    Reply::new(401).header("WWW-Authenticate", format!(r#"Bearer realm="{realm}",service="s"{more}"#))
}

/// Starts a registry that requires the token `t`. `service` handles paths below `/token`, and `more` is appended to
/// each challenge.
async fn registry(more: &'static str, service: impl Fn(&Request) -> Reply + Send + Sync + 'static) -> Server {
    Server::start(move |request| match request.header("authorization") {
        _ if request.target.starts_with("/token") => service(request),
        Some("Bearer t") => Reply::ok("{}"),
        _ => challenge(request, more),
    })
    .await
}

fn saw_credential(server: &Server) -> bool {
    let has = |request: &Request| request.header("authorization") == Some(&basic()) || request.body.contains("s3cret");
    server.log().iter().any(has)
}

#[tokio::test]
async fn a_token_service_may_redirect_but_other_hosts_do_not_get_the_credential() {
    let own = registry("", |request| match request.target.starts_with("/token/") {
        true if request.header("authorization") == Some(&basic()) => Reply::ok(TOKEN),
        true => Reply::new(401),
        false => Reply::new(301).header("Location", request.target.replace("/token", "/token/")),
    })
    .await;
    Node::new(&own).user("s3cret").manifest(&name(), &tag()).await.unwrap();

    let foreign = Server::start(|_| Reply::ok(TOKEN)).await;
    let to = foreign.url("/token");
    let server = registry("", move |_| Reply::redirect(to.as_str())).await;
    Node::new(&server).user("s3cret").manifest(&name(), &tag()).await.unwrap();
    assert!(foreign.log().len() == 1 && !saw_credential(&foreign));
}

#[tokio::test]
async fn a_challenge_that_comes_only_from_v2_is_answered() {
    for hidden in [400, 401, 403, 404, 200] {
        let server = Server::start(move |request| match request.header("authorization") {
            Some(sent) if sent == basic() => Reply::ok("{}"),
            _ if request.target == "/v2/" => Reply::new(401).header("WWW-Authenticate", "Basic realm=\"x\""),
            _ => Reply::new(hidden).header("Content-Type", "text/html").body("<html>"),
        })
        .await;
        let upstream = Node::new(&server).user("s3cret");
        for _ in 0..2 {
            upstream.manifest(&name(), &tag()).await.unwrap();
        }
        assert_eq!(server.log().len(), 4, "{hidden}: the challenge is remembered");
    }
    let tokens = Server::start(|request| match (request.target.as_str(), request.header("authorization")) {
        ("/v2/", _) => challenge(request, r#",scope="repository:user/image:pull""#),
        (target, _) if target.starts_with("/token") && target.contains("team%2Fapp") => Reply::ok(TOKEN),
        (_, Some("Bearer t")) => Reply::ok("{}"),
        _ => Reply::new(404),
    })
    .await;
    Node::new(&tokens).anonymous().manifest(&name(), &tag()).await.unwrap();
}

#[tokio::test]
async fn a_404_is_final_if_the_account_cannot_sign_in_and_v2_is_requested_once() {
    let server = Server::start(|request| match request.target.as_str() {
        "/v2/" => Reply::new(401).header("WWW-Authenticate", "Basic realm=\"x\""),
        _ => Reply::new(404),
    })
    .await;
    let upstream = Node::new(&server).anonymous();
    for _ in 0..3 {
        assert!(upstream.manifest(&name(), &tag()).await.unwrap_err().is_definite_absence());
    }
    assert_eq!(server.log().len(), 4);
}

#[tokio::test]
async fn a_registry_behind_a_redirect_gets_an_anonymous_token_for_its_own_scope() {
    let real = registry(r#",scope="repository:moved/app:pull,push""#, |request| {
        if request.target.ends_with("moved%2Fapp%3Apull") { Reply::ok(TOKEN) } else { Reply::new(403) }
    })
    .await;
    let to = real.url("/v2/moved/app/manifests/latest");
    let front = Server::start(move |_| Reply::redirect(to.as_str())).await;
    Node::new(&front).user("s3cret").manifest(&name(), &tag()).await.unwrap();
    assert!(!saw_credential(&real));
}

#[tokio::test]
async fn a_host_behind_a_redirect_gets_neither_the_password_nor_a_token_of_the_account() {
    for scheme in ["Basic", "Bearer"] {
        // The storage host's challenge names the upstream's own token service, which would issue a privileged token for
        // the credential.
        let storage = Server::start(move |request| {
            let upstream = request.target.trim_start_matches('/');
            let challenge = format!(r#"{scheme} realm="http://{upstream}/token",service="s""#);
            Reply::new(401).header("WWW-Authenticate", challenge)
        })
        .await;
        let to = storage.url("/");
        let server = Server::start(move |request| match request.header("authorization") {
            Some(_) if request.target.starts_with("/token") => Reply::ok(TOKEN),
            None if request.target.starts_with("/token") => Reply::ok(r#"{"token":"anonymous"}"#),
            Some(_) => Reply::redirect(format!("{to}{}", request.header("host").unwrap())),
            None => challenge(request, ""),
        })
        .await;
        let error = Node::new(&server).user("s3cret").manifest(&name(), &tag()).await.unwrap_err();
        assert!(matches!(error, UpstreamError::Unauthorized { .. }), "{error}");
        for request in storage.log() {
            assert!(matches!(request.header("authorization"), None | Some("Bearer anonymous")), "{request:?}");
        }
    }
}

#[tokio::test]
async fn a_challenge_after_a_redirect_within_the_upstream_is_answered_with_the_credential() {
    let server = Server::start(|request| match (request.target.as_str(), request.header("authorization")) {
        ("/inner", Some(sent)) if sent == basic() => Reply::ok("{}"),
        ("/inner", _) => Reply::new(401).header("WWW-Authenticate", "Basic realm=\"x\""),
        _ => Reply::redirect("/inner"),
    })
    .await;
    Node::new(&server).user("s3cret").manifest(&name(), &tag()).await.unwrap();
}

#[tokio::test]
async fn the_scope_of_the_challenge_is_used_where_the_usual_one_fails() {
    for otherwise in [(|| Reply::new(400)) as fn() -> Reply, || Reply::ok(r#"{"token":"useless"}"#)] {
        let server = registry(r#",scope="repository:proxy/team/app:pull""#, move |request| {
            if request.target.contains("proxy%2Fteam") { Reply::ok(TOKEN) } else { otherwise() }
        })
        .await;
        let upstream = Node::new(&server).anonymous();
        upstream.manifest(&name(), &tag()).await.unwrap();
        let before = server.log().len();
        upstream.manifest(&name(), &tag()).await.unwrap();
        assert_eq!(server.log().len(), before + 1, "the scope is remembered");
    }
}

#[tokio::test]
async fn oauth2_post_is_used_if_get_is_unsupported_or_for_a_refresh_token() {
    for (username, grant) in [
        ("user", "grant_type=password&username=user&password=s3cret&"),
        ("<token>", "grant_type=refresh_token&refresh_token=s3cret&"),
    ] {
        let server = registry("", move |request| match request.method.as_str() {
            "POST" if request.body.starts_with(grant) => Reply::ok(r#"{"access_token":"t"}"#),
            _ => Reply::new(405),
        })
        .await;
        let secret = Secret::from("s3cret".to_owned());
        let credential = Some(Credential::Password { username: username.to_owned(), secret });
        let upstream = Node::new(&server).upstreams.client(&Account { host: HOST.to_owned(), credential });
        upstream.manifest(&name(), &tag()).await.unwrap();
    }
    let foreign = Server::start(|_| Reply::ok(TOKEN)).await;
    let to = foreign.url("/token");
    let server = registry("", move |request| match request.method.as_str() {
        "POST" => Reply::redirect(to.as_str()),
        _ => Reply::new(405),
    })
    .await;
    assert!(Node::new(&server).user("s3cret").manifest(&name(), &tag()).await.is_err());
    assert_eq!(foreign.accepted(), 0, "the form with the password must not reach another host");
}

#[tokio::test]
async fn an_account_without_a_credential_may_use_a_token_service_that_is_not_listed() {
    let service = Server::start(|_| Reply::ok(TOKEN)).await;
    let realm = service.url("/token?tenant=a");
    let server = Server::start(move |request| match request.header("authorization") {
        Some("Bearer t") => Reply::ok("{}"),
        _ => Reply::new(401).header("WWW-Authenticate", format!(r#"Bearer realm="{realm}""#)),
    })
    .await;
    Node::new(&server).anonymous().manifest(&name(), &tag()).await.unwrap();
    assert_eq!(service.log()[0].target, "/token?tenant=a&scope=repository%3Ateam%2Fapp%3Apull");
}

#[tokio::test]
async fn a_token_that_is_refused_with_a_basic_challenge_is_renewed() {
    let server = Server::start(|request| match (request.header("authorization"), request.nth) {
        _ if request.target.starts_with("/token") => Reply::ok(format!(r#"{{"token":"t{}"}}"#, request.nth)),
        (None, _) => challenge(request, ""),
        (Some("Bearer t0"), 1) | (Some("Bearer t1"), _) => Reply::ok("{}"),
        _ => Reply::new(401).header("WWW-Authenticate", "Basic realm=\"harbor\""),
    })
    .await;
    let upstream = Node::new(&server).anonymous();
    for _ in 0..2 {
        upstream.manifest(&name(), &tag()).await.unwrap();
    }
}

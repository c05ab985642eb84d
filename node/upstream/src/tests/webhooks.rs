use std::time::Duration;

use bytes::Bytes;
use flotilla_base::Secret;

use super::{
    Node,
    server::{Reply, Server},
};
use crate::{HttpError, WebhookError, Webhooks, net::confinement::Refusals};

async fn post(webhooks: &Webhooks, url: &str) -> Result<(), WebhookError> {
    let secret = Secret::from("hush".to_owned());
    webhooks.post(url, &crate::WebhookAuth::Signature(secret), "1-2-3", Bytes::from_static(b"{}")).await
}

#[tokio::test]
async fn an_event_is_posted_with_its_signature_and_its_id() {
    let server = Server::start(|request| Reply::new(if request.nth == 0 { 204 } else { 500 })).await;
    let node = Node::with(&server, |config| config.allow_hosts = vec![server.address().to_string()]);
    let webhooks = node.upstreams.webhooks();
    let url = server.url("/hook?key=1");
    post(&webhooks, &url).await.unwrap();
    assert!(matches!(post(&webhooks, &url).await, Err(WebhookError::Status(500))));
    let log = server.log();
    assert_eq!((log.len(), log[0].method.as_str(), log[0].target.as_str()), (2, "POST", "/hook?key=1"));
    assert_eq!((log[0].header("content-type"), log[0].header("content-length")), (Some("application/json"), Some("2")));
    assert_eq!(log[0].header("flotilla-event-id"), Some("1-2-3"));
    let signature = log[0].header("flotilla-signature").unwrap();
    let (seconds, code) = signature.strip_prefix("t=").unwrap().split_once(",v1=").unwrap();
    let age = node.host.clock.now().0 / 1000 - seconds.parse::<u64>().unwrap();
    assert!(age < 60 && code.len() == 64, "{signature}");
    assert_eq!(server.accepted(), 1, "both events must share one connection");
}

#[tokio::test]
async fn webhook_urls_are_checked_and_redirects_are_not_followed() {
    let refusals = Refusals::collect();
    let server = Server::start(|_| Reply::redirect("http://127.0.0.1:1/")).await;
    let port = server.address().port();
    let node = Node::new(&server);
    let webhooks = node.upstreams.webhooks();
    assert!(matches!(post(&webhooks, &server.url("/")).await, Err(WebhookError::Plain)));
    for inside in ["127.0.0.1", "169.254.169.254", "10.0.0.1", "[::1]"] {
        let refused = post(&webhooks, &format!("https://{inside}:{port}/")).await;
        assert!(matches!(refused, Err(WebhookError::Http(HttpError::Blocked { .. }))), "{inside}: {refused:?}");
    }
    for bad in ["ftp://a.example/", "https://user:hush@a.example/", "https://a.example/#x", "a.example", ""] {
        let error = webhooks.check(bad).unwrap_err();
        assert!(matches!(error, WebhookError::Url) && !error.to_string().contains("hush"), "{bad}");
    }
    webhooks.check("https://hooks.example/secret").unwrap();
    assert_eq!(server.accepted(), 0);

    let node = Node::with(&server, |config| config.allow_hosts = vec![server.address().to_string()]);
    let redirected = post(&node.upstreams.webhooks(), &server.url("/")).await;
    assert!(matches!(redirected, Err(WebhookError::Status(307))), "{redirected:?}");
    assert_eq!(server.log().len(), 1, "a webhook's redirect must not be followed");
    refusals.assert_none();
}

#[tokio::test]
async fn an_unresponsive_receiver_times_out() {
    let server = Server::start(|_| Reply::no_response()).await;
    let node = Node::with(&server, |config| {
        config.allow_hosts = vec![server.address().to_string()];
        config.head_timeout = Duration::from_millis(100);
    });
    let silent = post(&node.upstreams.webhooks(), &server.url("/")).await;
    assert!(matches!(silent, Err(WebhookError::Http(HttpError::HeadTimeout { .. }))), "{silent:?}");
}

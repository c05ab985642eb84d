//! Tests, on real connections, which addresses an upstream may direct requests to.

use std::{
    net::{IpAddr, Ipv4Addr},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use flotilla_base::Secret;
use url::Url;

use super::{
    HOST, Node, digest, name, read,
    server::{NAME, Reply, Server},
    tag,
};
use crate::{AddressKind, BlockReason, Resolver, Upstream, UpstreamConfig, UpstreamError, net::confinement::Refusals};

const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const METADATA: IpAddr = IpAddr::V4(Ipv4Addr::new(169, 254, 169, 254));
const PRIVATE: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 255, 255, 1));

/// Returns a resolver that yields `answers` in turn for any name and then repeats the last one, and a counter of its
/// lookups.
fn resolver(answers: &'static [IpAddr]) -> (Resolver, Arc<AtomicUsize>) {
    let lookups = Arc::<AtomicUsize>::default();
    let count = lookups.clone();
    let script = move |_: &str| {
        let nth = count.fetch_add(1, Ordering::SeqCst);
        vec![answers[nth.min(answers.len() - 1)]]
    };
    (Resolver::Scripted(Arc::new(script)), lookups)
}

/// Sets the base URL of [`HOST`] to `url`.
fn set_base_url(config: &mut UpstreamConfig, url: &str) {
    config.hosts.get_mut(HOST).unwrap().base_url = Some(Url::parse(url).unwrap());
}

async fn blocked(upstream: &Upstream) -> BlockReason {
    match upstream.blob(&name(), &digest(b"x"), 0).await.err().expect("the request must be refused") {
        UpstreamError::Blocked { reason, .. } => reason,
        error => panic!("{error:?}"),
    }
}

/// Makes `registry` count as an upstream on another machine, to which loopback addresses are internal. The node reaches
/// it as a proxy, and so never learns the upstream's address.
fn make_remote(config: &mut UpstreamConfig, registry: &Server) {
    set_base_url(config, &format!("http://{NAME}"));
    config.http_proxy = Some(Secret::from(registry.url("")));
}

#[tokio::test]
async fn in_tests_the_connector_refuses_and_records_another_machine() {
    let refusals = Refusals::collect();
    let server = Server::start(|_| Reply::ok("{}")).await;
    // This loopback address only counts as another machine's.
    let node = Node::with(&server, |config| set_base_url(config, "http://127.255.0.1:1"));
    assert!(node.anonymous().head(&name(), &tag()).await.is_err());
    let mut refused = refusals.take();
    refused.dedup();
    assert_eq!(refused, ["127.255.0.1:1"]);
}

#[tokio::test]
async fn dns_rebinding_to_the_metadata_service_is_blocked() {
    let refusals = Refusals::collect();
    let server = Server::start(|_| Reply::ok("x").header("Connection", "close")).await;
    let (resolver, lookups) = resolver(&[LOOPBACK, METADATA]);
    let node = Node::with(&server, |config| {
        set_base_url(config, &server.named_url(""));
        config.resolver = resolver;
    });
    let upstream = node.anonymous();
    let (_, end) = read(upstream.blob(&name(), &digest(b"x"), 0).await.unwrap()).await;
    assert!(end.is_ok());
    server.all_closed().await;
    assert_eq!(blocked(&upstream).await, BlockReason::Metadata { address: METADATA });
    assert_eq!(lookups.load(Ordering::SeqCst), 2, "each connection must resolve the name exactly once");
    assert_eq!(node.metric(r#"flotilla_upstream_blocked_total{reason="metadata"}"#), 1);
    assert_eq!((server.log().len(), node.requests("refused")), (1, 1));
    refusals.assert_none();
}

#[tokio::test]
async fn the_checked_address_is_the_one_that_is_dialled() {
    let refusals = Refusals::collect();
    // The first lookup returns an allowed address and the second a blocked one, so resolving twice for one connection
    // would fail the test.
    let server = Server::start(|_| Reply::ok("x").header("Connection", "close")).await;
    let (resolver, lookups) = resolver(&[LOOPBACK, PRIVATE, LOOPBACK]);
    let to = server.named_url("/signed");
    let registry = Server::start(move |_| Reply::redirect(to.as_str())).await;
    let node = Node::with(&registry, |config| config.resolver = resolver);
    let upstream = node.anonymous();
    assert!(read(upstream.blob(&name(), &digest(b"x"), 0).await.unwrap()).await.1.is_ok());
    assert_eq!(lookups.load(Ordering::SeqCst), 1);
    server.all_closed().await;
    let kind = AddressKind::Private;
    assert_eq!(
        blocked(&upstream).await,
        BlockReason::Address { address: PRIVATE, kind },
        "a name that now resolves to a private address must be blocked"
    );
    assert!(read(upstream.blob(&name(), &digest(b"x"), 0).await.unwrap()).await.1.is_ok());
    assert_eq!(server.log().len(), 2);
    refusals.assert_none();
}

#[tokio::test]
async fn a_redirect_or_realm_to_an_internal_address_must_be_listed() {
    let storage = Server::start(|_| Reply::ok(r#"{"token":"t"}"#)).await;
    let registry = {
        let (signed, realm) = (storage.url("/signed"), storage.url("/token"));
        Server::start(move |request| match request.target.contains("/blobs/") {
            true => Reply::redirect(signed.as_str()),
            false => match request.header("authorization") {
                None => Reply::new(401).header("WWW-Authenticate", format!(r#"Bearer realm="{realm}""#)),
                Some(_) => Reply::ok("{}"),
            },
        })
        .await
    };
    let node = Node::with(&registry, |config| make_remote(config, &registry));
    assert!(matches!(blocked(&node.anonymous()).await, BlockReason::Address { address, .. } if address == LOOPBACK));
    let anonymous = node.anonymous().head(&name(), &tag()).await.unwrap_err();
    assert!(matches!(anonymous, UpstreamError::Blocked { reason: BlockReason::Address { .. }, .. }), "{anonymous}");
    let realm = node.user("s").head(&name(), &tag()).await.unwrap_err();
    assert!(matches!(realm, UpstreamError::Blocked { reason: BlockReason::RealmPlain, .. }), "{realm}");
    assert_eq!(storage.accepted(), 0);
    assert_eq!(node.metric(r#"flotilla_upstream_blocked_total{reason="realm"}"#), 1);

    let listed = storage.address().to_string();
    for change in [
        (|config: &mut UpstreamConfig, listed: &str| config.allow_hosts.push(listed.to_owned())) as fn(&mut _, &str),
        |config, listed| {
            let ip: IpAddr = listed.rsplit_once(':').unwrap().0.parse().unwrap();
            config.allow_networks.push(ip.into());
        },
    ] {
        let node = Node::with(&registry, |config| {
            make_remote(config, &registry);
            change(config, &listed);
        });
        assert!(node.anonymous().blob(&name(), &digest(b"x"), 0).await.is_ok());
    }
    let node = Node::with(&registry, |config| {
        make_remote(config, &registry);
        config.realm_allow.push(listed.clone());
    });
    assert!(node.anonymous().head(&name(), &tag()).await.is_ok(), "a listed token service must be allowed");
}

#[tokio::test]
async fn a_pooled_connection_is_checked_again_for_a_redirect() {
    // This server is allowed as a token service, but not as a redirect target.
    let inside = Server::start(|_| Reply::ok(r#"{"token":"t"}"#)).await;
    let (realm, signed) = (inside.url("/token"), inside.url("/signed"));
    let registry = Server::start(move |request| match request.header("authorization") {
        None => Reply::new(401).header("WWW-Authenticate", format!(r#"Bearer realm="{realm}""#)),
        Some(_) => Reply::redirect(signed.as_str()),
    })
    .await;
    let listed = inside.address().to_string();
    let node = Node::with(&registry, |config| {
        make_remote(config, &registry);
        config.realm_allow.push(listed);
    });
    assert!(matches!(blocked(&node.anonymous()).await, BlockReason::Address { address, .. } if address == LOOPBACK));
    let lookups: Vec<_> = inside.log().into_iter().map(|request| request.target).collect();
    assert_eq!((lookups.len(), inside.accepted()), (1, 1), "{lookups:?}");
}

#[tokio::test]
async fn an_upstream_that_is_this_node_is_refused_before_a_byte_is_sent() {
    let server = Server::start(|_| Reply::ok("{}")).await;
    let own = server.address();
    let (resolver, _) = resolver(&[LOOPBACK]);
    let wildcard = (Ipv4Addr::UNSPECIFIED, own.port()).into();
    for (listener, url) in [(own, server.url("")), (own, server.named_url("")), (wildcard, server.named_url(""))] {
        let node = Node::with(&server, |config| {
            set_base_url(config, &url);
            config.resolver = resolver.clone();
            config.own_addresses = vec![listener];
        });
        assert_eq!(blocked(&node.anonymous()).await, BlockReason::Own, "{url}");
        assert_eq!(node.metric(r#"flotilla_upstream_blocked_total{reason="own"}"#), 1);
    }
    assert_eq!(server.accepted(), 0);
    // Another port on the same machine is not this node, so it is allowed.
    let node = Node::with(&server, |config| config.own_addresses = vec![(LOOPBACK, own.port() ^ 1).into()]);
    assert!(node.anonymous().head(&name(), &tag()).await.is_ok());
}

#[tokio::test]
async fn a_restore_drill_node_makes_no_connections_or_dns_lookups() {
    let server = Server::start(|_| Reply::ok("{}")).await;
    let (resolver, lookups) = resolver(&[LOOPBACK]);
    let node = Node::with(&server, |config| {
        set_base_url(config, &server.named_url(""));
        config.resolver = resolver;
        config.is_drill = true;
    });
    assert_eq!(blocked(&node.anonymous()).await, BlockReason::Drill);
    assert_eq!((lookups.load(Ordering::SeqCst), server.accepted()), (0, 0));
}

#[tokio::test]
async fn a_508_loop_detected_response_is_not_retried() {
    let server = Server::start(|_| Reply::new(508)).await;
    let error = Node::new(&server).anonymous().manifest(&name(), &tag()).await.unwrap_err();
    assert!(matches!(error, UpstreamError::Loop { .. }), "{error:?}");
    assert_eq!(server.log().len(), 1);
    assert!(error.to_string().contains(HOST));
    assert_ne!(NAME, HOST);
}

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use flotilla_base::{NodeId, Timestamp};
use flotilla_runtime::BoxFuture;

use super::fixtures::{Node, NodeOptions, World, host_with_clock};
use crate::{
    Departure, Enrol, EnrolError, Fault, FaultKind, NodeKey, PeerConfig, PeerRefusal, ProvenIdentity,
    enrol::{MAX_PAYLOAD_BYTES, join, renew},
};

#[derive(Default)]
struct RecordingHandler(Mutex<Vec<ProvenIdentity>>);

impl Enrol for RecordingHandler {
    fn enrol(&self, from: SocketAddr, proven: ProvenIdentity, request: Bytes) -> BoxFuture<'_, Result<Bytes, Fault>> {
        assert!(from.ip().is_loopback());
        self.0.lock().unwrap().push(proven);
        Box::pin(async move {
            if request.is_empty() {
                return Err(Fault::new(FaultKind::Failed, "the token is used up"));
            }
            Ok([b"welcome ", request.as_ref()].concat().into())
        })
    }
}

fn addresses(node: &Node) -> Vec<String> {
    node.quic.addresses().iter().map(ToString::to_string).collect()
}

fn node_with_handler(world: &World) -> (Arc<RecordingHandler>, Node) {
    let handler = Arc::new(RecordingHandler::default());
    let node = world.node_with(1, NodeOptions { enrol: Some(handler.clone()), ..world.default_options() });
    (handler, node)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_joining_node_with_the_right_fingerprint_is_answered() {
    let world = World::new();
    let (handler, one) = node_with_handler(&world);
    let authority = one.quic.identity().fingerprint();
    assert_eq!(authority, world.authority.fingerprint());
    let seeds = [vec!["no..such.host:1".to_owned()], addresses(&one)].concat();
    let key = NodeKey::generate().unwrap();
    let answer = join(&world.host, &seeds, authority, &key, Bytes::from_static(b"n4")).await.unwrap();
    assert_eq!(answer, "welcome n4");
    assert_eq!(
        *handler.0.lock().unwrap(),
        [ProvenIdentity { node: None, spki: key.pin() }],
        "the handler must learn the joining node's proven key"
    );
    let long = Bytes::from(vec![7; MAX_PAYLOAD_BYTES - 8]);
    assert_eq!(join(&world.host, &seeds, authority, &key, long).await.unwrap().len(), MAX_PAYLOAD_BYTES);
    let longer = Bytes::from(vec![7; MAX_PAYLOAD_BYTES + 1]);
    assert!(matches!(join(&world.host, &seeds, authority, &key, longer).await, Err(EnrolError::TooLong(_))));
    let no = join(&world.host, &seeds, authority, &key, Bytes::new()).await.unwrap_err();
    assert!(matches!(no, EnrolError::Fault { source, .. } if source.message == "the token is used up"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dual_stack_socket_reports_ipv4_addresses_unmapped() {
    let world = World::new();
    let handler = Arc::new(RecordingHandler::default());
    let config = PeerConfig { listen: vec!["[::]:0".parse().unwrap()], ..PeerConfig::default() };
    let one = world.node_with(1, NodeOptions { enrol: Some(handler.clone()), config, ..world.default_options() });
    let port = one.quic.addresses()[0].port();
    // The handler asserts that the caller's address is loopback. That would fail for an IPv4-mapped IPv6 address.
    let there = [format!("127.0.0.1:{port}")];
    let (authority, key) = (world.authority.fingerprint(), NodeKey::generate().unwrap());
    let answer = join(&world.host, &there, authority, &key, Bytes::from_static(b"n4"));
    assert_eq!(answer.await.unwrap(), "welcome n4");
    let two = world.node(2);
    world.members.edit(one.id, |known| known.addresses = there.to_vec());
    assert_eq!(one.say(&two, "out").await.unwrap(), "1 to 2: out");
    assert_eq!(two.say(&one, "in").await.unwrap(), "2 to 1: in");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_request_is_sent_if_the_fingerprint_does_not_match() {
    let world = World::new();
    let (handler, one) = node_with_handler(&world);
    let key = NodeKey::generate().unwrap();
    let seeds = addresses(&one);
    let refused = join(&world.host, &seeds, [9; 32], &key, Bytes::from_static(b"secret")).await.unwrap_err();
    assert!(matches!(refused, EnrolError::NotTrusted { .. }), "{refused}");
    assert!(handler.0.lock().unwrap().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expired_certificate_can_be_renewed_unless_the_node_was_removed() {
    let world = World::new();
    let (handler, one) = node_with_handler(&world);
    let issued = Timestamp(world.host.clock.now().0 - 91 * 24 * 3600 * 1000);
    let with = NodeOptions {
        host: host_with_clock(issued),
        key: Arc::new(NodeKey::generate().unwrap()),
        ..world.default_options()
    };
    let pin = with.key.pin();
    let two = world.node_with(2, with);
    let identity = two.quic.identity();
    let pins = [one.quic.identity().key().pin()];
    let seeds = addresses(&one);
    let ask = || renew(&seeds, &pins, &identity, Bytes::from_static(b"again"));
    for gone in [None, Some(Departure::Lost)] {
        world.members.edit(two.id, |known| known.gone = gone);
        assert_eq!(ask().await.unwrap(), "welcome again");
        assert_eq!(handler.0.lock().unwrap().pop(), Some(ProvenIdentity { node: Some(NodeId(2)), spki: pin }));
    }
    world.members.edit(two.id, |known| known.gone = Some(Departure::Removed));
    let refused = ask().await.unwrap_err();
    assert!(matches!(refused, EnrolError::Refused { refusal: PeerRefusal::Removed, .. }), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_renewing_member_trusts_only_servers_with_pinned_keys() {
    let world = World::new();
    let (handler, one) = node_with_handler(&world);
    let two = world.node(2);
    let identity = two.quic.identity();
    let asked = renew(&addresses(&one), &[[7; 32]], &identity, Bytes::from_static(b"again")).await;
    assert!(matches!(asked, Err(EnrolError::NotTrusted { .. })), "{asked:?}");
    assert!(handler.0.lock().unwrap().is_empty(), "a server with an unpinned key must get no request");
}

/// An enrolment handler that always fails with an internal error.
struct FailingHandler;

impl Enrol for FailingHandler {
    fn enrol(&self, _: SocketAddr, _: ProvenIdentity, _: Bytes) -> BoxFuture<'_, Result<Bytes, Fault>> {
        Box::pin(async { Err(Fault::new(FaultKind::Failed, "its disk is full")) })
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_seed_is_tried_when_one_fails() {
    let world = World::new();
    let (_, one) = node_with_handler(&world);
    let two = world.node_with(2, NodeOptions { enrol: Some(Arc::new(FailingHandler)), ..world.default_options() });
    let seeds = [addresses(&two), addresses(&one)].concat();
    let (authority, key) = (world.authority.fingerprint(), NodeKey::generate().unwrap());
    let answer = join(&world.host, &seeds, authority, &key, Bytes::from_static(b"n4")).await;
    assert_eq!(answer.unwrap(), "welcome n4");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_join_is_refused_above_the_rate_limit_or_without_an_enrolment_handler() {
    let world = World::new();
    let (handler, one) = node_with_handler(&world);
    let authority = world.authority.fingerprint();
    let ask = |node: Vec<String>| {
        let host = world.host.clone();
        async move { join(&host, &node, authority, &NodeKey::generate().unwrap(), Bytes::from_static(b"x")).await }
    };
    for _ in 0..10 {
        ask(addresses(&one)).await.unwrap();
    }
    let refused = ask(addresses(&one)).await.unwrap_err();
    assert!(matches!(refused, EnrolError::Refused { refusal: PeerRefusal::Crowded, .. }), "{refused}");
    assert_eq!(handler.0.lock().unwrap().len(), 10);
    let none = world.node(2);
    let refused = ask(addresses(&none)).await.unwrap_err();
    assert!(matches!(refused, EnrolError::Refused { refusal: PeerRefusal::NoEnrolment, .. }), "{refused}");
}

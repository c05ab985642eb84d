use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use flotilla_base::{NodeId, Timestamp};
use flotilla_runtime::BoxFuture;

use super::world::{Node, With, World, at};
use crate::{
    Enrol, EnrolError, Fault, FaultKind, Gone, NodeKey, PeerConfig, Proven, Refusal,
    enrol::{LIMIT_BYTES, join, renew},
};

#[derive(Default)]
struct Desk(Mutex<Vec<Proven>>);

impl Enrol for Desk {
    fn enrol(&self, from: SocketAddr, proven: Proven, request: Bytes) -> BoxFuture<'_, Result<Bytes, Fault>> {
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

fn with_desk(world: &World) -> (Arc<Desk>, Node) {
    let desk = Arc::new(Desk::default());
    let node = world.node_with(1, With { enrol: Some(desk.clone()), ..world.plain() });
    (desk, node)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stranger_with_the_right_fingerprint_is_answered() {
    let world = World::new();
    let (desk, one) = with_desk(&world);
    let authority = one.quic.identity().fingerprint();
    assert_eq!(authority, world.authority.fingerprint());
    let seeds = [vec!["no-such-host.invalid:1".to_owned()], addresses(&one)].concat();
    let key = NodeKey::generate().unwrap();
    let answer = join(&world.host, &seeds, authority, &key, Bytes::from_static(b"n4")).await.unwrap();
    assert_eq!(answer, "welcome n4");
    assert_eq!(*desk.0.lock().unwrap(), [Proven { node: None, spki: key.pin() }], "it proved its key");
    let long = Bytes::from(vec![7; LIMIT_BYTES - 8]);
    assert_eq!(join(&world.host, &seeds, authority, &key, long).await.unwrap().len(), LIMIT_BYTES);
    let longer = Bytes::from(vec![7; LIMIT_BYTES + 1]);
    assert!(matches!(join(&world.host, &seeds, authority, &key, longer).await, Err(EnrolError::TooLong(_))));
    let no = join(&world.host, &seeds, authority, &key, Bytes::new()).await.unwrap_err();
    assert!(matches!(no, EnrolError::Fault { source, .. } if source.message == "the token is used up"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_socket_for_both_families_sees_addresses_as_they_are() {
    let world = World::new();
    let desk = Arc::new(Desk::default());
    let config = PeerConfig { listen: vec!["[::]:0".parse().unwrap()], ..PeerConfig::default() };
    let one = world.node_with(1, With { enrol: Some(desk.clone()), config, ..world.plain() });
    let port = one.quic.addresses()[0].port();
    // The desk holds that who asks is on loopback, which a mapped address is not.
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
async fn a_wrong_fingerprint_gives_nothing_away() {
    let world = World::new();
    let (desk, one) = with_desk(&world);
    let key = NodeKey::generate().unwrap();
    let seeds = addresses(&one);
    let refused = join(&world.host, &seeds, [9; 32], &key, Bytes::from_static(b"secret")).await.unwrap_err();
    assert!(matches!(refused, EnrolError::NotTrusted { .. }), "{refused}");
    assert!(desk.0.lock().unwrap().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_whose_certificate_ran_out_may_renew_a_lost_one_too_and_a_removed_one_may_not() {
    let world = World::new();
    let (desk, one) = with_desk(&world);
    let issued = Timestamp(world.host.clock.now().0 - 91 * 24 * 3600 * 1000);
    let with = With { host: at(issued), key: Arc::new(NodeKey::generate().unwrap()), ..world.plain() };
    let pin = with.key.pin();
    let two = world.node_with(2, with);
    let identity = two.quic.identity();
    let pins = [one.quic.identity().key().pin()];
    let seeds = addresses(&one);
    let ask = || renew(&seeds, &pins, &identity, Bytes::from_static(b"again"));
    for gone in [None, Some(Gone::Lost)] {
        world.members.edit(two.id, |known| known.gone = gone);
        assert_eq!(ask().await.unwrap(), "welcome again");
        assert_eq!(desk.0.lock().unwrap().pop(), Some(Proven { node: Some(NodeId(2)), spki: pin }));
    }
    world.members.edit(two.id, |known| known.gone = Some(Gone::Removed));
    let refused = ask().await.unwrap_err();
    assert!(matches!(refused, EnrolError::Refused { refusal: Refusal::Removed, .. }), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_renews_believes_no_certificate_of_the_authority_but_the_keys_it_knows() {
    let world = World::new();
    let (desk, one) = with_desk(&world);
    let two = world.node(2);
    let identity = two.quic.identity();
    let asked = renew(&addresses(&one), &[[7; 32]], &identity, Bytes::from_static(b"again")).await;
    assert!(matches!(asked, Err(EnrolError::NotTrusted { .. })), "{asked:?}");
    assert!(desk.0.lock().unwrap().is_empty(), "it is told nothing");
}

/// Has a trouble of its own.
struct Broken;

impl Enrol for Broken {
    fn enrol(&self, _: SocketAddr, _: Proven, _: Bytes) -> BoxFuture<'_, Result<Bytes, Fault>> {
        Box::pin(async { Err(Fault::new(FaultKind::Failed, "its disk is full")) })
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_seed_that_fails_leaves_the_others_to_be_asked() {
    let world = World::new();
    let (_, one) = with_desk(&world);
    let two = world.node_with(2, With { enrol: Some(Arc::new(Broken)), ..world.plain() });
    let seeds = [addresses(&two), addresses(&one)].concat();
    let (authority, key) = (world.authority.fingerprint(), NodeKey::generate().unwrap());
    let answer = join(&world.host, &seeds, authority, &key, Bytes::from_static(b"n4")).await;
    assert_eq!(answer.unwrap(), "welcome n4");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_address_that_asks_too_often_is_turned_away_and_so_is_everybody_where_nobody_enrols() {
    let world = World::new();
    let (desk, one) = with_desk(&world);
    let authority = world.authority.fingerprint();
    let ask = |node: Vec<String>| {
        let host = world.host.clone();
        async move { join(&host, &node, authority, &NodeKey::generate().unwrap(), Bytes::from_static(b"x")).await }
    };
    for _ in 0..10 {
        ask(addresses(&one)).await.unwrap();
    }
    let refused = ask(addresses(&one)).await.unwrap_err();
    assert!(matches!(refused, EnrolError::Refused { refusal: Refusal::Crowded, .. }), "{refused}");
    assert_eq!(desk.0.lock().unwrap().len(), 10);
    let none = world.node(2);
    let refused = ask(addresses(&none)).await.unwrap_err();
    assert!(matches!(refused, EnrolError::Refused { refusal: Refusal::NoEnrolment, .. }), "{refused}");
}

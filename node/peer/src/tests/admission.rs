//! Tests which nodes are admitted, and the reason that a refused node is given.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use flotilla_base::{ClusterId, NodeId, Timestamp};
use flotilla_runtime::{Clock, Host};

use super::fixtures::{CLUSTER, Node, NodeOptions, TEST_TIMEOUT, World, host_with_clock, issue_identity, until};
use crate::{Class, ClusterAuthority, Departure, Greeting, NodeKey, Peer, PeerError, PeerRefusal};

/// Asserts that a call from `from` to `to` fails as unreachable, and returns the reason.
async fn assert_refused(from: &Node, to: &Node) -> String {
    match from.say(to, "let me in").await {
        Err(PeerError::Unreachable { reason, .. }) => reason,
        other => panic!("expected to be refused: {other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_of_a_foreign_authority_is_refused_by_both_sides() {
    let world = World::new();
    let one = world.node(1);
    let foreign = ClusterAuthority::create(CLUSTER, 1, world.host.clock.now()).unwrap();
    let with = world.default_options();
    let two = world.start(issue_identity(&foreign, 2, CLUSTER, with.key.clone(), world.host.clock.now()), with);
    assert_refused(&two, &one).await;
    assert!(two.refusal_count(PeerRefusal::ForeignAuthority) > 0, "the second node must refuse the first too");
    assert_refused(&one, &two).await;
    assert!(one.refusal_count(PeerRefusal::ForeignAuthority) > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_of_another_cluster_is_refused_though_its_authority_is_known() {
    let world = World::new();
    let one = world.node(1);
    let two = world.node_with(2, NodeOptions { cluster: ClusterId(0xc2), ..world.default_options() });
    assert_refused(&two, &one).await;
    assert_refused(&one, &two).await;
    assert!(one.refusal_count(PeerRefusal::ForeignCluster) > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expired_certificate_is_refused_and_the_node_is_told() {
    let world = World::new();
    let one = world.node(1);
    let issued = Timestamp(world.host.clock.now().0 - 91 * 24 * 3600 * 1000);
    let with = NodeOptions { host: host_with_clock(issued), ..world.default_options() };
    let two = world.node_with(2, with);
    let reason = assert_refused(&two, &one).await;
    assert!(reason.contains("expired"), "{reason}");
    assert!(one.refusal_count(PeerRefusal::Expired) > 0);
    let reason = assert_refused(&one, &two).await;
    assert!(reason.contains("expired"), "{reason}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_of_the_right_authority_with_another_key_admits_nobody() {
    let world = World::new();
    let (one, two) = (world.node(1), world.node(2));
    world.members.edit(two.id, |known| known.spki = [0; 32]);
    let reason = assert_refused(&two, &one).await;
    assert!(reason.contains("its key is not the one"), "{reason}");
    assert!(one.refusal_count(PeerRefusal::WrongKey) > 0);
    assert_refused(&one, &two).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_node_is_cut_off_while_it_is_connected() {
    let world = World::new();
    let (one, two) = (world.node(1), world.node(2));
    one.say(&two, "hello").await.unwrap();
    two.say(&one, "hello").await.unwrap();
    world.members.edit(two.id, |known| known.gone = Some(Departure::Removed));
    until("its connections are closed", || one.refusal_count(PeerRefusal::Removed) >= 2).await;
    let reason = assert_refused(&two, &one).await;
    assert!(reason.contains("removed"), "{reason}");
    assert_refused(&one, &two).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_node_gets_no_answer_over_a_connection_that_is_still_open() {
    let world = World::new();
    let (one, two) = (world.node(1), world.node(2));
    two.say(&one, "hello").await.unwrap();
    world.members.edit(two.id, |known| known.gone = Some(Departure::Removed));
    assert_refused(&two, &one).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_directory_is_refreshed_before_an_unknown_node_is_refused() {
    let world = World::new();
    let one = world.node(1);
    let two = world.node(2);
    world.members.hide(two.id);
    assert_eq!(two.say(&one, "I joined just now").await.unwrap(), "2 to 1: I joined just now");
    let three = world.node(3);
    let known = world.members.forget(three.id);
    let reason = assert_refused(&three, &one).await;
    assert!(reason.contains("not a member"), "{reason}");
    assert!(one.refusal_count(PeerRefusal::Unknown) > 0);
    world.members.insert(three.id, known);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_different_node_at_the_dialled_address_is_refused() {
    let world = World::new();
    let (one, two, three) = (world.node(1), world.node(2), world.node(3));
    let there = three.quic.addresses()[0].to_string();
    world.members.edit(two.id, |known| known.addresses = vec![there]);
    let reason = assert_refused(&one, &two).await;
    assert!(reason.contains("another node"), "{reason}");
    assert!(one.refusal_count(PeerRefusal::WrongNode) > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn addresses_are_tried_in_order_until_one_answers() {
    let world = World::new();
    let (one, two) = (world.node(1), world.node(2));
    let real = two.quic.addresses()[0].to_string();
    // A name with an empty label fails without a request to a name server.
    world.members.edit(two.id, |known| known.addresses = vec!["no..such.host:1".into(), real]);
    assert_eq!(one.say(&two, "found").await.unwrap(), "1 to 2: found");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_peer_reconnects_in_both_directions() {
    let world = World::new();
    let one = world.node(1);
    let key = Arc::new(NodeKey::generate().unwrap());
    let two = world.node_with(2, NodeOptions { key: key.clone(), ..world.default_options() });
    one.say(&two, "before").await.unwrap();
    two.quic.close().await;
    drop(two);
    let two = world.node_with(2, NodeOptions { key, boot: 2, ..world.default_options() });
    two.say_with_retries(&one, "I am back").await;
    assert_eq!(one.say_with_retries(&two, "after").await, "1 to 2: after");
}

#[tokio::test(flavor = "multi_thread")]
async fn authorities_can_be_rotated_without_interrupting_exchanges() {
    let world = World::new();
    let now = world.host.clock.now();
    let (with_one, with_two) = (world.default_options(), world.default_options());
    let keys = [with_one.key.clone(), with_two.key.clone()];
    let (one, two) = (world.node_with(1, with_one), world.node_with(2, with_two));
    one.say(&two, "old authority").await.unwrap();
    let new = ClusterAuthority::create(CLUSTER, 2, now).unwrap();
    let der = |of: &ClusterAuthority| Bytes::copy_from_slice(of.certificate());
    let (old_der, new_der) = (der(&world.authority), der(&new));
    for node in [&one, &two] {
        let both = node.quic.identity();
        let both = both.renewed(both.certificate(), &[old_der.clone(), new_der.clone()]).unwrap();
        node.quic.set_identity(both).unwrap();
    }
    for (node, key) in [&one, &two].into_iter().zip(&keys) {
        let issued = new.issue(&key.request().unwrap(), node.id, CLUSTER, 8, now).unwrap();
        let renewed = node.quic.identity().renewed(&issued.certificate, &[old_der.clone(), new_der.clone()]).unwrap();
        node.quic.set_identity(renewed).unwrap();
        one.say(&two, "mixed").await.unwrap();
    }
    for node in [&one, &two] {
        let only = node.quic.identity();
        node.quic.set_identity(only.renewed(only.certificate(), std::slice::from_ref(&new_der)).unwrap()).unwrap();
    }
    let open = one.quic.connection(two.id, Class::Control);
    assert_eq!(one.say(&two, "as before").await.unwrap(), "1 to 2: as before");
    assert!(open.close_reason().is_none(), "the connection must stay open while its key is still pinned");
    open.close(0u32.into(), b"");
    assert_eq!(one.say_with_retries(&two, "new authority").await, "1 to 2: new authority");
    let late = world.node(3);
    assert_refused(&late, &one).await;
}

/// A greeting handler that refuses an empty greeting as rolled back, and records the greetings and refusals that it
/// receives.
#[derive(Default)]
pub(super) struct StrictGreeting {
    seen: Mutex<Vec<(NodeId, Vec<u8>)>>,
    pub(super) refusals: Mutex<Vec<(NodeId, PeerRefusal)>>,
}

impl Greeting for StrictGreeting {
    fn own(&self) -> Bytes {
        Bytes::from_static(b"vote 3, log 17")
    }

    fn check(&self, from: Peer, marks: &[u8]) -> Result<(), PeerRefusal> {
        self.seen.lock().unwrap().push((from.node, marks.to_vec()));
        if marks.is_empty() { Err(PeerRefusal::RolledBack) } else { Ok(()) }
    }

    fn refused(&self, by: NodeId, why: PeerRefusal) {
        self.refusals.lock().unwrap().push((by, why));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn greetings_are_exchanged_both_ways_and_a_rolled_back_node_is_refused() {
    let world = World::new();
    let (greets, other) = (Arc::new(StrictGreeting::default()), Arc::new(StrictGreeting::default()));
    let one = world.node_with(1, NodeOptions { greeting: greets.clone(), ..world.default_options() });
    let two = world.node_with(2, NodeOptions { greeting: other.clone(), ..world.default_options() });
    one.say(&two, "hello").await.unwrap();
    let marks = b"vote 3, log 17".to_vec();
    assert_eq!(*greets.seen.lock().unwrap(), [(two.id, marks.clone())]);
    assert_eq!(*other.seen.lock().unwrap(), [(one.id, marks)]);
    let lost = world.node(3);
    let reason = assert_refused(&lost, &one).await;
    assert!(reason.contains("lost data that it had acknowledged"), "{reason}");
    assert!(one.refusal_count(PeerRefusal::RolledBack) > 0);
    // The dialling node checks the greeting too, and refuses the rolled-back node that it dials.
    let mut reason = assert_refused(&one, &lost).await;
    while reason.contains("reset") {
        // The connection that the rolled-back node dialled earlier was still closing, so try again.
        reason = assert_refused(&one, &lost).await;
    }
    assert!(reason.contains("refused"), "{reason}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_node_receives_a_typed_refusal() {
    let world = World::new();
    let greeting = Arc::new(StrictGreeting::default());
    let one = world.node(1);
    let two = world.node_with(2, NodeOptions { greeting: greeting.clone(), ..world.default_options() });
    world.members.edit(two.id, |known| known.gone = Some(Departure::Removed));
    assert_refused(&two, &one).await;
    until("it is told", || greeting.refusals.lock().unwrap().contains(&(one.id, PeerRefusal::Removed))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_node_and_an_unresponsive_address_are_unreachable() {
    let world = World::new();
    let one = world.node(1);
    let error = one.peers.call::<super::fixtures::Say>(NodeId(77), &String::new()).await.err().unwrap();
    assert!(error.to_string().contains("not a member"), "{error}");
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let two = world.node(2);
    let there = silent.local_addr().unwrap().to_string();
    world.members.edit(two.id, |known| known.addresses = vec![there]);
    let asked = tokio::time::timeout(TEST_TIMEOUT, one.say(&two, "anybody?")).await.unwrap();
    assert!(asked.unwrap_err().to_string().contains("does not answer"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_is_closed_when_its_certificate_expires() {
    let world = World::new();
    let clock = Arc::new(AtomicU64::new(world.host.clock.now().0));
    let host = Host { clock: Clock::Simulated(clock.clone()), ..Host::system() };
    let one = world.node_with(1, NodeOptions { host, ..world.default_options() });
    let two = world.node(2);
    two.say(&one, "hello").await.unwrap();
    let open = two.quic.connection(one.id, Class::Control);
    clock.fetch_add(91 * 24 * 3600 * 1000, Ordering::Relaxed);
    until("it is closed", || open.close_reason().is_some()).await;
    assert!(assert_refused(&two, &one).await.contains("expired"));
    assert!(one.refusal_count(PeerRefusal::Expired) > 0);
}

/// The greeting of a rolled-back node, which [`StrictGreeting`] refuses.
#[derive(Default)]
struct EmptyGreeting(Mutex<Vec<(NodeId, PeerRefusal)>>);

impl Greeting for EmptyGreeting {
    fn own(&self) -> Bytes {
        Bytes::new()
    }

    fn check(&self, _: Peer, _: &[u8]) -> Result<(), PeerRefusal> {
        Ok(())
    }

    fn refused(&self, by: NodeId, why: PeerRefusal) {
        self.0.lock().unwrap().push((by, why));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolled_back_node_that_dials_nobody_learns_of_its_refusal() {
    let (world, greeting) = (World::new(), Arc::new(EmptyGreeting::default()));
    let one =
        world.node_with(1, NodeOptions { greeting: Arc::new(StrictGreeting::default()), ..world.default_options() });
    let two = world.node_with(2, NodeOptions { greeting: greeting.clone(), ..world.default_options() });
    assert_refused(&one, &two).await;
    until("it is told", || greeting.0.lock().unwrap().contains(&(one.id, PeerRefusal::RolledBack))).await;
}

use bytes::Bytes;
use flotilla_base::{LogIndex, NodeId, Timestamp, store::Store};
use flotilla_registry::{Member, NodeRecord, NodeState, Refusal};

use crate::{
    Authority, ClusterNode, Join, JoinRequest, JoinToken, Op, Outcome, Overlay,
    format::{MEMBERS, NODES, node_key},
    tests::support::*,
};

fn uses_left(world: &World, token: u8) -> u32 {
    world.tables().join_token(&[token; 32]).unwrap().unwrap().uses_left
}

fn joined(outcome: Outcome) -> ClusterNode {
    match outcome {
        Outcome::Joined(node) => *node,
        other => panic!("{other:?}"),
    }
}

fn advance_minutes(world: &mut World, minutes: u64) {
    for _ in 0..minutes.div_ceil(60) {
        world.now = Timestamp(world.now.0 + minutes.min(60) * MINUTE);
        world.ok(Op::Tick);
    }
}

#[test]
fn a_token_admits_as_many_nodes_as_it_has_uses() {
    let mut world = World::with_join_token();
    world.ok(Op::PutJoinToken(Box::new(join_token(2))));
    world.now = Timestamp(START.0 + MINUTE);
    let node = joined(world.ok(Op::Join(Box::new(join(2, 2)))));
    assert_eq!((node.record.state, node.record.joined_at), (NodeState::Joining, world.now));
    assert_eq!(uses_left(&world, 2), 1);
    // The response may have been lost. Repeating the join with the same key returns the same node, and does not use the
    // token again.
    let mut again = join(2, 2);
    (again.record.id, again.member.node) = (NodeId(77), NodeId(77));
    assert_eq!(joined(world.ok(Op::Join(Box::new(again)))), node);
    assert_eq!((uses_left(&world, 2), world.tables().nodes().unwrap().len()), (1, 2));
    world.ok(Op::Join(Box::new(join(3, 2))));
    assert_eq!(world.run(Op::Join(Box::new(join(4, 2)))), Err(Refusal::JoinTokenUsedUp));
    assert_eq!(
        joined(world.ok(Op::Join(Box::new(join(2, 2))))),
        node,
        "a member that joins again must not need a use of the token"
    );
}

#[test]
fn each_invalid_join_gets_its_specific_refusal() {
    let mut world = World::with_join_token();
    world.ok(Op::PutJoinToken(Box::new(JoinToken { name: Some("n5".into()), ..join_token(2) })));
    world.ok(Op::PutJoinToken(Box::new(JoinToken { approve: true, ..join_token(3) })));
    world.activate(2);
    world.set_node_state(2, NodeState::Removed).unwrap();
    world.join(3);
    let record = |change: fn(&mut NodeRecord)| {
        let mut join = join(4, 1);
        change(&mut join.record);
        join.member.node = join.record.id;
        join
    };
    let member = |change: fn(&mut Member)| {
        let mut join = join(4, 1);
        change(&mut join.member);
        join
    };
    let bad = |what: &str| Refusal::BadSetting(what.into());
    let cases = [
        (join(4, 9), Refusal::NoJoinToken),
        (join(4, 2), Refusal::JoinTokenOfAnother),
        (join(4, 3), Refusal::ApprovalNeeded),
        (Join { token: None, ..join(4, 1) }, Refusal::NoJoinRequest),
        (record(|record| record.id = NodeId(2)), Refusal::NodeGone(NodeId(2))),
        (record(|record| record.id = NodeId(3)), Refusal::NodeExists(NodeId(3))),
        (record(|record| record.name = "n3".into()), Refusal::NodeNameTaken("n3".into())),
        (record(|record| record.name = String::new()), bad("name")),
        (record(|record| record.zone = "a b".into()), bad("name")),
        (record(|record| record.region = "r".repeat(65)), bad("name")),
        (record(|record| record.max_level -= 1), bad("cluster_version")),
        (member(|member| member.node = NodeId(5)), bad("node")),
        (member(|member| member.weight = 17), bad("weight")),
        (member(|member| member.peer_addresses = vec![String::new()]), bad("addresses")),
        (member(|member| member.http_addresses = vec!["x".into(); 17]), bad("addresses")),
        (member(|member| member.authority = 2), Refusal::NoAuthority(2)),
    ];
    for (join, refusal) in cases {
        assert_eq!(world.run(Op::Join(Box::new(join.clone()))), Err(refusal), "{join:?}");
    }
    // The name of a removed node can be reused.
    world.ok(Op::Join(Box::new(record(|record| record.name = "n2".into()))));
}

#[test]
fn tokens_expire_by_state_time_and_are_deleted_a_week_later() {
    let mut world = World::with_join_token();
    advance_minutes(&mut world, 60);
    assert_eq!(world.run(Op::Join(Box::new(join(2, 1)))), Err(Refusal::JoinTokenExpired));
    advance_minutes(&mut world, 6 * 24 * 60);
    assert_eq!(world.tables().join_tokens().unwrap().len(), 1);
    advance_minutes(&mut world, 24 * 60);
    assert_eq!(world.tables().join_tokens().unwrap(), []);
}

#[test]
fn tokens_are_validated_revocable_and_limited_in_number() {
    let mut world = World::with_join_token();
    for invalid in [
        join_token(1),
        JoinToken { id: "t1".into(), ..join_token(2) },
        JoinToken { id: String::new(), ..join_token(2) },
        JoinToken { uses_left: 0, ..join_token(2) },
        JoinToken { expires_at: START, ..join_token(2) },
    ] {
        assert_eq!(world.run(Op::PutJoinToken(Box::new(invalid))), Err(Refusal::BadSetting("token".into())));
    }
    world.ok(Op::RevokeJoinToken { id: "t1".into() });
    assert_eq!(world.run(Op::RevokeJoinToken { id: "t1".into() }), Err(Refusal::NoJoinToken));
    assert_eq!(world.run(Op::Join(Box::new(join(2, 1)))), Err(Refusal::NoJoinToken));
    for n in 0..=255 {
        world.ok(Op::PutJoinToken(Box::new(join_token(n))));
    }
    let more = JoinToken { id: "more".into(), hash: [7; 32].map(|byte| byte + 1), ..join_token(1) };
    let more = JoinToken {
        hash: {
            let mut hash = more.hash;
            hash[0] = 0;
            hash
        },
        ..more
    };
    let limit = Refusal::Limit { what: "join tokens".into(), limit: 256 };
    assert_eq!(world.run(Op::PutJoinToken(Box::new(more))), Err(limit));
}

#[test]
fn an_operator_approves_or_refuses_a_request() {
    let mut world = World::with_join_token();
    world.ok(Op::PutJoinToken(Box::new(JoinToken { approve: true, ..join_token(9) })));
    world.now = Timestamp(START.0 + MINUTE);
    world.ok(Op::RequestJoin(Box::new(join_request(2))));
    world.ok(Op::RequestJoin(Box::new(join_request(2))));
    let requests = world.tables().join_requests().unwrap();
    assert_eq!(requests, [JoinRequest { at: world.now, ..join_request(2) }]);
    assert_eq!(uses_left(&world, 9), 1, "a repeated request with the same key pair must not use the token again");

    let approved = Join { token: None, ..join(2, 9) };
    let node = joined(world.ok(Op::Join(Box::new(approved))));
    assert_eq!((world.tables().join_requests().unwrap().len(), uses_left(&world, 9)), (0, 1));
    assert_eq!(
        joined(world.ok(Op::RequestJoin(Box::new(join_request(2))))),
        node,
        "a request from an approved node must return its record"
    );

    world.ok(Op::RequestJoin(Box::new(join_request(3))));
    world.ok(Op::RefuseJoin { spki: [3; 32] });
    assert_eq!(world.run(Op::RefuseJoin { spki: [3; 32] }), Err(Refusal::NoJoinRequest));
    assert_eq!(world.run(Op::Join(Box::new(Join { token: None, ..join(3, 9) }))), Err(Refusal::NoJoinRequest));
    assert_eq!(world.run(Op::RequestJoin(Box::new(join_request(3)))), Err(Refusal::JoinTokenUsedUp));
    let unknown = JoinRequest { token: [8; 32], ..join_request(3) };
    assert_eq!(world.run(Op::RequestJoin(Box::new(unknown))), Err(Refusal::NoJoinToken));
    for invalid in [
        JoinRequest { certificate_request: Bytes::from(vec![0; 9 << 10]), ..join_request(4) },
        JoinRequest { source: "x".repeat(65), ..join_request(4) },
        JoinRequest { name: "a\n".into(), ..join_request(4) },
        JoinRequest { peer_addresses: vec!["x".repeat(257)], ..join_request(4) },
    ] {
        assert!(matches!(world.run(Op::RequestJoin(Box::new(invalid))), Err(Refusal::BadSetting(_))));
    }
}

#[test]
fn an_unanswered_join_request_expires() {
    let mut world = World::with_join_token();
    world.ok(Op::PutJoinToken(Box::new(join_token(9))));
    world.ok(Op::RequestJoin(Box::new(join_request(2))));
    advance_minutes(&mut world, 7 * 24 * 60 - 60);
    assert_eq!(world.tables().join_requests().unwrap().len(), 1);
    advance_minutes(&mut world, 60);
    assert_eq!(world.tables().join_requests().unwrap(), []);
}

#[test]
fn a_node_rejoins_under_a_new_id_with_its_key_pair() {
    let mut world = World::with_join_token();
    world.activate(2);
    let rejoin = |old, id, key| {
        let record = NodeRecord { name: "n2".into(), ..node(id) };
        let member = Member { spki: [key; 32], ..member(id) };
        Op::Rejoin { old: NodeId(old), record: Box::new(record), member: Box::new(member) }
    };
    assert_eq!(world.run(rejoin(7, 12, 2)), Err(Refusal::NoNode(NodeId(7))));
    assert_eq!(world.run(rejoin(2, 12, 3)), Err(Refusal::OtherKeyPair(NodeId(2))));
    // A node that never recorded a key pair cannot rejoin.
    assert_eq!(world.run(rejoin(1, 12, 0)), Err(Refusal::OtherKeyPair(NodeId(1))));
    assert_eq!(world.run(rejoin(2, 1, 2)), Err(Refusal::NodeExists(NodeId(1))));
    let other_name = Op::Rejoin {
        old: NodeId(2),
        record: Box::new(node(12)),
        member: Box::new(Member { spki: [2; 32], ..member(12) }),
    };
    assert_eq!(world.run(other_name), Err(Refusal::BadSetting("name".into())));
    world.ok(Op::SetWeight { node: NodeId(2), weight: 3 });
    let epoch = world.cluster().map.epoch();
    let node = joined(world.ok(rejoin(2, 12, 2)));
    assert_eq!(node.member.as_ref().unwrap().weight, 3, "a node that rejoins must keep its weight");
    assert_eq!((node.id(), node.record.state), (NodeId(12), NodeState::Joining));
    let cluster = world.cluster();
    assert_eq!(cluster.nodes[&NodeId(2)].record.state, NodeState::Removed);
    assert_eq!((cluster.map.epoch(), cluster.map.share(NodeId(2))), (epoch + 1, 0.0));
    assert_eq!(cluster.by_name("n2").unwrap().id(), NodeId(12));
    assert_eq!(cluster.by_spki(&[2; 32]).unwrap().id(), NodeId(12));
    assert_eq!(joined(world.ok(rejoin(2, 13, 2))), node, "a repeated rejoin must return the same record");
    // A lost node may rejoin, but a removed node may not.
    world.set_node_state(12, NodeState::Lost).unwrap();
    let node = joined(world.ok(rejoin(12, 13, 2)));
    assert_eq!(node.id(), NodeId(13));
    world.set_node_state(13, NodeState::Removed).unwrap();
    assert_eq!(world.run(rejoin(13, 14, 2)), Err(Refusal::NodeGone(NodeId(13))));
}

#[test]
fn only_a_limited_number_of_lost_nodes_is_remembered() {
    let mut world = World::with_join_token();
    let mut overlay = Overlay::over(&world.replica.store).unwrap();
    for id in 10..1_035 {
        let joined_at = Timestamp(START.0 - id);
        let record = NodeRecord { state: NodeState::Lost, joined_at, ..node(id) };
        overlay.put(NODES, node_key(NodeId(id)), &record).unwrap();
        overlay.put(MEMBERS, node_key(NodeId(id)), &member(id)).unwrap();
    }
    let (batch, ..) = overlay.finish(LogIndex(world.replica.applied), None);
    world.replica.store.write(batch).unwrap();
    world.join(2);
    assert_eq!(world.tables().cluster_nodes().unwrap().len(), 1 + 1_024 + 1);
    assert!(
        world.tables().member(NodeId(1_034)).unwrap().is_none(),
        "the oldest lost node must lose its member record too"
    );
}

#[test]
fn joins_are_refused_at_the_node_limit() {
    let mut world = World::with_join_token();
    world.ok(Op::PutJoinToken(Box::new(JoinToken { uses_left: 2_000, ..join_token(2) })));
    for id in 2..=128 {
        world.ok(Op::Join(Box::new(join(id, 2))));
    }
    let limit = Refusal::Limit { what: "nodes".into(), limit: 128 };
    assert_eq!(world.run(Op::Join(Box::new(join(129, 2)))), Err(limit));
}

#[test]
fn authorities_can_be_added_and_retired_but_one_must_remain() {
    let mut world = World::with_join_token();
    let retire = |id| Op::RetireAuthority { id };
    assert_eq!(world.run(Op::PutAuthority(Box::new(authority(1)))), Err(Refusal::AuthorityExists(1)));
    assert_eq!(world.run(retire(2)), Err(Refusal::NoAuthority(2)));
    assert_eq!(
        world.run(retire(1)),
        Err(Refusal::BadSetting("authority".into())),
        "the last active authority must not be retired"
    );
    let short = Authority { not_after: Timestamp(START.0 + MINUTE), ..authority(2) };
    world.ok(Op::PutAuthority(Box::new(short)));
    world.ok(retire(2));
    world.ok(retire(2));
    assert_eq!(world.cluster().trusted().map(|authority| authority.id).collect::<Vec<_>>(), [1]);
    assert_eq!(world.run(retire(1)), Err(Refusal::BadSetting("authority".into())));
    let mut by_retired = join(2, 1);
    by_retired.member.authority = 2;
    assert_eq!(world.run(Op::Join(Box::new(by_retired))), Err(Refusal::NoAuthority(2)));
    advance_minutes(&mut world, 2);
    for id in 3..=17 {
        world.ok(Op::PutAuthority(Box::new(authority(id))));
    }
    let limit = Refusal::Limit { what: "authorities".into(), limit: 16 };
    assert_eq!(world.run(Op::PutAuthority(Box::new(authority(18)))), Err(limit));
    assert!(
        world.tables().authority(2).unwrap().is_none(),
        "a retired, expired authority must be deleted to make room"
    );
}

#[test]
fn the_oldest_retired_authorities_are_dropped_at_the_limit() {
    let mut world = World::with_join_token();
    for id in 2..=40 {
        world.ok(Op::PutAuthority(Box::new(authority(id))));
        world.ok(Op::RetireAuthority { id: id - 1 });
    }
    let ids: Vec<u64> = world.tables().authorities().unwrap().into_iter().map(|authority| authority.id).collect();
    assert_eq!(ids, (25..=40).collect::<Vec<_>>());
    assert_eq!(world.cluster().trusted().map(|authority| authority.id).collect::<Vec<_>>(), [40]);
}

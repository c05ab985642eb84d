use std::collections::BTreeSet;

use flotilla_base::{NodeId, Timestamp};
use flotilla_registry::{Member, NodeRecord, NodeState, NodeState::*, Refusal};

use crate::{DesiredVoters, MAX_LEVEL, Op, Outcome, tests::support::*};

fn announce(id: u64, address: &str, max_level: u16) -> Op {
    let (peer_addresses, http_addresses) = (vec![address.to_owned()], vec![]);
    Op::Announce { node: NodeId(id), peer_addresses, http_addresses, max_level }
}

fn certificate(id: u64, spki: u8, authority: u64) -> Op {
    let not_after = Timestamp(START.0 + MINUTE);
    Op::PutCertificate { node: NodeId(id), spki: [spki; 32], authority, serial: 5, not_after }
}

#[test]
fn only_the_listed_node_state_transitions_are_allowed() {
    let allowed = [
        (Joining, Active),
        (Active, Draining),
        (Joining, Lost),
        (Active, Lost),
        (Draining, Lost),
        (Joining, Removed),
        (Active, Removed),
        (Draining, Removed),
        (Lost, Joining),
        (Lost, Removed),
    ];
    let states = [Joining, Active, Draining, Removed, Lost];
    let setups: [(NodeState, &[NodeState]); 5] =
        [(Joining, &[]), (Active, &[Active]), (Draining, &[Active, Draining]), (Removed, &[Removed]), (Lost, &[Lost])];
    for (from, setup) in setups {
        for to in states {
            let mut world = World::with_join_token();
            world.join(2);
            for state in setup {
                world.set_node_state(2, *state).unwrap();
            }
            let expected = if from == to || allowed.contains(&(from, to)) {
                Ok(Outcome::Done)
            } else {
                Err(Refusal::NodeTransition { node: NodeId(2), from, to })
            };
            assert_eq!(world.set_node_state(2, to), expected, "{from} -> {to}");
            if to == Removed {
                assert_eq!(world.tables().member(NodeId(2)).unwrap().unwrap().weight, 0);
            }
        }
    }
    assert_eq!(World::with_join_token().set_node_state(9, Active), Err(Refusal::NoNode(NodeId(9))));
}

#[test]
fn the_founding_node_gets_its_member_record_by_announcing_itself() {
    let mut world = World::with_join_token();
    assert_eq!(world.tables().member(NodeId(1)).unwrap(), None);
    let epoch = world.cluster().map.epoch();
    world.ok(announce(1, "a:1", MAX_LEVEL));
    world.ok(certificate(1, 1, 1));
    let stored = world.tables().member(NodeId(1)).unwrap().unwrap();
    assert_eq!((stored.peer_addresses, stored.spki, stored.serial, stored.weight), (vec!["a:1".into()], [1; 32], 5, 1));
    assert_eq!(world.cluster().map.epoch(), epoch, "an announcement must not change the ring");
    assert_eq!(world.run(announce(1, "a:1", MAX_LEVEL - 1)), Err(Refusal::BadSetting("cluster_version".into())));
    assert_eq!(world.run(announce(1, "", MAX_LEVEL)), Err(Refusal::BadSetting("addresses".into())));
    assert_eq!(world.run(announce(2, "a:1", MAX_LEVEL)), Err(Refusal::NoNode(NodeId(2))));
    world.ok(announce(1, "b:1", MAX_LEVEL + 1));
    assert_eq!(world.tables().node(NodeId(1)).unwrap().unwrap().max_level, MAX_LEVEL + 1);
}

#[test]
fn a_certificate_needs_a_trusted_authority_and_a_key_pair_of_its_own() {
    let mut world = World::with_join_token();
    world.join(2);
    assert_eq!(world.run(certificate(2, 7, 9)), Err(Refusal::NoAuthority(9)));
    assert_eq!(world.run(certificate(9, 7, 1)), Err(Refusal::NoNode(NodeId(9))));
    assert_eq!(world.run(certificate(1, 2, 1)), Err(Refusal::NodeExists(NodeId(2))));
    world.ok(certificate(2, 2, 1));
    world.ok(certificate(2, 7, 1));
    assert_eq!(world.cluster().by_spki(&[7; 32]).unwrap().id(), NodeId(2));
    world.set_node_state(2, Lost).unwrap();
    assert!(world.cluster().by_spki(&[7; 32]).is_none(), "the key pair of a lost node must not identify a member");
    // A lost node needs a valid certificate to resume.
    world.ok(certificate(2, 7, 1));
    world.set_node_state(2, Removed).unwrap();
    assert_eq!(world.run(certificate(2, 7, 1)), Err(Refusal::NodeGone(NodeId(2))));
}

#[test]
fn maintenance_and_weight_can_be_set_only_on_current_members() {
    let mut world = World::with_join_token();
    world.activate(2);
    let until = Some(Timestamp(START.0 + MINUTE));
    world.ok(Op::SetMaintenance { node: NodeId(2), until });
    assert_eq!(world.tables().member(NodeId(2)).unwrap().unwrap().maintenance_until, until);
    world.ok(Op::SetMaintenance { node: NodeId(2), until: None });
    let epoch = world.cluster().map.epoch();
    world.ok(Op::SetWeight { node: NodeId(2), weight: 3 });
    world.ok(Op::SetWeight { node: NodeId(2), weight: 3 });
    let cluster = world.cluster();
    assert_eq!((cluster.map.epoch(), cluster.nodes[&NodeId(2)].weight()), (epoch + 1, 3));
    assert!((cluster.map.share(NodeId(2)) - 0.75).abs() < 0.05);
    assert_eq!(world.run(Op::SetWeight { node: NodeId(2), weight: 17 }), Err(Refusal::BadSetting("weight".into())));
    world.ok(Op::SetWeight { node: NodeId(2), weight: 0 });
    assert_eq!(world.run(Op::SetWeight { node: NodeId(1), weight: 0 }), Err(Refusal::LastNode(NodeId(1))));
    world.set_node_state(2, Removed).unwrap();
    for op in [Op::SetWeight { node: NodeId(2), weight: 1 }, Op::SetMaintenance { node: NodeId(2), until: None }] {
        assert_eq!(world.run(op), Err(Refusal::NodeGone(NodeId(2))));
    }
}

#[test]
fn desired_voters_change_only_from_the_version_that_was_read() {
    let mut world = World::with_join_token();
    world.activate(2);
    world.activate(3);
    world.join(4);
    let desire = |ids: &[u64], base_version| {
        let set: BTreeSet<NodeId> = ids.iter().copied().map(NodeId).collect();
        Op::DesiredVoters { set, base_version }
    };
    assert_eq!(world.cluster().voters, DesiredVoters::default());
    world.ok(desire(&[1, 2, 3], 0));
    assert_eq!(world.run(desire(&[1], 0)), Err(Refusal::Moved));
    world.set_node_state(3, Draining).unwrap();
    world.ok(desire(&[1, 3], 1));
    assert_eq!(world.cluster().voters, DesiredVoters { version: 2, set: [NodeId(1), NodeId(3)].into() });
    assert_eq!(
        world.run(desire(&[1, 4], 2)),
        Err(Refusal::NoNode(NodeId(4))),
        "a node that is not active yet must not become a voter"
    );
    assert_eq!(world.run(desire(&[1, 9], 2)), Err(Refusal::NoNode(NodeId(9))));
    world.set_node_state(2, Lost).unwrap();
    world.ok(desire(&[1, 2, 3], 2));
    world.set_node_state(2, Removed).unwrap();
    assert_eq!(world.run(desire(&[1, 2], 3)), Err(Refusal::NodeGone(NodeId(2))));
    for ids in [&[][..], &[1, 2, 3, 4, 5, 6, 7, 8]] {
        assert_eq!(world.run(desire(ids, 3)), Err(Refusal::BadSetting("voters".into())));
    }
}

#[test]
fn put_node_updates_the_ring_but_cannot_revive_a_lost_node() {
    let mut world = World::with_join_token();
    let epoch = world.cluster().map.epoch();
    world.ok(Op::PutNode(Box::new(node(2))));
    world.ok(Op::PutNode(Box::new(node(2))));
    assert_eq!(world.cluster().map.epoch(), epoch + 1);
    world.ok(Op::PutNode(Box::new(NodeRecord { state: Lost, ..node(2) })));
    assert_eq!(world.cluster().map.epoch(), epoch + 2);
    assert_eq!(world.run(Op::PutNode(Box::new(node(2)))), Err(Refusal::NodeGone(NodeId(2))));
}

#[test]
fn only_current_members_block_raising_the_level() {
    let mut world = World::with_join_token();
    let old = |state| Box::new(NodeRecord { max_level: MAX_LEVEL - 1, state, ..node(2) });
    for state in [Joining, Active, Draining] {
        world.ok(Op::PutNode(old(state)));
        let refused = Err(Refusal::BadSetting("cluster_version".into()));
        assert_eq!(world.run(Op::RaiseClusterVersion { to: MAX_LEVEL }), refused, "{state}");
    }
    world.ok(Op::PutNode(old(Lost)));
    world.ok(Op::RaiseClusterVersion { to: MAX_LEVEL });
}

#[test]
fn cluster_lookups_exclude_lost_nodes() {
    let mut world = World::with_join_token();
    world.activate(2);
    world.join(3);
    world.activate(4);
    world.set_node_state(4, Lost).unwrap();
    let far = crate::Join {
        record: NodeRecord { region: "far".into(), ..node(5) },
        member: Member { dr: true, ..member(5) },
        ..join(5, 1)
    };
    world.ok(Op::Join(Box::new(far)));
    world.set_node_state(5, Active).unwrap();
    world.set_node_state(2, Draining).unwrap();
    let cluster = world.cluster();
    let ids = |nodes: &mut dyn Iterator<Item = &crate::ClusterNode>| nodes.map(|node| node.id().0).collect::<Vec<_>>();
    assert_eq!(ids(&mut cluster.present()), [1, 2, 3, 5]);
    assert_eq!(ids(&mut cluster.active(None)), [1, 5]);
    assert_eq!(ids(&mut cluster.active(Some("local"))), [1]);
    assert!(cluster.by_name("n4").is_none() && cluster.get(NodeId(4)).is_some());
    assert!(cluster.get(NodeId(2)).unwrap().is_draining());
    assert_eq!(cluster.map.regions().collect::<Vec<_>>(), ["far", "local"]);
    assert_eq!(cluster.map.region_of(NodeId(3)), Some("local"), "a node without a share must still have a region");
    assert_eq!(cluster.map.region_of(NodeId(2)), Some("local"));
    assert!(cluster.map.nodes().iter().any(|node| node.dr && node.id == NodeId(5)));
}

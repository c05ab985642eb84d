use flotilla_base::NodeId;

use crate::{MAX_PARENTS, Rank, Rollout, fan_out};

const SOURCE: NodeId = NodeId(100);

fn zone(node: u64) -> &'static str {
    ["a", "b", "c"][node as usize % 3]
}

fn parent(rollout: &Rollout, rank: Rank, fan_out: usize) -> u64 {
    rollout.parents(rank, fan_out, false, |_| true)[0].0
}

#[test]
fn one_wave_forms_a_chain_that_enters_each_zone_once() {
    let mut rollout = Rollout::new(SOURCE, "a");
    let ranks: Vec<Rank> = (1..=9).map(|node| rollout.join(NodeId(node), zone(node), false, node)).collect();
    let parents: Vec<u64> = ranks.iter().map(|rank| parent(&rollout, *rank, 1)).collect();
    assert_eq!(parents, [9, 7, 100, 1, 2, 3, 4, 5, 6]);
}

#[test]
fn only_a_node_of_the_same_wave_overtakes_other_zones() {
    let mut rollout = Rollout::new(SOURCE, "a");
    let other_zone = rollout.join(NodeId(2), "c", false, 0);
    assert!(rollout.join(NodeId(6), "a", false, 100) < other_zone);
    assert!(rollout.join(NodeId(9), "a", false, 1_000) > other_zone);
}

#[test]
fn a_background_copy_comes_after_every_client() {
    let mut rollout = Rollout::new(SOURCE, "a");
    let replica = rollout.join(NodeId(1), "a", true, 0);
    let client = rollout.join(NodeId(2), "a", false, 60_000);
    assert_eq!((parent(&rollout, client, 1), parent(&rollout, replica, 1)), (100, 2));
}

#[test]
fn guests_come_last_and_are_parents_only_of_other_guests() {
    let mut rollout = Rollout::new(SOURCE, "a");
    let [first, second] = [3, 6].map(|node| Rank::of_guest(NodeId(node)));
    rollout.insert(second, "a");
    rollout.insert(first, "a");
    let replica = rollout.join(NodeId(9), "a", true, 0);
    assert_eq!(rollout.parents(replica, 1, false, |_| true), [SOURCE]);
    assert_eq!(rollout.predecessors(second, |_| true), [first.node, replica.node, SOURCE]);
    assert!(first.is_guest() && !replica.is_guest());
}

#[test]
fn an_idle_source_serves_unless_the_zone_has_a_nearer_parent() {
    let mut rollout = Rollout::new(SOURCE, "a");
    for (node, expected) in [(3, 100), (6, 100), (1, 100), (4, 1)] {
        let rank = rollout.join(NodeId(node), zone(node), false, 0);
        assert_eq!(rollout.parents(rank, 1, true, |_| true)[0], NodeId(expected), "node {node}");
    }
}

#[test]
fn unusable_nodes_are_left_out_but_the_source_never_is() {
    let mut rollout = Rollout::new(SOURCE, "a");
    let last = (1..=20).map(|node| rollout.join(NodeId(node), "a", false, 0)).last().unwrap();
    let odd = rollout.parents(last, 1, false, |node| node.0 % 2 == 1);
    assert_eq!((odd[0], odd[1], odd.len()), (NodeId(19), NodeId(17), MAX_PARENTS));
    assert_eq!(rollout.parents(last, 1, false, |_| false), [SOURCE]);
}

#[test]
fn a_blob_that_is_small_for_its_region_spreads_over_a_binary_tree() {
    assert_eq!([fan_out(1 << 20, 64), fan_out(1 << 20, 1_000), fan_out(1_000, 3)], [1, 2, 2]);
    let mut rollout = Rollout::new(SOURCE, "a");
    let ranks: Vec<Rank> = (1..=6).map(|node| rollout.join(NodeId(node), "a", false, 0)).collect();
    assert_eq!(ranks.iter().map(|rank| parent(&rollout, *rank, 2)).collect::<Vec<_>>(), [100, 100, 1, 1, 2, 2]);
}

use std::collections::BTreeSet;

use flotilla_base::NodeId;
use proptest::prelude::*;

use crate::{NodeDisposition, VoterCandidate, choose_voters};

fn node(id: u64, zone: &str) -> VoterCandidate {
    VoterCandidate {
        node: NodeId(id),
        region: "local".into(),
        zone: zone.into(),
        home: true,
        dr: false,
        is_left_by_failover: false,
        alive: true,
        lag: Some(0),
        disposition: NodeDisposition::Staying,
    }
}

fn set(ids: &[u64]) -> BTreeSet<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

fn with_disposition(node: VoterCandidate, disposition: NodeDisposition) -> VoterCandidate {
    VoterCandidate { alive: disposition != NodeDisposition::Lost, disposition, ..node }
}

#[test]
fn voters_are_an_odd_number_spread_over_zones() {
    let one = vec![node(1, "a")];
    let two = vec![node(1, "a"), node(2, "b")];
    let five = vec![node(1, "a"), node(2, "a"), node(3, "a"), node(4, "b"), node(5, "c")];
    for (nodes, current, wanted, expected) in [
        (&one, set(&[1]), 3, set(&[1])),
        (&two, set(&[1]), 3, set(&[1])),
        (&five, set(&[1]), 3, set(&[1, 4, 5])),
        (&five, set(&[1]), 1, set(&[1])),
        (&five, set(&[1]), 5, set(&[1, 2, 3, 4, 5])),
        (&five, set(&[1, 4, 5]), 3, set(&[1, 4, 5])),
        // One voter is swapped to improve the spread over zones.
        (&five, set(&[1, 2, 3]), 3, set(&[2, 3, 4])),
        // When fewer voters are wanted, the zone with the most voters loses them first.
        (&five, set(&[1, 2, 3, 4, 5]), 3, set(&[1, 4, 5])),
    ] {
        assert_eq!(choose_voters(nodes, &current, wanted), expected, "{current:?} of {}", nodes.len());
    }
}

#[test]
fn a_better_spread_takes_no_vote_from_a_running_node_while_a_voter_is_down() {
    let down = |id, zone| VoterCandidate { alive: false, ..node(id, zone) };
    for (nodes, expected) in [
        ([node(1, "a"), node(2, "a"), down(3, "a"), node(4, "b")], [1, 2, 4]),
        ([node(1, "a"), node(2, "a"), down(3, "c"), node(4, "b")], [1, 2, 3]),
    ] {
        assert_eq!(choose_voters(&nodes, &set(&[1, 2, 3]), 3), set(&expected));
    }
}

#[test]
fn a_new_voter_must_be_alive_and_caught_up() {
    let far = VoterCandidate { lag: Some(100), ..node(2, "b") };
    let unknown = VoterCandidate { lag: None, ..node(2, "b") };
    let dead = VoterCandidate { alive: false, ..node(2, "b") };
    for unfit in [far, unknown, dead] {
        let nodes = [node(1, "a"), unfit.clone(), node(3, "c")];
        assert_eq!(choose_voters(&nodes, &set(&[1]), 3), set(&[1]), "{unfit:?}");
        let nodes = [node(1, "a"), unfit.clone(), node(3, "c"), node(4, "a")];
        assert_eq!(choose_voters(&nodes, &set(&[1]), 3), set(&[1, 3, 4]), "{unfit:?}");
        // An existing voter keeps its vote even while it lags or is down, because outages are temporary.
        let nodes = [node(1, "a"), unfit.clone(), node(3, "c"), node(4, "c")];
        assert_eq!(choose_voters(&nodes, &set(&[1, 2, 3]), 3), set(&[1, 2, 3]), "{unfit:?}");
    }
}

#[test]
fn lost_voters_are_replaced_and_leaving_voters_are_removed() {
    let (a, b, c) = (node(1, "a"), node(2, "b"), node(3, "c"));
    let all = set(&[1, 2, 3]);
    // Without a replacement, a lost voter stays in the set, but a voter that leaves on purpose shrinks it.
    assert_eq!(
        choose_voters(&[a.clone(), b.clone(), with_disposition(c.clone(), NodeDisposition::Lost)], &all, 3),
        all
    );
    assert_eq!(
        choose_voters(&[a.clone(), b.clone(), with_disposition(c.clone(), NodeDisposition::Leaving)], &all, 3),
        set(&[1])
    );
    assert_eq!(choose_voters(&[a.clone(), b.clone()], &all, 3), set(&[1]));
    for fate in [NodeDisposition::Lost, NodeDisposition::Leaving] {
        let nodes = [a.clone(), b.clone(), with_disposition(c.clone(), fate), node(4, "b")];
        assert_eq!(choose_voters(&nodes, &all, 3), set(&[1, 2, 4]), "{fate:?}");
    }
    let lost = [4, 5].map(|id| with_disposition(node(id, "b"), NodeDisposition::Lost));
    let nodes = [&[a.clone(), b.clone(), c, node(6, "a")][..], &lost].concat();
    assert_eq!(
        choose_voters(&nodes, &set(&[1, 2, 3, 4, 5]), 5),
        set(&[1, 2, 3, 4, 6]),
        "one newcomer for two lost voters"
    );
    // The last voter cannot leave until another node can take over.
    let last = [with_disposition(a.clone(), NodeDisposition::Leaving), VoterCandidate { lag: None, ..b.clone() }];
    assert_eq!(choose_voters(&last, &set(&[1]), 3), set(&[1]));
    assert_eq!(choose_voters(&[with_disposition(a, NodeDisposition::Leaving), b], &set(&[1]), 3), set(&[2]));
}

#[test]
fn two_lost_voters_of_five_give_up_their_votes_until_they_return() {
    let all = set(&[1, 2, 3, 4, 5]);
    let with = |lost: &[u64], down: &[u64]| {
        let of = |id| {
            let disposition = if lost.contains(&id) { NodeDisposition::Lost } else { NodeDisposition::Staying };
            VoterCandidate { alive: !down.contains(&id), disposition, ..node(id, &format!("z{id}")) }
        };
        Vec::from_iter((1..=5).map(of))
    };
    assert_eq!(converged_voters(&with(&[4, 5], &[4, 5]), all.clone()), set(&[1, 2, 3]));
    assert_eq!(converged_voters(&with(&[], &[]), set(&[1, 2, 3])), all);
    let mut with_tiebreaker = with(&[4, 5], &[4, 5]);
    with_tiebreaker[2].region = "third".into();
    assert_eq!(converged_voters(&with_tiebreaker, all.clone()), all);
    for (lost, down) in [(&[5][..], &[5][..]), (&[5], &[4, 5]), (&[4, 5], &[5]), (&[4, 5], &[3, 4, 5])] {
        assert_eq!(converged_voters(&with(lost, down), all.clone()), all, "{lost:?} are lost, and {down:?} down");
    }
}

#[test]
fn a_region_for_disaster_recovery_does_not_vote() {
    let dr = |id| VoterCandidate { dr: true, region: "dr".into(), ..node(id, "x") };
    let nodes = [node(1, "a"), dr(2), dr(3), dr(4)];
    assert_eq!(choose_voters(&nodes, &set(&[1]), 3), set(&[1]));
    let alone = [dr(2), dr(3), dr(4)];
    assert_eq!(choose_voters(&alone, &set(&[2]), 3), set(&[2, 3, 4]));
}

/// This is the situation after a promotion in the recovery region. Its three voters are safer than a single voter in
/// the region that has just failed.
#[test]
fn a_region_for_disaster_recovery_votes_until_enough_others_are_back() {
    let dr = |id| VoterCandidate { dr: true, home: false, region: "dr".into(), ..node(id, &format!("z{id}")) };
    let mut nodes = vec![dr(4), dr(5), dr(6)];
    let mut voters = set(&[4, 5, 6]);
    for (back, of_recovery) in [(1, 2), (2, 3), (3, 0)] {
        nodes.push(node(back, &format!("z{back}")));
        voters = converged_voters(&nodes, voters);
        assert!(voters.len() >= 3, "{voters:?}");
        assert_eq!(voters.intersection(&set(&[4, 5, 6])).count(), of_recovery, "{voters:?}");
    }
}

#[test]
fn a_lone_recovery_node_votes_until_three_lost_nodes_are_back() {
    let promoted = VoterCandidate { dr: true, home: false, region: "dr".into(), ..node(4, "x") };
    let lost = |id| VoterCandidate { alive: false, disposition: NodeDisposition::Lost, ..node(id, "x") };
    let (mut nodes, mut voters) = ([promoted.clone(), lost(1), lost(2), lost(3)], set(&[4]));
    for (back, expected) in [(1u8, &[4][..]), (2, &[1, 2, 4]), (3, &[1, 2, 3])] {
        nodes[usize::from(back)] = node(back.into(), &format!("z{back}"));
        voters = converged_voters(&nodes, voters);
        assert_eq!(voters, set(expected));
    }
    assert_eq!(converged_voters(&[promoted, node(1, "a")], set(&[4])), set(&[1]), "no other node is expected");
}

#[test]
fn a_recovery_node_passes_its_vote_to_another_while_too_few_others_are_back() {
    let dr = |id| VoterCandidate { dr: true, home: false, region: "dr".into(), ..node(id, "x") };
    for disposition in [NodeDisposition::Leaving, NodeDisposition::Lost] {
        let absent = with_disposition(node(3, "c"), NodeDisposition::Lost);
        let nodes = [node(1, "a"), node(2, "b"), absent, with_disposition(dr(4), disposition), dr(5)];
        assert_eq!(converged_voters(&nodes, set(&[1, 2, 4])), set(&[1, 2, 5]), "{disposition:?}");
    }
}

#[test]
fn recovery_nodes_vote_again_after_a_replacement_while_a_failover_has_left_nodes_behind() {
    let dr = VoterCandidate { dr: true, home: false, region: "dr".into(), ..node(4, "x") };
    for (is_left_by_failover, expected) in [(true, &[1, 2, 4][..]), (false, &[1])] {
        let absent = VoterCandidate { is_left_by_failover, ..with_disposition(node(3, "c"), NodeDisposition::Lost) };
        assert_eq!(converged_voters(&[node(1, "a"), node(2, "b"), absent, dr.clone()], set(&[1])), set(expected));
    }
    let removed =
        |id| VoterCandidate { is_left_by_failover: true, ..with_disposition(node(id, "c"), NodeDisposition::Leaving) };
    let nodes = [node(1, "a"), removed(2), removed(3), dr.clone(), VoterCandidate { node: NodeId(5), ..dr.clone() }];
    assert_eq!(converged_voters(&nodes, set(&[1])), set(&[1, 4, 5]));
    assert_eq!(converged_voters(&nodes[..4], set(&[4])), set(&[1]), "two nodes cannot make three voters");
    let absent = VoterCandidate { is_left_by_failover: true, ..with_disposition(node(5, "c"), NodeDisposition::Lost) };
    let nodes = [node(1, "a"), node(2, "b"), VoterCandidate { alive: false, ..node(3, "c") }, dr, absent];
    assert_eq!(converged_voters(&nodes, set(&[1, 2, 3])), set(&[1, 2, 3]), "the other nodes have taken over");
}

#[test]
fn no_absent_node_keeps_a_vote_that_a_running_one_gives_up() {
    let dr = |id| VoterCandidate { dr: true, home: false, region: "dr".into(), ..node(id, &format!("z{id}")) };
    let down = |node| VoterCandidate { alive: false, ..node };
    let lost = with_disposition(dr(6), NodeDisposition::Lost);
    let nodes = [node(1, "a"), node(2, "b"), node(3, "c"), dr(4), dr(5), lost];
    assert_eq!(converged_voters(&nodes, set(&[1, 2, 4, 5, 6])), set(&[1, 2, 3]));

    let nodes = [node(1, "a"), down(node(2, "b")), node(3, "c"), dr(4), dr(5), dr(6)];
    let voters = converged_voters(&nodes, set(&[1, 2, 4, 5, 6]));
    assert!(voters.iter().filter(|id| id.0 != 2).count() >= 4, "the home region cannot take over yet: {voters:?}");

    let leaving = with_disposition(node(5, "a"), NodeDisposition::Leaving);
    let nodes = [node(1, "a"), node(2, "a"), node(3, "b"), down(node(4, "c")), leaving];
    assert_eq!(converged_voters(&nodes, set(&[1, 2, 3, 4, 5])), set(&[1, 2, 3]));
}

/// Applies `choose_voters` repeatedly, and returns the set that it converges to.
fn converged_voters(nodes: &[VoterCandidate], mut voters: BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    for _ in 0..20 {
        voters = choose_voters(nodes, &voters, 5);
    }
    voters
}

#[test]
fn a_majority_survives_losing_any_of_three_regions_or_the_non_home_one_of_two() {
    let regions = |names: &[&str], count: u64| -> Vec<VoterCandidate> {
        let nodes = (1..=count).zip(names.iter().cycle());
        let of = |(id, region): (u64, &&str)| {
            let home = *region == "home";
            VoterCandidate { region: (*region).to_owned(), home, ..node(id, &format!("z{id}")) }
        };
        nodes.map(of).collect()
    };
    let votes = |nodes: &[VoterCandidate], voters: &BTreeSet<NodeId>, region: &str| {
        nodes.iter().filter(|node| node.region == region && voters.contains(&node.node)).count()
    };
    for first in 1..=6 {
        let three = regions(&["home", "east", "west"], 6);
        let voters = converged_voters(&three, set(&[first]));
        assert!(voters.len() == 5 && ["home", "east", "west"].iter().all(|lost| votes(&three, &voters, lost) <= 2));
        for (count, at_home) in [(4, 2), (6, 3)] {
            let two = regions(&["east", "home"], count);
            let voters = converged_voters(&two, set(&[first.min(count)]));
            assert_eq!(votes(&two, &voters, "home"), at_home, "{voters:?} of {count}");
        }
    }
}

proptest! {
    #[test]
    fn the_voter_set_converges_and_shrinks_only_on_request_or_to_three_running_nodes(
        facts in prop::collection::vec((0u8..3, 0u8..3, any::<bool>(), 0u64..200, 0u8..6, any::<bool>()), 1..9),
        wanted in prop::sample::select(vec![1usize, 3, 5]),
    ) {
        let nodes: Vec<VoterCandidate> = facts.iter().zip(1..).map(|((region, zone, alive, lag, fate, _), id)| {
            let disposition = match fate { 0 => NodeDisposition::Leaving, 1 => NodeDisposition::Lost, _ => NodeDisposition::Staying };
            let (region, zone) = (format!("r{region}"), format!("z{zone}"));
            let home = region == "r0";
            VoterCandidate { region, home, alive: *alive, lag: Some(*lag), disposition, ..node(id, &zone) }
        }).collect();
        let voting = facts.iter().zip(1..).filter(|(facts, _)| facts.5).map(|(_, id)| NodeId(id));
        let current: BTreeSet<NodeId> = voting.take(5).collect();
        prop_assume!(!current.is_empty());
        let mut set = current.clone();
        for _ in 0..40 {
            let next = choose_voters(&nodes, &set, wanted);
            let leaving = set.iter().filter(|id| nodes[id.0 as usize - 1].disposition == NodeDisposition::Leaving).count();
            let left = set.len() - leaving;
            let least = if leaving == 0 { left } else { left - usize::from(left > 0 && left.is_multiple_of(2)) }.min(wanted);
            let of = |id: &NodeId| &nodes[id.0 as usize - 1];
            let is_gone = |id| !of(id).alive || of(id).disposition == NodeDisposition::Leaving;
            let is_safer = next.len() == 3 && next.iter().all(|id| of(id).alive) && set.difference(&next).all(is_gone);
            prop_assert!(next.len() >= least || is_safer, "{set:?} -> {next:?}");
            prop_assert!(!next.is_empty());
            if next == set {
                break;
            }
            set = next;
        }
        prop_assert_eq!(choose_voters(&nodes, &set, wanted), set, "the choice of voters must converge");
        let mut reversed = nodes.clone();
        reversed.reverse();
        prop_assert_eq!(choose_voters(&reversed, &current, wanted), choose_voters(&nodes, &current, wanted));
    }
}

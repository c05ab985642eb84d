//! Seeded test with random node crashes, link failures and clock jumps, while every node proposes operations.
//!
//! Checks that acknowledged changes survive, that no operation is applied twice, and that state time never runs ahead
//! of the correct clocks.

use std::{collections::BTreeSet, time::Duration};

use flotilla_base::{NodeId, Timestamp};
use flotilla_registry::repository::RepositorySettings;
use flotilla_state::Op;
use tokio::task::JoinSet;

use super::{
    fixtures::{NOON, state_hash},
    group::{Group, print_line, root},
    seeded_rng::SeededRng,
};
use crate::{ProposeError, clocks::MAX_CLOCK_SKEW};

/// Advances all clocks by `time`, publishes new health samples, and checks the state time of every node. `right` is the
/// correct time, which all clocks but one show.
async fn advance_clocks(group: &Group, right: &mut Timestamp, time: Duration) {
    tokio::time::sleep(time).await;
    *right = right.plus(time);
    for machine in group.machines.values() {
        machine.advance(i64::try_from(time.as_millis()).unwrap());
    }
    group.publish_health();
    for (node, consensus) in &group.nodes {
        let time = consensus.view().load().meta.time;
        assert!(
            time <= right.plus(MAX_CLOCK_SKEW),
            "node {node}: {time:?} is beyond {right:?}, the clock of most voters"
        );
    }
}

async fn run_random_faults(seed: u64, nodes: u64) {
    print_line(&format!("seed {seed}"));
    let mut rng = SeededRng(seed);
    let mut group = Group::with_config(nodes, |machine| {
        machine.config.compact_after = flotilla_base::ByteLen::kib(4);
        machine.config.lost_after_seconds = 3_600;
    })
    .await;
    group.join_all().await;
    let all: Vec<NodeId> = group.nodes.keys().copied().collect();
    let mut acknowledged = BTreeSet::new();
    let mut proposals = JoinSet::new();
    let mut down: Option<NodeId> = None;
    let (wrong, mut right) = (rng.pick(&all), Timestamp(NOON));
    for round in 0..60 {
        match rng.below(9) {
            0 => group.hub.cut(rng.pick(&all), rng.pick(&all)),
            1 => group.hub.cut_one_way(rng.pick(&all), rng.pick(&all)),
            2 | 3 => group.hub.heal(),
            4 => group.hub.set_delay(Duration::from_millis(rng.below(40))),
            5 if down.is_none() => {
                let node = rng.pick(&all);
                group.kill(node).await;
                down = Some(node);
            }
            6 => {
                if let Some(node) = down.take() {
                    group.start(node).await;
                }
            }
            // The faulty clock jumps by hours, as after a battery reset, or by seconds, as with uncorrected drift.
            7 => group.machines[&wrong].advance(rng.pick(&[30 * 3_600_000, 4_000])),
            _ => {}
        }
        for n in 0..rng.below(4) {
            let Some(node) = group.nodes.get(&rng.pick(&all)).cloned() else { continue };
            let name = format!("s/r{round}-{n}");
            proposals.spawn(async move {
                let settings = Box::new(RepositorySettings::default());
                let op = Op::CreateRepository { name: name.parse().unwrap(), settings };
                (name, node.propose(&root(), None, op).await)
            });
        }
        advance_clocks(&group, &mut right, Duration::from_millis(rng.below(1_500))).await;
    }
    group.hub.heal();
    group.hub.set_delay(Duration::ZERO);
    if let Some(node) = down {
        group.start(node).await;
    }
    while let Some(done) = proposals.join_next().await {
        let (name, answer) = done.unwrap();
        match answer {
            Ok(_) => drop(acknowledged.insert(name)),
            Err(ProposeError::Unavailable(_) | ProposeError::Stopped) => {}
            // In particular, an "already exists" refusal would mean that the operation was applied twice.
            Err(error) => panic!("seed {seed}: {name}: {error:?}"),
        }
    }
    group.wait_until_applied().await;
    print_line(&format!("{} acknowledged, term {}", acknowledged.len(), group.leader().await.status().term));
    assert!(acknowledged.len() > 20, "seed {seed}: {}", acknowledged.len());
    let time = group.leader().await.view().load().meta.time;
    assert!(time > Timestamp(NOON), "seed {seed}: state time stands still");
    let hash = state_hash(&*group.leader().await);
    for node in group.nodes.values() {
        for name in &acknowledged {
            let held = node.view().load().tables().repository(&name.parse().unwrap()).unwrap();
            assert!(held.is_some(), "seed {seed}: node {} lost {name}", node.node);
        }
        assert_eq!(node.status().health, crate::ConsensusHealth::Healthy, "seed {seed}");
        assert_eq!(state_hash(node), hash, "seed {seed}: node {}", node.node);
    }
}

#[tokio::test(start_paused = true)]
async fn three_nodes_survive_random_faults() {
    for seed in 0..6 {
        run_random_faults(seed, 3).await;
    }
}

#[tokio::test(start_paused = true)]
async fn five_nodes_survive_random_faults() {
    for seed in 100..103 {
        run_random_faults(seed, 5).await;
    }
}

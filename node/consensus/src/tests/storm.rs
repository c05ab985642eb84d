//! Nodes that die, links that break, a clock that jumps and operations on every node, by seed. What was acknowledged is
//! there in the end, nothing happened twice, and state time never left the clocks that are right.

use std::{collections::BTreeSet, time::Duration};

use flotilla_base::{NodeId, Timestamp};
use flotilla_registry::repository::RepositorySettings;
use flotilla_state::Op;
use tokio::task::JoinSet;

use super::{
    dice::Dice,
    group::{Group, root, say},
    world::{NOON, state_hash},
};
use crate::{ProposeError, clocks::SKEW};

/// Time goes on everywhere, and each detector hears of it. `right`: what all clocks but one show.
async fn pass(group: &Group, right: &mut Timestamp, time: Duration) {
    tokio::time::sleep(time).await;
    *right = right.plus(time);
    for machine in group.machines.values() {
        machine.advance(i64::try_from(time.as_millis()).unwrap());
    }
    group.tell_clocks();
    for (node, consensus) in &group.nodes {
        let time = consensus.view().load().meta.time;
        assert!(time <= right.plus(SKEW), "node {node}: {time:?} is beyond {right:?}, the clock of most voters");
    }
}

async fn storm(seed: u64, nodes: u64) {
    say(&format!("seed {seed}"));
    let mut dice = Dice(seed);
    let mut group = Group::with(nodes, |machine| {
        machine.config.compact_after = flotilla_base::ByteLen::kib(4);
        machine.config.lost_after_seconds = 3_600;
    })
    .await;
    group.enlist().await;
    let all: Vec<NodeId> = group.nodes.keys().copied().collect();
    let mut acknowledged = BTreeSet::new();
    let mut asked = JoinSet::new();
    let mut down: Option<NodeId> = None;
    let (wrong, mut right) = (dice.pick(&all), Timestamp(NOON));
    for round in 0..60 {
        match dice.roll(9) {
            0 => group.hub.cut(dice.pick(&all), dice.pick(&all)),
            1 => group.hub.cut_one_way(dice.pick(&all), dice.pick(&all)),
            2 | 3 => group.hub.heal(),
            4 => group.hub.set_delay(Duration::from_millis(dice.roll(40))),
            5 if down.is_none() => {
                let node = dice.pick(&all);
                group.kill(node).await;
                down = Some(node);
            }
            6 => {
                if let Some(node) = down.take() {
                    group.start(node).await;
                }
            }
            // Hours, as after a reset of its battery, or seconds, as by a drift that nobody corrects.
            7 => group.machines[&wrong].advance(dice.pick(&[30 * 3_600_000, 4_000])),
            _ => {}
        }
        for n in 0..dice.roll(4) {
            let Some(node) = group.nodes.get(&dice.pick(&all)).cloned() else { continue };
            let name = format!("s/r{round}-{n}");
            asked.spawn(async move {
                let settings = Box::new(RepositorySettings::default());
                let op = Op::CreateRepository { name: name.parse().unwrap(), settings };
                (name, node.propose(&root(), None, op).await)
            });
        }
        pass(&group, &mut right, Duration::from_millis(dice.roll(1_500))).await;
    }
    group.hub.heal();
    group.hub.set_delay(Duration::ZERO);
    if let Some(node) = down {
        group.start(node).await;
    }
    while let Some(done) = asked.join_next().await {
        let (name, answer) = done.unwrap();
        match answer {
            Ok(_) => drop(acknowledged.insert(name)),
            Err(ProposeError::Unavailable(_) | ProposeError::Stopped) => {}
            // Above all not that it exists: then it would have happened twice.
            Err(error) => panic!("seed {seed}: {name}: {error:?}"),
        }
    }
    group.settled().await;
    say(&format!("{} acknowledged, term {}", acknowledged.len(), group.leader().await.status().term));
    assert!(acknowledged.len() > 20, "seed {seed}: {}", acknowledged.len());
    let time = group.leader().await.view().load().meta.time;
    assert!(time > Timestamp(NOON), "seed {seed}: state time stands still");
    let hash = state_hash(&*group.leader().await);
    for node in group.nodes.values() {
        for name in &acknowledged {
            let held = node.view().load().tables().repository(&name.parse().unwrap()).unwrap();
            assert!(held.is_some(), "seed {seed}: node {} lost {name}", node.node);
        }
        assert_eq!(node.status().health, crate::Health::Healthy, "seed {seed}");
        assert_eq!(state_hash(node), hash, "seed {seed}: node {}", node.node);
    }
}

#[tokio::test(start_paused = true)]
async fn three_nodes_weather_storms() {
    for seed in 0..6 {
        storm(seed, 3).await;
    }
}

#[tokio::test(start_paused = true)]
async fn five_nodes_weather_storms() {
    for seed in 100..103 {
        storm(seed, 5).await;
    }
}

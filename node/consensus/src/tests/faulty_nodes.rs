use std::time::Duration;

use flotilla_base::{OpId, Timestamp};
use flotilla_runtime::Fault;
use flotilla_state::{Command, CommandBatch, Overlay, apply};

use super::{
    fixtures::{NOON, create, has_rule, rule},
    group::{Group, LONG_TIMEOUT, id, root},
};
use crate::{Consensus, ConsensusHealth};

#[tokio::test(start_paused = true)]
async fn a_rolled_back_disk_under_the_same_id_is_refused() {
    let mut group = Group::voting(3).await;
    let leader = group.leader().await;
    let rolled_back = group.nodes_except(leader.node)[0];
    create(&leader, "before").await.unwrap();
    group.wait_until_applied().await;
    let old_disk = group.machines[&rolled_back].crash(None);
    for n in 0..5 {
        create(&leader, &format!("r{n}")).await.unwrap();
    }
    group.wait_until_applied().await;
    // The leader's record of what each follower acknowledged lags behind, and is used only once it has been stable for
    // a while.
    tokio::time::sleep(Duration::from_secs(25)).await;
    for node in group.nodes.values() {
        for other in group.nodes.values() {
            node.check_greeting(other.node, &other.greeting()).unwrap();
        }
    }
    group.kill(rolled_back).await;
    group.machines.insert(rolled_back, old_disk);
    let again = group.start_without_serving(rolled_back).await;
    let refused = leader.check_greeting(rolled_back, &again.greeting()).unwrap_err();
    assert!(refused.contains("acknowledged entry"), "{refused}");
    assert!(
        leader.check_greeting(id(9), &again.greeting()).is_ok(),
        "the greeting of an unknown node must be accepted"
    );
    assert!(leader.check_greeting(rolled_back, &[9]).is_ok(), "an unreadable greeting must be accepted");
}

#[tokio::test(start_paused = true)]
async fn recorded_log_positions_of_other_nodes_survive_a_restart() {
    let mut group = Group::voting(3).await;
    let leader = group.leader().await;
    create(&leader, "before").await.unwrap();
    group.wait_until_applied().await;
    tokio::time::sleep(Duration::from_secs(130)).await;
    group.kill(leader.node).await;
    let again = group.start(leader.node).await;
    group.wait_until_applied().await;
    let other = group.nodes_except(again.node).into_iter().find(|node| Some(*node) != again.status().leader).unwrap();
    let empty = super::fixtures::Machine::new(other).start().await.unwrap();
    assert!(again.check_greeting(other, &empty.greeting()).is_err(), "an empty disk under a known id must be refused");
    assert!(again.check_greeting(other, &group.nodes[&other].greeting()).is_ok());
}

/// Makes the node's state diverge by applying an operation that is not in the log.
fn diverge(consensus: &Consensus) {
    let applied = consensus.state.applied();
    let command = Command { id: OpId::default(), acked_below: 0, by: root(), idempotency: None, op: rule("rogue") };
    let entry = CommandBatch { at: Timestamp(NOON), commands: vec![command] }.encode().unwrap();
    let mut overlay = Overlay::over(&*applied.generation).unwrap();
    apply(&mut overlay, &entry).unwrap();
    let (batch, _, _) = overlay.finish(applied.view.applied, Some(applied.record.encode().unwrap()));
    flotilla_base::store::Store::write(&*applied.generation, batch).unwrap();
}

async fn until_stopped(consensus: &Consensus) -> String {
    let stopped = async {
        loop {
            if let ConsensusHealth::Stopped(reason) = consensus.status().health {
                return reason;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(LONG_TIMEOUT, stopped).await.expect("the node must stop")
}

#[tokio::test(start_paused = true)]
async fn a_node_whose_state_differs_stops_and_the_others_continue() {
    let group = Group::voting(3).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    let leader = group.leader().await;
    assert!(group.nodes.values().all(|node| node.status().health == ConsensusHealth::Healthy));
    let odd = group.nodes[&group.nodes_except(leader.node)[0]].clone();
    diverge(&odd);
    create(&leader, "next").await.unwrap();
    let reason = until_stopped(&odd).await;
    assert!(reason.contains("has differed") && reason.contains("join again"), "{reason}");
    create(&leader, "after").await.unwrap();
    assert_eq!(leader.status().health, ConsensusHealth::Healthy);
    assert!(create(&odd, "late").await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_state_differs_is_replaced() {
    let mut group = Group::voting(3).await;
    let leader = group.leader().await;
    diverge(&leader);
    create(&leader, "next").await.unwrap();
    until_stopped(&leader).await;
    group.hub.remove(leader.node);
    group.nodes.remove(&leader.node);
    let next = group.leader().await;
    create(&next, "after").await.unwrap();
    assert!(has_rule(&next, "next") && !has_rule(&next, "rogue"));
    for node in group.nodes.values() {
        assert_eq!(node.status().health, ConsensusHealth::Healthy);
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_disk_fails_is_replaced_and_reports_the_reason() {
    let group = Group::voting(3).await;
    let (leader, follower) = (group.leader().await, group.follower().await);
    group.machines[&leader.node].disk.fail(Some(Fault::cut(1)));
    // The outcome of this write is unknown: the followers may have received it before the disk failed.
    let _ = create(&leader, "last").await;
    create(&follower, "after").await.unwrap();
    let reason = until_stopped(&leader).await;
    assert!(reason.contains("a log operation failed"), "{reason}");
    assert_ne!(group.leader().await.node, leader.node);
}

#[tokio::test(start_paused = true)]
async fn a_learner_admits_a_rolled_back_voter_that_its_leader_needs_for_a_majority() {
    let mut group = Group::voting(4).await;
    let leader = group.leader().await;
    let others = leader.status().members.into_iter().filter(|member| member.node != leader.node);
    let (voters, learners): (Vec<_>, Vec<_>) = others.partition(|member| member.is_voter);
    let (rolled_back, learner) = (voters[0].node, group.nodes[&learners[0].node].clone());
    let earlier = group.nodes[&rolled_back].greeting();
    create(&leader, "later").await.unwrap();
    group.wait_until_applied().await;
    learner.rollback_checker.record_acknowledged(rolled_back, learner.log.last().unwrap());
    group.advance_seconds(25).await;
    assert!(learner.check_greeting(rolled_back, &earlier).is_err());
    for voter in voters {
        group.kill(voter.node).await;
    }
    group.advance_seconds(15).await;
    assert!(learner.check_greeting(rolled_back, &earlier).is_ok());
}

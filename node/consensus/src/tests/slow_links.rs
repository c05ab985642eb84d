//! Tests log entries that take many heartbeat intervals to arrive (invariant 17).

use flotilla_oci::{Algorithm, Digest};
use flotilla_state::Op;
use tokio::{task::JoinSet, time::Instant};

use super::{
    fixtures::{create, has_rule, state_hash},
    group::{Group, root},
};

/// A rate at which heartbeats arrive in time, but replicating [`RULES`] rules takes seconds.
const BYTES_PER_SECOND: u64 = 1_000;
const RULES: usize = 24;

#[tokio::test(start_paused = true)]
async fn a_member_catches_up_over_a_slow_link() {
    let group = Group::voting(3).await;
    let (leader, behind) = (group.leader().await, group.follower().await);
    group.isolate(behind.node);
    for n in 0..RULES {
        create(&leader, &format!("r{n}")).await.unwrap();
    }
    group.limit_entry_rate(BYTES_PER_SECOND);
    group.hub.heal();
    group.wait_until_applied().await;
    assert_eq!(state_hash(&behind), state_hash(&leader));
}

#[tokio::test(start_paused = true)]
async fn members_without_a_log_join_over_a_slow_link() {
    let group = Group::new(3).await;
    group.limit_entry_rate(BYTES_PER_SECOND);
    group.join_all().await;
    group.wait_until_applied().await;
}

#[tokio::test(start_paused = true)]
async fn a_slow_entry_causes_no_election_and_commits_only_once_replicated() {
    let mut group = Group::voting(3).await;
    let leader = group.leader().await;
    let (term, begun) = (leader.status().term, Instant::now());
    group.limit_entry_rate(BYTES_PER_SECOND);
    let mut creations = JoinSet::new();
    for n in 0..RULES {
        let leader = leader.clone();
        creations.spawn(async move { create(&leader, &format!("r{n}")).await.unwrap() });
    }
    creations.join_all().await;
    assert!(begun.elapsed().as_secs() >= 2, "the entry must take long enough for an election: {:?}", begun.elapsed());
    assert!(group.nodes.values().all(|node| node.status().term == term), "a slow entry must not cause an election");

    group.kill(leader.node).await;
    group.wait_until_applied().await;
    for node in group.nodes.values() {
        assert!(
            (0..RULES).all(|n| has_rule(node, &format!("r{n}"))),
            "every acknowledged rule must have reached a majority"
        );
    }
}

/// The operation needs 2.1 s to reach the leader and as long to be replicated back. A manifest part takes that long on
/// a distant, lossy link.
#[tokio::test(start_paused = true)]
async fn an_operation_forwarded_over_a_slow_link_is_sent_once() {
    let group = Group::voting(3).await;
    let follower = group.follower().await;
    group.limit_entry_rate(20 * BYTES_PER_SECOND);
    let digest = Digest::from_hash(Algorithm::Sha256, &[1; 32]).unwrap();
    let op = Op::PutManifestPart { digest, index: 0, bytes: vec![0; 42_000].into() };
    let (forwarded, begun) = (group.forwarded(), Instant::now());
    follower.propose(&root(), None, op).await.unwrap();
    assert!(begun.elapsed().as_secs() >= 4, "the link was not slow: {:?}", begun.elapsed());
    assert_eq!(group.forwarded() - forwarded, 1);
}

//! A region for disaster recovery on which others count before they acknowledge anything (`protocols.md` §2.6).

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use flotilla_base::NodeId;
use flotilla_registry::{document::Recovery, repository::RepositorySettings};
use flotilla_state::{ClusterNode, Op, View};
use tokio::{task::JoinSet, time::Instant};

use super::{
    group::{Group, LONG, id, root, say},
    regions::{FAR, LEASE, LEASED, NEAR, configure, cut, two_regions},
    world::{create, has_rule},
};
use crate::{Apart, Consensus, Consent, ProposeError};

/// One of those that are left has the words of the others.
async fn consent(group: &Group) -> Consent {
    let among: BTreeSet<NodeId> = FAR.into_iter().map(id).collect();
    let deadline = Instant::now() + LONG;
    while Instant::now() < deadline {
        for n in FAR {
            // They may follow a leader still, or one of them have more of the log.
            if let Ok(consent) = group.nodes[&id(n)].stand(&among, false).await {
                return consent;
            }
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    panic!("nobody may go on");
}

const UNHEARD: ProposeError = ProposeError::Apart(Apart::Unheard);

#[tokio::test(start_paused = true)]
async fn who_does_not_hear_the_region_acknowledges_nothing() {
    let group = two_regions(LEASED).await;
    let near = NEAR.map(|n| group.nodes[&id(n)].clone());
    cut(&group, &[4]);
    tokio::time::sleep(LEASE * 2).await;
    for (n, node) in near.iter().enumerate() {
        create(node, &format!("a{n}")).await.unwrap();
    }
    cut(&group, &FAR);
    tokio::time::sleep(LEASE + Duration::from_secs(1)).await;
    for node in &near {
        assert_eq!(create(node, "bb").await, Err(UNHEARD));
        assert!(!has_rule(node, "bb"), "nothing was written");
        assert_eq!(node.lease_left(), Some(Duration::ZERO));
        node.read_barrier().await.unwrap();
    }
    group.hub.heal();
    create(&near[0], "bb").await.unwrap();
}

/// Its own time stands still meanwhile, and that on the wall does not.
#[tokio::test(start_paused = true)]
async fn a_machine_that_slept_for_longer_than_the_lease_has_to_ask_first() {
    let group = two_regions(LEASED).await;
    let node = group.nodes[&id(2)].clone();
    create(&node, "aa").await.unwrap();
    cut(&group, &FAR);
    assert!(node.lease_left() > Some(LEASE / 2));
    group.machines[&id(2)].advance(i64::try_from(LEASE.as_millis()).unwrap());
    assert_eq!(create(&node, "bb").await, Err(UNHEARD));
}

/// As of a process that is stopped between a change and its answer.
#[tokio::test(start_paused = true)]
async fn an_answer_that_comes_after_the_lease_is_not_given() {
    let group = two_regions(LEASED).await;
    let node = group.nodes[&id(2)].clone();
    create(&node, "aa").await.unwrap();
    let mut write = std::pin::pin!(create(&node, "bb"));
    tokio::select! {
        biased;
        written = &mut write => panic!("it takes longer than one look: {written:?}"),
        () = std::future::ready(()) => {}
    }
    cut(&group, &FAR);
    // Nobody looks after it meanwhile.
    tokio::time::sleep(LEASE + Duration::from_secs(1)).await;
    assert!(has_rule(&node, "bb"), "it was agreed on");
    assert_eq!(write.await, Err(UNHEARD));
}

/// Writes all the time, and notes when it was told that something is done.
async fn write(node: Arc<Consensus>, last: Arc<Mutex<(Instant, u64)>>) {
    for n in 0.. {
        let name = format!("n{}/r{n}", node.node).parse().unwrap();
        let op = Op::CreateRepository { name, settings: Box::new(RepositorySettings::default()) };
        if node.propose(&root(), None, op).await.is_ok() {
            let mut last = last.lock().unwrap();
            *last = (Instant::now(), last.1 + 1);
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
}

/// Invariant 15 without an operator's word: when the region goes on, the others have stopped, wherever their leader was and
/// however the links between them went.
#[tokio::test(start_paused = true)]
async fn nobody_acknowledges_anything_when_the_region_may_go_on() {
    for (delay_ms, apart, hands_over) in [(0, 0, false), (20, 1, true), (10, 4, true)] {
        say(&format!("delay {delay_ms} ms, {apart} s between two links, hands over: {hands_over}"));
        let group = two_regions(LEASED).await;
        group.hub.set_delay(Duration::from_millis(delay_ms));
        let last = Arc::new(Mutex::new((Instant::now(), 0)));
        let mut writers = JoinSet::new();
        for n in NEAR {
            writers.spawn(write(group.nodes[&id(n)].clone(), last.clone()));
        }
        tokio::time::sleep(Duration::from_secs(5)).await;
        for (near, far) in NEAR.into_iter().flat_map(|near| FAR.map(|far| (near, far))) {
            // Whoever asks is not heard, then whoever answers.
            group.hub.cut_one_way(id(near), id(far));
            tokio::time::sleep(Duration::from_secs(apart)).await;
            group.hub.cut(id(near), id(far));
        }
        if hands_over {
            group.leader().await.hand_over().await;
        }
        let consent = consent(&group).await;
        tokio::time::sleep(consent.fenced_in.expect("a lease that they know")).await;
        let goes_on = Instant::now();
        tokio::time::sleep(LEASE * 2).await;
        let (last, count) = *last.lock().unwrap();
        assert!(count > 20, "{count}");
        assert!(last + Duration::from_secs(9) < goes_on, "{:?} before it", goes_on.saturating_duration_since(last));
    }
}

/// It goes on talking to all that are left, and none of them acknowledges anything.
#[tokio::test(start_paused = true)]
async fn nobody_waits_for_a_lease_under_a_leader_that_was_left_with_too_few() {
    let mut group = two_regions(LEASED).await;
    let leader = group.leader().await.node;
    for lost in NEAR.map(id).into_iter().filter(|node| *node != leader) {
        group.kill(lost).await;
    }
    group.pass(LEASE.as_secs() * 3).await;
    assert_eq!(consent(&group).await.fenced_in, Some(Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn who_asks_for_a_lease_in_vain_is_not_waited_for() {
    let group = two_regions(LEASED).await;
    let leader = group.leader().await.node;
    // One of those that go on without the region still reaches one node there.
    let near = NEAR.map(id).into_iter().find(|node| *node != leader).unwrap();
    for (one, other) in NEAR.into_iter().flat_map(|near| FAR.map(|far| (id(near), id(far)))) {
        if (one, other) != (near, id(5)) {
            group.hub.cut(one, other);
        }
    }
    let first = consent(&group).await;
    let goes_on = &group.nodes[&group.nodes[&id(5)].promised_to().unwrap()];
    tokio::time::sleep(first.fenced_in.unwrap()).await;
    let again = goes_on.stand_again(&first.by, false).await.unwrap();
    assert_eq!(again.fenced_in, Some(Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn a_lease_that_ends_still_binds_and_needs_a_word_already() {
    let group = two_regions(Recovery { is_ending: true, ..LEASED }).await;
    cut(&group, &FAR);
    tokio::time::sleep(LEASE + Duration::from_secs(1)).await;
    assert_eq!(create(&group.nodes[&id(1)], "aa").await, Err(UNHEARD));
    assert_eq!(consent(&group).await.fenced_in, None);
}

#[tokio::test(start_paused = true)]
async fn what_is_acknowledged_is_on_two_nodes_of_the_region() {
    let group = two_regions(Recovery { sync: true, ..Recovery::default() }).await;
    let node = group.nodes[&id(1)].clone();
    let copies = |name: &str| FAR.into_iter().filter(|n| has_rule(&group.nodes[&id(*n)], name)).count();
    cut(&group, &[6]);
    create(&node, "aa").await.unwrap();
    assert_eq!(copies("aa"), 2);
    cut(&group, &[5]);
    assert_eq!(create(&node, "bb").await, Err(ProposeError::Apart(Apart::Behind)));
    group.hub.heal();
    create(&node, "cc").await.unwrap();
    assert!(copies("cc") >= 2);
}

/// Else a region that may go on would be forgotten, and with it that nothing may be acknowledged.
#[tokio::test(start_paused = true)]
async fn only_an_operator_gives_a_silent_node_up_that_is_counted_on() {
    let group = two_regions(LEASED).await;
    cut(&group, &FAR);
    tokio::time::sleep(Duration::from_secs(120)).await;
    let leader = group.leader().await;
    let present = |view: &View| view.cluster.for_recovery().map(ClusterNode::id).count();
    assert_eq!(present(&leader.view().load()), 3);
    configure(&group, Recovery::default()).await;
    create(&leader, "aa").await.unwrap();
    tokio::time::timeout(LONG, leader.view().wait_until(|view| present(view) == 0)).await.unwrap().unwrap();
}

/// Two of three are heard, and know who they are: whoever goes on needs one of them.
#[tokio::test(start_paused = true)]
async fn silent_nodes_that_are_counted_on_are_given_up_while_most_of_them_answer() {
    let group = two_regions(LEASED).await;
    let present = |view: &View| view.cluster.for_recovery().map(ClusterNode::id).count();
    group.isolate(id(6));
    let leader = group.leader().await;
    tokio::time::timeout(3 * LONG, leader.view().wait_until(|view| present(view) == 2)).await.unwrap().unwrap();
    create(&leader, "aa").await.unwrap();
    group.isolate(id(5));
    tokio::time::sleep(3 * LONG).await;
    let leader = group.leader().await;
    assert_eq!(present(&leader.view().load()), 2);
    assert_eq!(create(&leader, "bb").await, Err(UNHEARD));
}

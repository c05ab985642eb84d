//! The majority is lost, and one of the others goes on (`protocols.md` §2.6).

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_base::{ClusterId, Epoch, NodeId, Timestamp, store::Store};
use flotilla_peer::{FaultKind, Peers, Protocol};
use flotilla_registry::NodeState;
use flotilla_runtime::Fault;
use flotilla_state::{ClusterNode, Promotion, View};
use tokio::time::Instant;

use super::{
    group::{Group, LONG, id, joining, root},
    world::{Machine, NOON, create, has_rule, state_hash},
};
use crate::{
    Consensus, Consent, Health, PromotionError, ProposeError, Turn,
    protocol::{Follows, NeedsWord},
};

/// Longer than anybody follows a leader that is gone.
const SILENCE: Duration = Duration::from_secs(5);

fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

/// Five that vote and agree, of which 1, 2 and 3 are lost.
async fn without_majority() -> Group {
    let mut group = Group::voting(5).await;
    for n in 0..10 {
        create(&group.nodes[&id(1 + n % 5)], &format!("r{n}")).await.unwrap();
    }
    group.settled().await;
    for node in group.nodes.values() {
        // Of what a store lost nobody could tell them any more.
        node.state.applied().generation.durable().unwrap();
    }
    for n in 1..=3 {
        group.kill(id(n)).await;
    }
    tokio::time::sleep(SILENCE).await;
    group
}

pub fn promotion(of: &Consensus, consent: &Consent) -> Promotion {
    Promotion {
        cluster: ClusterId(9),
        epoch: consent.epoch,
        node: of.node,
        last: consent.last,
        last_made: consent.last_made,
        at: Timestamp(NOON),
        authority: 1,
        signature: Bytes::new(),
    }
}

async fn decide(consensus: &Consensus, among: &[u64]) {
    let consent = consensus.stand(&ids(among), false).await.unwrap();
    consensus.go_on(promotion(consensus, &consent)).await.unwrap();
    assert_eq!(consensus.turned().await, Turn::Alone);
}

/// As the process does it: it begins anew.
async fn go_on(group: &mut Group, node: u64) -> Arc<Consensus> {
    decide(&group.nodes[&id(node)], &[4, 5]).await;
    group.kill(id(node)).await;
    group.start(id(node)).await
}

#[tokio::test(start_paused = true)]
async fn what_was_acknowledged_is_there_and_writes_go_on() {
    let mut group = without_majority().await;
    let before = group.nodes[&id(4)].status();
    let again = go_on(&mut group, 4).await;
    let view = again.view().load();
    assert_eq!(view.meta.cluster_epoch, Epoch(2));
    assert!((0..10).all(|n| has_rule(&again, &format!("r{n}"))));
    assert!(again.status().applied > before.last_log && again.status().term > before.term + 1000);
    let present: Vec<NodeId> = view.cluster.present().map(ClusterNode::id).collect();
    assert_eq!(present, [id(4)]);
    assert_eq!(view.cluster.get(id(5)).unwrap().record.state, NodeState::Lost, "it comes back as another one");
    create(&again, "after").await.unwrap();
    again.read_barrier().await.unwrap();

    // The other one gave its word: it neither writes nor answers for anything.
    let other = group.nodes[&id(5)].clone();
    assert!(create(&other, "void").await.is_err() && other.read_barrier().await.is_err());
    group.kill(id(5)).await;
    group.machines.insert(id(6), Machine::new(id(6)));
    let newcomer = group.start(id(6)).await;
    // As one hears it that has the address of one that is lost.
    let begun = again.view().load().tables().promotion().unwrap().unwrap();
    newcomer.left_behind(&begun).await.unwrap();
    assert_eq!((newcomer.turn(), newcomer.promised_to()), (None, None), "it took part in nothing yet");
    // So would one ask that gave its word, and lost its state since.
    let needed = newcomer.way.peers.call::<NeedsWord>(id(4), &Epoch(2)).await.unwrap();
    assert!(needed.head, "it has been made use of");
    again.propose(&root(), None, joining(id(6))).await.unwrap();
    let is_active = |view: &View| view.cluster.get(id(6)).is_some_and(|node| node.record.state == NodeState::Active);
    tokio::time::timeout(LONG, again.view().wait_until(is_active)).await.unwrap().unwrap();
    group.settled().await;
    assert_eq!(state_hash(&group.nodes[&id(6)]), state_hash(&again));

    // A newcomer goes through the epoch of before while it applies the log; only who was left there is fenced (15).
    let as_of_before = |node: u64| Peers::new(group.hub.port(id(node)), other.view());
    assert!(as_of_before(6).call::<Follows>(id(4), &()).await.is_ok());
    let refused = as_of_before(5).call::<Follows>(id(4), &()).await.err().unwrap();
    assert_eq!(refused.fault(), Some(FaultKind::Fenced));
}

/// All others come without a log, at once, and serve nobody until they have the state.
#[tokio::test(start_paused = true)]
async fn who_goes_on_has_a_snapshot_for_the_others() {
    let mut group = without_majority().await;
    let again = go_on(&mut group, 4).await;
    let begun = again.view().load().tables().promotion().unwrap().unwrap();
    let mut metrics = again.raft.metrics();
    let written = metrics.wait_for(|now| now.snapshot.is_some_and(|at| at.index > begun.last.0));
    tokio::time::timeout(LONG, written).await.expect("a snapshot of the new epoch").unwrap();
}

/// Whatever waits for a majority would hold up the restart, until which nobody can change anything.
#[tokio::test(start_paused = true)]
async fn nothing_waits_for_the_lost_ones_once_it_is_decided() {
    let group = without_majority().await;
    let four = &group.nodes[&id(4)];
    let begun = Instant::now();
    let (written, read, ()) = tokio::join!(create(four, "late"), four.read_barrier(), decide(four, &[4, 5]));
    assert_eq!(written, Err(ProposeError::Stopped));
    assert!(read.is_err());
    assert_eq!(create(four, "later").await, Err(ProposeError::Stopped));
    four.stop().await;
    assert_eq!(begun.elapsed(), Duration::ZERO);
}

/// The lost ones are asked whom they follow, as they may be back. Their silence is waited for once.
#[tokio::test(start_paused = true)]
async fn who_is_suspect_and_silent_is_not_asked_for_its_word() {
    let group = Group::voting(5).await;
    for (lost, left) in [1, 2, 3].into_iter().flat_map(|lost| [4, 5].map(|left| (id(lost), id(left)))) {
        group.hub.cut_one_way(lost, left);
    }
    tokio::time::sleep(SILENCE).await;
    // The detector is late to hear that 5 is back.
    group.suspect(id(4), &ids(&[1, 2, 3, 5]));
    let begun = Instant::now();
    let consent = group.nodes[&id(4)].stand(&ids(&[4, 5]), false).await.unwrap();
    assert_eq!((consent.by, begun.elapsed()), (ids(&[4, 5]), Follows::DEADLINE));
}

/// Invariant 15: they are a majority of those that were, and nothing of theirs counts any more.
#[tokio::test(start_paused = true)]
async fn the_lost_ones_come_back_and_acknowledge_nothing() {
    let mut group = without_majority().await;
    let again = go_on(&mut group, 4).await;
    let mut old = Vec::new();
    for n in 1..=3 {
        old.push(group.start(id(n)).await);
    }
    for node in &old {
        let told = tokio::time::timeout(LONG, node.turned()).await.expect("it hears that the others went on");
        assert!(matches!(told, Turn::LeftBehind { .. }), "{told:?}");
        assert!(matches!(node.status().health, Health::Stopped(_)));
    }
    for node in &old {
        assert!(create(node, "void").await.is_err());
        assert!(node.read_barrier().await.is_err());
        assert!(has_rule(node, "r0"), "what it holds it shows");
    }
    create(&again, "after").await.unwrap();
    assert!(!has_rule(&again, "void"));
}

#[tokio::test(start_paused = true)]
async fn of_two_that_want_to_go_on_one_may() {
    let group = without_majority().await;
    let (four, five) = (&group.nodes[&id(4)], &group.nodes[&id(5)]);
    let among = ids(&[4, 5]);
    let consent = four.stand(&among, false).await.unwrap();
    assert_eq!((consent.epoch, &consent.by), (Epoch(2), &among));
    let refused = five.stand(&among, false).await.unwrap_err();
    assert!(matches!(refused, PromotionError::Promised { node: NodeId(5), to: NodeId(4) }), "{refused}");
    assert_eq!(four.stand(&among, false).await.unwrap(), consent, "it may ask again");

    assert_eq!(four.withdraw().await.unwrap(), Some(id(4)));
    assert_eq!((four.promised_to(), five.promised_to()), (None, None));
    decide(five, &[4, 5]).await;
    assert_eq!(five.withdraw().await.unwrap(), None, "it is decided");
    for by_force in [false, true] {
        let refused = four.stand(&among, by_force).await.unwrap_err();
        assert!(matches!(refused, PromotionError::Promised { to: NodeId(5), .. }), "{refused}");
    }
}

/// One that waits for the end of a lease asks again after it: the others may be back, or the operator have thought better of it.
#[tokio::test(start_paused = true)]
async fn who_asks_again_in_vain_binds_nobody() {
    let mut group = without_majority().await;
    let (four, five) = (group.nodes[&id(4)].clone(), group.nodes[&id(5)].clone());
    let among = ids(&[4, 5]);
    four.stand(&among, false).await.unwrap();
    assert!(four.stand_again(&among, false).await.is_ok());
    four.withdraw().await.unwrap();
    let taken_back = four.stand_again(&among, false).await.unwrap_err();
    assert!(matches!(taken_back, PromotionError::NotAsked), "{taken_back}");
    assert_eq!((four.promised_to(), five.promised_to()), (None, None));

    four.stand(&among, false).await.unwrap();
    assert_eq!(five.promised_to(), Some(id(4)));
    for n in 1..=3 {
        group.start(id(n)).await;
    }
    group.leader().await;
    let needless = four.stand_again(&among, false).await.unwrap_err();
    assert!(matches!(needless, PromotionError::HasLeader(_) | PromotionError::Majority { .. }), "{needless}");
    assert_eq!((four.promised_to(), five.promised_to()), (None, None));
}

/// As when its operator waits no more, either.
#[tokio::test(start_paused = true)]
async fn who_is_killed_before_he_decides_binds_nobody_once_he_is_back() {
    let mut group = without_majority().await;
    let five = group.nodes[&id(5)].clone();
    group.nodes[&id(4)].stand(&ids(&[4, 5]), false).await.unwrap();
    group.kill(id(4)).await;
    tokio::time::sleep(LONG).await;
    assert_eq!(five.promised_to(), Some(id(4)), "it may have decided");
    let again = group.start(id(4)).await;
    let is_free = async {
        while five.promised_to().is_some() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(LONG, is_free).await.expect("it hears that nobody needs its word");
    assert_eq!(again.promised_to(), None);

    // Who still waits keeps the word of the others.
    again.stand(&ids(&[4, 5]), false).await.unwrap();
    tokio::time::sleep(LONG).await;
    assert_eq!((again.promised_to(), five.promised_to()), (Some(id(4)), Some(id(4))));
}

#[tokio::test(start_paused = true)]
async fn nobody_goes_on_alone_who_need_not_or_who_lacks_something() {
    let mut group = Group::voting(5).await;
    let leader = group.leader().await.node;
    let others = group.everyone_but(leader);
    let (short, whole) = (others[0], others[1]);
    let (two, four) = (BTreeSet::from([short, whole]), others.iter().copied().collect::<BTreeSet<_>>());
    let healthy = group.nodes[&whole].stand(&two, true).await.unwrap_err();
    assert!(matches!(healthy, PromotionError::HasLeader(_)), "{healthy}");

    group.isolate(short);
    create(&group.nodes[&whole], "more").await.unwrap();
    for lost in [leader, others[2], others[3]] {
        group.kill(lost).await;
    }
    group.hub.heal();
    tokio::time::sleep(SILENCE).await;
    let (short, whole) = (&group.nodes[&short], &group.nodes[&whole]);
    let behind = short.stand(&two, true).await.unwrap_err();
    assert!(matches!(behind, PromotionError::Behind { node, .. } if node == whole.node), "{behind}");
    assert_eq!((short.promised_to(), whole.promised_to()), (None, None), "nobody is bound by what came to nothing");
    let few = whole.stand(&four, false).await.unwrap_err();
    assert!(matches!(few, PromotionError::TooFew { promised: 2, of: 4 }), "{few}");
    assert!(whole.stand(&four, true).await.is_ok());
}

/// It goes on talking to the one that is left, which hears a leader.
#[tokio::test(start_paused = true)]
async fn a_leader_that_was_left_with_too_few_is_in_nobodys_way() {
    let mut group = Group::voting(5).await;
    let leader = group.leader().await.node;
    let others = group.everyone_but(leader);
    for lost in &others[1..] {
        group.kill(*lost).await;
    }
    tokio::time::sleep(SILENCE).await;
    let among = BTreeSet::from([leader, others[0]]);
    for node in [others[0], leader] {
        let consent = group.nodes[&node].stand(&among, false).await.unwrap();
        assert_eq!(consent.by, among);
        assert_eq!(group.nodes[&node].withdraw().await.unwrap(), Some(node));
    }
}

/// Whatever step a crash cuts: the next start ends what was decided, once.
#[tokio::test(start_paused = true)]
async fn a_disk_that_is_cut_at_any_step_is_no_way_back() {
    // The second has no vote: it may go on all the same.
    let mut group = Group::voting(2).await;
    create(&group.nodes[&id(1)], "early").await.unwrap();
    group.settled().await;
    group.kill(id(1)).await;
    tokio::time::sleep(SILENCE).await;
    decide(&group.nodes[&id(2)], &[2]).await;
    group.kill(id(2)).await;
    let decided = &group.machines[&id(2)];
    for step in 1.. {
        let machine = decided.crash(None);
        machine.disk.fail(Some(Fault::cut(step)));
        let started = machine.start().await.is_ok();
        let is_whole = machine.disk.steps() < step;
        assert!(started || !is_whole);
        for seed in [None, Some(step)] {
            let at = format!("cut at step {step}, seed {seed:?}");
            let again = match machine.crash(seed).start().await {
                Ok(again) => again,
                Err(error) => panic!("{at}: {error}"),
            };
            assert_eq!(again.view().load().meta.cluster_epoch, Epoch(2), "{at}");
            assert!(has_rule(&again, "early") && again.promised_to().is_none(), "{at}");
            create(&again, "after").await.unwrap();
        }
        if is_whole {
            assert!(step > 10, "{step}");
            break;
        }
    }
}

use std::time::Duration;

use bytes::Bytes;
use flotilla_base::Timestamp;
use flotilla_oci::Digest;
use flotilla_registry::{
    Prefix, Refusal,
    access::PrincipalArn,
    repository::RepositorySettings,
    template::{Scenario, Template},
};
use flotilla_state::{COMMAND_LIMIT, IdempotencyKey, Op, Outcome};

use super::{
    fixtures::{Machine, NODE, NOON, create, has_rule, rule},
    group::{Group, root},
};
use crate::{ConsensusHealth, ProposeError, StartError, types::Proposal};

#[tokio::test(start_paused = true)]
async fn one_of_two_conflicting_proposals_is_refused() {
    let consensus = Machine::new(NODE).founded().await;
    let (one, two, other) =
        tokio::join!(create(&consensus, "hub"), create(&consensus, "hub"), create(&consensus, "quay"));
    assert_eq!([&one, &two].iter().filter(|answer| answer.is_ok()).count(), 1);
    let refused = if one.is_ok() { two } else { one };
    assert_eq!(refused, Err(ProposeError::Refused(Refusal::RuleExists("hub".parse().unwrap()))));
    assert!(other.is_ok(), "operations of one entry succeed or fail one by one");
}

#[tokio::test(start_paused = true)]
async fn a_repeated_idempotency_key_returns_the_first_result() {
    let consensus = Machine::new(NODE).founded().await;
    let by = PrincipalArn::root("123456789012");
    let key = IdempotencyKey { invocation: "i".into(), operation: "CreatePullThroughCacheRule".into(), body: [1; 32] };
    let first = consensus.propose(&by, Some(key.clone()), rule("hub")).await.unwrap();
    let again = consensus.propose(&by, Some(key.clone()), rule("hub")).await.unwrap();
    assert_eq!(first, again);
    let other = IdempotencyKey { body: [2; 32], ..key };
    assert!(matches!(consensus.propose(&by, Some(other), rule("hub")).await, Err(ProposeError::Refused(_))));
}

#[tokio::test(start_paused = true)]
async fn concurrent_proposals_share_log_entries_and_get_their_own_results() {
    let consensus = Machine::new(NODE).founded().await;
    let before = consensus.status().last_log.unwrap().0;
    let mut all = tokio::task::JoinSet::new();
    for n in 0..500 {
        let consensus = consensus.clone();
        all.spawn(async move { (n, create(&consensus, &format!("r{n}")).await) });
    }
    let mut done = 0;
    while let Some(answer) = all.join_next().await {
        let (n, answer) = answer.unwrap();
        // Each caller gets either its own rule back or a refusal because there are too many rules.
        match answer {
            Ok(Outcome::Rule(rule)) => assert_eq!(rule.prefix.as_str(), format!("r{n}")),
            Err(ProposeError::Refused(Refusal::Limit { .. })) => {}
            other => panic!("{other:?}"),
        }
        done += 1;
    }
    assert_eq!(done, 500);
    let entries = consensus.status().last_log.unwrap().0 - before;
    assert!(entries <= 60, "{entries} entries for 500 operations");
}

#[tokio::test(start_paused = true)]
async fn a_single_operation_is_not_delayed_for_batching() {
    let consensus = Machine::new(NODE).founded().await;
    // openraft delays a disk write's completion if no time at all has passed since the previous one.
    tokio::time::sleep(Duration::from_millis(10)).await;
    let before = tokio::time::Instant::now();
    create(&consensus, "hub").await.unwrap();
    assert_eq!(before.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn only_an_operation_above_the_size_limit_is_refused_as_too_large() {
    let consensus = Machine::new(NODE).founded().await;
    let digest: Digest = format!("sha256:{}", "0".repeat(64)).parse().unwrap();
    let part = |len| Op::PutManifestPart { digest, index: 0, bytes: Bytes::from(vec![0; len]) };
    let by = PrincipalArn::system();
    let too_large = consensus.propose(&by, None, part(65 * 1024)).await;
    assert!(matches!(too_large, Err(ProposeError::TooLarge { limit: COMMAND_LIMIT, .. })), "{too_large:?}");
    // Each of these two operations fits into a log entry, but both together do not.
    let (one, two) =
        tokio::join!(consensus.propose(&by, None, part(48 * 1024)), consensus.propose(&by, None, part(48 * 1024 - 1)));
    assert!(!matches!(one, Err(ProposeError::TooLarge { .. })), "{one:?}");
    assert!(!matches!(two, Err(ProposeError::TooLarge { .. })), "{two:?}");
}

#[tokio::test(start_paused = true)]
async fn results_larger_than_a_message_header_reach_the_forwarding_node() {
    let group = Group::voting(3).await;
    let follower = group.follower().await;
    let prefixes: Vec<Prefix> = (0..20).map(|n| format!("t{n}").parse().unwrap()).collect();
    for prefix in &prefixes {
        let settings = RepositorySettings { policy: Some("p".repeat(40 << 10)), ..RepositorySettings::default() };
        let template = Template {
            prefix: prefix.clone(),
            description: None,
            settings,
            applied_for: vec![Scenario::PullThroughCache],
            custom_role_arn: None,
            created_at: Timestamp(0),
            updated_at: Timestamp(0),
        };
        follower.propose(&root(), None, Op::CreateTemplate(Box::new(template))).await.unwrap();
    }
    let before = follower.view().load().applied.0;
    let mut all = tokio::task::JoinSet::new();
    for prefix in prefixes {
        let follower = follower.clone();
        all.spawn(async move { follower.propose(&root(), None, Op::DeleteTemplate { prefix }).await });
    }
    while let Some(done) = all.join_next().await {
        assert!(matches!(done.unwrap(), Ok(Outcome::Template(_))));
    }
    assert!(follower.view().load().applied.0 - before <= 2, "the operations must share a log entry");
}

#[tokio::test(start_paused = true)]
async fn proposals_beyond_the_pending_limit_are_refused_as_unavailable() {
    let mut machine = Machine::new(NODE);
    machine.config.max_pending = 1;
    let consensus = machine.founded().await;
    // `join!` polls the futures in turn, so all three are submitted before the first is processed.
    let (a, b, c) = tokio::join!(create(&consensus, "a"), create(&consensus, "b"), create(&consensus, "c"));
    assert!(a.is_ok());
    assert!([b, c].iter().any(|answer| matches!(answer, Err(ProposeError::Unavailable(_)))));
}

#[tokio::test(start_paused = true)]
async fn state_time_follows_the_clock_but_never_back() {
    let machine = Machine::new(NODE);
    let consensus = machine.founded().await;
    let time = || consensus.view().load().meta.time.0;
    assert_eq!(time(), NOON);
    machine.advance(-5_000);
    create(&consensus, "a").await.unwrap();
    assert_eq!(time(), NOON);
    machine.advance(5_000 + 3 * 3_600_000);
    create(&consensus, "b").await.unwrap();
    assert_eq!(time(), NOON + 3 * 3_600_000, "state time must follow a large step of the clock");
}

#[tokio::test(start_paused = true)]
async fn state_time_advances_periodically_and_at_startup() {
    let machine = Machine::new(NODE);
    let consensus = machine.founded().await;
    machine.advance(60_000);
    let mut view = consensus.view();
    let ticked = tokio::time::timeout(Duration::from_secs(70), view.wait_until(|view| view.meta.time.0 > NOON)).await;
    assert_eq!(ticked.unwrap().unwrap().meta.time.0, NOON + 60_000);
    consensus.stop().await;
    machine.advance(86_400_000);
    let again = machine.start().await.unwrap();
    assert_eq!(again.view().load().meta.time.0, NOON + 60_000 + 86_400_000);
}

#[tokio::test(start_paused = true)]
async fn a_committed_command_of_an_unknown_version_stops_the_node_with_a_reason() {
    let machine = Machine::new(NODE);
    let consensus = machine.founded().await;
    create(&consensus, "hub").await.unwrap();
    let newer = consensus.raft.client_write(Proposal(Bytes::from_static(&[99, 1, 2, 3]))).await;
    assert!(newer.is_err());
    let ConsensusHealth::Stopped(reason) = consensus.status().health else { panic!("the node must stop") };
    assert!(reason.contains("version 99") && reason.contains("upgrade"), "{reason}");
    assert_eq!(create(&consensus, "late").await, Err(ProposeError::Stopped));
    assert!(has_rule(&consensus, "hub"), "a stopped node must still serve its state");

    let again = machine.start().await;
    let Err(StartError::Raft(reason)) = again else { panic!("the node must not start again") };
    assert!(reason.contains("upgrade"), "{reason}");
}

#[tokio::test(start_paused = true)]
async fn a_barrier_asks_only_the_voters() {
    let group = Group::new(4).await;
    group.join_all().await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    let leader = group.leader().await;
    assert_eq!(leader.leader_client.writer.other_voters().len(), 2);
    let appends = || group.appends.load(std::sync::atomic::Ordering::Relaxed);
    let before = appends();
    for _ in 0..50 {
        leader.leader_client.read_index().await;
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert!((100..110).contains(&(appends() - before)), "{} appends", appends() - before);
}

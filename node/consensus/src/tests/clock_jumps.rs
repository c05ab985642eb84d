//! Tests wrong clocks in clusters with one voter, where no majority can outvote them.

use std::time::Duration;

use flotilla_base::Timestamp;
use flotilla_registry::secret::{Deletion, Secret};
use flotilla_state::Op;

use super::{
    fixtures::{NOON, create},
    group::{Group, id, root},
};

const DAY_MS: i64 = 86_400_000;

/// Starts a cluster with a secret that is to be purged in 30 days.
async fn with_deleted_secret(nodes: u64) -> Group {
    let group = Group::with_config(nodes, |machine| machine.clock_may_jump = true).await;
    group.join_all().await;
    let now = Timestamp(NOON);
    let secret = Secret {
        name: "old".into(),
        suffix: "abcdef".into(),
        description: None,
        kms_key_id: None,
        tags: [].into(),
        versions: Vec::new(),
        created_at: now,
        changed_at: now,
        deletion: Some(Deletion { requested_at: now, purge_at: now.plus(Duration::from_secs(30 * 86_400)) }),
        pinned_host: None,
        revision: 0,
    };
    let op = Op::PutSecret { expect_revision: 0, secret: Box::new(secret) };
    group.leader().await.propose(&root(), None, op).await.unwrap();
    group.advance_seconds(5).await;
    group
}

fn has_secret(group: &Group) -> bool {
    group.nodes[&id(1)].view().load().tables().secret("old").unwrap().is_some()
}

fn move_clocks(group: &Group, days: i64) {
    group.machines.values().for_each(|machine| machine.advance(days * DAY_MS));
}

/// Makes a change, and returns by how many whole days its date differs from the clock.
async fn days_off(group: &Group, prefix: &str) -> i64 {
    create(&group.nodes[&id(1)], prefix).await.unwrap();
    let state = group.nodes[&id(1)].view().load().meta.time.0.cast_signed();
    (state - group.machines[&id(1)].host().clock.now().0.cast_signed() + DAY_MS / 2).div_euclid(DAY_MS)
}

async fn restart(group: &mut Group, days: i64) {
    group.kill(id(1)).await;
    move_clocks(group, days);
    group.start(id(1)).await;
}

#[tokio::test(start_paused = true)]
async fn a_brief_jump_of_the_clock_neither_dates_nor_deletes_anything() {
    for (nodes, days) in [(1, 40), (2, 40), (1, -40)] {
        let group = with_deleted_secret(nodes).await;
        move_clocks(&group, days);
        group.advance_seconds(70).await;
        assert_eq!(days_off(&group, "during").await, -days, "{nodes} nodes");
        move_clocks(&group, -days);
        group.advance_seconds(70).await;
        assert_eq!(days_off(&group, "after").await, 0);
        assert!(has_secret(&group));
    }
}

#[tokio::test(start_paused = true)]
async fn state_time_returns_with_a_clock_that_was_wrong_for_half_an_hour() {
    let group = with_deleted_secret(1).await;
    move_clocks(&group, 40);
    group.advance_seconds(1_800).await;
    assert_eq!(days_off(&group, "during").await, 0, "a clock that stays may have been corrected");
    move_clocks(&group, -40);
    group.advance_seconds(4_000).await;
    assert_eq!(days_off(&group, "after").await, 0);
    assert!(has_secret(&group));
}

#[tokio::test(start_paused = true)]
async fn a_wrong_clock_at_a_start_deletes_nothing_and_is_undone() {
    for is_corrected_while_off in [false, true] {
        let mut group = with_deleted_secret(1).await;
        restart(&mut group, 42).await;
        group.advance_seconds(130).await;
        restart(&mut group, 0).await;
        group.advance_seconds(130).await;
        if is_corrected_while_off {
            restart(&mut group, -40).await;
        } else {
            move_clocks(&group, -40);
            group.advance_seconds(3).await;
        }
        let time = group.nodes[&id(1)].view().load().meta.time;
        assert!(time.0 < NOON + 3 * DAY_MS.cast_unsigned(), "the state's time must return without a change");
        group.advance_seconds(4_000).await;
        assert!(has_secret(&group));
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_was_off_for_weeks_has_the_right_time_at_once_and_deletes_after_an_hour() {
    let mut group = with_deleted_secret(1).await;
    restart(&mut group, 40).await;
    assert_eq!(days_off(&group, "first").await, 0);
    group.advance_seconds(3_500).await;
    assert!(has_secret(&group));
    group.advance_seconds(300).await;
    assert!(!has_secret(&group));
}

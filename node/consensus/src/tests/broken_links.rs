//! Tests links that fail between two parts of the cluster, while other nodes still reach both.

use std::{collections::BTreeSet, time::Duration};

use flotilla_base::NodeId;
use flotilla_state::Op;

use super::{
    fixtures::{create, founding},
    group::{Group, id, joining, root},
};

const LOST_AFTER_SECONDS: u64 = 20;

/// Starts one node for each entry of `regions`. The empty name stands for the home region.
async fn spread_over(regions: &[&str]) -> Group {
    let count = regions.len() as u64;
    let mut group = Group::with_config(count, |machine| machine.config.lost_after_seconds = LOST_AFTER_SECONDS).await;
    group.rtt = Some(Duration::from_millis(80));
    let founder = group.leader().await;
    for (n, region) in (1..).zip(regions).skip(1) {
        let Op::PutNode(mut record) = joining(id(n)) else { panic!("`joining` must return `PutNode`") };
        record.region = if region.is_empty() { founding(id(1)).node.region } else { (*region).to_owned() };
        founder.propose(&root(), None, Op::PutNode(record)).await.unwrap();
    }
    group.advance_seconds(30).await;
    assert_eq!(voters(&group).await.len(), 5);
    group
}

async fn voters(group: &Group) -> BTreeSet<NodeId> {
    let members = group.leader().await.status().members;
    members.iter().filter(|member| member.is_voter).map(|member| member.node).collect()
}

async fn active_nodes(group: &Group) -> usize {
    group.leader().await.view().load().cluster.active(None).count()
}

#[tokio::test(start_paused = true)]
async fn a_region_that_reaches_both_others_leads_until_their_link_is_back() {
    let mut group = spread_over(&["", "", "", "eu", "eu", "ap", "ap"]).await;
    let (home, before) = ([1, 2, 3].map(id), voters(&group).await);
    assert!(home.contains(&group.leader().await.node));
    group.break_links(&[1, 2, 3], &[4, 5]);
    group.advance_seconds(20).await;
    for n in [1, 4, 6] {
        create(&group.nodes[&id(n)], &format!("by-{n}")).await.unwrap();
    }
    let term = group.leader().await.status().term;
    group.advance_seconds(340).await;
    assert_eq!(group.leader().await.status().term, term, "the home region must not get the leadership back");
    assert_eq!((voters(&group).await, active_nodes(&group).await), (before, 7));

    group.mend_links();
    group.advance_seconds(340).await;
    assert!(home.contains(&group.leader().await.node));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_some_voter_hears_is_not_lost() {
    let mut group = spread_over(&[""; 5]).await;
    assert_eq!(group.leader().await.node, id(1));
    // Each node misses another one, so none is a better leader.
    group.break_links(&[1], &[2, 3]);
    group.break_links(&[4], &[5]);
    let term = group.leader().await.status().term;
    group.advance_seconds(2 * LOST_AFTER_SECONDS).await;
    assert_eq!((group.leader().await.status().term, active_nodes(&group).await), (term, 5));

    group.break_links(&[2], &[3, 4, 5]);
    group.advance_seconds(LOST_AFTER_SECONDS / 2).await;
    assert_eq!(active_nodes(&group).await, 5, "the silence begins when the last voter stops hearing the node");
    group.advance_seconds(LOST_AFTER_SECONDS).await;
    assert_eq!(active_nodes(&group).await, 4);
}

#[tokio::test(start_paused = true)]
async fn a_link_that_fails_briefly_moves_no_leadership() {
    let mut group = spread_over(&[""; 5]).await;
    let term = group.leader().await.status().term;
    for _ in 0..5 {
        group.break_links(&[1], &[5]);
        group.advance_seconds(7).await;
        group.mend_links();
        group.advance_seconds(3).await;
    }
    assert_eq!(group.leader().await.status().term, term);
}

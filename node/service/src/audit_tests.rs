//! Tests of searching the audit logs of two nodes from either node.

use std::sync::Arc;

use flotilla_base::{NodeId, RequestId};
use flotilla_peer::{MemoryNetwork, Router};
use flotilla_registry::access::{Action, PrincipalArn};
use flotilla_state::Op;

use crate::{
    Audit, AuditOutcome, AuditPage, AuditPosition, AuditQuery, Caller, Permit, ServiceError,
    test_machine::{ACCOUNT, NetworkedMachine, record},
};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);

fn operator() -> Caller {
    Caller::internal(PrincipalArn::root(ACCOUNT), RequestId(1))
}

fn permit(caller: &Caller) -> Permit<'_> {
    Permit::for_test(caller, Action("flotilla:Test"))
}

/// Starts two nodes that know each other and answer searches of their audit logs.
async fn two(hub: &MemoryNetwork) -> (NetworkedMachine, NetworkedMachine) {
    let start = async |id, other| {
        let node = NetworkedMachine::start(hub, id, None).await;
        let parts = &node.parts;
        parts.peers.serve(Arc::new(node.audit.mount(Router::new(parts.view.clone()))));
        parts.consensus.propose(&PrincipalArn::system(), None, Op::PutNode(Box::new(record(other)))).await.unwrap();
        node
    };
    (start(ONE, TWO).await, start(TWO, ONE).await)
}

fn change(audit: &Audit, robot: &str) {
    let caller = operator();
    let op = Op::DeleteRobot { name: robot.into() };
    audit.begin_change(permit(&caller), &op).finish(&Ok::<(), flotilla_consensus::ProposeError>(()));
}

async fn list(audit: &Audit, query: AuditQuery, node: Option<&str>) -> Result<AuditPage, ServiceError> {
    let caller = operator();
    audit.list(permit(&caller), query, node).await
}

fn robots(page: &AuditPage) -> Vec<&str> {
    page.records.iter().map(|record| record.resource.strip_prefix("robot/").unwrap()).collect()
}

#[tokio::test]
async fn pages_list_each_record_of_all_nodes_once_and_in_order_despite_new_records() {
    let hub = MemoryNetwork::default();
    let (one, two) = two(&hub).await;
    for n in 0..30 {
        change(if n % 3 == 0 { &two.audit } else { &one.audit }, &format!("r{n}"));
    }
    let query = |after| AuditQuery { resource: Some("robot/r".into()), after, limit: 7, ..AuditQuery::default() };
    let (mut seen, mut after) = (Vec::new(), None);
    loop {
        // Alternate between the nodes: either must give the same pages, and new records must not appear in later pages.
        let asked = if seen.len() % 2 == 0 { &one.audit } else { &two.audit };
        let page = list(asked, query(after), None).await.unwrap();
        assert!(page.unreachable.is_empty());
        let Some(last) = page.records.last() else { break };
        let time = last.time;
        after = Some(AuditPosition::of(last).to_string().parse().unwrap());
        seen.extend(page.records);
        // Records of the same millisecond are ordered by node, not by arrival, so wait for the clock to advance.
        while one.parts.host.clock.now() <= time {
            tokio::task::yield_now().await;
        }
        change(&one.audit, "robot-of-later");
    }
    assert!(seen.windows(2).all(|pair| AuditPosition::of(&pair[0]) > AuditPosition::of(&pair[1])));
    let mut found: Vec<_> = seen.iter().map(|record| record.resource.clone()).collect();
    found.sort_unstable();
    let mut all: Vec<_> = (0..30).map(|n| format!("robot/r{n}")).collect();
    all.sort_unstable();
    assert_eq!(found, all);
}

#[tokio::test]
async fn a_search_can_target_one_node_and_reports_unreachable_nodes() {
    let hub = MemoryNetwork::default();
    let (one, two) = two(&hub).await;
    change(&one.audit, "a");
    change(&two.audit, "b");
    let query = || AuditQuery { action: Some("flotilla:Test".into()), limit: 10, ..AuditQuery::default() };
    let mut of_two = list(&one.audit, query(), Some("n2")).await.unwrap();
    of_two.records.retain(|record| record.resource.starts_with("robot/"));
    assert_eq!((robots(&of_two), of_two.records[0].node.as_str()), (vec!["b"], "n2"));
    assert!(matches!(list(&one.audit, query(), Some("n3")).await, Err(ServiceError::NoNode(_))));
    one.hears_not(TWO);
    let page = list(&one.audit, query(), None).await.unwrap();
    assert_eq!((robots(&page), page.unreachable.as_slice()), (vec!["a"], &["n2".to_owned()][..]));
}

#[tokio::test]
async fn an_abandoned_change_is_recorded_with_an_unknown_outcome() {
    let hub = MemoryNetwork::default();
    let (one, _two) = two(&hub).await;
    let caller = operator();
    drop(one.audit.begin_change(permit(&caller), &Op::DeleteRobot { name: "a".into() }));
    let refused = Err::<(), _>(flotilla_registry::Refusal::NoRobot("b".into()).into());
    one.audit.begin_change(permit(&caller), &Op::DeleteRobot { name: "b".into() }).finish(&refused);
    let page = list(&one.audit, AuditQuery { limit: 10, ..AuditQuery::default() }, Some("n1")).await.unwrap();
    assert_eq!((robots(&page), page.records[0].outcome), (vec!["a"], AuditOutcome::Unknown));
}

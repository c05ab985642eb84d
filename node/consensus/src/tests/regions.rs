//! A group with a region for disaster recovery.

use std::time::Duration;

use bytes::Bytes;
use flotilla_base::Timestamp;
use flotilla_registry::{
    Member, NodeRecord, NodeState, Sealed,
    document::{DocumentId, Recovery},
};
use flotilla_state::{Authority, Join, JoinToken, Op, View};

use super::{
    group::{Group, LONG, id, root},
    world::{NOON, founding},
};

pub const LEASE: Duration = Duration::from_secs(30);
pub const NEAR: [u64; 3] = [1, 2, 3];
pub const FAR: [u64; 3] = [4, 5, 6];
pub const LEASED: Recovery = Recovery { lease: Some(LEASE), is_ending: false, sync: false };

/// 1 to 3 vote, 4 to 6 are in a region for disaster recovery.
pub async fn two_regions(recovery: Recovery) -> Group {
    two_regions_that_wait(recovery, LONG).await
}

/// As [`two_regions`]; a node that is silent for `lost_after` counts as lost.
pub async fn two_regions_that_wait(recovery: Recovery, lost_after: Duration) -> Group {
    let group = Group::with(6, |machine| machine.config.lost_after_seconds = lost_after.as_secs()).await;
    let leader = group.leader().await;
    let never = Timestamp(u64::MAX);
    let authority = Authority {
        id: 1,
        certificate: Bytes::from_static(b"DER"),
        key: Sealed { key_id: 1, bytes: vec![1] },
        not_after: never,
        retired: false,
    };
    let token = JoinToken {
        id: "t".into(),
        hash: [1; 32],
        created_at: Timestamp(NOON),
        expires_at: never,
        uses_left: 9,
        name: None,
        network: None,
        approve: false,
    };
    let joins = (2..=6).map(|n| Op::Join(Box::new(join(n))));
    for op in [Op::PutAuthority(Box::new(authority)), Op::PutJoinToken(Box::new(token))].into_iter().chain(joins) {
        leader.propose(&root(), None, op).await.unwrap();
    }
    let are_active = |view: &View| view.cluster.active(None).count() == 6;
    tokio::time::timeout(LONG, leader.view().wait_until(are_active)).await.unwrap().unwrap();
    group.until("three vote", |status| status.members.iter().filter(|member| member.is_voter).count() == 3).await;
    configure(&group, recovery).await;
    group.settled().await;
    group
}

fn join(n: u64) -> Join {
    let dr = FAR.contains(&n);
    let region = if dr { "far" } else { "eu-central-1" };
    let record = NodeRecord {
        name: format!("n{n}"),
        region: region.into(),
        zone: format!("z{n}"),
        state: NodeState::Joining,
        ..founding(id(n)).node
    };
    let member = Member {
        node: id(n),
        peer_addresses: Vec::new(),
        http_addresses: Vec::new(),
        spki: [u8::try_from(n).unwrap(); 32],
        authority: 1,
        serial: n,
        certificate_not_after: Timestamp(u64::MAX),
        weight: 1,
        dr,
        maintenance_until: None,
        placed: 0,
    };
    Join { token: Some([1; 32]), record, member }
}

pub async fn configure(group: &Group, recovery: Recovery) {
    let leader = group.leader().await;
    let view = leader.view().load();
    let held = view.documents.record(&DocumentId::of::<Recovery>(""));
    let expect_revision = held.map_or(0, |held| held.revision);
    let op = Op::PutDocument { expect_revision, document: Box::new(recovery.into()) };
    leader.propose(&root(), None, op).await.unwrap();
}

pub fn cut(group: &Group, far: &[u64]) {
    for (near, far) in NEAR.into_iter().flat_map(|near| far.iter().map(move |far| (near, *far))) {
        group.hub.cut(id(near), id(far));
    }
}

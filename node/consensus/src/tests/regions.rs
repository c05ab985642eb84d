//! Test fixture: a group with a main region and a disaster recovery region.

use std::time::Duration;

use bytes::Bytes;
use flotilla_base::Timestamp;
use flotilla_registry::{
    Encrypted, Member, NodeRecord, NodeState,
    document::{DocumentId, Recovery},
};
use flotilla_state::{Authority, Join, JoinToken, Op, View};

use super::{
    fixtures::{NOON, founding},
    group::{Group, LONG_TIMEOUT, id, root},
};

pub const LEASE: Duration = Duration::from_secs(30);
pub const MAIN_NODES: [u64; 3] = [1, 2, 3];
pub const RECOVERY_NODES: [u64; 3] = [4, 5, 6];
pub const LEASED: Recovery = Recovery { lease: Some(LEASE), is_ending: false, sync: false };

/// Starts six nodes. Nodes 1 to 3 are the voters; nodes 4 to 6 are in the disaster recovery region.
pub async fn two_regions(recovery: Recovery) -> Group {
    two_regions_with_timeout(recovery, LONG_TIMEOUT).await
}

/// Like [`two_regions`], but a node is declared lost after it has been silent for `lost_after`.
pub async fn two_regions_with_timeout(recovery: Recovery, lost_after: Duration) -> Group {
    let group = Group::with_config(6, |machine| machine.config.lost_after_seconds = lost_after.as_secs()).await;
    let leader = group.leader().await;
    let never = Timestamp(u64::MAX);
    let authority = Authority {
        id: 1,
        certificate: Bytes::from_static(b"DER"),
        key: Encrypted { key_id: 1, bytes: vec![1] },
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
    tokio::time::timeout(LONG_TIMEOUT, leader.view().wait_until(are_active)).await.unwrap().unwrap();
    group
        .wait_for_status("three nodes must vote", |status| {
            status.members.iter().filter(|member| member.is_voter).count() == 3
        })
        .await;
    configure(&group, recovery).await;
    group.wait_until_applied().await;
    group
}

fn join(n: u64) -> Join {
    let dr = RECOVERY_NODES.contains(&n);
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

pub fn cut_from_main_region(group: &Group, far: &[u64]) {
    for (near, far) in MAIN_NODES.into_iter().flat_map(|near| far.iter().map(move |far| (near, *far))) {
        group.hub.cut(id(near), id(far));
    }
}

use std::time::Duration;

use flotilla_base::NodeId;
use flotilla_oci::Digest;
use flotilla_placement::{ClusterMap, RingNode};
use tokio::time::Instant;

use crate::{
    LeaseKey,
    cluster::{
        lease_table::{LEASE_TTL, LeaseTable, WARM_UP},
        protocol::{ClaimAnswer, ClaimId, ClaimRequest, ReleaseRequest},
        ring_key,
    },
};

pub(super) const OK: ClaimAnswer = ClaimAnswer::Ok { last_holder: None };

pub(super) fn map(epoch: u64, ids: &[u64]) -> ClusterMap {
    let node =
        |id: &u64| RingNode { id: NodeId(*id), region: "r".to_owned(), zone: format!("z{id}"), weight: 1, dr: false };
    ClusterMap::new(vec![(epoch, ids.iter().map(node).collect())])
}

fn key() -> LeaseKey {
    LeaseKey::Fill(Digest::Sha256([7; 32]))
}

pub(super) fn claim_id(node: u64, counter: u64) -> ClaimId {
    ClaimId { priority: counter, node: NodeId(node), boot: 1, counter }
}

pub(super) fn claim(fill_id: ClaimId) -> ClaimRequest {
    ClaimRequest { key: key(), epoch: 1, fill_id, renew: false }
}

fn renewal(fill_id: ClaimId) -> ClaimRequest {
    ClaimRequest { renew: true, ..claim(fill_id) }
}

fn release(fill_id: ClaimId, done: bool) -> ReleaseRequest {
    ReleaseRequest { key: key(), fill_id, done }
}

/// Returns the lease table of one of three members, and an instant at which its warm-up is over.
fn warmed_up_table() -> (LeaseTable, Instant) {
    let start = Instant::now();
    (LeaseTable::new(NodeId(1), start, map(1, &[1, 2, 3])), start + WARM_UP)
}

#[tokio::test]
async fn a_lease_is_exclusive_until_it_expires_and_its_id_cannot_be_reused() {
    let (mut member, now) = warmed_up_table();
    assert_eq!(member.claim(&claim(claim_id(2, 1)), now), OK);
    let running = ClaimAnswer::HeldBy { fill_id: claim_id(2, 1) };
    assert_eq!(member.claim(&claim(claim_id(3, 2)), now), running);
    let later = now + Duration::from_secs(2);
    assert_eq!(member.claim(&renewal(claim_id(2, 1)), later), OK, "the holder must be able to renew");
    assert_eq!(member.claim(&claim(claim_id(3, 2)), later + LEASE_TTL - Duration::from_millis(1)), running);
    let over = later + LEASE_TTL;
    assert_eq!(member.claim(&renewal(claim_id(2, 1)), over), ClaimAnswer::IdExpired);
    assert_eq!(member.claim(&claim(claim_id(3, 2)), over), OK);
    assert_eq!(member.active_leases(over), 1);
}

/// The other two members may have granted the key just before they left the ring.
#[tokio::test]
async fn a_member_that_becomes_the_only_one_warms_up_first() {
    let (mut member, now) = warmed_up_table();
    member.observe(&map(2, &[1]), now);
    let claim = |fill_id| ClaimRequest { epoch: 2, ..claim(fill_id) };
    assert_eq!(member.claim(&claim(claim_id(2, 1)), now), ClaimAnswer::WarmingUp);
    assert_eq!(member.claim(&ClaimRequest { renew: true, ..claim(claim_id(2, 2)) }, now), OK);
    assert_eq!(member.claim(&claim(claim_id(2, 3)), now + WARM_UP + LEASE_TTL), OK);
}

/// A claim that only this member granted must not become a lease just because the other two have left the ring.
#[tokio::test]
async fn a_member_that_becomes_the_only_one_does_not_complete_a_partial_claim() {
    let (mut member, now) = warmed_up_table();
    assert_eq!(member.claim(&claim(claim_id(2, 1)), now), OK);
    member.observe(&map(2, &[1]), now);
    let again = ClaimRequest { epoch: 2, ..claim(claim_id(2, 1)) };
    assert_eq!(member.claim(&again, now), ClaimAnswer::WarmingUp);
    assert_eq!(member.claim(&ClaimRequest { renew: true, ..again }, now), OK);
}

#[tokio::test]
async fn the_last_holder_is_remembered_for_a_minute_and_an_early_release_cancels_its_claim() {
    let (mut member, now) = warmed_up_table();
    member.release(&release(claim_id(2, 1), false), now);
    assert_eq!(member.claim(&claim(claim_id(2, 1)), now), ClaimAnswer::IdExpired);
    assert_eq!(member.claim(&claim(claim_id(2, 2)), now), OK);
    member.release(&release(claim_id(2, 1), false), now);
    assert_eq!(member.active_leases(now), 1, "a late release of an old claim must not end a new lease");
    member.release(&release(claim_id(2, 2), true), now);
    let soon = now + Duration::from_secs(59);
    assert_eq!(member.claim(&claim(claim_id(3, 3)), soon), ClaimAnswer::Ok { last_holder: Some(NodeId(2)) });
    member.release(&release(claim_id(3, 3), false), soon);
    let late = now + Duration::from_secs(61);
    assert_eq!(
        member.claim(&claim(claim_id(3, 4)), late),
        OK,
        "a failed holder must not prolong the memory of the last one"
    );
}

#[tokio::test]
async fn a_restarted_member_accepts_renewals_but_no_new_claims() {
    let start = Instant::now();
    let mut member = LeaseTable::new(NodeId(1), start, map(1, &[1, 2, 3]));
    assert_eq!(member.claim(&claim(claim_id(3, 2)), start), ClaimAnswer::WarmingUp);
    assert_eq!(member.claim(&renewal(claim_id(2, 1)), start), OK);
    assert_eq!(member.claim(&claim(claim_id(3, 2)), start), ClaimAnswer::HeldBy { fill_id: claim_id(2, 1) });
    let mut alone = LeaseTable::new(NodeId(1), start, map(1, &[1]));
    assert_eq!(alone.claim(&claim(claim_id(1, 1)), start), OK, "a single node must not need to warm up");
}

#[tokio::test]
async fn a_new_member_warms_up_and_refuses_claims_of_other_epochs() {
    let others: Vec<u64> = (2..60).collect();
    let grown: Vec<u64> = (1..60).collect();
    let start = Instant::now();
    // Find a key for which node 1 is a lease member once it has joined the ring.
    let after = map(2, &grown);
    let key = (0..=255)
        .map(|n| LeaseKey::Fill(Digest::Sha256([n; 32])))
        .find(|key| after.lease_members(ring_key(key), None).contains(NodeId(1)));
    let key = key.unwrap();
    let claim = |epoch, fill_id| ClaimRequest { key: key.clone(), epoch, fill_id, renew: false };
    let mut member = LeaseTable::new(NodeId(1), start, map(1, &others));
    let now = start + Duration::from_secs(100);
    assert_eq!(member.claim(&claim(1, claim_id(2, 1)), now), ClaimAnswer::NotMember);
    assert_eq!(member.claim(&claim(2, claim_id(2, 1)), now), ClaimAnswer::Behind);
    member.observe(&after, now);
    assert_eq!(member.claim(&claim(1, claim_id(2, 1)), now), ClaimAnswer::Stale { epoch: 2 });
    assert_eq!(member.claim(&claim(2, claim_id(2, 1)), now), ClaimAnswer::WarmingUp);
    assert_eq!(member.claim(&claim(2, claim_id(2, 1)), now + WARM_UP), OK);
}

#[tokio::test]
async fn a_former_member_confirms_a_claim_only_after_its_own_vote_has_expired() {
    let (mut member, now) = warmed_up_table();
    assert_eq!(member.claim(&claim(claim_id(2, 1)), now), OK);
    member.observe(&map(2, &[2, 3, 4]), now);
    let rival = ClaimRequest { epoch: 2, ..claim(claim_id(4, 2)) };
    assert_eq!(member.claim(&rival, now), ClaimAnswer::HeldBy { fill_id: claim_id(2, 1) });
    assert_eq!(member.claim(&rival, now + LEASE_TTL), ClaimAnswer::NotMember);
    let mut restarted = LeaseTable::new(NodeId(1), now, map(2, &[2, 3, 4]));
    assert_eq!(restarted.claim(&rival, now), ClaimAnswer::WarmingUp);
}

#[tokio::test]
async fn expired_leases_are_removed_from_the_table() {
    let (mut member, now) = warmed_up_table();
    for n in 0..3_000u64 {
        let mut hash = [0; 32];
        hash[..8].copy_from_slice(&n.to_le_bytes());
        let request = ClaimRequest { key: LeaseKey::Fill(Digest::Sha256(hash)), ..claim(claim_id(2, n)) };
        assert_eq!(member.claim(&request, now + Duration::from_secs(n)), OK);
    }
    assert!(member.keys() < 2_048, "{}", member.keys());
}

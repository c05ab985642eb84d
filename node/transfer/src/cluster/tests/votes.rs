use flotilla_base::NodeId;

use super::members::{OK, claim, claim_id};
use crate::cluster::{
    lease_votes::{Electorate, FormerMembers, RoundResult},
    protocol::ClaimAnswer::{Behind, HeldBy, NotMember, Stale, WarmingUp},
};

#[test]
fn a_claim_wins_only_if_the_former_members_cannot_grant_the_lease() {
    const GRANTED: RoundResult = RoundResult::Granted { last_holder: None };
    const UNCONFIRMED: RoundResult = RoundResult::Unconfirmed { last_holder: None };
    let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<Vec<_>>();
    let held = HeldBy { fill_id: claim_id(9, 1) };
    // Node 4 has replaced node 2. Each row has the former members that are still in the cluster, and the answers.
    let rows = [
        (&[1, 2, 3][..], vec![(1, OK), (3, OK)], GRANTED),
        (&[1, 2, 3], vec![(3, OK), (4, OK)], UNCONFIRMED),
        (&[1, 2, 3], vec![(3, OK), (4, OK), (1, Behind), (2, Behind)], UNCONFIRMED),
        (&[1, 2, 3], vec![(3, OK), (4, OK), (1, Behind), (2, NotMember)], GRANTED),
        (&[1, 2, 3], vec![(3, OK), (4, OK), (2, held)], UNCONFIRMED),
        (&[1, 2, 3], vec![(3, OK), (4, OK), (2, WarmingUp)], UNCONFIRMED),
        (&[1, 3], vec![(3, OK), (4, OK)], GRANTED),
        (&[1, 2, 3], vec![(3, OK), (2, NotMember)], RoundResult::NoQuorum),
        (&[1, 2, 3], vec![(3, OK), (2, held)], RoundResult::NoQuorum),
        (&[1, 2, 3], vec![(3, OK), (1, held)], RoundResult::HeldBy(claim_id(9, 1))),
        (&[1, 2, 3], vec![(3, OK), (4, WarmingUp)], RoundResult::Split),
        (&[1, 2, 3], vec![(3, OK), (2, Stale { epoch: 3 })], RoundResult::Stale(3)),
    ];
    for (present, answers, expected) in rows {
        let former = vec![FormerMembers { present: nodes(present), majority: 2 }];
        let electorate = Electorate { epoch: 2, members: nodes(&[1, 3, 4]), former };
        let answers: Vec<_> = answers.into_iter().map(|(node, answer)| (NodeId(node), answer)).collect();
        assert_eq!(electorate.tally(&claim(claim_id(3, 5)), &answers), expected, "{answers:?}");
    }
}

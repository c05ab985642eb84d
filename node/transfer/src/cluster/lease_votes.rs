//! Decides from the answers of one round whether a claim has won its [`crate::Lease`], without I/O.
//!
//! Members that have missed a ring change still grant leases under their old ring. A new claim therefore also needs
//! enough members of each earlier ring to confirm that they have left it, so that the rest are no majority.

use flotilla_base::NodeId;

use super::protocol::{ClaimAnswer, ClaimId, ClaimRequest};

/// The nodes whose answers decide a claim.
pub(super) struct Electorate {
    pub epoch: u64,
    pub members: Vec<NodeId>,
    pub former: Vec<FormerMembers>,
}

/// The members of a lease in an earlier ring.
pub(super) struct FormerMembers {
    /// The members that are still in the cluster. The others cannot be asked.
    pub present: Vec<NodeId>,
    pub majority: usize,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum RoundResult {
    Granted {
        last_holder: Option<NodeId>,
    },
    /// A majority agrees, but the members of an earlier ring may have granted the lease to another node.
    Unconfirmed {
        last_holder: Option<NodeId>,
    },
    /// This competing claim has won: it has a majority, or neither claim has one and its id is lower.
    HeldBy(ClaimId),
    Split,
    /// A member knows this newer ring epoch. The ring chooses the members, so the votes collected so far do not count.
    Stale(u64),
    IdExpired,
    /// Fewer than a majority of the members answered.
    NoQuorum,
}

pub(super) fn majority_of(members: usize) -> usize {
    members / 2 + 1
}

impl RoundResult {
    /// Returns whether further answers cannot improve the result.
    pub(super) fn is_final(&self) -> bool {
        !matches!(self, Self::Unconfirmed { .. } | Self::Split | Self::NoQuorum)
    }
}

impl Electorate {
    /// Returns each node that must be asked, once.
    pub(super) fn nodes(&self) -> Vec<NodeId> {
        let mut nodes = self.members.clone();
        for node in self.former.iter().flat_map(|former| &former.present) {
            if !nodes.contains(node) {
                nodes.push(*node);
            }
        }
        nodes
    }

    /// Returns whether the nodes for which `is_open` holds are a majority of an earlier ring's members.
    pub(super) fn has_former_majority(&self, is_open: impl Fn(NodeId) -> bool) -> bool {
        self.former.iter().any(|former| former.present.iter().filter(|node| is_open(**node)).count() >= former.majority)
    }

    /// Counts the votes on `claim`.
    ///
    /// One `IdExpired` fails a new claim. A renewal ignores it, because that member may just have missed an earlier
    /// renewal.
    pub(super) fn tally(&self, claim: &ClaimRequest, answers: &[(NodeId, ClaimAnswer)]) -> RoundResult {
        let majority = majority_of(self.members.len());
        let (mut answered, mut granted, mut last_holder) = (0, 0, None);
        let mut rivals: Vec<ClaimId> = Vec::new();
        for (node, answer) in answers {
            let is_member = self.members.contains(node);
            answered += usize::from(is_member);
            match *answer {
                ClaimAnswer::Stale { epoch } => return RoundResult::Stale(epoch),
                _ if !is_member => {}
                ClaimAnswer::IdExpired if claim.renew => {}
                ClaimAnswer::IdExpired => return RoundResult::IdExpired,
                ClaimAnswer::Ok { last_holder: last } => (granted, last_holder) = (granted + 1, last_holder.or(last)),
                ClaimAnswer::HeldBy { fill_id } => rivals.push(fill_id),
                ClaimAnswer::Behind | ClaimAnswer::NotMember | ClaimAnswer::WarmingUp | ClaimAnswer::Full => {}
            }
        }
        if granted >= majority {
            let confirms = |answer: &ClaimAnswer| matches!(answer, ClaimAnswer::Ok { .. } | ClaimAnswer::NotMember);
            let is_open = |node| !answers.iter().any(|(from, answer)| *from == node && confirms(answer));
            return match self.has_former_majority(is_open) {
                true => RoundResult::Unconfirmed { last_holder },
                false => RoundResult::Granted { last_holder },
            };
        }
        let has_majority = |rival: &ClaimId| rivals.iter().filter(|other| *other == rival).count() >= majority;
        match rivals.iter().find(|rival| has_majority(rival) || (!claim.renew && **rival < claim.fill_id)) {
            Some(rival) => RoundResult::HeldBy(*rival),
            None if answered >= majority => RoundResult::Split,
            None => RoundResult::NoQuorum,
        }
    }
}

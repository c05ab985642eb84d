//! Claims a fill's lease, and looks for copies meanwhile.

use std::pin::pin;

use super::{FillError, FillTask, Stopped, sources::find_copies};
use crate::{
    HeldBy, LeaseKey,
    fill::{
        FillLeaseStatus,
        plan::{Claim, Event},
        source::{KnownCopy, Source},
    },
};

impl FillTask<'_> {
    /// Claims the lease. With `excluded`, also looks for copies, and withdraws the claim if another source has the
    /// complete blob.
    pub(super) async fn claim(
        &mut self,
        excluded: Option<&[Source]>,
        has_file: bool,
        mut stopped: Stopped<'_>,
    ) -> Result<Event, FillError> {
        let (core, fill) = (self.core, self.fill);
        // An expired lease never becomes valid again, so release it first.
        self.lease = None;
        fill.set_rank(None);
        fill.set_lease_status(FillLeaseStatus::Undecided);
        let key = LeaseKey::Fill(fill.digest);
        let mut deciding = pin!(async {
            let mut claim = core.lease.claim(&key);
            let Some(excluded) = excluded else { return (Some(claim.await), Vec::new()) };
            let mut search = pin!(find_copies(core, fill, true));
            tokio::select! {
                biased;
                copies = &mut search => match KnownCopy::first_complete(&copies, excluded) {
                    Some(_) => (None, copies),
                    None => (Some(claim.await), copies),
                },
                claimed = &mut claim => (Some(claimed), search.await),
            }
        });
        let (claimed, mut copies) = loop {
            tokio::select! {
                biased;
                stop = &mut stopped => return Err(FillError::Stop(stop)),
                decided = &mut deciding => break decided,
                () = self.header_timer.expire(fill, has_file) => {}
            }
        };
        for (node, prefix) in fill.offers() {
            if !copies.iter().any(|copy| copy.source == Source::Peer(node)) {
                copies.push(KnownCopy { source: Source::Peer(node), prefix: Some(prefix) });
            }
        }
        let claim = match claimed {
            Some(Ok(lease)) => Claim::Granted { last_holder: self.lease.insert(lease).last_holder() },
            Some(Err(HeldBy(holder))) => Claim::HeldBy(holder),
            None => Claim::None,
        };
        fill.set_lease_status(if self.lease.is_some() { FillLeaseStatus::Holder } else { FillLeaseStatus::Follower });
        Ok(Event::Claimed(claim, copies))
    }
}

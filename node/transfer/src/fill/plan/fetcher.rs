//! The decisions of a fill that fetches the blob for its region: from a complete copy, from the lease holder, or under
//! the lease from partial copies, then from the bucket, and then from an origin.
//!
//! If an object counted as a complete copy, it would end the claim, and each region would read it.

use std::cmp::Reverse;

use super::{Action, Claim, Facts, History, LEASE_RETRY_DELAY, Origins};
use crate::fill::source::{KnownCopy, Read, Source};

#[derive(Default)]
pub(super) struct Fetcher {
    pub claim: Claim,
    /// The copies to try under the lease, best first.
    copies: Vec<KnownCopy>,
    tried_without_lease: Vec<Source>,
    second_search: SecondSearch,
    /// The offset at which the bucket was last asked. It is asked again only after some progress.
    bucket_tried_at: Option<u64>,
}

/// A fill looks for copies a second time, because a holder may have been too busy to answer.
#[derive(Default, PartialEq, Eq)]
enum SecondSearch {
    #[default]
    Unused,
    Due,
    Done,
}

impl Fetcher {
    pub(super) fn choose(&mut self, history: &History, facts: &Facts) -> Action {
        if self.second_search == SecondSearch::Due {
            Action::FindCopies
        } else if facts.has_lease {
            self.choose_under_lease(history, facts)
        } else {
            Action::ClaimOrFindCopy { excluded: self.excluded(history) }
        }
    }

    pub(super) fn on_claim(
        &mut self,
        claim: Claim,
        mut copies: Vec<KnownCopy>,
        history: &History,
        facts: &Facts,
    ) -> Action {
        self.claim = claim;
        if let Claim::Granted { last_holder } = claim {
            // The last holder may have finished just after it answered the search.
            if let Some(last) = last_holder.map(Source::Peer)
                && KnownCopy::first_complete(&copies, &history.corrupt).is_none()
            {
                copies.retain(|copy| copy.source != last);
                copies.push(KnownCopy::complete(last));
            }
            copies.sort_by_key(|copy| copy.prefix.map(Reverse));
            self.copies = copies;
            return self.choose_under_lease(history, facts);
        }
        if let Some(source) = KnownCopy::first_complete(&copies, &self.excluded(history)) {
            self.tried_without_lease.push(source.clone());
            return Action::Read(Read::copy(source.clone()));
        }
        match claim {
            Claim::HeldBy(holder) if !history.is_corrupt(holder) => Action::Read(Read::copy(Source::Peer(holder))),
            _ => Action::Wait(LEASE_RETRY_DELAY),
        }
    }

    pub(super) fn on_found(&mut self, copies: Vec<KnownCopy>, history: &History, facts: &Facts) -> Action {
        (self.copies, self.second_search) = (copies, SecondSearch::Done);
        self.choose_under_lease(history, facts)
    }

    /// Makes the copy at `source` count as untried.
    pub(super) fn repeat(&mut self, source: Source) {
        match self.claim {
            Claim::Granted { .. } => self.copies.insert(0, KnownCopy::complete(source)),
            _ => self.tried_without_lease.retain(|tried| *tried != source),
        }
    }

    fn choose_under_lease(&mut self, history: &History, facts: &Facts) -> Action {
        let trusts_parts = !history.has_refetched && !facts.has_origin_erred;
        while !self.copies.is_empty() {
            let KnownCopy { source, prefix } = self.copies.remove(0);
            let is_useful = prefix.is_none_or(|prefix| prefix > facts.offset && trusts_parts);
            if is_useful && !history.corrupt.contains(&source) {
                return Action::Read(Read::copy(source));
            }
        }
        if facts.has_object
            && !history.corrupt.contains(&Source::Bucket)
            && self.bucket_tried_at.replace(facts.offset) != Some(facts.offset)
        {
            return Action::Read(Read::copy(Source::Bucket));
        }
        if self.second_search == SecondSearch::Unused {
            if history.last_holder(self.claim, facts).is_some() {
                self.second_search = SecondSearch::Due;
                return Action::Wait(LEASE_RETRY_DELAY);
            }
            if !matches!(facts.origins, Origins::Next(_)) {
                return Action::FindCopies;
            }
        }
        facts.origins.read_or_give_up()
    }

    fn excluded(&self, history: &History) -> Vec<Source> {
        [history.corrupt.as_slice(), &self.tried_without_lease].concat()
    }
}

//! Decides, without I/O, what one sweep does with the objects that the state does not name.

use std::{collections::BTreeSet, time::Duration};

use flotilla_base::Timestamp;
use flotilla_oci::Digest;
use flotilla_state::ObjectId;
use flotilla_storage::BlobTotals;
use flotilla_transfer::HeldBack;

use super::{
    holders::Holders,
    unneeded::{self, Unneeded},
};

/// Maximum number of objects about which one sweep asks the nodes.
const MAX_CANDIDATES: usize = 100_000;
/// The name under which the objects that no holder needs are reported.
const GRACE_PERIOD: &str = "the grace period";

/// The lists and times that a sweep reads before it lists the objects.
pub(super) struct Premises {
    pub lists: Holders,
    /// The nonces in this cluster's keep list.
    pub inherited: BTreeSet<u64>,
    pub unneeded: Unneeded,
    /// The state time before the lists were read.
    pub time: Timestamp,
    pub grace: Duration,
}

impl Premises {
    fn is_due(&self, since: Timestamp) -> bool {
        self.time.since(since) >= self.grace
    }
}

#[derive(Default)]
pub(super) struct Verdict {
    /// The objects about which the nodes must be asked.
    pub candidates: Vec<(Digest, ObjectId)>,
    candidate_lens: Vec<u64>,
    /// The objects that are left to a later sweep, because there are too many candidates.
    postponed: BlobTotals,
    /// The nonces of the candidates that all of this cluster's nodes have released.
    pub released: BTreeSet<u64>,
    pub unneeded: Unneeded,
    /// The names of the objects to delete.
    pub doomed: Vec<String>,
    pub held: HeldBack,
}

impl Verdict {
    /// Takes a listed object, and makes it a candidate if the nodes' answers can change its fate.
    pub(super) fn add(&mut self, premises: &Premises, digest: Digest, id: ObjectId, len: u64) {
        let (lists, one) = (premises.lists.needing(&id), BlobTotals { blobs: 1, bytes: len });
        let since = premises.unneeded.get(&id.nonce).copied().filter(|_| lists.is_empty());
        let is_open = lists.is_empty() && since.is_none_or(|since| premises.is_due(since));
        self.unneeded.extend(since.map(|since| (id.nonce, since)));
        if (is_open || premises.inherited.contains(&id.nonce)) && self.candidates.len() < MAX_CANDIDATES {
            self.candidates.push((digest, id));
            self.candidate_lens.push(len);
        } else if is_open {
            self.postponed.add(len);
        } else {
            self.hold(&lists, one);
        }
    }

    /// Settles the candidates, given the answers that the `nodes` gave before `now`.
    pub(super) fn conclude(&mut self, premises: &Premises, nodes: &Holders, now: Timestamp) {
        let (silent, lens) = (nodes.silent(), std::mem::take(&mut self.candidate_lens));
        for ((digest, id), len) in std::mem::take(&mut self.candidates).into_iter().zip(lens) {
            let needing = nodes.needing(&id);
            if needing.is_empty() && silent.is_empty() {
                self.released.insert(id.nonce);
            } else {
                self.unneeded.remove(&id.nonce);
            }
            let holders = [&premises.lists.needing(&id)[..], &needing, &silent].concat();
            match self.unneeded.get(&id.nonce) {
                Some(since) if holders.is_empty() && premises.is_due(*since) => {
                    self.unneeded.remove(&id.nonce);
                    self.doomed.push(id.name(&digest));
                    continue;
                }
                None if holders.is_empty() && self.unneeded.len() < unneeded::MAX_OBJECTS => {
                    self.unneeded.insert(id.nonce, now);
                }
                _ => {}
            }
            self.hold(&holders, BlobTotals { blobs: 1, bytes: len });
        }
        if self.postponed.blobs > 0 {
            self.hold(&silent, self.postponed);
        }
        // A wrong clock may have written a time that is years ahead.
        self.unneeded.values_mut().for_each(|since| *since = now.min(*since));
        self.held.swept_at = now;
    }

    fn hold(&mut self, holders: &[&str], objects: BlobTotals) {
        let add = |sum: &mut BlobTotals| {
            *sum = BlobTotals { blobs: sum.blobs + objects.blobs, bytes: sum.bytes.saturating_add(objects.bytes) };
        };
        add(&mut self.held.total);
        for holder in if holders.is_empty() { &[GRACE_PERIOD] } else { holders } {
            add(self.held.by_holder.entry((*holder).to_owned()).or_default());
        }
    }
}

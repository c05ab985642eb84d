//! The results of comparing each remote with what it should have.

use std::collections::BTreeMap;

use flotilla_base::{Epoch, Timestamp, store::StoreError};
use flotilla_oci::{Name, Reference, Tag};
use flotilla_registry::document::Destination;
use serde::{Deserialize, Serialize};

use crate::{RemoteDeletion, ReplicationReport, Tables, format::COMPARISONS};

/// Maximum number of differences of each kind that a comparison names. All must fit into one log entry.
const MAX_EXAMPLES: u64 = 15;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Comparisons {
    /// How often an operator has asked for a comparison.
    pub requests: u64,
    pub last: Option<Comparison>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Comparison {
    /// The value of [`Comparisons::requests`] when this comparison began.
    pub requests: u64,
    /// The cluster epoch of the last comparison that reached its end.
    pub epoch: Epoch,
    pub started_at: Timestamp,
    pub ended_at: Timestamp,
    pub images: u64,
    /// Number of images that came from another registry and do not travel on to this one.
    pub left_out: u64,
    pub counts: BTreeMap<Difference, u64>,
    pub examples: Vec<(Difference, Name, Option<Reference>)>,
    /// The reason why the comparison ended early.
    pub failure: Option<String>,
}

/// A way in which a remote differs. Add new variants only at the end, because it is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Difference {
    Missing,
    Tag,
    Unchecked,
    Unsent,
    Unreturned,
    Undeleted,
    Waiting,
    Repairing,
    Surplus,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ComparisonStep {
    Request,
    /// Corrects the records of images that do not wait. The outcome `NotYet` queues an image again.
    Correct(Vec<ReplicationReport>),
    /// Forgets refused deletions that are now done.
    Forget(Vec<RemoteDeletion>),
    Finish(Box<Comparison>),
    /// Records the tags that a failed attempt has delivered, each with the time when it was set.
    Deliver(Name, Vec<(Tag, Timestamp)>),
}

impl Comparisons {
    pub fn is_requested(&self) -> bool {
        self.requests > self.last.as_ref().map_or(0, |last| last.requests)
    }

    /// Returns whether a promotion may have made changes void that the remote has followed.
    pub fn predates(&self, epoch: Epoch) -> bool {
        epoch > Epoch(1) && self.last.as_ref().is_none_or(|last| last.epoch != epoch)
    }
}

impl Comparison {
    pub fn note(&mut self, kind: Difference, repository: &Name, reference: Option<Reference>) {
        let count = self.counts.entry(kind).or_default();
        *count += 1;
        if *count <= MAX_EXAMPLES {
            self.examples.push((kind, repository.clone(), reference));
        }
    }

    /// Returns the number of differences that need an operator. An early end counts as one.
    pub fn lasting(&self) -> u64 {
        let lasting = self.counts.iter().filter(|(kind, _)| kind.is_lasting()).map(|(_, count)| count);
        lasting.sum::<u64>() + u64::from(self.failure.is_some())
    }
}

impl Difference {
    pub fn is_lasting(self) -> bool {
        matches!(self, Self::Missing | Self::Tag | Self::Unchecked)
    }

    /// Returns the code that scripts match on, and a description of what is counted.
    pub fn describe(self) -> (&'static str, &'static str) {
        match self {
            Self::Missing => ("MISSING", "images that were deleted or archived there, which a backfill sends again"),
            Self::Tag => (
                "TAG",
                "tags that name another image there, which a push replaces, as a backfill usually does outside clusters",
            ),
            Self::Unchecked => ("UNCHECKED", "repositories and images that could not be read"),
            Self::Unsent => ("UNSENT", "images from before the rule or a restore, which need a backfill"),
            Self::Unreturned => ("UNRETURNED", "images and tags that came from a remote, which only a backfill sends"),
            Self::Undeleted => ("UNDELETED", "deleted images and tags that the remote needs or refuses to delete"),
            Self::Surplus => {
                ("SURPLUS", "images and tags that the remote got from here, and that this cluster no longer has")
            }
            Self::Waiting => ("WAITING", "images and deletions that still wait"),
            Self::Repairing => ("REPAIRING", "images that were incomplete there, and are now sent again"),
        }
    }
}

impl Tables<'_> {
    pub fn comparisons(&self, to: &Destination) -> Result<Comparisons, StoreError> {
        Ok(self.row(COMPARISONS, to.queue_name().as_bytes())?.unwrap_or_default())
    }
}

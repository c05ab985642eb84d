//! The decisions of a fill that has left its download from another region to a neighbour. See
//! `docs/protocols.md#neighbours`.
//!
//! The fill repeatedly copies what the neighbour has stored. It does not follow the neighbour's fill, which may come to
//! wait for this one.

use std::time::Duration;

use flotilla_base::NodeId;

use super::Facts;
use crate::{
    cluster::want::PeerDownloadError::{Incomplete, NotHere},
    fill::source::{Interruption, SourceFailure},
};

/// Maximum number of times that a fill turns to a neighbour. A slow neighbour costs one [`PACE_WINDOW`] each time.
pub(super) const MAX_NEIGHBOUR_TRIES: u8 = 3;
/// The pause between two copies.
pub(super) const NEIGHBOUR_PAUSE: Duration = Duration::from_millis(250);
pub(super) const PACE_WINDOW: Duration = Duration::from_secs(3);

pub(super) struct Neighbour {
    pub node: NodeId,
    /// The bytes per second that the fill's own download had.
    own_rate: u64,
    /// The fill's age and offset at the start of the window. The first window starts once the fill has caught up.
    window: Option<(Duration, u64)>,
}

impl Neighbour {
    pub(super) fn new(node: NodeId, own_rate: u64) -> Self {
        Self { node, own_rate, window: None }
    }

    /// Returns whether to copy from the neighbour again, after a copy has ended for `reason`. That needs a neighbour
    /// that answers, and has at least half the rate of the fill's own download.
    pub(super) fn keeps_pace(&mut self, reason: &Interruption, facts: &Facts) -> bool {
        let (Interruption::Refused(failure) | Interruption::Failed(failure)) = reason else { return false };
        if !matches!(failure, SourceFailure::Peer(Incomplete(_) | NotHere(_))) {
            return false;
        }
        let (since, from) = *self.window.get_or_insert((facts.age, facts.offset));
        let elapsed = facts.age.saturating_sub(since);
        if elapsed < PACE_WINDOW {
            return true;
        }
        self.window = Some((facts.age, facts.offset));
        facts.offset.saturating_sub(from) > (self.own_rate / 2).saturating_mul(elapsed.as_secs())
    }
}

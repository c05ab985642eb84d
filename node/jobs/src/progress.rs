use std::time::Duration;

use flotilla_base::Timestamp;

/// How far this node is with the copies that it owes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    pub phase: Phase,
    /// The ring epoch that is worked for.
    pub epoch: u64,
    /// This node holds all that it owns at this epoch and can have.
    pub placed: u64,
    /// Runs with something to look at that ended, for whatever reason.
    pub runs: u64,
    /// When copying began.
    pub copying_since: Timestamp,
    /// What had one copy left: in the cluster, or of cached content in this region.
    pub repair: Moves,
    /// What had enough, on nodes that do not own it any more.
    pub rebalance: Moves,
    /// Cached, and held by nobody of this region: the next pull fetches them.
    pub nowhere_blobs: u64,
    /// Promised to be kept, and nobody has them.
    pub lost_blobs: u64,
    /// Nobody who answered has them, and not all answered.
    pub unheard_blobs: u64,
    /// Cached ones that found no room.
    pub no_room_blobs: u64,
    /// Copies that were read in this run because a node that holds them too is leaving.
    pub verified_blobs: u64,
    /// Copies that failed in this run; the next one tries again.
    pub failed_blobs: u64,
}

/// Blobs that this node owned and lacked when the run began, without cached ones that found no room; and those of them
/// that came.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Moves {
    pub blobs: u64,
    pub bytes: u64,
    pub moved_blobs: u64,
    pub moved_bytes: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Phase {
    /// All that could be done was done.
    #[default]
    Idle,
    /// Reads the copies that replace those of a leaving node.
    Verifying,
    /// Counts what is missing.
    Counting,
    Copying,
    /// No room for what was promised to be kept.
    DiskFull,
}

impl Moves {
    pub fn blobs_left(&self) -> u64 {
        self.blobs.saturating_sub(self.moved_blobs)
    }

    pub fn bytes_left(&self) -> u64 {
        self.bytes.saturating_sub(self.moved_bytes)
    }

    pub(crate) fn add(&mut self, bytes: u64) {
        self.blobs += 1;
        self.bytes = self.bytes.saturating_add(bytes);
    }

    /// One that will not come.
    pub(crate) fn left_out(&mut self, bytes: u64) {
        self.blobs = self.blobs.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(bytes);
    }

    pub(crate) fn moved(&mut self, bytes: u64) {
        self.moved_blobs += 1;
        self.moved_bytes = self.moved_bytes.saturating_add(bytes);
    }
}

impl Progress {
    /// Says what keeps this node from confirming the ring of `epoch`, as the rest of a sentence that begins with its name.
    pub(crate) fn describe(&self, epoch: u64) -> String {
        let left = self.repair.blobs_left() + self.rebalance.blobs_left();
        match self.phase {
            _ if self.epoch != epoch => "has not begun with the new ring yet".to_owned(),
            Phase::Verifying => format!("verifies its copies ({} so far)", self.verified_blobs),
            Phase::Counting => "counts the blobs that it lacks".to_owned(),
            Phase::DiskFull => "has no room for blobs that it must keep".to_owned(),
            Phase::Copying if left > 0 => format!("copies {left} blobs"),
            Phase::Copying => "checks for blobs that were pushed meanwhile".to_owned(),
            Phase::Idle if self.unheard_blobs > 0 => {
                format!("needs {} blobs from nodes that do not answer", self.unheard_blobs)
            }
            Phase::Idle if self.failed_blobs > 0 => {
                format!("could not copy or read {} blobs, and tries again", self.failed_blobs)
            }
            Phase::Idle if left > 0 => format!("waits for {left} blobs from another region"),
            Phase::Idle => "has not confirmed its copies yet".to_owned(),
        }
    }

    /// Until all of `repair`, and after it all of `rebalance`, is here at the pace so far; `None` when nothing is under way
    /// or nothing came yet.
    pub fn eta(&self, now: Timestamp) -> (Option<Duration>, Option<Duration>) {
        let moved = self.repair.moved_bytes.saturating_add(self.rebalance.moved_bytes);
        if self.phase != Phase::Copying || moved == 0 {
            return (None, None);
        }
        let took = now.since(self.copying_since).as_secs_f64();
        let of = |bytes: u64| Some(Duration::from_secs_f64((took * bytes as f64 / moved as f64).clamp(0.0, 1e9)));
        let repair = self.repair.bytes_left();
        (of(repair), of(repair.saturating_add(self.rebalance.bytes_left())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rest_takes_as_long_as_what_came() {
        let moves = |bytes, moved_bytes| Moves { bytes, moved_bytes, ..Moves::default() };
        let progress = Progress {
            phase: Phase::Copying,
            repair: moves(300, 100),
            rebalance: moves(50, 0),
            copying_since: Timestamp(10_000),
            ..Progress::default()
        };
        let seconds = |seconds| Some(Duration::from_secs(seconds));
        assert_eq!(progress.eta(Timestamp(20_000)), (seconds(20), seconds(25)));
        assert_eq!(Progress { phase: Phase::Idle, ..progress }.eta(Timestamp(20_000)), (None, None));
        assert_eq!(Progress::default().eta(Timestamp(20_000)), (None, None));
    }
}

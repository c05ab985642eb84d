//! Verifying the blobs that the nodes hold, and the damage that was found.

use crate::{operation::operation, shape::shapes};

operation!(
    /// Has every node that answers read all its blobs and repair the damaged ones. A node continues a scrub that was asked for
    /// before. `GetStatus` shows the progress.
    Flotilla::StartScrub(StartScrubInput) -> StartScrubOutput
);

shapes! {
    StartScrubInput {}

    StartScrubOutput {
        /// In the order of their names.
        nodes: Vec<NodeIntegrity>,
    }

    /// One node's report of its scrub and its damaged copies.
    NodeIntegrity {
        node_name: String,
        /// Copies that were found damaged or missing since the node started.
        damaged_blobs: u64,
        /// Damaged or missing copies that were replaced.
        repaired_blobs: u64,
        /// Damaged or missing copies that are still to be replaced.
        unrepaired_blobs: u64,
        /// Blobs that must be kept, and of which no node has a good copy.
        unrecoverable_blobs: u64,
        /// Blobs that the last scrub could not open, for another reason than damage.
        skipped_blobs: u64,
        /// The first attempts at a repair are still under way.
        repairing: bool,
        /// Up to 20 of the damaged blobs, the unrecoverable ones first.
        blobs: Vec<DamagedBlob>,
        +
        /// Present while a scrub runs.
        scrub: ScrubProgress,
        +
        /// When the last complete scrub began, in seconds since the Unix epoch.
        verified_at: f64,
        +
        /// Why the node did not report; the other members are empty then.
        failure: String,
    }

    ScrubProgress {
        /// An operator asked for it. A scheduled one reads more slowly.
        requested: bool,
        bytes_read: u64,
        bytes_total: u64,
    }

    DamagedBlob {
        digest: String,
        /// `DAMAGED`, `REPAIRED`, `UNRECOVERABLE` or `DISCARDED`.
        state: String,
        /// Up to five images that contain it.
        images: Vec<String>,
    }
}

//! The operation that starts a scrub, and the types that report its results. A *scrub* checks all stored blobs for
//! damage.

use crate::{operation::operation, shape::shapes};

operation!(
    /// Starts a scrub on every reachable node. In a scrub, a node reads all its blobs and repairs the damaged ones. If
    /// an earlier call's scrub is still running on a node, that scrub simply continues. `GetStatus` shows the progress.
    Flotilla::StartScrub(StartScrubInput) -> StartScrubOutput
);

shapes! {
    StartScrubInput {}

    StartScrubOutput {
        /// One report per node, sorted by name.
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
        /// The number of blobs that must be kept permanently, but of which no node has a good copy.
        unrecoverable_blobs: u64,
        /// The number of blobs that the last scrub could not open for a reason other than damage.
        skipped_blobs: u64,
        /// Whether the node is still repairing a damaged copy, and has not failed at it repeatedly. While this is
        /// `true`, `unrepaired_blobs` causes no warning, because the repair is expected to succeed.
        repairing: bool,
        /// Up to 20 of the damaged blobs, the unrecoverable ones first.
        blobs: Vec<DamagedBlob>,
        +
        /// The progress of the running scrub, if there is one.
        scrub: ScrubProgress,
        +
        /// When the last complete scrub began, in seconds since the Unix epoch.
        verified_at: f64,
        +
        /// Why the node did not report; the other members are empty then.
        failure: String,
    }

    ScrubProgress {
        /// Whether an operator requested the scrub. A scheduled scrub reads more slowly.
        requested: bool,
        bytes_read: u64,
        bytes_total: u64,
    }

    DamagedBlob {
        digest: String,
        /// `DAMAGED`, `REPAIRED`, `UNRECOVERABLE` or `DISCARDED`.
        state: String,
        /// Up to five images that contain the blob.
        images: Vec<String>,
    }
}

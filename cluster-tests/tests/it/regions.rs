//! Two regions: replication, a slow or broken link between them, and promotion after the loss of one.

mod long_faults;
mod mistakes;
mod partial_views;
pub(crate) mod promotion;
pub(crate) mod replication;
mod returning_voters;
mod skipped_blobs;

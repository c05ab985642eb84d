//! The invariant checks, one per file. Modules `iNN` check the numbered invariants of `docs/invariants.md`. Modules
//! `fN` check properties F1 to F6 of the fill protocol (`docs/protocols.md#fills`), which each of them states.
//! `bucket_progress` is invariant 17 for a world with a bucket.

mod bucket_progress;
mod f1_one_fetcher;
mod f2_upstream_bytes;
mod f3_progress;
mod f4_not_found;
mod f5_right_bytes;
mod f6_member_table;
mod i01_one_fetch;
mod i03_no_lost_acknowledgement;
mod i04_serve_what_we_hold;
mod i05_i14_tags;
mod i06_no_leak;
mod i07_complete_images;
mod i07_eviction;
mod i08_needed_objects;
mod i08_reference_counts;
mod i09_same_state;
mod i13_unknown_is_not_absent;
mod i16_no_resurrection;
mod i17_progress;
mod i18_never_skip;

use flotilla_base::NodeId;
use flotilla_oci::Digest;

pub use self::bucket_progress::{in_the_bucket, no_orphans, on_the_disks, pulls_succeed};
use crate::{bucket::Backups, world::World};

/// Checks the invariants that must hold after every step.
///
/// # Errors
/// Describes the first violated invariant.
pub async fn after_a_step(world: &World) -> Result<(), String> {
    f1_one_fetcher::check(world)?;
    f2_upstream_bytes::check(world)?;
    f4_not_found::check(world)?;
    f5_right_bytes::check(world)?;
    f6_member_table::check(world)?;
    i01_one_fetch::check(world)?;
    i05_i14_tags::check(world)?;
    i06_no_leak::check(world)?;
    i07_complete_images::check(world, false).await?;
    i16_no_resurrection::check(world)?;
    i18_never_skip::check(world)?;
    i09_same_state::check(world)
}

/// Checks the invariants that must hold at every moment in a world with a bucket.
///
/// # Errors
/// Describes the first violated invariant.
pub async fn with_bucket(world: &World, backups: &Backups) -> Result<(), String> {
    i08_needed_objects::check(world, backups)?;
    i07_eviction::check(world)?;
    i03_no_lost_acknowledgement::on_disks_or_in_the_bucket(world)?;
    after_a_step(world).await
}

/// Checks the invariants that must hold once all faults and pulls have ended.
///
/// # Errors
/// Describes the first violated invariant.
pub async fn at_the_end(world: &World) -> Result<(), String> {
    after_a_step(world).await?;
    f3_progress::check(world)?;
    i03_no_lost_acknowledgement::check(world)?;
    i04_serve_what_we_hold::check(world)?;
    i07_complete_images::check(world, true).await?;
    i08_reference_counts::check(world)?;
    i13_unknown_is_not_absent::check(world)?;
    i16_no_resurrection::at_the_end(world)
}

/// Checks that every pushed blob still has a good copy. Call this only before the final deletion phase.
///
/// # Errors
/// Names the lost blob.
pub fn nothing_is_lost(world: &World) -> Result<(), String> {
    i03_no_lost_acknowledgement::on_disks(world)
}

/// Checks that repair and replication have finished, which must happen some time after the last fault.
///
/// # Errors
/// Describes the unfinished work.
pub async fn settled(world: &World) -> Result<(), String> {
    i17_progress::check(world).await
}

/// Checks that nothing deleted has reappeared after the removed node `away` restarted with its old data.
///
/// # Errors
/// Describes the first violated invariant.
pub async fn after_deletion(world: &World, digests: &[Digest], away: NodeId) -> Result<(), String> {
    after_a_step(world).await?;
    i16_no_resurrection::after_deletion(world, away)?;
    i16_no_resurrection::on_disks(world, digests, Some(away)).await
}

/// Checks that no running node stores any of the deleted blobs.
///
/// # Errors
/// Names a node that still stores one.
pub async fn after_collection(world: &World, digests: &[Digest]) -> Result<(), String> {
    i16_no_resurrection::on_disks(world, digests, None).await
}

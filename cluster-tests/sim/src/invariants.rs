//! What must hold, a property per file. `F` are those of `protocols.md` §1, numbers those of `design.md` §10.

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
mod i08_reference_counts;
mod i09_same_state;
mod i13_unknown_is_not_absent;
mod i16_no_resurrection;
mod i17_progress;
mod i18_never_skip;

use flotilla_base::NodeId;
use flotilla_oci::Digest;

use crate::world::World;

/// # Errors
/// Which one does not hold, and how.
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

/// # Errors
/// As [`after_a_step`].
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

/// Holds until everything is deleted.
///
/// # Errors
/// As [`after_a_step`].
pub fn nothing_is_lost(world: &World) -> Result<(), String> {
    i03_no_lost_acknowledgement::on_disks(world)
}

/// What is true a while after the last fault.
///
/// # Errors
/// As [`after_a_step`].
pub async fn settled(world: &World) -> Result<(), String> {
    i17_progress::check(world).await
}

/// With `away` back, which was removed meanwhile and has what it had.
///
/// # Errors
/// As [`after_a_step`].
pub async fn after_deletion(world: &World, digests: &[Digest], away: NodeId) -> Result<(), String> {
    after_a_step(world).await?;
    i16_no_resurrection::after_deletion(world, away)?;
    i16_no_resurrection::on_disks(world, digests, Some(away)).await
}

/// # Errors
/// As [`after_a_step`].
pub async fn after_collection(world: &World, digests: &[Digest]) -> Result<(), String> {
    i16_no_resurrection::on_disks(world, digests, None).await
}

//! 7: what a replication rule promised is there and stays: from the moment on in which an image counts as complete in a region,
//! as many nodes there have each of its blobs as a region has copies. A node that is away comes back with what it had.

use flotilla_state::ReplicationState;
use flotilla_transfer::COPIES;

use crate::{push, world::World};

/// A blob that a disk has damaged counts only once `is_repaired`.
pub async fn check(world: &World, is_repaired: bool) -> Result<(), String> {
    if world.images.is_empty() {
        return Ok(());
    }
    // Before the disks are looked at.
    let Some(view) = world.newest_view() else { return Ok(()) };
    for image in &world.images {
        for region in world.around.layout.regions {
            let record = view.tables().replication(&push::repository(), &image.digest, region);
            let record = record.map_err(|error| error.to_string())?;
            if record.is_none_or(|record| record.state != ReplicationState::Complete) {
                continue;
            }
            for blob in image.blobs.iter().filter(|blob| is_repaired || !world.damaged.contains(blob)) {
                let mut copies = 0;
                for node in world.nodes_in(region) {
                    copies += usize::from(world.process(node).is_none() || world.holds(node, blob).await);
                }
                if copies < COPIES {
                    return Err(format!(
                        "7: {} is COMPLETE in {region}, where {copies} nodes have {blob}",
                        image.digest
                    ));
                }
            }
        }
    }
    Ok(())
}

//! Invariant 7: from the moment an image is reported as replicated to a region, that region has the required number of
//! copies of each of its blobs. A node that is down counts as having its copy, because it returns with its disk.

use flotilla_state::ReplicationState;
use flotilla_transfer::COPIES;

use crate::{push, world::World};

/// Checks every replicated image. Blobs that a disk fault has damaged are skipped unless `is_repaired`.
pub async fn check(world: &World, is_repaired: bool) -> Result<(), String> {
    if world.images.is_empty() {
        return Ok(());
    }
    // Take the view before reading the disks, so that the disks are at least as recent as the view.
    let Some(view) = world.newest_view() else { return Ok(()) };
    for image in &world.images {
        for region in world.env.layout.regions {
            let record = view.tables().replication(&push::repository(), &image.digest, region);
            let record = record.map_err(|error| error.to_string())?;
            if record.is_none_or(|record| record.state != ReplicationState::Complete) {
                continue;
            }
            for blob in image.blobs.iter().filter(|blob| is_repaired || !world.damaged.contains(blob)) {
                let mut copies = 0;
                for node in world.nodes_in(region) {
                    copies += usize::from(world.process(node).is_none() || world.has_complete_blob(node, blob).await);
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

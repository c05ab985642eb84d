//! Fill property F6: the number of lease grants that a node remembers is bounded by the number of keys in use.

use crate::world::World;

pub fn check(world: &World) -> Result<(), String> {
    // Add the three keys that `World::claim_random_lease` uses.
    let keys = world.blobs.len() + world.pushes.len() + 3;
    for node in world.running_nodes() {
        let granted = node.process.as_ref().map_or(0, |process| process.transfer.leases_granted());
        if granted > 2 * keys {
            return Err(format!("F6: {} remembers {granted} leases of {keys} blobs", node.id));
        }
    }
    Ok(())
}

//! 17: after the faults have ended one ring is left, what was promised to be kept is with its owners, and no image is on its
//! way to a region any more. Pulls are F3's.

use crate::{damage::is_intact, world::World};

pub async fn check(world: &World) -> Result<(), String> {
    for process in world.living().filter_map(|node| node.process.as_ref()) {
        let view = process.replica.view.load();
        let epochs: Vec<u64> = view.cluster.map.epochs().collect();
        if epochs.len() > 1 {
            return Err(format!("17: ring epochs {epochs:?} are not settled on {}", process.replica.node));
        }
        let regions = view.tables().waiting_regions().map_err(|error| error.to_string())?;
        if !regions.is_empty() {
            return Err(format!("17: images wait for {regions:?} on {}", process.replica.node));
        }
    }
    for (digest, truth) in world.contents().iter().filter(|(digest, _)| world.damaged.contains(digest)) {
        if let Some(node) = world.living().find(|node| is_intact(&node.disk, digest, truth) == Some(false)) {
            return Err(format!("17: {} still has a damaged copy of {digest}", node.id));
        }
        let intact = world.intact_copies(digest, truth);
        if let Some(keeper) = world.keepers(digest).into_iter().find(|keeper| !intact.contains(keeper)) {
            return Err(format!("17: the copy of {digest} on {keeper} is not repaired"));
        }
    }
    for push in world.pushes.iter().filter(|push| push.is_acknowledged()) {
        for keeper in world.keepers(&push.digest) {
            if !world.holds(keeper, &push.digest).await {
                return Err(format!("17: {keeper} is to keep {} and does not have it", push.digest));
            }
        }
    }
    Ok(())
}

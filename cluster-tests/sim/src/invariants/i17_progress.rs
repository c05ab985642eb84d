//! Invariant 17: after the faults have ended, only one ring epoch is left, every durable blob is on its owners, and no
//! image is waiting for replication. `f3_progress` checks the progress of pulls.

use crate::{damage::is_intact, world::World};

pub async fn check(world: &World) -> Result<(), String> {
    for process in world.running_nodes().filter_map(|node| node.process.as_ref()) {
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
    for (digest, expected) in world.contents().iter().filter(|(digest, _)| world.damaged.contains(digest)) {
        if let Some(node) = world.running_nodes().find(|node| is_intact(&node.disk, digest, expected) == Some(false)) {
            return Err(format!("17: {} still has a damaged copy of {digest}", node.id));
        }
        let intact = world.intact_copies(digest, expected);
        if let Some(keeper) = world.required_holders(digest).into_iter().find(|keeper| !intact.contains(keeper)) {
            return Err(format!("17: the copy of {digest} on {keeper} is not repaired"));
        }
    }
    for push in world.pushes.iter().filter(|push| push.is_acknowledged()) {
        for keeper in world.required_holders(&push.digest) {
            if !world.has_complete_blob(keeper, &push.digest).await {
                return Err(format!("17: {keeper} is to keep {} and does not have it", push.digest));
            }
        }
    }
    Ok(())
}

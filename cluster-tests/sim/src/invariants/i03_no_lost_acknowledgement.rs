//! 3: what clients were told has happened is in every node's state, and content that was acknowledged is somewhere where it
//! is asked for.

use crate::{links, push::Push, world::World};

pub fn check(world: &World) -> Result<(), String> {
    for process in world.living().filter_map(|node| node.process.as_ref()) {
        let view = process.replica.view.load();
        let node = process.replica.node;
        for name in links::repositories() {
            for (digest, _) in &world.blobs {
                let link = view.tables().link(&name, digest).map_err(|error| error.to_string())?;
                if world.oracle.knows(&name, digest).is_there == Some(true) && link.is_none() {
                    return Err(format!("3: {node} has no link of {digest} to {name}, which was acknowledged"));
                }
            }
        }
    }
    let is_lost = |push: &&Push| push.is_acknowledged() && !world.owed.iter().any(|pull| pull.digest == push.digest);
    match world.pushes.iter().find(is_lost) {
        Some(push) => Err(format!("3: {} was acknowledged, and nobody has it", push.digest)),
        None => Ok(()),
    }
}

/// Disk faults always leave a good copy, and no node may give it up.
pub fn on_disks(world: &World) -> Result<(), String> {
    let mut damaged = world.pushes.iter().filter(|push| world.damaged.contains(&push.digest));
    match damaged.find(|push| world.intact_copies(&push.digest, &push.bytes).is_empty()) {
        Some(push) => Err(format!("3: the last good copy of {} is gone", push.digest)),
        None => Ok(()),
    }
}

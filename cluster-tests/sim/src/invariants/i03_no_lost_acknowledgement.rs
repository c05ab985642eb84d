//! Invariant 3: every acknowledged change is in every node's state, and every acknowledged blob is on a node of its
//! read set or in the bucket.

use crate::{links, push::Push, world::World};

pub fn check(world: &World) -> Result<(), String> {
    for process in world.running_nodes().filter_map(|node| node.process.as_ref()) {
        let view = process.replica.view.load();
        let node = process.replica.node;
        for name in links::repositories() {
            for (digest, _) in &world.blobs {
                let link = view.tables().link(&name, digest).map_err(|error| error.to_string())?;
                if world.oracle.expected_link(&name, digest).is_there == Some(true) && link.is_none() {
                    return Err(format!("3: {node} has no link of {digest} to {name}, which was acknowledged"));
                }
            }
        }
    }
    let is_lost =
        |push: &&Push| push.is_acknowledged() && !world.required_pulls.iter().any(|pull| pull.digest == push.digest);
    match world.pushes.iter().find(is_lost) {
        Some(push) => Err(format!("3: {} was acknowledged, and nobody has it", push.digest)),
        None => Ok(()),
    }
}

/// Checks that every damaged pushed blob still has a good copy. Disk faults always leave one, and no node may delete
/// it.
pub fn on_disks(world: &World) -> Result<(), String> {
    let mut damaged = world.pushes.iter().filter(|push| world.damaged.contains(&push.digest));
    match damaged.find(|push| world.intact_copies(&push.digest, &push.bytes).is_empty()) {
        Some(push) => Err(format!("3: the last good copy of {} is gone", push.digest)),
        None => Ok(()),
    }
}

/// Checks that the blob of every image has an intact copy on a disk, or in the bucket. Only damage to the object
/// that the state names excuses a loss.
pub fn on_disks_or_in_the_bucket(world: &World) -> Result<(), String> {
    let is_lost = |blob: &Push| {
        let is_explained = world.has_intact_object(blob) || world.has_damaged_object(&blob.digest);
        !is_explained && world.intact_copies(&blob.digest, &blob.bytes).is_empty() && !world.has_any_object(blob)
    };
    match world.needed_blobs().into_iter().find(is_lost) {
        Some(Push { digest, .. }) => {
            Err(format!("3: no disk and no object has {digest}: {:?}", world.committed_record(&digest)))
        }
        None => Ok(()),
    }
}

//! Invariant 18: a node halts at a log entry that its version does not understand, also after a restart. It never skips
//! the entry.

use crate::world::World;

pub fn check(world: &World) -> Result<(), String> {
    for process in world.nodes.values().filter_map(|node| node.process.as_ref()) {
        if let Some(index) = world.env.raft.skipped_by(&process.replica) {
            return Err(format!("18: {} does not know entry {index}, and went on", process.replica.node));
        }
    }
    Ok(())
}

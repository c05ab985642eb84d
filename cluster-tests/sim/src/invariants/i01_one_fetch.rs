//! Invariant 1: a blob is not fetched from the upstream again if a node of its read set has a complete copy and has
//! been reachable for a while.

use std::time::Duration;

use crate::world::World;

/// How long after a fault nodes may still suspect each other.
const RECOVERY_TIME: Duration = Duration::from_secs(15);
/// A download that starts this soon after another node completed the blob is a race, not a violation.
const RACE_WINDOW: Duration = Duration::from_secs(3);

pub fn check(world: &World) -> Result<(), String> {
    if world.has_network_fault {
        return Ok(());
    }
    for open in world.env.upstream.downloads() {
        let is_excused = world.unleased_keys.contains(&open.digest) || world.damaged.contains(&open.digest);
        if is_excused || open.at < world.last_network_fault_at + RECOVERY_TIME {
            continue;
        }
        let is_stable = |node: &flotilla_base::NodeId| {
            world
                .nodes
                .get(node)
                .is_some_and(|node| node.running_process().is_some() && node.disturbed_at + RECOVERY_TIME < open.at)
        };
        let holder = world.read_set(&open.digest).into_iter().find(|holder| {
            let sealed = world.complete_since.get(&(open.digest, *holder));
            *holder != open.node && is_stable(holder) && sealed.is_some_and(|since| *since + RACE_WINDOW < open.at)
        });
        if let Some(holder) = holder
            && is_stable(&open.node)
        {
            return Err(format!("1: {} fetches {} again, which {holder} has: {open:?}", open.node, open.digest));
        }
    }
    Ok(())
}

//! 1: what is sealed on a node of the read set that has been reachable for a while is not fetched from upstream again.

use std::time::Duration;

use crate::world::World;

/// After a fault: until nobody suspects anybody any more.
const CALM: Duration = Duration::from_secs(15);
/// A body that was opened in the same moment.
const RACE: Duration = Duration::from_secs(3);

pub fn check(world: &World) -> Result<(), String> {
    if world.is_bent {
        return Ok(());
    }
    for open in world.around.upstream.opens() {
        let is_excused = world.ungoverned.contains(&open.digest) || world.damaged.contains(&open.digest);
        if is_excused || open.at < world.bent_until + CALM {
            continue;
        }
        let calm = |node: &flotilla_base::NodeId| {
            world.nodes.get(node).is_some_and(|node| node.lives().is_some() && node.disturbed_at + CALM < open.at)
        };
        let holder = world.read_set(&open.digest).into_iter().find(|holder| {
            let sealed = world.sealed.get(&(open.digest, *holder));
            *holder != open.node && calm(holder) && sealed.is_some_and(|since| *since + RACE < open.at)
        });
        if let Some(holder) = holder
            && calm(&open.node)
        {
            return Err(format!("1: {} fetches {} again, which {holder} has: {open:?}", open.node, open.digest));
        }
    }
    Ok(())
}

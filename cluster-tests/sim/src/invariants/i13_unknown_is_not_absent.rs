//! Invariant 13: a lookup never reports a link as absent if the link was acknowledged before the lookup began.

use crate::world::World;

pub fn check(world: &World) -> Result<(), String> {
    match world.lookups.iter().find(|lookup| lookup.expected == Some(true) && lookup.found == Some(false)) {
        Some(lookup) => Err(format!("13: denied though acknowledged before: {lookup:?}")),
        None => Ok(()),
    }
}

//! Invariant 9: nodes with the same applied index have the same state hash.

use crate::world::World;

pub fn check(world: &World) -> Result<(), String> {
    world.env.raft.diverged().map_or(Ok(()), |how| Err(format!("9: {how}")))
}

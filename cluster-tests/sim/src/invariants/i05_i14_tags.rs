//! Invariants 5 and 14: an immutable tag never moves. An import moves a tag only if the tag still has the version that
//! the import read before it asked the upstream.

use crate::world::World;

pub fn check(world: &World) -> Result<(), String> {
    world.env.raft.tag_checker().violation().map_or(Ok(()), Err)
}

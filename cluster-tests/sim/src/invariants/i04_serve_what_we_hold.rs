//! Invariant 4: a blob that is stored on a reachable node is served, even without an upstream or a quorum.

use crate::{client::PullResult, world::World};

pub fn check(world: &World) -> Result<(), String> {
    for pull in &world.required_pulls {
        match pull.end() {
            Some((_, PullResult::Complete { .. })) => {}
            end => return Err(format!("4: {} is held, and {} said {end:?}", pull.digest, pull.node)),
        }
    }
    Ok(())
}

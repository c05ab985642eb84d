//! Fill property F3 and invariant 17: once the faults have ended, every pull succeeds or fails within a bounded time.

use crate::world::{PROGRESS_TIMEOUT, World};

pub fn check(world: &World) -> Result<(), String> {
    let Some(healed_at) = world.healed_at else { return Ok(()) };
    for pull in &world.pulls {
        let Some((ended_at, end)) = pull.end() else {
            return Err(format!("F3: a pull of {} from {} never ends", pull.digest, pull.node));
        };
        let bound = pull.began_at.max(healed_at) + PROGRESS_TIMEOUT;
        if ended_at > bound {
            return Err(format!("F3: a pull of {} from {} ended late: {end:?}", pull.digest, pull.node));
        }
    }
    Ok(())
}

//! Fill property F4: a node answers "not found" only if the requester's own upstream lacks the blob.

use crate::{client::PullResult, world::World};

pub fn check(world: &World) -> Result<(), String> {
    for pull in &world.pulls {
        let Some(origin) = &pull.origin else { continue };
        let is_absent = world.env.upstream.lacks(origin.rule.as_str(), &pull.digest);
        if let Some((_, PullResult::NotFound)) = pull.end()
            && !is_absent
        {
            return Err(format!("F4: {} says that {} is nowhere, and its upstream has it", pull.node, pull.digest));
        }
    }
    Ok(())
}

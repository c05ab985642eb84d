//! Invariant 8 with a bucket: no node of any cluster sends a DELETE for an object that a state or a kept backup names,
//! and no state names an object once a DELETE for it is on its way.

use crate::{bucket::Backups, world::World};

pub fn check(world: &World, backups: &Backups) -> Result<(), String> {
    let (named, state) = (world.object_names(), world.setup().server.state());
    let by_backups = backups.iter().map(|(backup, names)| (backup.as_str(), names));
    for (user, names) in [("the state", &named)].into_iter().chain(by_backups) {
        if let Some(name) = names.iter().find(|name| state.deleted.contains(*name) && !state.damaged.contains(*name)) {
            return Err(format!("8: {user} names {name}, which a node has deleted"));
        }
    }
    Ok(())
}

//! Invariant 8: the reference counts that garbage collection relies on match a recount.

use flotilla_oci::Name;

use crate::{links, world::World};

pub fn check(world: &World) -> Result<(), String> {
    for node in world.running_nodes() {
        let Some(process) = &node.process else { continue };
        let view = process.replica.view.load();
        let tables = view.tables();
        for (digest, _) in &world.blobs {
            let is_linked = |name: &Name| tables.link(name, digest).is_ok_and(|link| link.is_some());
            let links = links::repositories().filter(is_linked).count();
            let counted = tables.blob(digest).map_err(|error| error.to_string())?.map_or(0, |record| record.links);
            if counted != links as u64 {
                return Err(format!("8: {} counts {counted} links of {digest}, there are {links}", node.id));
            }
        }
    }
    Ok(())
}

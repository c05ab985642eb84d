//! Invariant 6: a repository without a link serves a blob only if its own upstream has it, even if a node stores the
//! blob or is fetching it. Importing a manifest does not link the blobs that it refers to.

use crate::{
    client::{LinkState, PullResult},
    tags,
    world::World,
};

pub fn check(world: &World) -> Result<(), String> {
    for pull in world.pulls.iter().filter(|pull| pull.link_state == LinkState::Unproven) {
        let Some(origin) = &pull.origin else { continue };
        let got_bytes = match pull.end() {
            Some((_, PullResult::Complete { .. } | PullResult::WrongBytes)) => true,
            Some((_, PullResult::Truncated(bytes))) => bytes > 0,
            _ => false,
        };
        if got_bytes && world.env.upstream.lacks(origin.rule.as_str(), &pull.digest) {
            return Err(format!("6: {} gives {} to a repository of {}", pull.node, pull.digest, origin.rule));
        }
    }
    for process in world.running_nodes().filter_map(|node| node.process.as_ref()) {
        let view = process.replica.view.load();
        let link = view.tables().link(&tags::repository(), &tags::NAMED).map_err(|error| error.to_string())?;
        if link.is_some() {
            return Err(format!("6: a manifest linked a blob on {}", process.replica.node));
        }
    }
    Ok(())
}

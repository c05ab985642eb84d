//! Invariant 16: deletions are final. An earlier fill must not restore a link, a removed node must not add itself
//! again, and a returning node must not spread deleted content.

use flotilla_base::NodeId;
use flotilla_oci::Digest;

use crate::{links, push, world::World};

pub fn check(world: &World) -> Result<(), String> {
    world.oracle.violation().map_or(Ok(()), |how| Err(format!("16: {how}")))
}

pub fn at_the_end(world: &World) -> Result<(), String> {
    for process in world.running_nodes().filter_map(|node| node.process.as_ref()) {
        let view = process.replica.view.load();
        for name in links::repositories() {
            for (digest, _) in &world.blobs {
                let link = view.tables().link(&name, digest).map_err(|error| error.to_string())?;
                if world.oracle.expected_link(&name, digest).is_there == Some(false) && link.is_some() {
                    return Err(format!("16: {} links {digest} to {name} again", process.replica.node));
                }
            }
        }
    }
    Ok(())
}

pub fn after_deletion(world: &World, away: NodeId) -> Result<(), String> {
    for process in world.running_nodes().filter_map(|node| node.process.as_ref()) {
        let (view, node) = (process.replica.view.load(), process.replica.node);
        if view.cluster.get(away).is_none_or(|away| !away.record.state.is_gone()) {
            return Err(format!("16: {away} was removed, and is back for {node}"));
        }
        // The tag's repository is not checked, because any validation of the tag creates it again.
        for name in links::repositories().chain([push::repository()]) {
            if view.tables().repository(&name).map_err(|error| error.to_string())?.is_some() {
                return Err(format!("16: {name} was deleted, and is back on {node}"));
            }
        }
    }
    Ok(())
}

/// Checks that no running node other than `except` stores any of `digests`.
pub async fn on_disks(world: &World, digests: &[Digest], except: Option<NodeId>) -> Result<(), String> {
    for node in world.running_nodes().map(|node| node.id).filter(|node| Some(*node) != except) {
        for digest in digests {
            if world.has_complete_blob(node, digest).await {
                return Err(format!("16: {digest} was deleted, and {node} has it"));
            }
        }
    }
    Ok(())
}

//! Invariant 7 with a bucket: a node evicts a durable blob only if the bucket has a verified object, or if two other
//! nodes have intact copies.

use flotilla_transfer::COPIES;

use crate::{bucket::jobs::Eviction, world::World};

pub fn check(world: &World) -> Result<(), String> {
    for blob in &world.pushes {
        if let Some(name) = world.object_name(&blob.digest)
            && !world.has_intact_object(blob)
            && !world.has_damaged_object(&blob.digest)
        {
            return Err(format!("7: the state counts on {name}, which does not have the blob's bytes"));
        }
    }
    let (evictions, needed) = (std::mem::take(&mut *world.setup().evictions.lock()), world.needed_blobs());
    for Eviction { node, digest, trusts_object } in evictions {
        let Some(blob) = needed.iter().find(|blob| blob.digest == digest) else { continue };
        let copies = world.intact_copies(&digest, &blob.bytes);
        // The policy's permission does not mean that the node needed the room.
        if copies.contains(&node) {
            continue;
        }
        world.trace.note(format_args!("{node} has evicted {digest:.14}, which {copies:?} have"));
        let has_object = trusts_object && (world.object_name(&digest).is_some() || world.has_any_object(blob));
        if !has_object && copies.len() < COPIES && !world.damaged.contains(&digest) {
            return Err(format!("7: {node} evicted {digest}, which has no object and is only on {copies:?}"));
        }
    }
    Ok(())
}

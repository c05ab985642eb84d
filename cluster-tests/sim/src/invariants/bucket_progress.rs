//! Invariant 17 with a bucket: what must become true some time after the last fault. Each check fails with a
//! description of what is still missing.

use flotilla_state::OBJECT_FOLDER;
use flotilla_transfer::{COPIES, DURABLE_COPIES};

use super::{i04_serve_what_we_hold, i17_progress};
use crate::{bucket::Backups, push::Push, world::World};

/// Checks that the rings have settled, every blob has an intact object, and a region without the bucket has copies.
pub async fn in_the_bucket(world: &World) -> Result<(), String> {
    for blob in world.needed_blobs() {
        let record = world.committed_record(&blob.digest);
        if !world.has_intact_object(&blob) || record.as_ref().is_none_or(|record| record.intact_object().is_none()) {
            return Err(format!("17: {} has no intact object: {record:?}", blob.digest));
        }
        let regions = world.env.layout.regions.iter().filter(|region| !world.setup().is_bucket_region(region));
        regions.into_iter().try_for_each(|region| has_copies(world, &blob, region, COPIES))?;
    }
    i17_progress::check(world).await
}

/// Checks that the deleted blobs are collected, and that the bucket has only objects that the state or a backup names.
pub fn no_orphans(world: &World, backups: &Backups) -> Result<(), String> {
    let (needed, server) = (world.needed_blobs(), &world.setup().server);
    let mut kept: Vec<String> = needed.iter().filter_map(|blob| world.object_name(&blob.digest)).collect();
    kept.extend(backups.values().flatten().cloned());
    if server.state().pending > 0 {
        return Err("17: the nodes never stop changing the bucket".into());
    }
    let (objects, url) = (server.memory().objects(), world.committed_url().unwrap_or_default());
    let orphan = objects
        .keys()
        .filter(|name| server.is_visible(&url, name))
        .find(|name| name.starts_with(OBJECT_FOLDER) && !kept.contains(name));
    orphan.map_or(Ok(()), |name| Err(format!("17: the orphan {name} stays in the bucket")))
}

/// Checks that the state has forgotten the bucket, and that every region has all copies of every blob.
pub async fn on_the_disks(world: &World) -> Result<(), String> {
    for blob in world.needed_blobs() {
        world.env.layout.regions.iter().try_for_each(|region| has_copies(world, &blob, region, DURABLE_COPIES))?;
    }
    let bucket = world.committed_url();
    if bucket.is_some() || !world.object_names().is_empty() {
        return Err(format!("17: the state still has {bucket:?} and the objects {:?}", world.object_names()));
    }
    i17_progress::check(world).await
}

/// Checks that every pull has ended, and that the required ones have succeeded.
pub fn pulls_succeed(world: &World) -> Result<(), String> {
    if let Some(pull) = world.pulls.iter().find(|pull| pull.end().is_none()) {
        return Err(format!("17: a pull of {} from {} does not end", pull.digest, pull.node));
    }
    i04_serve_what_we_hold::check(world)
}

/// Checks that `region` has `wanted` intact copies, or one for each member of a smaller ring.
fn has_copies(world: &World, blob: &Push, region: &str, wanted: usize) -> Result<(), String> {
    let members = world.newest_view().map_or(0, |view| view.cluster.map.ring_members(region).len());
    let mut copies = world.intact_copies(&blob.digest, &blob.bytes);
    copies.retain(|node| world.env.layout.region_of(*node) == region);
    if copies.len() < wanted.min(members) {
        let record = world.committed_record(&blob.digest);
        return Err(format!("17: in {region}, only {copies:?} have {}: {record:?}", blob.digest));
    }
    Ok(())
}

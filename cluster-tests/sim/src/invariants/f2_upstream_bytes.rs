//! Fill property F2: the upstream sends each byte of a blob once. When another node takes over a fill, it may download
//! again only the part that no surviving node has, plus one socket window.

use std::collections::BTreeMap;

use crate::{upstream::DownloadRecord, world::World};

/// The maximum number of bytes that were sent but not yet written to disk when a download ends.
const WINDOW_BYTES: u64 = 1 << 20;

pub fn check(world: &World) -> Result<(), String> {
    let mut bodies: BTreeMap<_, Vec<DownloadRecord>> = BTreeMap::new();
    for open in world.env.upstream.downloads() {
        bodies.entry(open.digest).or_default().push(open);
    }
    for (digest, truth) in &world.blobs {
        let Some(bodies) = bodies.get(digest) else { continue };
        if world.unleased_keys.contains(digest) {
            continue;
        }
        let sent: u64 = bodies.iter().map(|open| open.sent_bytes).sum();
        // Count the overlap: a download that starts before the furthest offset sent so far repeats those bytes.
        let mut reached = 0_u64;
        let mut repeated = 0_u64;
        for open in bodies {
            repeated += reached.saturating_sub(open.from);
            reached = reached.max(open.from + open.sent_bytes);
        }
        let max_bytes = truth.len() as u64 + repeated + WINDOW_BYTES * (bodies.len() as u64 - 1);
        if sent > max_bytes {
            return Err(format!("F2: upstream sent {sent} B of {digest}, which has {} B: {bodies:?}", truth.len()));
        }
    }
    Ok(())
}

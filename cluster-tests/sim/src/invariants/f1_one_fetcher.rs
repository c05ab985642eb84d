//! Fill property F1: each key has at most one valid lease. This is checked on the leases themselves, and at the
//! upstream, where two nodes must never download the same blob at once. A frozen lease holder may still receive data
//! that it had already requested, up to one socket window.

use crate::world::World;

/// The number of bytes that a node may read before it checks its lease again.
const WINDOW_BYTES: u64 = 256 << 10;

pub fn check(world: &World) -> Result<(), String> {
    if let Some(violation) = world.lease_checker.violation() {
        return Err(format!("F1: {violation}"));
    }
    for open in world.env.upstream.downloads() {
        if open.interleaved_bytes > WINDOW_BYTES && !world.unleased_keys.contains(&open.digest) {
            return Err(format!("F1: {} takes {} while another node does: {open:?}", open.node, open.digest));
        }
    }
    Ok(())
}

//! Upstreams that fail, stall, send wrong bytes or lead back to the cache.

pub(crate) mod broken_bodies;
pub(crate) mod isolation;
pub(crate) mod limited_streams;
pub(crate) mod loops;
pub(crate) mod stale_content;

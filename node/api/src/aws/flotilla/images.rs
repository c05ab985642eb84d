//! Operations on images and their layers: blocking, restoring, warming and diagnosing pulls.

pub(super) mod blocks;
pub(super) mod completeness;
pub(super) mod deleted;
pub(crate) mod explain;
pub(super) mod layers;
mod signatures;
pub(super) mod warming;

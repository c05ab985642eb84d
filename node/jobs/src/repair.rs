//! Keeps this node's replicas complete and intact. It has two tasks:
//! - Copy the missing blobs that the hash ring assigns to this node.
//! - Find and replace damaged copies.
//!
//! Start at the `replicas` module, and see `docs/protocols.md#replica-repair`.

pub(crate) mod copy_check;
pub(crate) mod cross_region_repair;
pub(crate) mod damage;
pub(crate) mod drain_verification;
pub(crate) mod hand_over;
pub(crate) mod immediate;
mod missed_blobs;
pub(crate) mod plan;
pub(crate) mod progress;
pub(crate) mod replicas;
pub(crate) mod run;
pub(crate) mod scrub;
mod second_copy;
mod takeover;
pub(crate) mod walk;

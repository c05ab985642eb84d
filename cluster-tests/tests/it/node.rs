//! The life of one process: starting, stopping, crashing, its listeners, its disk and its memory.

pub(crate) mod crash;
pub(crate) mod full_disk;
pub(crate) mod listeners;
pub(crate) mod log_gaps;
pub(crate) mod memory;
pub(crate) mod readiness;
pub(crate) mod reload;
pub(crate) mod serve;
pub(crate) mod start_checks;
pub(crate) mod start_stop;

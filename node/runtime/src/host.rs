use std::sync::Arc;

use crate::{Blocking, Clock, Disk, Entropy, RealDisk, Tasks};

/// All of a node's sources of non-determinism, except the network. Cheap to clone.
#[derive(Clone)]
pub struct Host {
    pub clock: Clock,
    pub entropy: Entropy,
    pub blocking: Blocking,
    pub disk: Arc<dyn Disk>,
    pub tasks: Tasks,
}

impl Host {
    /// Returns a host backed by the real clock, randomness, disk and thread pool.
    pub fn system() -> Self {
        Self {
            clock: Clock::System,
            entropy: Entropy::System,
            blocking: Blocking::Pool,
            disk: Arc::new(RealDisk),
            tasks: Tasks::default(),
        }
    }
}

use std::sync::Arc;

use crate::{Blocking, Clock, Disk, Entropy, RealDisk, Tasks};

/// A node's access to its machine: the clock, randomness, threads, disk and tasks. A simulation replaces them to make
/// the node deterministic. The network is not included. Cheap to clone.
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

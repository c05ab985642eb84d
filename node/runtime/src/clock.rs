#[cfg(any(test, feature = "test-support"))]
use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use flotilla_base::Timestamp;

/// The source of wall-clock time. Sleeping and timeouts use tokio's clock instead, which a simulation can pause.
#[derive(Clone, Debug)]
pub enum Clock {
    System,
    /// Milliseconds since the Unix epoch, advanced by the test.
    #[cfg(any(test, feature = "test-support"))]
    Simulated(Arc<AtomicU64>),
}

impl Clock {
    #[expect(clippy::disallowed_methods, reason = "this is the wrapper around the system clock")]
    pub fn now(&self) -> Timestamp {
        match self {
            Self::System => {
                // A clock set before 1970 reads as zero, which keeps times ordered and avoids a panic.
                let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
                Timestamp(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
            }
            #[cfg(any(test, feature = "test-support"))]
            Self::Simulated(ms) => Timestamp(ms.load(Ordering::Relaxed)),
        }
    }
}

use std::any::Any;

use crate::panics::RuntimeStopped;

/// The amount by which [`Blocking::in_background`] lowers the priority. On a busy core, that leaves about a tenth.
const BACKGROUND_NICENESS: i32 = 10;

/// Selects where disk I/O and bulk hashing run. Normally they run in tokio's blocking pool. Simulations run them
/// inline, because threads would make the results non-deterministic.
#[derive(Clone, Copy, Debug)]
pub enum Blocking {
    Pool,
    #[cfg(any(test, feature = "test-support"))]
    Inline,
}

impl Blocking {
    /// Runs `work` and returns its result. Once started, `work` finishes even if the future is dropped.
    ///
    /// # Panics
    /// Panics if `work` panics, or if the runtime is shutting down.
    pub async fn run<T: Send + 'static>(self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let result = self.run_boxed(Box::new(move || Box::new(work()))).await;
        *result.downcast().expect("the result is the one that `work` returned")
    }

    /// Runs long `work` at a low priority, so that it does not delay requests. Blocks. Threads that `work` starts
    /// inherit that priority, and it should hold no lock for which a request waits.
    pub fn in_background<T: Send>(self, work: impl FnOnce() -> T + Send) -> T {
        if !matches!(self, Self::Pool) {
            return work();
        }
        // A thread cannot raise its priority again, so the work needs one of its own.
        let lowered = || {
            let _ = rustix::process::nice(BACKGROUND_NICENESS);
            work()
        };
        std::thread::scope(|scope| scope.spawn(lowered).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Not generic, so that tokio's task machinery is compiled once instead of once for each caller.
    #[expect(clippy::disallowed_methods, reason = "this is the wrapper around the blocking pool")]
    async fn run_boxed(self, work: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send>) -> Box<dyn Any + Send> {
        match self {
            #[cfg(any(test, feature = "test-support"))]
            Self::Inline => work(),
            Self::Pool => match tokio::task::spawn_blocking(work).await {
                Ok(value) => value,
                Err(error) => match error.try_into_panic() {
                    Ok(panic) => std::panic::resume_unwind(panic),
                    Err(_cancelled) => std::panic::resume_unwind(Box::new(RuntimeStopped)),
                },
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn background_work_has_a_lower_priority_than_its_caller() {
        let niceness = || rustix::process::getpriority_process(None).unwrap();
        let before = niceness();
        assert_eq!(Blocking::Pool.in_background(niceness), (before + BACKGROUND_NICENESS).min(19));
        assert_eq!(niceness(), before);
    }
}

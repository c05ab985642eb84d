use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::{
    Faults, World,
    bucket::BUCKET,
    lease_warnings::LeaseWarningSubscriber,
    regions::{LOST_REGION, Layout},
    trace::Trace,
};

/// The result of a successful run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// The full trace of the run.
    pub lines: Vec<String>,
}

/// A failed run.
#[derive(Clone, Debug, thiserror::Error)]
#[error("seed {seed}: {why}\n{tail}")]
pub struct Failure {
    pub seed: u64,
    pub why: String,
    /// The last lines of the trace.
    pub tail: String,
}

/// Runs the simulation for `seed`.
///
/// # Errors
/// Fails if an invariant is violated or the run panics.
pub fn seed(seed: u64) -> Result<Outcome, Failure> {
    with(seed, Faults::for_seed(seed), |_| {})
}

/// Like [`seed`], but with the given faults. `change` can modify the world before the scenario starts. A world with
/// a bucket has the faults of its plot instead.
///
/// # Errors
/// Fails if an invariant is violated or the run panics.
pub fn with(seed: u64, faults: Faults, change: impl FnOnce(&mut World) + Send) -> Result<Outcome, Failure> {
    // Use a new thread, so that thread-local random state starts fresh.
    let result = std::thread::scope(|scope| scope.spawn(|| run_on_this_thread(seed, faults, change)).join());
    result.unwrap_or_else(|_| Err(Failure { seed, why: "the run panicked".into(), tail: String::new() }))
}

fn run_on_this_thread(seed: u64, faults: Faults, change: impl FnOnce(&mut World)) -> Result<Outcome, Failure> {
    let _warnings = tracing::subscriber::set_default(LeaseWarningSubscriber::default());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    let runtime = runtime.expect("a runtime without threads and sockets");
    let mut kept: Option<Trace> = None;
    let result = catch_unwind(AssertUnwindSafe(|| {
        runtime.block_on(async {
            let mut world = World::new(seed, Layout::for_seed(seed)).await;
            kept = Some(world.trace.clone());
            change(&mut world);
            match seed {
                BUCKET.. => world.run_with_bucket().await,
                LOST_REGION.. => world.run_region_loss().await,
                _ => world.run_scenario(faults).await,
            }
        })
    }));
    let trace = kept.as_ref();
    let fail = |why: String| Failure { seed, why, tail: trace.map(Trace::tail).unwrap_or_default() };
    match result {
        Ok(Ok(())) => {
            let trace = trace.ok_or_else(|| fail("no trace".into()))?;
            Ok(Outcome { lines: trace.lines() })
        }
        Ok(Err(why)) => Err(fail(why)),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
            Err(fail(format!("panic: {}", text.unwrap_or_default())))
        }
    }
}

use std::time::{Duration, Instant};

/// Polls until `predicate` returns true.
///
/// # Panics
/// If that takes longer than `deadline`. The message includes `why`.
#[track_caller]
pub fn wait_for(why: &str, deadline: Duration, mut predicate: impl FnMut() -> bool) {
    wait_for_some(why, deadline, || predicate().then_some(()));
}

/// Polls until `probe` returns a value, and returns that value.
///
/// # Panics
/// If that takes longer than `deadline`. The message includes `why`.
#[track_caller]
pub fn wait_for_some<T>(why: &str, deadline: Duration, mut probe: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    // Start with short pauses, so that fast tests stay fast. Then back off, so that polling does not slow the servers
    // on a small machine.
    let mut pause = Duration::from_millis(1);
    loop {
        let probe_start = Instant::now();
        if let Some(value) = probe() {
            return value;
        }
        assert!(start.elapsed() < deadline, "waited {deadline:?} in vain: {why}");
        // A costly probe, such as one that starts a program, rests longer, but adds at most a tenth to the wait.
        let rest = (probe_start.elapsed() * 3).min(start.elapsed() / 10).min(Duration::from_millis(500));
        std::thread::sleep(pause.max(rest));
        pause = (pause * 2).min(Duration::from_millis(50));
    }
}

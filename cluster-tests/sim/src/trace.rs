use std::{fmt, sync::Arc};

use parking_lot::Mutex;
use tokio::time::Instant;

/// The timestamped event log of a run. A failure prints its last lines, and two runs of one seed must produce the same
/// log. Clones share it.
#[derive(Clone)]
pub struct Trace(Arc<Mutex<Vec<String>>>, Instant);

/// The number of trace lines that a failure prints.
const TAIL_LINES: usize = 80;

impl Trace {
    pub fn new() -> Self {
        Self(Arc::default(), Instant::now())
    }

    pub fn note(&self, what: impl fmt::Display) {
        let line = format!("{:>9.3} {what}", self.1.elapsed().as_secs_f64());
        self.0.lock().push(line);
    }

    pub(crate) fn len(&self) -> usize {
        self.0.lock().len()
    }

    pub fn lines(&self) -> Vec<String> {
        self.0.lock().clone()
    }

    /// Returns the last lines of the trace, or all of them if the environment variable `WHOLE_TRACE` is set.
    pub fn tail(&self) -> String {
        let lines = self.0.lock();
        let count = if std::env::var_os("WHOLE_TRACE").is_some() { lines.len() } else { TAIL_LINES };
        lines[lines.len().saturating_sub(count)..].join("\n")
    }
}

impl Default for Trace {
    fn default() -> Self {
        Self::new()
    }
}

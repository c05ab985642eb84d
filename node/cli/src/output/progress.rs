//! Shows the progress of long operations on standard error. On a terminal one line is redrawn; otherwise each change
//! prints a new line.

use std::io::{self, IsTerminal, Write};

use crate::output::{duration, plain};

const BAR_WIDTH: u64 = 30;

/// A progress display on standard error.
pub struct Progress {
    is_terminal: bool,
    shown: String,
}

/// The current state of an operation, as shown by [`Progress`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProgressUpdate {
    pub text: String,
    /// The completed and the total amount, in the same unit. `None` if unknown.
    pub fraction: Option<(u64, u64)>,
    pub seconds_left: Option<u64>,
}

impl Default for Progress {
    fn default() -> Self {
        Self::new()
    }
}

impl Progress {
    pub fn new() -> Self {
        Self { is_terminal: io::stderr().is_terminal(), shown: String::new() }
    }

    pub fn show(&mut self, step: &ProgressUpdate) {
        let line = line(step, self.is_terminal);
        if line == self.shown {
            return;
        }
        let drawn = if self.is_terminal { format!("\r\u{1b}[K{line}") } else { format!("{line}\n") };
        // A failure to show progress must not fail the operation.
        let _ = io::stderr().write_all(drawn.as_bytes()).and_then(|()| io::stderr().flush());
        self.shown = line;
    }

    /// Clears the progress line from the terminal.
    pub fn end(self) {
        if self.is_terminal && !self.shown.is_empty() {
            let _ = io::stderr().write_all(b"\r\x1b[K");
        }
    }
}

fn line(step: &ProgressUpdate, with_bar: bool) -> String {
    let mut line = String::new();
    if let Some((done, all)) = step.fraction {
        let per_cent = if all == 0 { 100 } else { u128::from(done.min(all)) * 100 / u128::from(all) } as u64;
        if with_bar {
            let full = (per_cent * BAR_WIDTH / 100) as usize;
            line += &format!("[{}{}] ", "#".repeat(full), "-".repeat(BAR_WIDTH as usize - full));
        }
        line += &format!("{per_cent} %, ");
    }
    line += &plain(&step.text);
    if let Some(seconds) = step.seconds_left {
        line += &format!(", {} left", duration(seconds));
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_progress_line_shows_only_the_known_parts() {
        let step = ProgressUpdate { text: "moving".into(), fraction: Some((1, 3)), seconds_left: Some(90) };
        assert_eq!(line(&step, false), "33 %, moving, 1m left");
        assert_eq!(line(&step, true), format!("[{}{}] 33 %, moving, 1m left", "#".repeat(9), "-".repeat(21)));
        assert_eq!(
            line(&ProgressUpdate { text: "waiting\n".into(), ..ProgressUpdate::default() }, true),
            "waiting\u{fffd}"
        );
        for part in [(0, 0), (5, 3), (u64::MAX, u64::MAX)] {
            assert!(
                line(&ProgressUpdate { fraction: Some(part), ..ProgressUpdate::default() }, true).contains("100 %"),
                "{part:?}"
            );
        }
    }
}

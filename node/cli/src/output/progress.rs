//! Shows the progress of long operations on standard error. On a terminal one line is redrawn; otherwise each change
//! prints a new line.

mod rate;
mod terminal;

use std::io::Write;

use self::terminal::Terminal;
use crate::output::{duration, plain};

/// A progress display on standard error.
pub struct Progress {
    /// `None` if standard error is not a terminal.
    terminal: Option<Terminal>,
    printed: String,
    is_hidden: bool,
}

/// The current state of an operation, as shown by [`Progress`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProgressUpdate {
    pub text: String,
    /// The completed and the total amount, in the same unit. `None` if unknown.
    pub fraction: Option<(u64, u64)>,
    pub seconds_left: Option<u64>,
}

/// The current state of a copy, from which a terminal shows bytes, rate and time left.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ByteProgress {
    /// What is being copied. It is the first part that a narrow terminal leaves out.
    pub label: String,
    pub done: u64,
    /// The part of `done` that needed no copying, and so does not count towards the rate.
    pub skipped: u64,
    pub total: u64,
    pub is_total_estimated: bool,
}

impl Default for Progress {
    fn default() -> Self {
        Self::new()
    }
}

impl Progress {
    pub fn new() -> Self {
        Self {
            terminal: super::terminal::stderr().is_terminal().then(Terminal::start),
            printed: String::new(),
            is_hidden: false,
        }
    }

    /// Returns a display that shows nothing, for work that a node does by itself.
    pub fn hidden() -> Self {
        Self { terminal: None, printed: String::new(), is_hidden: true }
    }

    pub fn is_terminal(&self) -> bool {
        self.terminal.is_some()
    }

    pub fn show(&mut self, step: &ProgressUpdate) {
        match &self.terminal {
            Some(terminal) => terminal.show(step),
            None => self.print(step),
        }
    }

    /// Shows `bytes` on a terminal, and nothing elsewhere. Pair it with [`Progress::print`].
    pub fn show_bytes(&mut self, bytes: &ByteProgress) {
        if let Some(terminal) = &self.terminal {
            terminal.show_bytes(bytes);
        }
    }

    /// Prints `step` as a new line if it has changed, unless standard error is a terminal.
    pub fn print(&mut self, step: &ProgressUpdate) {
        let line = line(step);
        if self.terminal.is_none() && !self.is_hidden && line != self.printed {
            write(&format!("{line}\n"));
            self.printed = line;
        }
    }

    /// Clears the progress line from the terminal.
    pub fn end(self) {
        drop(self.terminal);
    }
}

/// Writes a line whose parts have passed [`plain`].
fn write(text: &str) {
    // A failure to show progress must not fail the operation.
    let _ = super::terminal::stderr().unescaped().write_all(text.as_bytes());
}

fn per_cent(done: u64, all: u64) -> usize {
    if all == 0 { 100 } else { (u128::from(done.min(all)) * 100 / u128::from(all)) as usize }
}

fn line(step: &ProgressUpdate) -> String {
    let mut line = step.fraction.map(|(done, all)| format!("{} %, ", per_cent(done, all))).unwrap_or_default();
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
        assert_eq!(line(&step), "33 %, moving, 1m left");
        assert_eq!(line(&ProgressUpdate { text: "waiting\n".into(), ..ProgressUpdate::default() }), "waiting\u{fffd}");
        for part in [(0, 0), (5, 3), (u64::MAX, u64::MAX)] {
            assert!(
                line(&ProgressUpdate { fraction: Some(part), ..ProgressUpdate::default() }).contains("100 %"),
                "{part:?}"
            );
        }
    }
}

//! Keeps the routine log lines of the start from burying the banner. Warnings and errors always appear.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::DevArguments;

static IS_QUIET: AtomicBool = AtomicBool::new(false);

/// Hides routine lines from now on, unless the user has asked for a log.
pub(crate) fn begin(arguments: &DevArguments) {
    IS_QUIET.store(!arguments.log_json && std::env::var_os("FLOTILLA_LOG").is_none(), Ordering::Relaxed);
}

pub(crate) fn end() {
    IS_QUIET.store(false, Ordering::Relaxed);
}

/// Returns whether this process hides routine log lines now.
pub fn is_quiet() -> bool {
    IS_QUIET.load(Ordering::Relaxed)
}

/// Returns whether to hide a line of a child's log, whose second word is its level.
pub(crate) fn hides(line: &[u8]) -> bool {
    is_quiet() && String::from_utf8_lossy(line).split_whitespace().nth(1) == Some("INFO")
}

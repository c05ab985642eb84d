//! Writes log lines to standard error. Lines of the access log are collected while the node is busy, because a system
//! call for each would cost more than the rest of a cached request.
//!
//! Collected lines are written before any other line, when a worker thread becomes idle, and when the node stops.

use std::io::{self, Write};

use flotilla_base::terminal::escape;
use parking_lot::Mutex;
use tracing::Metadata;
use tracing_subscriber::fmt::MakeWriter;

const ACCESS_TARGET: &str = "flotilla::access";
/// The most bytes that a pipe takes in one piece (`PIPE_BUF`), so that the lines of several processes do not mix.
const MAX_COLLECTED_BYTES: usize = 4096;

static COLLECTED: Mutex<Vec<u8>> = Mutex::new(Vec::new());

pub(super) struct LogOutput {
    may_wait: bool,
    /// Whether the lines have escape sequences of their own. Their formatter must then escape the fields.
    is_coloured: bool,
}

impl LogOutput {
    pub(super) fn new() -> Self {
        Self { may_wait: false, is_coloured: false }
    }

    pub(super) fn coloured() -> Self {
        Self { may_wait: false, is_coloured: true }
    }
}

impl MakeWriter<'_> for LogOutput {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        Self { may_wait: false, ..*self }
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Self {
        Self { may_wait: event.target() == ACCESS_TARGET, ..*self }
    }
}

impl Write for LogOutput {
    /// Takes one whole line.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        // A log holds text from clients and upstreams, and is read in a terminal. The fold is vectorised.
        let is_plain = line.iter().fold(true, |is_plain, byte| is_plain & matches!(byte, b' '..=b'~' | b'\n'));
        let escaped = (!is_plain && !self.is_coloured).then(|| escape(&String::from_utf8_lossy(line)));
        let text = escaped.as_ref().map_or(line, |escaped| escaped.as_bytes());
        append(&mut COLLECTED.lock(), text, self.may_wait, &mut io::stderr()).map(|()| line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        write_out(&mut COLLECTED.lock(), &mut io::stderr())
    }
}

/// Writes the collected lines, unless another thread is logging. That thread writes them when it becomes idle.
pub fn flush() {
    if let Some(mut collected) = COLLECTED.try_lock() {
        // There is no other place to report that the log cannot be written.
        let _ = write_out(&mut collected, &mut io::stderr());
    }
}

fn append(collected: &mut Vec<u8>, line: &[u8], may_wait: bool, out: &mut impl Write) -> io::Result<()> {
    if collected.len() + line.len() > MAX_COLLECTED_BYTES {
        write_out(collected, out)?;
    }
    collected.extend_from_slice(line);
    if may_wait { Ok(()) } else { write_out(collected, out) }
}

fn write_out(collected: &mut Vec<u8>, out: &mut impl Write) -> io::Result<()> {
    let written = out.write_all(collected);
    collected.clear();
    written
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn access_lines_wait_for_another_line_or_a_full_buffer() {
        let (mut collected, mut out) = (Vec::new(), Vec::new());
        append(&mut collected, b"request\n", true, &mut out).unwrap();
        assert!(out.is_empty());
        append(&mut collected, b"warning\n", false, &mut out).unwrap();
        assert_eq!(out, b"request\nwarning\n");
        let line = [b'x'; 1500];
        (0..3).for_each(|_| append(&mut collected, &line, true, &mut out).unwrap());
        assert_eq!((out.len() - 16, collected.len()), (3000, 1500));
    }
}

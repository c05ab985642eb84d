//! Standard output and standard error, which escape every control character but tabs and line breaks. Clippy bans the
//! plain streams in this crate, so that no command can pass text from outside on to a terminal.

#![expect(clippy::disallowed_methods, reason = "this module wraps the streams")]

use std::io::{self, IsTerminal, Stderr, Stdout, Write};

use flotilla_base::terminal::escape;

/// A stream of text. Each write must end at the end of a character.
pub(crate) struct Escaped<W>(W);

impl<W: Write> Write for Escaped<W> {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        self.0.write_all(escape(&String::from_utf8_lossy(text)).as_bytes()).map(|()| text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

impl<W: IsTerminal> Escaped<W> {
    pub(crate) fn is_terminal(&self) -> bool {
        self.0.is_terminal()
    }

    /// Returns the plain stream, for the program's own escape sequences.
    pub(crate) fn unescaped(self) -> W {
        self.0
    }
}

pub(crate) fn stdout() -> Escaped<Stdout> {
    Escaped(io::stdout())
}

pub(crate) fn stderr() -> Escaped<Stderr> {
    Escaped(io::stderr())
}

/// Returns standard output for the content of a file, which a pipe or a file receives unchanged.
pub(crate) fn data_output() -> Box<dyn Write> {
    if stdout().is_terminal() { Box::new(stdout()) } else { Box::new(io::stdout()) }
}

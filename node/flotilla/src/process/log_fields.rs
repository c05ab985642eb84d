//! Formats the fields of a text line as `tracing_subscriber` does without colours, in a fraction of the time. Its
//! formatter passes each name and value through several layers, which made up a fifth of a cached request.

use std::fmt::{self, Write as _};

use flotilla_base::terminal::escape;
use tracing::field::{Field, Visit};
use tracing_subscriber::{
    field::{RecordFields, VisitOutput},
    fmt::{
        FormatFields,
        format::{DefaultVisitor, Writer},
    },
};

pub(super) struct PlainFields;

impl<'w> FormatFields<'w> for PlainFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'w>, fields: R) -> fmt::Result {
        let mut line = Line(String::with_capacity(512));
        fields.record(&mut line);
        writer.write_str(&line.0)
    }
}

/// Formats like [`PlainFields`], and escapes control characters, for a line that has colours of its own.
pub(super) struct EscapedFields;

impl<'w> FormatFields<'w> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'w>, fields: R) -> fmt::Result {
        let mut line = Line(String::new());
        fields.record(&mut line);
        writer.write_str(&escape(&line.0))
    }
}

/// Writing to it does not fail, because it is a string.
struct Line(String);

impl Line {
    fn begin(&mut self, field: &Field) -> &mut String {
        if !self.0.is_empty() {
            self.0.push(' ');
        }
        self.0.push_str(field.name());
        self.0.push('=');
        &mut self.0
    }

    /// Leaves a field to the usual formatter, which escapes control characters in messages and errors.
    fn as_usual(&mut self, record: impl FnOnce(&mut DefaultVisitor<'_>)) {
        let is_empty = self.0.is_empty();
        let mut visitor = DefaultVisitor::new(Writer::new(&mut self.0), is_empty);
        record(&mut visitor);
        let _ = visitor.finish();
    }
}

/// Returns whether the usual formatter writes `field` as its name, `=` and its value.
fn is_ordinary(field: &Field) -> bool {
    !matches!(field.name().as_bytes(), b"message" | [b'l', b'o', b'g', b'.', ..] | [b'r', b'#', ..])
}

impl Visit for Line {
    fn record_str(&mut self, field: &Field, value: &str) {
        let needs_no_escape = |byte| matches!(byte, b' '..=b'~') && byte != b'"' && byte != b'\\';
        if !is_ordinary(field) || !value.bytes().all(needs_no_escape) {
            return self.as_usual(|usual| usual.record_str(field, value));
        }
        let line = self.begin(field);
        line.push('"');
        line.push_str(value);
        line.push('"');
    }

    fn record_error(&mut self, field: &Field, value: &(dyn std::error::Error + 'static)) {
        self.as_usual(|usual| usual.record_error(field, value));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if is_ordinary(field) {
            let _ = write!(self.begin(field), "{value:?}");
        } else {
            self.as_usual(|usual| usual.record_debug(field, value));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;
    use tracing_subscriber::fmt::format::DefaultFields;

    use super::*;

    #[derive(Clone, Default)]
    struct Captured(Arc<Mutex<Vec<u8>>>);

    impl std::io::Write for Captured {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().write(bytes)
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    fn lines(fields: impl for<'w> FormatFields<'w> + Send + Sync + 'static) -> String {
        let captured = Captured::default();
        let writer = captured.clone();
        let format = tracing_subscriber::fmt().without_time().with_ansi(false).fmt_fields(fields);
        tracing::subscriber::with_default(format.with_writer(move || writer.clone()).finish(), || {
            let _span = tracing::info_span!("task", name = "fill").entered();
            for text in ["", "a/b it's", "\"\\", "line\nbreak", "\u{1b}[2J\u{7f}\u{9b}", "größe"] {
                let error: &dyn std::error::Error = &std::io::Error::other(text);
                let absent = None::<&str>;
                tracing::info!(text, number = 7_u64, shown = %text, absent, r#type = true, error, "got {text}");
                tracing::info!(text, ratio = 0.5);
            }
        });
        String::from_utf8(captured.0.lock().clone()).unwrap()
    }

    #[test]
    fn lines_equal_those_of_the_usual_formatter() {
        let usual = lines(DefaultFields::new());
        assert!(usual.contains("text=\"a/b it's\" number=7"), "{usual}");
        assert_eq!(lines(PlainFields), usual);
    }
}

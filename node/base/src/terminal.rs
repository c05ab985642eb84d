//! Keeps control characters in text from outside away from terminals, which would act on them.

use std::fmt::Write;

/// Returns whether a terminal acts on a character instead of showing it: the C0 and C1 controls, DEL, and the
/// characters that separate lines or change the direction of text.
pub fn is_control(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Writes control characters as `\u001b`, but keeps tabs and line breaks. CRLF becomes LF.
///
/// JSON has the same notation, and can hold these characters only in its strings. So a JSON text keeps its meaning.
pub fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for (at, c) in text.char_indices() {
        match c {
            '\r' if text[at..].starts_with("\r\n") => {}
            c if is_control(c) && !matches!(c, '\n' | '\t') => {
                // Writing to a string cannot fail.
                let _ = write!(escaped, "\\u{:04x}", u32::from(c));
            }
            c => escaped.push(c),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_control_characters_are_escaped() {
        let escaped = escape("\0\u{3}\u{1b}[2J\r\u{7f}\u{9b}\u{202e}\u{2066}");
        assert_eq!(escaped, r"\u0000\u0003\u001b[2J\u000d\u007f\u009b\u202e\u2066");
        assert_eq!(escape("caf\u{e9}\t\u{5d0} \\\r\n\n"), "caf\u{e9}\t\u{5d0} \\\n\n");
    }
}

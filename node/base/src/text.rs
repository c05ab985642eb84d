//! Reads all text that a person gives to the program, in a file or on standard input.
//!
//! Editors and shells save the same text in many ways. This module accepts UTF-8 and UTF-16, with or without a byte
//! order mark, and any style of line ending. It returns text with `\n` line endings, without byte order marks and
//! without blank lines at the end. Callers open the file, and add its name to any error.

mod encoding;
#[cfg(test)]
mod tests;

use std::{
    io::{self, Read},
    ops::Range,
};

use self::encoding::Encoding;
use crate::ByteLen;

pub const BYTE_ORDER_MARK: char = '\u{feff}';
/// Ctrl-Z, which the Windows `copy` command appends when it joins files. It is stripped from the end of a text.
const END_OF_FILE: char = '\u{1a}';

/// Reads and decodes at most `limit` bytes.
///
/// # Errors
/// As [`read_bytes`] and [`decode`].
pub fn read(from: impl Read, limit: ByteLen) -> io::Result<String> {
    decode(&read_bytes(from, limit)?)
}

/// Reads the input without decoding it.
///
/// # Errors
/// Fails if the input cannot be read or is larger than `limit`. It never returns a part of the input.
pub fn read_bytes(from: impl Read, limit: ByteLen) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    from.take(limit.0.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > limit.0 {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, format!("it is larger than {limit}")));
    }
    Ok(bytes)
}

/// Decodes a text file. Bytes that are not valid UTF-8 are read as Windows-1252 instead of causing an error. They are
/// usually in a comment, where a wrong guess does no harm.
///
/// # Errors
/// Fails for binary data and for damaged UTF-16.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    let mut text = String::with_capacity(bytes.len());
    for_each_character(bytes, Encoding::of(bytes), |_, character| text.push(character))?;
    text.truncate(text.trim_end_matches(END_OF_FILE).len());
    let content = text.trim_end().len();
    if let Some(line_end) = text[content..].find('\n') {
        text.truncate(content + line_end + 1);
    }
    Ok(text)
}

/// Decodes a password, token or passphrase. Blank lines around it and its line ending are dropped. Spaces on its line
/// are kept, because a password may contain them.
///
/// # Errors
/// Fails like [`decode`], and also if the bytes are not valid UTF-8 or UTF-16. Guessing another encoding could silently
/// change the secret.
pub fn decode_secret(bytes: &[u8]) -> io::Result<String> {
    if Encoding::of(bytes) == Encoding::Utf8 && str::from_utf8(bytes).is_err() {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "its encoding is not known: save it as UTF-8"));
    }
    let text = decode(bytes)?;
    let leading_space = &text[..text.len() - text.trim_start().len()];
    let first_line = leading_space.rfind('\n').map_or(0, |line_end| line_end + 1);
    Ok(text[first_line..].trim_end_matches('\n').to_owned())
}

/// Returns whether [`decode`] reads these bytes as UTF-16.
pub fn is_utf16(bytes: &[u8]) -> bool {
    Encoding::of(bytes) != Encoding::Utf8
}

/// Applies `edits` to the file content `bytes`. The new text is written in the file's encoding, and all other bytes
/// stay unchanged.
///
/// Each range is a position in the decoded text, as [`decode`] returns it. The ranges must be sorted and non-empty, and
/// must not overlap.
///
/// # Errors
/// As [`decode`].
pub fn replace(bytes: &[u8], edits: &[(Range<usize>, String)]) -> io::Result<Vec<u8>> {
    let encoding = Encoding::of(bytes);
    let mut wanted = edits.iter().flat_map(|(range, _)| [range.start, range.end]).peekable();
    let (mut offsets, mut decoded) = (Vec::new(), 0);
    for_each_character(bytes, encoding, |offset, character| {
        while wanted.next_if(|position| *position <= decoded).is_some() {
            offsets.push(offset);
        }
        decoded += character.len_utf8();
    })?;
    offsets.resize(2 * edits.len(), bytes.len());
    let (mut edited, mut copied) = (Vec::with_capacity(bytes.len()), 0);
    for ([start, end], (_, replacement)) in offsets.as_chunks::<2>().0.iter().zip(edits) {
        edited.extend_from_slice(&bytes[copied..*start]);
        encoding.encode(replacement, &mut edited);
        copied = *end;
    }
    edited.extend_from_slice(&bytes[copied..]);
    Ok(edited)
}

/// Calls `visit` with each character of the text and its offset in `bytes`.
fn for_each_character(bytes: &[u8], encoding: Encoding, mut visit: impl FnMut(usize, char)) -> io::Result<()> {
    let mut previous = '\n';
    encoding.decode(bytes, |offset, character| {
        match (previous, character) {
            // Drop a byte order mark at the start of any line, because files that were joined with `cat` have one at
            // the start of each part.
            ('\n' | '\r', BYTE_ORDER_MARK) => return,
            ('\r', '\n') => {}
            (_, '\r') => visit(offset, '\n'),
            _ => visit(offset, character),
        }
        previous = character;
    })
}

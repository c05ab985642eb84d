//! Detects the encoding of a file, and converts between its bytes and characters.

use std::io;

/// The characters of the bytes 0x80 to 0x9f in Windows-1252. All other bytes are equal to their code points.
const WINDOWS_1252: [char; 32] = [
    '€', '\u{81}', '‚', 'ƒ', '„', '…', '†', '‡', 'ˆ', '‰', 'Š', '‹', 'Œ', '\u{8d}', 'Ž', '\u{8f}', '\u{90}', '‘', '’',
    '“', '”', '•', '–', '—', '˜', '™', 'š', '›', 'œ', '\u{9d}', 'ž', 'Ÿ',
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Encoding {
    /// UTF-8. Bytes that are not valid UTF-8 are read as Windows-1252, so files in that encoding work too.
    Utf8,
    Utf16Le,
    Utf16Be,
}

impl Encoding {
    pub(super) fn of(bytes: &[u8]) -> Self {
        // Without a byte order mark, UTF-16 is recognised by its zero bytes. Each ASCII character has one in UTF-16,
        // whereas UTF-8 text has none.
        let units = bytes.as_chunks::<2>().0;
        let is_mostly_ascii = |zero: usize| {
            let ascii = units.iter().filter(|unit| unit[zero] == 0 && unit[1 - zero] != 0).count();
            units.len() > 1 && ascii > units.len() / 2
        };
        match bytes {
            [0xff, 0xfe, ..] => Self::Utf16Le,
            [0xfe, 0xff, ..] => Self::Utf16Be,
            _ if !bytes.contains(&0) => Self::Utf8,
            _ if is_mostly_ascii(1) => Self::Utf16Le,
            _ if is_mostly_ascii(0) => Self::Utf16Be,
            _ => Self::Utf8,
        }
    }

    /// Calls `visit` with each character and its offset in `bytes`.
    pub(super) fn decode(self, bytes: &[u8], mut visit: impl FnMut(usize, char)) -> io::Result<()> {
        let invalid = |why: &str| io::Error::new(io::ErrorKind::InvalidData, why);
        let mut offset = 0;
        let mut next = |character: char, width: usize| {
            if character == '\0' {
                return Err(invalid("it is not text in UTF-8 or UTF-16"));
            }
            visit(offset, character);
            offset += width;
            Ok(())
        };
        if self == Self::Utf8 {
            for chunk in bytes.utf8_chunks() {
                chunk.valid().chars().try_for_each(|character| next(character, character.len_utf8()))?;
                chunk.invalid().iter().try_for_each(|byte| next(windows_1252(*byte), 1))?;
            }
            return Ok(());
        }
        let damaged = || invalid("it begins as UTF-16, but is cut off or continues in another encoding");
        let (units, []) = bytes.as_chunks::<2>() else { return Err(damaged()) };
        let unit = if self == Self::Utf16Le { u16::from_le_bytes } else { u16::from_be_bytes };
        for character in char::decode_utf16(units.iter().copied().map(unit)) {
            let character = character.map_err(|_| damaged())?;
            next(character, 2 * character.len_utf16())?;
        }
        Ok(())
    }

    pub(super) fn encode(self, text: &str, bytes: &mut Vec<u8>) {
        match self {
            Self::Utf8 => bytes.extend_from_slice(text.as_bytes()),
            Self::Utf16Le => bytes.extend(text.encode_utf16().flat_map(u16::to_le_bytes)),
            Self::Utf16Be => bytes.extend(text.encode_utf16().flat_map(u16::to_be_bytes)),
        }
    }
}

fn windows_1252(byte: u8) -> char {
    match byte {
        0x80..=0x9f => WINDOWS_1252[usize::from(byte - 0x80)],
        _ => char::from(byte),
    }
}

//! Decodes the passphrase that encrypts a keyring or the keys in a backup.

use flotilla_base::{Secret, text};

/// A passphrase from a file, in every form that keys may have been encrypted with.
///
/// New keys are encrypted with the file's decoded text. Existing keyrings and backups may be encrypted with its raw
/// bytes, including any byte order mark and carriage returns. They must open with the original file, and also with a
/// copy from which these characters were removed.
#[derive(Debug)]
pub struct Passphrase {
    /// The form that new keys are encrypted with.
    pub current: Secret,
    earlier: Vec<Secret>,
}

impl Passphrase {
    /// Derives the passphrase from a file's content. Content that is not text, such as random bytes, is used without
    /// decoding.
    pub fn of(bytes: &[u8]) -> Self {
        let end = bytes.iter().rposition(|byte| !b"\r\n".contains(byte)).map_or(0, |last| last + 1);
        let undecoded = Secret::new(&bytes[..end]);
        let Ok(decoded) = text::decode_secret(bytes) else { return Self { current: undecoded, earlier: Vec::new() } };
        let marked = Secret::from(format!("{}{decoded}", text::BYTE_ORDER_MARK));
        let current = Secret::from(decoded);
        let is_another = ![current.expose(), marked.expose()].contains(&undecoded.expose());
        Self { current, earlier: is_another.then_some(undecoded).into_iter().chain([marked]).collect() }
    }

    /// Returns the variants of the passphrase to try when decrypting: the current one first, then the legacy encodings.
    pub fn forms(&self) -> impl Iterator<Item = &Secret> {
        [&self.current].into_iter().chain(&self.earlier)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_binary_passphrase_is_used_unchanged() {
        assert_eq!(Passphrase::of(b"\x9c\r\0\xf1 \n").current.expose(), b"\x9c\r\0\xf1 ");
    }
}

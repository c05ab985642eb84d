//! Decodes the passphrase that encrypts a keyring or the keys in a backup.

use flotilla_base::{Secret, text};

/// A passphrase, with the legacy forms that existing keys may be encrypted with.
///
/// A legacy form is the passphrase file's raw bytes, including any byte order mark and carriage returns. Keyrings and
/// backups encrypted in that way must open with the original file, and also with a copy that lacks those bytes.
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

    /// Returns the forms to try on existing keys, the current one first.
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

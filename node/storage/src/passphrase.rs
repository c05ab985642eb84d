//! Decodes the passphrase that encrypts a keyring or the keys in a backup.

use flotilla_base::{Secret, text};

/// A passphrase that was read from a file, plus variants of it to try when decrypting.
///
/// New keys are encrypted with the file's text, without any byte order mark or carriage returns. An existing keyring or
/// backup may have been encrypted with those characters included. The variants can still decrypt it, whether or not the
/// file still has the characters.
#[derive(Debug)]
pub struct Passphrase {
    /// The form that new keys are encrypted with.
    pub current: Secret,
    earlier: Vec<Secret>,
}

impl Passphrase {
    /// Reads a passphrase from a file's content. If the content is text, it is decoded. Otherwise its raw bytes are
    /// used, without any trailing line breaks.
    pub fn of(bytes: &[u8]) -> Self {
        let end = bytes.iter().rposition(|byte| !b"\r\n".contains(byte)).map_or(0, |last| last + 1);
        let undecoded = Secret::new(&bytes[..end]);
        let Ok(decoded) = text::decode_secret(bytes) else { return Self { current: undecoded, earlier: Vec::new() } };
        let marked = Secret::from(format!("{}{decoded}", text::BYTE_ORDER_MARK));
        let current = Secret::from(decoded);
        let is_another = ![current.expose(), marked.expose()].contains(&undecoded.expose());
        Self { current, earlier: is_another.then_some(undecoded).into_iter().chain([marked]).collect() }
    }

    /// Returns the forms of the passphrase to try when decrypting. The form for new keys comes first. The others, such
    /// as the file's raw bytes, may be needed for older keys.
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

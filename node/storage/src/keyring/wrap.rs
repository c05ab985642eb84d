//! Encrypts the keyring file with a passphrase that is stored elsewhere, so that a stolen disk reveals no secrets.

use std::num::NonZeroU32;

use aws_lc_rs::{
    aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    pbkdf2::{PBKDF2_HMAC_SHA256, derive},
};
use flotilla_base::Secret;
use flotilla_runtime::Host;
use serde::{Deserialize, Serialize};

/// PBKDF2 iterations, as OWASP recommends (2023) for passphrases chosen by people. They take about 0.2 s at each start.
const ROUNDS: NonZeroU32 = NonZeroU32::new(600_000).expect("the number of rounds is not zero");
/// Maximum PBKDF2 iterations accepted from a file, so that a damaged file cannot stall the start for an hour.
const MAX_ROUNDS: u32 = 10_000_000;

#[derive(Serialize, Deserialize)]
pub(super) struct WrappedKeyring {
    salt: [u8; 16],
    rounds: u32,
    nonce: [u8; NONCE_LEN],
    text: Vec<u8>,
}

impl WrappedKeyring {
    pub(super) fn encrypt(host: &Host, passphrase: &Secret, content: Vec<u8>) -> Self {
        let (salt, nonce, mut text) = (host.entropy.bytes(), host.entropy.bytes(), content);
        cipher(passphrase, &salt, ROUNDS)
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut text)
            .expect("a keyring is far below 64 GiB");
        Self { salt, rounds: ROUNDS.get(), nonce, text }
    }

    /// Decrypts the content. Returns `None` if the passphrase is wrong or the file is damaged.
    pub(super) fn decrypt(mut self, passphrase: &Secret) -> Option<Vec<u8>> {
        let rounds = NonZeroU32::new(self.rounds).filter(|rounds| rounds.get() <= MAX_ROUNDS)?;
        let cipher = cipher(passphrase, &self.salt, rounds);
        let plain =
            cipher.open_in_place(Nonce::assume_unique_for_key(self.nonce), Aad::empty(), &mut self.text).ok()?;
        Some(plain.to_vec())
    }
}

fn cipher(passphrase: &Secret, salt: &[u8], rounds: NonZeroU32) -> LessSafeKey {
    let mut key = [0; 32];
    derive(PBKDF2_HMAC_SHA256, rounds, salt, passphrase.expose(), &mut key);
    let unbound = UnboundKey::new(&AES_256_GCM, &key).expect("32 bytes are an AES-256 key");
    key.fill(0);
    LessSafeKey::new(unbound)
}

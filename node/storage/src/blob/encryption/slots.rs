//! The header of an encrypted file. It holds the file's key once for each public key that may open the file.
//!
//! The header has 4 KiB: `FLOTENC` and a version byte, padded to 128 bytes, and then 31 *slots* of 128 bytes. A slot
//! holds the recipient's public key, an ephemeral public key, the encrypted file key with its tag, padding and a
//! CRC-32. A slot whose CRC is wrong is free.
//!
//! The file key is wrapped as in the age format: X25519, then HKDF-SHA-256 over both public keys, then an AEAD with a
//! zero nonce, here AES-256-GCM. Each wrapping key is used once.
//!
//! No slot crosses a disk sector, and a new slot is synced before an old one is erased. A crash therefore always
//! leaves a slot that opens the file.

use std::io;

use aws_lc_rs::{
    aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    agreement::{PrivateKey, UnparsedPublicKey, X25519, agree},
    hkdf::{HKDF_SHA256, Salt},
};
use flotilla_base::Secret;
use flotilla_registry::kms::PublicKey;
use flotilla_runtime::{Entropy, File};

use crate::blob::write::resume::read_at;

pub(super) const HEADER_BYTES: usize = 4096;
const MAGIC: [u8; 8] = *b"FLOTENC\x01";
const SLOT_BYTES: usize = 128;
const SLOTS: usize = HEADER_BYTES / SLOT_BYTES - 1;
/// Maximum number of keys that open one file. One slot stays free, so that a key can be added before one is removed.
const MAX_RECIPIENTS: usize = SLOTS - 1;
const EPHEMERAL_AT: usize = 32;
const WRAPPED_AT: usize = 64;
const WRAPPED_END: usize = WRAPPED_AT + 32 + 16;
const CRC_AT: usize = SLOT_BYTES - 4;
/// The context of the key derivation. It must never change, because stored files depend on it.
const DERIVATION: &[u8] = b"flotilla 2026-12 blob: file key";

type Slot = [u8; SLOT_BYTES];
pub(super) type PrivateKeys<'a> = &'a dyn Fn(&PublicKey) -> Option<Secret>;

/// The slots of one file, by position.
pub(super) struct Slots(Vec<Option<Slot>>);

pub(super) fn damaged(why: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

/// Returns the public key for 32 secret bytes, or `None` for any other length.
pub fn public_key_of(private_key: &[u8]) -> Option<PublicKey> {
    let public_key = PrivateKey::from_private_key(&X25519, private_key).ok()?.compute_public_key().ok()?;
    public_key.as_ref().try_into().ok()
}

/// Returns the cipher that wraps the file key in `slot`, whose public keys must be filled in. `private_key` belongs to
/// one of them, and `other` is the other one.
fn wrapping_cipher(slot: &Slot, private_key: &[u8], other: &[u8]) -> Option<LessSafeKey> {
    let derive = |shared: &[u8]| {
        let key = Salt::new(HKDF_SHA256, &slot[..WRAPPED_AT]).extract(shared);
        key.expand(&[DERIVATION], &AES_256_GCM).map(UnboundKey::from).map_err(drop)
    };
    let private_key = PrivateKey::from_private_key(&X25519, private_key).ok()?;
    agree(&private_key, UnparsedPublicKey::new(&X25519, other), (), derive).ok().map(LessSafeKey::new)
}

fn wrap(file_key: &Secret, recipient: &PublicKey, entropy: &Entropy) -> io::Result<Slot> {
    let (mut slot, ephemeral) = ([0; SLOT_BYTES], Secret::new(entropy.bytes::<32>()));
    let mut fill = || {
        slot[..EPHEMERAL_AT].copy_from_slice(recipient);
        slot[EPHEMERAL_AT..WRAPPED_AT].copy_from_slice(&public_key_of(ephemeral.expose())?);
        let (mut wrapped, nonce) = (file_key.expose().to_vec(), Nonce::assume_unique_for_key([0; NONCE_LEN]));
        let cipher = wrapping_cipher(&slot, ephemeral.expose(), recipient)?;
        cipher.seal_in_place_append_tag(nonce, Aad::empty(), &mut wrapped).ok()?;
        slot[WRAPPED_AT..WRAPPED_END].copy_from_slice(&wrapped);
        Some(())
    };
    fill().ok_or_else(|| io::Error::other("a public key is invalid"))?;
    let crc = crc32fast::hash(&slot[..CRC_AT]);
    slot[CRC_AT..].copy_from_slice(&crc.to_le_bytes());
    Ok(slot)
}

fn unwrap(slot: &Slot, private_key: &Secret) -> Option<Secret> {
    let cipher = wrapping_cipher(slot, private_key.expose(), &slot[EPHEMERAL_AT..WRAPPED_AT])?;
    let (mut wrapped, nonce) = (slot[WRAPPED_AT..WRAPPED_END].to_vec(), Nonce::assume_unique_for_key([0; NONCE_LEN]));
    let file_key = Secret::new(&*cipher.open_in_place(nonce, Aad::empty(), &mut wrapped).ok()?);
    wrapped.fill(0);
    Some(file_key)
}

fn recipient(slot: &Slot) -> PublicKey {
    slot.first_chunk().copied().unwrap_or_default()
}

fn limited(recipients: &[PublicKey]) -> &[PublicKey] {
    &recipients[..recipients.len().min(MAX_RECIPIENTS)]
}

/// Returns the header of a new file, which the first [`MAX_RECIPIENTS`] of `recipients` open.
pub(super) fn header(file_key: &Secret, recipients: &[PublicKey], entropy: &Entropy) -> io::Result<Vec<u8>> {
    let mut header = MAGIC.to_vec();
    header.resize(SLOT_BYTES, 0);
    for recipient in limited(recipients) {
        header.extend(wrap(file_key, recipient, entropy)?);
    }
    header.resize(HEADER_BYTES, 0);
    Ok(header)
}

impl Slots {
    /// Reads a file's header.
    ///
    /// # Errors
    /// `InvalidData` if the header is damaged, so that no key can open the file.
    pub(super) fn read(file: &dyn File) -> io::Result<Self> {
        let mut header = vec![0; HEADER_BYTES];
        let is_header = read_at(file, 0, &mut header)? == HEADER_BYTES && header.starts_with(&MAGIC);
        let is_used = |slot: &Slot| slot[CRC_AT..] == crc32fast::hash(&slot[..CRC_AT]).to_le_bytes();
        let slots = Self(header.as_chunks().0[1..].iter().map(|slot| Some(*slot).filter(is_used)).collect());
        if is_header && slots.used().next().is_some() { Ok(slots) } else { Err(damaged("its header is damaged")) }
    }

    fn used(&self) -> impl Iterator<Item = &Slot> {
        self.0.iter().flatten()
    }

    fn has(&self, public_key: &PublicKey) -> bool {
        self.used().any(|slot| recipient(slot) == *public_key)
    }

    pub(super) fn recipients(&self) -> impl Iterator<Item = PublicKey> {
        self.used().map(recipient)
    }

    /// Returns whether exactly `recipients` open the file.
    pub(super) fn are_for(&self, recipients: &[PublicKey]) -> bool {
        let wanted = limited(recipients);
        wanted.iter().all(|key| self.has(key)) && self.used().all(|slot| wanted.contains(&recipient(slot)))
    }

    /// Returns the file's key, or `None` if no private key for it is available.
    ///
    /// # Errors
    /// `InvalidData` if there is such a private key, but its slot does not decrypt.
    pub(super) fn file_key(&self, private_keys: PrivateKeys<'_>) -> io::Result<Option<Secret>> {
        let mut available = self.used().filter_map(|slot| Some((slot, private_keys(&recipient(slot))?))).peekable();
        if available.peek().is_none() {
            return Ok(None);
        }
        let file_key = available.find_map(|(slot, private_key)| unwrap(slot, &private_key));
        file_key.map(Some).ok_or_else(|| damaged("its key does not decrypt"))
    }

    /// Adds the missing `recipients` to the file, and then removes all others.
    ///
    /// Nothing is removed unless one of the remaining keys is available. Otherwise a copy that a repository has just
    /// pushed, and not linked yet, could become locked.
    pub(super) fn change(
        &mut self,
        file: &dyn File,
        recipients: &[PublicKey],
        private_keys: PrivateKeys<'_>,
        entropy: &Entropy,
    ) -> io::Result<()> {
        let Some(file_key) = self.file_key(private_keys)? else { return Ok(()) };
        let (wanted, offset) = (limited(recipients), |at: usize| ((at + 1) * SLOT_BYTES) as u64);
        let missing: Vec<&PublicKey> = wanted.iter().filter(|key| !self.has(key)).collect();
        let free = self.0.iter_mut().enumerate().filter(|(_, slot)| slot.is_none());
        for ((at, slot), recipient) in free.zip(missing) {
            file.write_at(offset(at), slot.insert(wrap(&file_key, recipient, entropy)?))?;
        }
        file.sync()?;
        if wanted.iter().any(|key| self.has(key) && private_keys(key).is_some()) {
            for (at, slot) in self.0.iter_mut().enumerate() {
                if slot.take_if(|slot| !wanted.contains(&recipient(slot))).is_some() {
                    file.write_at(offset(at), &[0; SLOT_BYTES])?;
                }
            }
            file.sync()?;
        }
        Ok(())
    }
}

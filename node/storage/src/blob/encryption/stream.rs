//! Writes and reads the format of [`EncryptedFile`] as a stream, for copies that are not on a disk.

use std::{io, sync::Arc};

use flotilla_registry::kms::PublicKey;
use flotilla_runtime::{Entropy, File};
use parking_lot::Mutex;

use super::{
    EncryptedFile,
    file::{FRAME_BYTES, STORED_FRAME_BYTES},
    slots::{HEADER_BYTES, damaged},
};
use crate::BlobStore;

/// Encrypts a blob's bytes in order.
pub struct Encryptor {
    file: EncryptedFile,
    /// The plain offset of the first byte in `pending`.
    offset: u64,
    pending: Vec<u8>,
}

/// Decrypts the frames of a blob in order.
pub struct Decryptor {
    file: EncryptedFile,
    /// The plain offset of the next byte to return.
    offset: u64,
    len: u64,
    pending: Vec<u8>,
}

impl Encryptor {
    /// Returns an encryptor for `recipients`, and the header that precedes its frames.
    ///
    /// # Errors
    /// Fails if a public key is invalid.
    pub fn new(recipients: &[PublicKey], entropy: Entropy) -> io::Result<(Self, Vec<u8>)> {
        let header = Arc::new(Header::default());
        let file = EncryptedFile::create(header.clone(), recipients, entropy)?;
        let bytes = header.0.lock().clone();
        Ok((Self { file, offset: 0, pending: Vec::new() }, bytes))
    }

    /// Returns the frames that `plain` completes. With `is_last`, that includes the short frame at the end.
    ///
    /// # Errors
    /// Fails if the cipher does.
    pub fn update(&mut self, plain: &[u8], is_last: bool) -> io::Result<Vec<u8>> {
        self.pending.extend_from_slice(plain);
        let ready = self.pending.len() - if is_last { 0 } else { self.pending.len() % FRAME_BYTES as usize };
        let mut frames = Vec::with_capacity(ready + ready / 512);
        for frame in self.pending[..ready].chunks(FRAME_BYTES as usize) {
            self.file.encrypt(self.offset, frame, &mut frames)?;
            self.offset += frame.len() as u64;
        }
        self.pending.drain(..ready);
        Ok(frames)
    }
}

impl Decryptor {
    pub const HEADER_BYTES: usize = HEADER_BYTES;

    /// Returns the position in the stored bytes of the frame that holds the plain `offset`.
    pub fn stored_offset(offset: u64) -> u64 {
        EncryptedFile::stored_len(offset - offset % FRAME_BYTES)
    }

    /// Returns the plain bytes of the frames that `stored` completes. Ignores what follows the last frame.
    ///
    /// # Errors
    /// Fails if a frame is damaged.
    pub fn update(&mut self, stored: &[u8]) -> io::Result<Vec<u8>> {
        self.pending.extend_from_slice(stored);
        let (mut plain, mut used) = (Vec::with_capacity(self.pending.len()), 0);
        while self.offset < self.len {
            let left = EncryptedFile::stored_len(self.len) - Self::stored_offset(self.offset);
            let Some(frame) = self.pending.get_mut(used..used + left.min(STORED_FRAME_BYTES) as usize) else { break };
            let at = plain.len();
            plain.resize(at + frame.len(), 0);
            let count = self.file.decrypt_frame(self.offset, frame, &mut plain[at..]);
            let count = count.ok_or_else(|| damaged("a frame does not match its authentication tag"))?;
            plain.truncate(at + count);
            (used, self.offset) = (used + frame.len(), self.offset + count as u64);
        }
        self.pending.drain(..if self.offset < self.len { used } else { self.pending.len() });
        Ok(plain)
    }
}

impl BlobStore {
    /// Returns a decryptor for the bytes `from..len` of a blob, or `None` if no available key opens `header`. It
    /// expects the stored bytes from [`Decryptor::stored_offset`] on.
    ///
    /// # Errors
    /// Fails if the header is damaged.
    pub fn decryptor(&self, header: Vec<u8>, from: u64, len: u64) -> io::Result<Option<Decryptor>> {
        let (header, entropy) = (Arc::new(Header(Mutex::new(header))), self.0.host.entropy.clone());
        let file = EncryptedFile::open(header, &|public_key| self.0.private_key(public_key), entropy)?;
        Ok(file.map(|file| Decryptor { file, offset: from, len, pending: Vec::new() }))
    }
}

/// A file in memory that holds only a header.
#[derive(Default)]
struct Header(Mutex<Vec<u8>>);

impl File for Header {
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<usize> {
        io::Read::read(&mut self.0.lock().get(offset as usize..).unwrap_or_default(), into)
    }

    fn read_cached(&self, offset: u64, into: &mut [u8]) -> io::Result<Option<usize>> {
        self.read_at(offset, into).map(Some)
    }

    fn write_at(&self, _: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.lock().extend_from_slice(bytes);
        Ok(())
    }

    fn set_len(&self, _: u64) -> io::Result<()> {
        Err(io::Error::other("a header cannot be cut"))
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.lock().len() as u64)
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}

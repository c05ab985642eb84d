//! An append-only file whose content is encrypted with AES-256-GCM.
//!
//! After the header (see `slots`) come *frames* of 32 KiB each; only the last may be shorter. A frame is a nonce, the
//! ciphertext and the tag, and its number is the associated data. Nonces are random, because a resumed fill writes the
//! same frames again, possibly with other bytes.
//!
//! The format has no end mark. The blob's digest reveals a file that was cut between two frames.
//!
//! An unfinished frame is written only at a sync. After a crash, writing resumes at the first torn frame.

use std::{
    cell::RefCell,
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use flotilla_base::Secret;
use flotilla_registry::kms::PublicKey;
use flotilla_runtime::{Entropy, File};
use parking_lot::RwLock;

use super::slots::{self, HEADER_BYTES, PrivateKeys, Slots, damaged};
use crate::blob::write::resume::read_at;

/// The plain bytes in a frame. Readers ask for aligned blocks of this size, so they decrypt no byte in vain.
pub(super) const FRAME_BYTES: u64 = 32 << 10;
const TAG_BYTES: usize = 16;
const OVERHEAD_BYTES: u64 = (NONCE_LEN + TAG_BYTES) as u64;
pub(super) const STORED_FRAME_BYTES: u64 = FRAME_BYTES + OVERHEAD_BYTES;
/// Number of frames that are read with one system call. They stay in the processor's cache until they are decrypted.
const FRAMES_PER_READ: u64 = 4;

thread_local! {
    static CIPHERTEXT: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Presents the plain content of an encrypted file. Writes must append.
pub struct EncryptedFile {
    stored: Arc<dyn File>,
    cipher: LessSafeKey,
    entropy: Entropy,
    /// The plain length. All full frames within it are on disk and never change, so reading them needs no lock.
    len: AtomicU64,
    tail: RwLock<Tail>,
}

/// The last frame while it is not full. It is written only when it is full, and at each sync.
#[derive(Default)]
struct Tail {
    /// The frame's plain bytes, or `None` if they are only on disk.
    bytes: Option<Vec<u8>>,
    is_unwritten: bool,
}

impl EncryptedFile {
    /// Writes the header to the empty file `stored`. Each of `recipients` can open the result.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn create(stored: Arc<dyn File>, recipients: &[PublicKey], entropy: Entropy) -> io::Result<Self> {
        let file_key = Secret::new(entropy.bytes::<32>());
        stored.write_at(0, &slots::header(&file_key, recipients, &entropy)?)?;
        Self::with_key(stored, &file_key, entropy)
    }

    /// Opens an existing file. Returns `None` if it is locked.
    pub(super) fn open(stored: Arc<dyn File>, keys: PrivateKeys<'_>, entropy: Entropy) -> io::Result<Option<Self>> {
        let file_key = Slots::read(&*stored)?.file_key(keys)?;
        file_key.map(|file_key| Self::with_key(stored, &file_key, entropy)).transpose()
    }

    fn with_key(stored: Arc<dyn File>, file_key: &Secret, entropy: Entropy) -> io::Result<Self> {
        let key = UnboundKey::new(&AES_256_GCM, file_key.expose()).map_err(|_| damaged("its key is invalid"))?;
        let len = AtomicU64::new(Self::plain_len(stored.len()?));
        Ok(Self { stored, cipher: LessSafeKey::new(key), entropy, len, tail: RwLock::default() })
    }

    /// Returns the length of the content of a file that takes `stored_len` bytes.
    pub fn plain_len(stored_len: u64) -> u64 {
        let frames = stored_len.saturating_sub(HEADER_BYTES as u64);
        frames / STORED_FRAME_BYTES * FRAME_BYTES + (frames % STORED_FRAME_BYTES).saturating_sub(OVERHEAD_BYTES)
    }

    /// Returns the length of a file whose content has `plain_len` bytes.
    pub fn stored_len(plain_len: u64) -> u64 {
        HEADER_BYTES as u64 + plain_len + plain_len.div_ceil(FRAME_BYTES) * OVERHEAD_BYTES
    }

    /// Cuts the file before the first frame that a crash left half written.
    pub(super) fn drop_torn_frames(&self) -> io::Result<()> {
        for start in (0..self.len()?).step_by(FRAME_BYTES as usize) {
            match self.read_at(start, &mut [0]) {
                Err(error) if error.kind() == io::ErrorKind::InvalidData => return self.set_len(start),
                outcome => drop(outcome?),
            }
        }
        Ok(())
    }

    /// Takes the plain bytes of the unfinished frame out of `tail`, or reads them from the disk.
    fn take_tail(&self, tail: &mut Tail, len: u64) -> io::Result<Vec<u8>> {
        if let Some(bytes) = tail.bytes.take() {
            return Ok(bytes);
        }
        let mut bytes = vec![0; (len % FRAME_BYTES) as usize];
        self.decrypt(frame_start(len), &mut bytes, len, true)?;
        Ok(bytes)
    }

    /// Appends the frame that begins at the plain offset `start` to `out`.
    pub(super) fn encrypt(&self, start: u64, plain: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
        let nonce = self.entropy.bytes::<NONCE_LEN>();
        out.extend(nonce);
        let text_at = out.len();
        out.extend_from_slice(plain);
        let (nonce, text) = (Nonce::assume_unique_for_key(nonce), &mut out[text_at..]);
        let tag = self.cipher.seal_in_place_separate_tag(nonce, frame_number(start), text);
        out.extend_from_slice(tag.map_err(|_| io::Error::other("failed to encrypt"))?.as_ref());
        Ok(())
    }

    /// Fills `into` from the frames on disk, in a file whose plain length is `len`. Returns `false` if `may_wait` is
    /// not set and the frames are not in the page cache.
    fn decrypt(&self, mut offset: u64, mut into: &mut [u8], len: u64, may_wait: bool) -> io::Result<bool> {
        CIPHERTEXT.with_borrow_mut(|buffer| {
            buffer.resize((FRAMES_PER_READ * STORED_FRAME_BYTES) as usize, 0);
            while !into.is_empty() {
                let (start, wanted_end) = (frame_start(offset), offset + into.len() as u64);
                let end = wanted_end.next_multiple_of(FRAME_BYTES).min(start + FRAMES_PER_READ * FRAME_BYTES).min(len);
                let at = Self::stored_len(start);
                let frames = &mut buffer[..(Self::stored_len(end) - at) as usize];
                if !may_wait && self.stored.read_cached(at, frames)? != Some(frames.len()) {
                    return Ok(false);
                }
                if may_wait && read_at(&*self.stored, at, frames)? < frames.len() {
                    return Err(damaged("the file is shorter than the blob"));
                }
                for frame in frames.chunks_mut(STORED_FRAME_BYTES as usize) {
                    let copied = self.decrypt_frame(offset, frame, into);
                    let copied = copied.ok_or_else(|| damaged("a frame does not match its authentication tag"))?;
                    offset += copied as u64;
                    into = &mut std::mem::take(&mut into)[copied..];
                }
            }
            Ok(true)
        })
    }

    /// Copies the plain bytes of `frame` from the file offset `offset` on to `into`, and returns their number.
    pub(super) fn decrypt_frame(&self, offset: u64, frame: &mut [u8], into: &mut [u8]) -> Option<usize> {
        let (nonce, sealed) = frame.split_first_chunk_mut::<NONCE_LEN>()?;
        let (nonce, skipped) = (Nonce::assume_unique_for_key(*nonce), (offset % FRAME_BYTES) as usize);
        let (text, tag) = sealed.split_at(sealed.len().checked_sub(TAG_BYTES)?);
        if let (0, Some(whole)) = (skipped, into.get_mut(..text.len())) {
            self.cipher.open_separate_gather(nonce, frame_number(offset), text, tag, whole).ok()?;
            return Some(whole.len());
        }
        let plain = self.cipher.open_in_place(nonce, frame_number(offset), sealed).ok()?.get(skipped..)?;
        let copied = plain.len().min(into.len());
        into[..copied].copy_from_slice(&plain[..copied]);
        Some(copied)
    }

    fn read(&self, offset: u64, into: &mut [u8], may_wait: bool) -> io::Result<Option<usize>> {
        let len = self.len.load(Ordering::Acquire);
        let within = |end: u64| usize::try_from(end.saturating_sub(offset)).unwrap_or(usize::MAX).min(into.len());
        let (count, in_full_frames) = (within(len), within(frame_start(len)));
        let (front, back) = into[..count].split_at_mut(in_full_frames);
        if !self.decrypt(offset, front, len, may_wait)? {
            return Ok(None);
        }
        if back.is_empty() {
            return Ok(Some(count));
        }
        let tail = match self.tail.try_read() {
            Some(tail) => tail,
            None if may_wait => self.tail.read(),
            None => return Ok(None),
        };
        // The writer may have filled and written the frame since the length was read.
        let (offset, len) = (offset + in_full_frames as u64, self.len.load(Ordering::Acquire));
        let in_memory = tail.bytes.as_ref().filter(|_| frame_start(len) == frame_start(offset));
        match in_memory.and_then(|bytes| bytes.get((offset % FRAME_BYTES) as usize..)?.get(..back.len())) {
            Some(bytes) => back.copy_from_slice(bytes),
            None if offset + back.len() as u64 > len => return Err(damaged("the file was cut while it was read")),
            None => return Ok(self.decrypt(offset, back, len, may_wait)?.then_some(count)),
        }
        Ok(Some(count))
    }
}

fn frame_start(offset: u64) -> u64 {
    offset - offset % FRAME_BYTES
}

fn frame_number(offset: u64) -> Aad<[u8; 8]> {
    Aad::from((offset / FRAME_BYTES).to_le_bytes())
}

impl File for EncryptedFile {
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<usize> {
        Ok(self.read(offset, into, true)?.unwrap_or_default())
    }

    fn read_cached(&self, offset: u64, into: &mut [u8]) -> io::Result<Option<usize>> {
        self.read(offset, into, false)
    }

    fn uncache(&self, offset: u64, len: u64) {
        let at = Self::stored_len(frame_start(offset));
        self.stored.uncache(at, Self::stored_len(offset + len) - at);
    }

    fn verifies_reads(&self) -> bool {
        true
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut tail = self.tail.write();
        if offset != self.len.load(Ordering::Acquire) {
            return Err(io::Error::other("an encrypted file can only be appended to"));
        }
        let mut last = self.take_tail(&mut tail, offset)?;
        let (front, rest) = bytes.split_at(bytes.len().min(FRAME_BYTES as usize - last.len()));
        last.extend_from_slice(front);
        if last.len() as u64 == FRAME_BYTES {
            let (full, remainder) = rest.as_chunks::<{ FRAME_BYTES as usize }>();
            let mut frames = Vec::with_capacity((1 + full.len()) * STORED_FRAME_BYTES as usize);
            let starts = (frame_start(offset)..).step_by(FRAME_BYTES as usize);
            for (start, plain) in starts.zip([&last[..]].into_iter().chain(full.iter().map(|frame| &frame[..]))) {
                self.encrypt(start, plain, &mut frames)?;
            }
            self.stored.write_at(Self::stored_len(frame_start(offset)), &frames)?;
            last.clear();
            last.extend_from_slice(remainder);
        }
        *tail = Tail { is_unwritten: !last.is_empty(), bytes: Some(last) };
        self.len.store(offset + bytes.len() as u64, Ordering::Release);
        Ok(())
    }

    /// Cuts the file at the start of a frame, or at its end.
    fn set_len(&self, len: u64) -> io::Result<()> {
        let (mut tail, current) = (self.tail.write(), self.len.load(Ordering::Acquire));
        if len == current && tail.is_unwritten {
            return Ok(());
        }
        if len > current || (len < current && len != frame_start(len)) {
            return Err(io::Error::other("an encrypted file can only be cut between frames"));
        }
        self.stored.set_len(Self::stored_len(len))?;
        *tail = Tail::default();
        self.len.store(len, Ordering::Release);
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.len.load(Ordering::Acquire))
    }

    fn sync(&self) -> io::Result<()> {
        {
            let mut tail = self.tail.write();
            if let Tail { bytes: Some(bytes), is_unwritten: true } = &*tail {
                let (start, mut frame) = (frame_start(self.len.load(Ordering::Acquire)), Vec::new());
                self.encrypt(start, bytes, &mut frame)?;
                self.stored.write_at(Self::stored_len(start), &frame)?;
                tail.is_unwritten = false;
            }
        }
        self.stored.sync()
    }
}

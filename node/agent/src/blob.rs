//! A blob that local clients or partners are using. Each of its blocks may be in a fill's memory, in the blob's file,
//! or in a *part*: a small file of the cache, for a blob that is not stored whole.
//!
//! To the store, parts are blobs, so they need no eviction, encryption or damage check of their own.

mod callers;
mod hashes;

use std::{
    collections::VecDeque,
    ops::Range,
    sync::{Arc, Weak},
};

use bytes::Bytes;
use flotilla_base::{ByteLen, ByteRange};
use flotilla_fleet::Blocks;
use flotilla_oci::Digest;
use flotilla_storage::BlobReader;
use futures_util::{TryStreamExt, stream};
use parking_lot::Mutex;

use self::{callers::Callers, hashes::Hashes};
use crate::{Agent, Message, buffers::Buffer, exchange::Outbox, fill::Fill, plan::BlockSet};

/// Number of pieces whose unit hashes are kept for partners. It covers a window.
const KEPT_UNIT_HASHES: usize = 128;
/// A part is one piece, or this many in a blob above this size. Each part costs two files and their syncs.
const LARGE_PARTS: (u32, ByteLen) = (4, ByteLen::gib(1));

pub(crate) struct Blob {
    pub digest: Digest,
    pub blocks: Blocks,
    pub unproven_for: Option<String>,
    pub is_encrypted: bool,
    pub hashes: Hashes,
    pub callers: Callers,
    pub file: Mutex<WholeFile>,
    pub fills: Mutex<Vec<Weak<Fill>>>,
    pub outboxes: Mutex<Vec<Weak<Outbox>>>,
    /// The first blocks of the parts in which a client has read a little.
    pub touched: Mutex<BlockSet>,
    unit_hashes: Mutex<VecDeque<(usize, Bytes)>>,
}

#[derive(Default)]
pub(crate) enum WholeFile {
    #[default]
    Absent,
    Growing(Box<BlobReader>),
    /// The file is opened for each read, so that no idle reader keeps it from being evicted.
    Cached,
}

/// Returns the members of `list` that still exist, and forgets the others.
pub(crate) fn living<T>(list: &Mutex<Vec<Weak<T>>>) -> Vec<Arc<T>> {
    let mut list = list.lock();
    list.retain(|member| member.strong_count() > 0);
    list.iter().filter_map(Weak::upgrade).collect()
}

impl Blob {
    pub(crate) fn new(digest: Digest, len: ByteLen, unproven_for: Option<String>, is_encrypted: bool) -> Arc<Self> {
        let (blocks, (callers, file, fills, outboxes, touched, unit_hashes)) = (Blocks::of(len), Default::default());
        let hashes = Hashes::new(blocks);
        Arc::new(Self {
            digest,
            blocks,
            unproven_for,
            is_encrypted,
            hashes,
            callers,
            file,
            fills,
            outboxes,
            touched,
            unit_hashes,
        })
    }

    pub(crate) fn part_of(&self, block: u32) -> Range<u32> {
        let size = self.blocks.per_piece() * if self.blocks.len > LARGE_PARTS.1 { LARGE_PARTS.0 } else { 1 };
        let start = block - block % size;
        start..self.blocks.count().min(start + size)
    }

    /// Returns the name of the part that contains `block`. It follows from the hashes that a node has given, so a pull
    /// finds only bytes that it would also get from that node.
    pub(crate) fn part_name(&self, block: u32) -> Option<Digest> {
        self.name_of_part(block, self.is_encrypted)
    }

    fn name_of_part(&self, block: u32, is_encrypted: bool) -> Option<Digest> {
        let mut name = blake3::Hasher::new_derive_key("flotilla agent part");
        name.update(&[is_encrypted.into()]);
        for block in self.part_of(block).step_by(self.blocks.per_piece() as usize) {
            name.update(&self.hashes.of(block)?);
        }
        Some(Digest::Sha256(name.finalize().into()))
    }

    pub(crate) fn file_has(&self, agent: &Agent, block: u32) -> bool {
        match &*self.file.lock() {
            WholeFile::Absent => false,
            WholeFile::Growing(file) => file.readable().0 >= self.blocks.piece(block).range.end,
            WholeFile::Cached => agent.cache.has(&self.digest),
        }
    }

    /// Removes the plain parts that an earlier pull from a repository without a key has left.
    pub(crate) async fn remove_plain_parts(&self, agent: &Agent) {
        let names =
            (0..self.blocks.count()).step_by(self.part_of(0).len()).filter_map(|block| self.name_of_part(block, false));
        for name in Vec::from_iter(names.filter(|name| agent.cache.has(name))) {
            let _ = agent.cache.remove_if_plain(&name).await;
        }
    }

    pub(crate) fn is_stored(&self, agent: &Agent, block: u32) -> bool {
        self.file_has(agent, block) || self.part_name(block).is_some_and(|name| agent.cache.has(&name))
    }

    /// Returns the blocks of `span` that are here, in any order.
    pub(crate) fn present(&self, agent: &Agent, span: &Range<u32>) -> Vec<u32> {
        // Memory comes first, because blocks move from there to the disk.
        let mut blocks = Vec::from_iter(living(&self.fills).iter().flat_map(|fill| fill.in_memory()));
        let size = self.blocks.per_piece();
        let pieces = (span.start / size..span.end.div_ceil(size)).filter(|piece| self.is_stored(agent, piece * size));
        blocks.extend(pieces.flat_map(|piece| piece * size..(piece + 1) * size));
        blocks.retain(|block| span.contains(block));
        blocks
    }

    /// Reads a range within the piece of `block` from the disk. An error counts as a miss.
    pub(crate) async fn read_stored(&self, agent: &Agent, block: u32, range: ByteRange) -> Option<Vec<Bytes>> {
        let growing = if let WholeFile::Growing(file) = &*self.file.lock() { Some(file.reopen()) } else { None };
        let (reader, base) = match self.file_has(agent, block).then_some(growing) {
            Some(Some(file)) => (file, 0),
            Some(None) => (agent.cache.find(&self.digest).await?, 0),
            None => {
                (agent.cache.find(&self.part_name(block)?).await?, self.blocks.range(self.part_of(block).start).start)
            }
        };
        let mut reader = reader.range(ByteRange { start: range.start - base, end: range.end - base });
        agent.cache.patiently(stream::poll_fn(|cx| reader.poll_chunk(cx)).try_collect()).await.ok()
    }

    /// Returns a block as a partner gets it, if it is here.
    pub(crate) async fn message(&self, agent: &Agent, number: u32) -> Option<Message> {
        if let Some(block) = living(&self.fills).iter().find_map(|fill| fill.block(number)) {
            let piece_hash = self.hashes.of(number)?;
            return Some(Message::Block { number, piece_hash, path: block.path, bytes: block.chunk.into() });
        }
        let (piece, range) = (self.blocks.piece(number), self.blocks.range(number));
        let kept = self.unit_hashes.lock().iter().find(|(of, _)| *of == piece.number).map(|(_, list)| list.clone());
        let list = match kept {
            Some(list) => list,
            None => {
                let list = piece.hash_units(&self.read_stored(agent, number, piece.range).await?);
                let mut kept = self.unit_hashes.lock();
                kept.truncate(KEPT_UNIT_HASHES);
                kept.push_front((piece.number, list.clone()));
                list
            }
        };
        let bytes = Buffer::join(&self.read_stored(agent, number, range).await?);
        Some(Message::Block { number, piece_hash: piece.hash(&list), path: piece.path(&list, range), bytes })
    }
}

//! Reads a range of a blob for a local client. It takes each block from wherever that is, and starts a fill for one
//! that is nowhere.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_base::{ByteLen, ByteRange};
use flotilla_fleet::{Place, Received};
use flotilla_oci::Digest;

use crate::{
    Agent,
    blob::{Blob, living},
    buffers::Buffer,
    fill::{Fill, Stage},
};

/// An open-ended reader waits for a fill that is at most this far before it, and at most so many times its own length.
/// That covers containerd's parallel ranges, and not the reads of a lazy loader.
const MAX_LEAD: (ByteLen, u64) = (ByteLen::mib(256), 16);
/// Maximum number of fills that are tried for one block.
const MAX_FILLS: usize = 3;

pub struct Download(Source);

enum Source {
    /// The rest of a cached blob. Its file is opened for each chunk, so that a frozen client does not keep it there.
    Cache(Arc<Agent>, Digest, ByteRange),
    Blocks(Cursor),
}

pub(crate) struct Cursor {
    pub agent: Arc<Agent>,
    pub blob: Arc<Blob>,
    pub rest: ByteRange,
    pub fill: Option<Arc<Fill>>,
    /// Number of bytes that have needed no fill.
    pub cached: u64,
}

impl Download {
    pub(crate) fn cached(agent: Arc<Agent>, digest: Digest, range: ByteRange) -> Self {
        Self(Source::Cache(agent, digest, range))
    }

    pub(crate) fn of(cursor: Cursor) -> Self {
        Self(Source::Blocks(cursor))
    }

    /// Returns the next bytes. Returns `None` at the end, and earlier if the rest must come from a node.
    pub async fn chunk(&mut self) -> Option<Bytes> {
        match &mut self.0 {
            Source::Cache(agent, digest, rest) => {
                let mut reader = agent.cache.find(digest).await?.range(*rest);
                let bytes = agent.cache.patiently(async { reader.chunk().await.transpose() }).await.ok()??;
                rest.start += bytes.len() as u64;
                Some(bytes)
            }
            Source::Blocks(cursor) => Box::pin(cursor.chunk()).await,
        }
    }

    /// Returns whether the bytes so far belong to a blob that has matched its digest.
    pub(crate) fn is_verified(&self) -> bool {
        match &self.0 {
            Source::Cache(..) => true,
            Source::Blocks(Cursor { blob, .. }) => blob.hashes.are_verified(),
        }
    }
}

impl Cursor {
    async fn chunk(&mut self) -> Option<Bytes> {
        let number = self.blob.blocks.covering(self.rest).next().filter(|_| self.rest.start < self.rest.end)?;
        let block = self.blob.blocks.range(number);
        let wanted = ByteRange { end: block.end.min(self.rest.end), ..self.rest };
        for _ in 0..MAX_FILLS {
            let mut bytes = None;
            if let Some(fill) = self.fill.as_ref().filter(|fill| fill.span.contains(&number)) {
                fill.change(|state, _| state.wanted = state.wanted.max(number));
                let within = (wanted.start - block.start) as usize..(wanted.end - block.start) as usize;
                bytes = fill.wait_for(number).await.map(|chunk| chunk.bytes().slice(within));
                (fill.state.lock().stage != Stage::Failed).then_some(())?;
            }
            if bytes.is_none() {
                bytes = self.blob.read_stored(&self.agent, number, wanted).await.map(|chunks| Buffer::join(&chunks));
            }
            if bytes.is_some() {
                if self.fill.is_none() {
                    self.cached += wanted.len();
                }
                self.rest.start = wanted.end;
                return bytes;
            }
            self.attach(None)?;
        }
        None
    }

    /// Returns a fill that has the next block, or will soon have it.
    pub(crate) fn running_fill(&self) -> Option<Arc<Fill>> {
        let number = self.blob.blocks.covering(self.rest).start;
        let lead = MAX_LEAD.0.0.min(MAX_LEAD.1 * self.rest.len()).div_ceil(self.blob.blocks.block_bytes) as u32;
        living(&self.blob.fills).into_iter().filter(|fill| fill.span.contains(&number)).rfind(|fill| {
            let (is_here, state) = (fill.block(number).is_some(), fill.state.lock());
            let (next, is_open_ended) = (state.plan.progress().next, self.rest.end == self.blob.blocks.len.0);
            let lead = if is_open_ended && state.readers > 0 { lead } else { self.blob.part_of(0).len() as u32 };
            !state.is_superseded
                && (is_here && number < next || state.stage == Stage::Running && (next..next + lead).contains(&number))
        })
    }

    /// Joins or starts a fill for the next block. A new one covers whole parts, up to the next that is stored.
    pub(crate) fn attach(&mut self, place: Option<Place>) -> Option<()> {
        self.follow(None);
        let (Self { agent, blob, .. }, wanted) = (&*self, self.blob.blocks.covering(self.rest));
        let fill = self.running_fill().or_else(|| {
            let (first, end) = (blob.part_of(wanted.start), blob.part_of(wanted.end - 1).end);
            // A lazy loader's scattered reads must not wait for whole parts.
            if wanted.len() < first.len() / 4 && blob.touched.lock().set(first.start, true) {
                return Fill::start(agent, blob, wanted, place, None);
            }
            let stored = (first.end..end).step_by(first.len()).find(|block| blob.is_stored(agent, *block));
            Fill::start(agent, blob, first.start..stored.unwrap_or(end), place, None)
        })?;
        self.follow(Some(fill));
        Some(())
    }

    pub(crate) fn follow(&mut self, fill: Option<Arc<Fill>>) {
        fill.as_ref().inspect(|fill| fill.state.lock().readers += 1);
        std::mem::replace(&mut self.fill, fill).inspect(|former| former.change(|state, _| state.readers -= 1));
    }
}

impl Drop for Cursor {
    fn drop(&mut self) {
        if let Some(nodes) = self.blob.callers.latest().filter(|_| self.cached > 0) {
            self.agent.report(nodes, Received { cache: self.cached, ..Received::default() });
        }
        self.follow(None);
    }
}

use flotilla_oci::Digest;

/// Records facts about blobs in the replicated state. It is injected, because this crate cannot write to Raft.
pub trait Records: Send + Sync + 'static {
    /// Records the BLAKE3 hash (`root`) of a blob that came from an upstream or a push. Returns immediately. This is
    /// best effort: a blob without a recorded hash is verified by its digest alone.
    fn record_root(&self, digest: &Digest, root: [u8; 32]);
}

/// A [`Records`] implementation that records nothing.
pub struct NoRecords;

impl Records for NoRecords {
    fn record_root(&self, _: &Digest, _: [u8; 32]) {}
}

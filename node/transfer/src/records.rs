use flotilla_oci::Digest;

/// Lets this crate record facts about blobs in the replicated state. The crate has no way to write to Raft itself, so
/// it is given an implementation of this trait at startup.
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

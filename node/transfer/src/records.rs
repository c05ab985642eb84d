use flotilla_oci::Digest;

/// Receives facts that the data plane wants recorded in the replicated state. It is injected at assembly, because this
/// crate cannot propose changes itself.
pub trait Records: Send + Sync + 'static {
    /// Records the BLAKE3 root of a blob that was completed from an upstream or a push. Returns immediately. This is
    /// best effort: a blob without a recorded root is verified by its digest alone.
    fn record_root(&self, digest: &Digest, root: [u8; 32]);
}

/// A [`Records`] implementation that records nothing.
pub struct NoRecords;

impl Records for NoRecords {
    fn record_root(&self, _: &Digest, _: [u8; 32]) {}
}

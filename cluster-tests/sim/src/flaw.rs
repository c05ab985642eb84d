/// A bug that is deliberately injected into every node, to prove that the invariant checks detect it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flaw {
    /// A change that timed out is reported as successful. Violates invariant 3.
    AnswersEarly,
    /// A node deletes its copy as soon as the owners have a file of that name, even a damaged one. Violates invariant
    /// 3.
    TrustsFileNames,
    /// A node requires a read barrier before it serves content. Violates invariant 4.
    AsksBeforeServing,
    /// A blob that any node stores is served through every repository. Violates invariant 6.
    SkipsProof,
    /// An image is reported as replicated as soon as its replication is requested. Violates invariant 7.
    CompletesEarly,
    /// A node answers "not found" without a read barrier. Violates invariant 13.
    SkipsBarrier,
    /// A link ignores the repository's incarnation, so it can land in a recreated repository. Violates invariant 16.
    ForgetsIncarnation,
    /// Nodes never report that they have received their replicas. Violates invariant 17.
    OwesNothing,
    /// A node skips a log entry that its version does not understand. Violates invariant 18.
    SkipsUnknown,
    /// Every node reads the bucket for itself. Violates invariant 1.
    ReadsAlone,
    /// A node evicts a durable blob that is not in the bucket yet. Violates invariant 7.
    EvictsEarly,
    /// An object is recorded although its stored bytes were never read. Violates invariant 7.
    SkipsReadBack,
    /// A DELETE removes whatever object the blob has when it lands, as if names were used twice. Violates invariant 8.
    DeletesByDigest,
    /// A sweep sees no keep list. Violates invariant 8.
    IgnoresKeepLists,
    /// No object is ever deleted. Violates invariant 17.
    KeepsOrphans,
}

impl Flaw {
    pub const ALL: [(&str, Self); 15] = [
        ("trusts-file-names", Self::TrustsFileNames),
        ("answers-early", Self::AnswersEarly),
        ("asks-before-serving", Self::AsksBeforeServing),
        ("skips-proof", Self::SkipsProof),
        ("completes-early", Self::CompletesEarly),
        ("skips-barrier", Self::SkipsBarrier),
        ("forgets-incarnation", Self::ForgetsIncarnation),
        ("owes-nothing", Self::OwesNothing),
        ("skips-unknown", Self::SkipsUnknown),
        ("reads-alone", Self::ReadsAlone),
        ("evicts-early", Self::EvictsEarly),
        ("skips-read-back", Self::SkipsReadBack),
        ("deletes-by-digest", Self::DeletesByDigest),
        ("ignores-keep-lists", Self::IgnoresKeepLists),
        ("keeps-orphans", Self::KeepsOrphans),
    ];

    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find_map(|(known, flaw)| (known == name).then_some(flaw))
    }
}

/// A bug on purpose, of every node, which one invariant forbids and must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flaw {
    /// 3: who hears nothing of a change says that it has happened.
    AnswersEarly,
    /// 3: a node gives up its copy as soon as the keepers have a file of that name.
    TrustsFileNames,
    /// 4: content is served only by who has passed a barrier.
    AsksBeforeServing,
    /// 6: what some node has is served through every repository.
    SkipsProof,
    /// 7: an image is in a region as soon as somebody wants it there.
    CompletesEarly,
    /// 13: what a node does not know is not there.
    SkipsBarrier,
    /// 16: a link goes to whatever repository has the name by now.
    ForgetsIncarnation,
    /// 17: nobody says that what the rings give him has arrived.
    OwesNothing,
    /// 18: an entry that a program does not know is left out.
    SkipsUnknown,
}

impl Flaw {
    pub const ALL: [(&str, Self); 9] = [
        ("trusts-file-names", Self::TrustsFileNames),
        ("answers-early", Self::AnswersEarly),
        ("asks-before-serving", Self::AsksBeforeServing),
        ("skips-proof", Self::SkipsProof),
        ("completes-early", Self::CompletesEarly),
        ("skips-barrier", Self::SkipsBarrier),
        ("forgets-incarnation", Self::ForgetsIncarnation),
        ("owes-nothing", Self::OwesNothing),
        ("skips-unknown", Self::SkipsUnknown),
    ];

    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find_map(|(known, flaw)| (known == name).then_some(flaw))
    }
}

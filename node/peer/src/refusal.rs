use quinn::VarInt;

/// Why a node was not let in, or a connection ended. Travels as the close code, so that the refused node can say why.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, thiserror::Error)]
pub enum Refusal {
    #[error("its certificate is of an authority that this cluster does not know")]
    ForeignAuthority,
    #[error("its certificate is of another cluster")]
    ForeignCluster,
    #[error("its certificate is expired: it may only be renewed")]
    Expired,
    #[error("it presented no certificate")]
    NoCertificate,
    #[error("its key is not the one in its node record")]
    WrongKey,
    #[error("it was removed from the cluster")]
    Removed,
    #[error("it is not a member of the cluster")]
    Unknown,
    #[error("another node answers at its address")]
    WrongNode,
    /// What it remembers is less than what it once acknowledged: its disk was lost or rolled back.
    #[error("it came back with less than it had acknowledged")]
    RolledBack,
    /// By the marks in its greeting, for another reason than `RolledBack`.
    #[error("its greeting was not accepted")]
    Unwelcome,
    #[error("it did not keep to the protocol")]
    Malformed,
    #[error("it sent more than is allowed")]
    Oversized,
    #[error("it was silent for too long")]
    Silent,
    #[error("too many handshakes")]
    Crowded,
    #[error("enrolment is not offered here")]
    NoEnrolment,
    #[error("the cluster counts it as lost: it was silent for too long, or another node was promoted")]
    Lost,
}

const ALL: [(Refusal, &str); 16] = [
    (Refusal::ForeignAuthority, "foreign_authority"),
    (Refusal::ForeignCluster, "foreign_cluster"),
    (Refusal::Expired, "expired"),
    (Refusal::NoCertificate, "no_certificate"),
    (Refusal::WrongKey, "wrong_key"),
    (Refusal::Removed, "removed"),
    (Refusal::Unknown, "unknown"),
    (Refusal::WrongNode, "wrong_node"),
    (Refusal::RolledBack, "rolled_back"),
    (Refusal::Unwelcome, "unwelcome"),
    (Refusal::Malformed, "malformed"),
    (Refusal::Oversized, "oversized"),
    (Refusal::Silent, "silent"),
    (Refusal::Crowded, "crowded"),
    (Refusal::NoEnrolment, "no_enrolment"),
    (Refusal::Lost, "lost"),
];

/// Close codes below are of what is no refusal.
const FIRST_CODE: u32 = 0x100;

impl Refusal {
    /// For metrics; never renamed.
    pub fn label(self) -> &'static str {
        ALL.iter().find(|(refusal, _)| *refusal == self).map_or("other", |(_, label)| label)
    }

    /// Whether only an operator, or the refused node itself, can change it. The others pass by themselves: a node that is
    /// unknown may have joined a moment ago.
    pub(crate) fn stays(self) -> bool {
        !matches!(self, Self::Unknown | Self::Crowded | Self::Silent | Self::Unwelcome)
    }

    /// Its place in `ALL` is its number on the wire.
    pub(crate) fn code(self) -> VarInt {
        let place = ALL.iter().position(|(refusal, _)| *refusal == self).unwrap_or(ALL.len());
        VarInt::from_u32(FIRST_CODE + u32::try_from(place).unwrap_or(u32::MAX - FIRST_CODE))
    }

    pub(crate) fn of_code(code: VarInt) -> Option<Self> {
        let place = usize::try_from(code.into_inner().checked_sub(u64::from(FIRST_CODE))?).ok()?;
        ALL.get(place).map(|(refusal, _)| *refusal)
    }
}

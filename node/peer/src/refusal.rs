use quinn::VarInt;

/// The reason why a node was refused or its connection was closed. It is sent as the QUIC close code, so the refused
/// node can report it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, thiserror::Error)]
pub enum PeerRefusal {
    #[error("its certificate was issued by an authority that this cluster does not know")]
    ForeignAuthority,
    #[error("its certificate belongs to another cluster")]
    ForeignCluster,
    #[error("its certificate has expired and must be renewed")]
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
    /// The node no longer has everything that it once acknowledged, because its disk was lost or rolled back.
    #[error("it has lost data that it had acknowledged")]
    RolledBack,
    /// The node's opening message on the connection was rejected, for a reason other than `RolledBack`.
    #[error("its greeting was not accepted")]
    Unwelcome,
    #[error("it violated the protocol")]
    Malformed,
    #[error("it sent more data than allowed")]
    Oversized,
    #[error("it was silent for too long")]
    Silent,
    #[error("too many handshakes")]
    Crowded,
    #[error("this node does not accept join requests")]
    NoEnrolment,
    #[error("the cluster counts it as lost: it was silent for too long, or another node was promoted")]
    Lost,
}

const ALL: [(PeerRefusal, &str); 16] = [
    (PeerRefusal::ForeignAuthority, "foreign_authority"),
    (PeerRefusal::ForeignCluster, "foreign_cluster"),
    (PeerRefusal::Expired, "expired"),
    (PeerRefusal::NoCertificate, "no_certificate"),
    (PeerRefusal::WrongKey, "wrong_key"),
    (PeerRefusal::Removed, "removed"),
    (PeerRefusal::Unknown, "unknown"),
    (PeerRefusal::WrongNode, "wrong_node"),
    (PeerRefusal::RolledBack, "rolled_back"),
    (PeerRefusal::Unwelcome, "unwelcome"),
    (PeerRefusal::Malformed, "malformed"),
    (PeerRefusal::Oversized, "oversized"),
    (PeerRefusal::Silent, "silent"),
    (PeerRefusal::Crowded, "crowded"),
    (PeerRefusal::NoEnrolment, "no_enrolment"),
    (PeerRefusal::Lost, "lost"),
];

/// The QUIC close code of the first entry in `ALL`. Lower codes are for closes that are not refusals.
const FIRST_CODE: u32 = 0x100;

impl PeerRefusal {
    /// Returns the metric labels of all refusals.
    pub(crate) fn labels() -> impl Iterator<Item = &'static str> {
        ALL.iter().map(|(_, label)| *label)
    }

    /// Returns the metric label. Labels must never be renamed.
    pub fn label(self) -> &'static str {
        ALL.iter().find(|(refusal, _)| *refusal == self).map_or("other", |(_, label)| label)
    }

    /// Returns whether waiting cannot end this refusal, because an operator or the refused node must act first. The
    /// other refusals are temporary. For example, a node may be `Unknown` only because it has just joined.
    pub(crate) fn is_persistent(self) -> bool {
        !matches!(self, Self::Unknown | Self::Crowded | Self::Silent | Self::Unwelcome)
    }

    /// Returns the close code, which is derived from the refusal's position in `ALL`.
    pub(crate) fn code(self) -> VarInt {
        let index = ALL.iter().position(|(refusal, _)| *refusal == self).unwrap_or(ALL.len());
        VarInt::from_u32(FIRST_CODE + u32::try_from(index).unwrap_or(u32::MAX - FIRST_CODE))
    }

    pub(crate) fn from_code(code: VarInt) -> Option<Self> {
        let index = usize::try_from(code.into_inner().checked_sub(u64::from(FIRST_CODE))?).ok()?;
        ALL.get(index).map(|(refusal, _)| *refusal)
    }
}

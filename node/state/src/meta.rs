use flotilla_base::{ClusterId, Epoch, Timestamp};
use serde::{Deserialize, Serialize};

/// What this program speaks; a committed command of a higher one stops it (`protocols.md` §2.2).
pub const CLUSTER_VERSION: u16 = 7;

/// The state's own few numbers. Counters, never log indexes: a promotion and a restore would bend those.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Meta {
    /// `None` until the cluster is founded.
    pub cluster: Option<ClusterId>,
    pub cluster_epoch: Epoch,
    pub ring_epoch: u64,
    pub cluster_version: u16,
    /// Stamped by the leader; never goes back.
    pub time: Timestamp,
    pub last_incarnation: u64,
    pub last_tag_version: u64,
    pub last_rule_version: u64,
}

impl Meta {
    /// Whether deletions of tags are counted, which an older program does not do.
    pub fn counts_deletions(&self) -> bool {
        self.cluster_version >= 4
    }

    /// Whether all nodes accept only a final 2xx as proof of a blob, and record which added hosts have delivered one.
    pub fn has_strict_proofs(&self) -> bool {
        self.cluster_version >= 6
    }

    /// Whether all nodes know the prefetch options of a rule and the priority of background fetches.
    pub fn knows_prefetch(&self) -> bool {
        self.cluster_version >= 6
    }

    /// Whether the referrers that an upstream lists are stored, which an older program cannot do.
    pub fn stores_referrer_lists(&self) -> bool {
        self.cluster_version >= 6
    }

    /// Whether what happens to images is recorded as events.
    pub(crate) fn records_events(&self) -> bool {
        self.cluster_version >= 5
    }

    /// Whether images are to be in regions that rules name.
    pub(crate) fn replicates(&self) -> bool {
        self.cluster_version >= 5
    }

    /// Whether repositories that somebody creates are counted against a quota.
    pub(crate) fn has_quotas(&self) -> bool {
        self.cluster_version >= 5
    }

    /// Whether a new tag on a stored image starts its replication, and the event of a replication names the newest tag.
    pub(crate) fn replicates_new_tags(&self) -> bool {
        self.cluster_version >= 6
    }

    /// Whether pushing an archived image again counts as a new push, with its event.
    pub(crate) fn counts_restoring_pushes(&self) -> bool {
        self.cluster_version >= 6
    }

    /// Whether [`crate::Op::DeleteTag`] may be proposed.
    pub fn knows_delete_tag(&self) -> bool {
        self.cluster_version >= 6
    }

    /// Whether every node can read upload ids that name the incarnation of their repository.
    pub fn binds_uploads(&self) -> bool {
        self.cluster_version >= 6
    }

    /// Whether an image that goes takes the links of its blobs along, as far as nothing else names them.
    pub(crate) fn drops_links(&self) -> bool {
        self.cluster_version >= 4
    }
}

/// How many rows there are, where a limit or an answer asks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Counters {
    pub(crate) rules: u64,
    pub(crate) templates: u64,
    pub(crate) repositories: u64,
    pub(crate) idempotency: u64,
}

use flotilla_base::{ClusterId, Epoch, Timestamp};
use serde::{Deserialize, Serialize};

/// The highest cluster version (level) that this program supports. A committed command of a higher version stops the
/// node.
pub const CLUSTER_VERSION: u16 = 7;

/// The state's own metadata. Versions come from counters instead of log indexes, because log indexes can repeat after a
/// disaster recovery or a restore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Meta {
    /// `None` until the cluster is founded.
    pub cluster: Option<ClusterId>,
    pub cluster_epoch: Epoch,
    pub ring_epoch: u64,
    pub cluster_version: u16,
    /// State time: the leader's clock as stamped on log entries. Never goes backwards.
    pub time: Timestamp,
    pub last_incarnation: u64,
    pub last_tag_version: u64,
    pub last_rule_version: u64,
}

impl Meta {
    /// Whether tag deletions are counted.
    pub fn counts_deletions(&self) -> bool {
        self.cluster_version >= 4
    }

    /// Whether all nodes use the strict check that an upstream has a blob: only a final 2xx response counts, not a
    /// redirect. Nodes then also record which hosts have sent each blob, except for built-in hosts.
    pub fn has_strict_proofs(&self) -> bool {
        self.cluster_version >= 6
    }

    /// Whether all nodes know the prefetch options of a rule and the priority of background fetches.
    pub fn knows_prefetch(&self) -> bool {
        self.cluster_version >= 6
    }

    /// Whether the referrers that an upstream lists are stored.
    pub fn stores_referrer_lists(&self) -> bool {
        self.cluster_version >= 6
    }

    /// Whether changes to images are recorded as events.
    pub(crate) fn records_events(&self) -> bool {
        self.cluster_version >= 5
    }

    /// Whether replication rules queue images for other regions.
    pub(crate) fn replicates(&self) -> bool {
        self.cluster_version >= 5
    }

    /// Whether explicitly created repositories count against a quota.
    pub(crate) fn has_quotas(&self) -> bool {
        self.cluster_version >= 5
    }

    /// Whether a new tag on a stored image starts its replication, and replication events name the newest tag.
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

    /// Whether upload ids are bound to their repository's incarnation, which changes when the repository is deleted and
    /// created again. Nodes below cluster version 6 cannot read such ids.
    pub fn binds_uploads(&self) -> bool {
        self.cluster_version >= 6
    }

    /// Whether deleting an image also unlinks those of its blobs that no other image refers to.
    pub(crate) fn drops_links(&self) -> bool {
        self.cluster_version >= 4
    }
}

/// Row counts of the tables whose size is needed for limits or replies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Counters {
    pub(crate) rules: u64,
    pub(crate) templates: u64,
    pub(crate) repositories: u64,
    pub(crate) idempotency: u64,
}

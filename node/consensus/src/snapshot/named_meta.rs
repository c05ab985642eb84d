//! Encodes a snapshot's description together with its name.
//!
//! openraft leaves the name empty. Releases up to 0.3.0 name the snapshot's file after it, and refuse a snapshot whose
//! file has another name than its announcement.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::types::SnapshotMeta;

pub(crate) fn name(meta: &SnapshotMeta) -> String {
    meta.last_log_id
        .map_or_else(String::new, |id| format!("{:016x}-{}-{:016x}", id.leader_id.term, id.leader_id.node_id, id.index))
}

pub(crate) fn serialize<S: Serializer>(meta: &SnapshotMeta, serializer: S) -> Result<S::Ok, S::Error> {
    (&meta.last_log_id, &meta.last_membership, name(meta)).serialize(serializer)
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<SnapshotMeta, D::Error> {
    let (last_log_id, last_membership, _): (_, _, String) = Deserialize::deserialize(deserializer)?;
    Ok(SnapshotMeta { last_log_id, last_membership })
}

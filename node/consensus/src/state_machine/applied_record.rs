use bytes::Bytes;
use flotilla_base::{
    ByteLen,
    codec::{self, CodecError},
    store::{Rows, StoreError},
};
use flotilla_state::{BOOKKEEPING, Tables, decode_error};
use serde::{Deserialize, Serialize};

use crate::types::{LogId, SnapshotMeta, StoredMembers};

const FORMAT: u8 = 1;
/// Maximum size of an encoded [`AppliedRecord`]. This is enough to list hundreds of nodes.
const LIMIT: ByteLen = ByteLen::kib(64);

/// Records how far the Raft log has been applied, and who the Raft members were at that point. Every write to the state
/// also updates this record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AppliedRecord {
    pub applied: Option<LogId>,
    pub members: StoredMembers,
}

impl AppliedRecord {
    /// Loads the record from the state. Returns the default if nothing has been applied yet.
    pub(crate) fn load(rows: &dyn Rows) -> Result<Self, StoreError> {
        match Tables::of(rows).consensus_record()? {
            Some(bytes) => {
                codec::decode_version(FORMAT, LIMIT, &bytes).map_err(|error| decode_error(BOOKKEEPING, error))
            }
            None => Ok(Self::default()),
        }
    }

    pub(crate) fn encode(&self) -> Result<Bytes, CodecError> {
        codec::encode(FORMAT, self).map(Bytes::from)
    }

    pub(crate) fn snapshot_meta(&self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: self.applied, last_membership: self.members.clone() }
    }
}

use std::fmt;

use serde::{Deserialize, Serialize};

/// A node's random id, which is independent of its address. It lasts as long as the data directory: a wiped node gets a
/// new id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId(pub u64);

impl From<u64> for NodeId {
    fn from(id: u64) -> Self {
        Self(id)
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// A cluster's id, generated when the cluster is founded. Every restore from a backup creates a new id, even a test
/// restore by `flotilla dr drill`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterId(pub u64);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// A counter that rises each time a surviving node is promoted to continue the cluster after a disaster. Nodes and
/// messages with a lower epoch date from before that promotion, and are rejected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Epoch(pub u64);

/// Position in the replicated log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LogIndex(pub u64);

/// How much of the Raft log a node has applied.
///
/// An index alone would not be enough, because a disaster recovery may drop log entries and reuse their indexes. Each
/// recovery starts a new `epoch`, so positions are compared by epoch first, and then by index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct AppliedPosition {
    pub epoch: Epoch,
    pub index: LogIndex,
}

/// Identifies one run of a node's process. It rises with each start, so that operations from an earlier run can be
/// recognised.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BootId(pub u64);

/// Identifies a proposed operation. Retries reuse the id, so that the operation is applied only once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct OpId {
    pub node: NodeId,
    pub boot: BootId,
    pub seq: u64,
}

/// Identifies one client request in responses, logs and errors. It is printed as a UUID, as AWS clients expect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RequestId(pub u128);

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(str::from_utf8(&self.text()).map_err(|_| fmt::Error)?)
    }
}

impl RequestId {
    /// Returns the id in the form of a UUID, as ASCII.
    pub fn text(self) -> [u8; 36] {
        let (mut text, mut rest) = ([b'-'; 36], self.0);
        for (_, digit) in text.iter_mut().enumerate().rev().filter(|(at, _)| !matches!(at, 8 | 13 | 18 | 23)) {
            *digit = b"0123456789abcdef"[(rest & 15) as usize];
            rest >>= 4;
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_ids_print_as_uuids() {
        let id = RequestId(0x1234_5678_9abc_def0_1234_5678_9abc_def0);
        assert_eq!(id.to_string(), "12345678-9abc-def0-1234-56789abcdef0");
    }
}

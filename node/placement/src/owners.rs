use std::fmt;

use flotilla_base::NodeId;

/// Maximum number of nodes that one ring lookup returns.
pub const MAX_OWNERS: usize = 8;

/// A position on a ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RingKey(pub u64);

impl RingKey {
    /// Hashes `bytes` to a ring position, using the first 8 bytes of their BLAKE3.
    pub fn of(bytes: &[u8]) -> Self {
        let [a, b, c, d, e, f, g, h, ..] = *blake3::hash(bytes).as_bytes();
        Self(u64::from_le_bytes([a, b, c, d, e, f, g, h]))
    }
}

/// A list of distinct nodes in order of preference. It is stored inline, so a ring lookup does not allocate.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Owners {
    /// Elements after `len` are zero, so that equal lists compare equal.
    nodes: [NodeId; MAX_OWNERS],
    len: usize,
}

impl Owners {
    pub fn as_slice(&self) -> &[NodeId] {
        self.nodes.get(..self.len).unwrap_or_default()
    }

    pub fn contains(&self, node: NodeId) -> bool {
        self.as_slice().contains(&node)
    }

    pub fn first(&self) -> Option<NodeId> {
        self.as_slice().first().copied()
    }

    pub fn iter(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.as_slice().iter().copied()
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Appends a node. Does nothing if the list already has [`MAX_OWNERS`] nodes.
    pub(crate) fn push(&mut self, node: NodeId) {
        if let Some(slot) = self.nodes.get_mut(self.len) {
            *slot = node;
            self.len += 1;
        }
    }
}

impl FromIterator<NodeId> for Owners {
    fn from_iter<I: IntoIterator<Item = NodeId>>(nodes: I) -> Self {
        let mut owners = Self::default();
        nodes.into_iter().for_each(|node| owners.push(node));
        owners
    }
}

impl fmt::Debug for Owners {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.as_slice()).finish()
    }
}

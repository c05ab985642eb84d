use std::fmt;

use serde::{Deserialize, Serialize};

/// A value encrypted with the cluster's key. Only `storage::Keyring` can decrypt it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Encrypted {
    pub key_id: u32,
    pub bytes: Vec<u8>,
}

impl fmt::Debug for Encrypted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Encrypted(key {}, {} bytes)", self.key_id, self.bytes.len())
    }
}

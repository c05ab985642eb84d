//! Defines the document that proves which keys the cluster had before its rotations.

use serde::{Deserialize, Serialize};

use crate::Encrypted;

/// The purpose label of [`RetiredKeys::proofs`].
pub const RETIRED_KEYS_PURPOSE: &str = "retired-keys";

/// Shows a node from an old snapshot that the cluster once had that node's key. The keys themselves are not kept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetiredKeys {
    /// A list with one empty value under each retired key, oldest first. The current key encrypts the list.
    pub proofs: Encrypted,
}

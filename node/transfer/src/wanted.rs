//! The description of a requested blob.

use flotilla_base::ByteLen;
use flotilla_oci::Digest;
use flotilla_registry::cache_rule::Origin;
use flotilla_upstream::Class;
use serde::{Deserialize, Serialize};

/// A blob that somebody needs, and where it comes from if nobody holds it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wanted {
    pub digest: Digest,
    pub len: Option<ByteLen>,
    pub origin: Option<Origin>,
    /// For whom, when an upstream has to be asked.
    #[serde(default)]
    pub class: Class,
}

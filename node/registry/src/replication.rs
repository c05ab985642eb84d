use serde::{Deserialize, Serialize};

/// The reason why an image could not be replicated to a region. Variants may only be appended, because they are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ReplicationFailure {
    StorageFull,
    /// Some layers of a cached image were never pulled, or the layers are lost.
    LayersMissing,
    CopyFailed,
    /// The region has no nodes. Derived from the current nodes, and never stored.
    NoNodes,
    /// The replication rule's destination is in another AWS account, which this cluster does not serve. This failure is
    /// computed from the rule, and never stored.
    OtherRegistry,
}

impl ReplicationFailure {
    /// Returns the failure code shown to clients. ECR defines it as free text, but scripts match on it, so keep it
    /// stable.
    pub fn code(self) -> &'static str {
        match self {
            Self::StorageFull => "DESTINATION_STORAGE_FULL",
            Self::LayersMissing => "LAYERS_MISSING",
            Self::CopyFailed => "COPY_FAILED",
            Self::NoNodes => "DESTINATION_REGION_WITHOUT_NODES",
            Self::OtherRegistry => "DESTINATION_REGISTRY_NOT_SERVED",
        }
    }

    pub fn reason(self) -> &'static str {
        match self {
            Self::StorageFull => "nodes of the region have no room for it",
            Self::LayersMissing => "no node has all of its layers",
            Self::CopyFailed => "its layers could not be copied; the logs of the region's nodes say why",
            Self::NoNodes => "the cluster has no node in the region",
            Self::OtherRegistry => "the cluster serves no other registry than its own",
        }
    }
}

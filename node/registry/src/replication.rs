use serde::{Deserialize, Serialize};

/// The reason why an image could not be replicated. Variants may only be appended, because they are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ReplicationFailure {
    StorageFull,
    /// Some layers of a cached image were never pulled, or the layers are lost.
    LayersMissing,
    CopyFailed,
    /// The region has no nodes. Derived from the current nodes, and never stored.
    NoNodes,
    /// The replication rule's destination is in another AWS account, for which no remote stands. This failure is
    /// computed from the rule, and never stored.
    OtherRegistry,
    /// The remote refuses the login, or does not let it push. This variant and the later ones concern only remotes.
    AccessDenied,
    Unreachable,
    /// The remote lacks the repository, and does not create it.
    NoRepository,
    /// The remote refuses the image's content.
    Rejected,
    /// The author of the replication rules, or of the remote, may not read the repository.
    SourceDenied,
    /// The image is blocked, a part of it is archived, or its repository's key is unusable.
    SourceUnavailable,
    /// The remote's secret or role cannot be used.
    Credential,
    /// The remote keeps one of the image's tags on another image. This and the next one need level 20.
    TagDiffers,
    /// The remote had the image, and may have expired it since.
    Missing,
}

impl ReplicationFailure {
    /// Returns whether the failure is a difference that no further attempt would repair.
    pub fn is_final(self) -> bool {
        matches!(self, Self::TagDiffers | Self::Missing)
    }

    /// Returns the failure code shown to clients. ECR defines it as free text, but scripts match on it, so keep it
    /// stable.
    pub fn code(self) -> &'static str {
        match self {
            Self::StorageFull => "DESTINATION_STORAGE_FULL",
            Self::LayersMissing => "LAYERS_MISSING",
            Self::CopyFailed => "COPY_FAILED",
            Self::NoNodes => "DESTINATION_REGION_WITHOUT_NODES",
            Self::OtherRegistry => "DESTINATION_REGISTRY_NOT_SERVED",
            Self::AccessDenied => "DESTINATION_REGISTRY_ACCESS_DENIED",
            Self::Unreachable => "DESTINATION_REGISTRY_UNREACHABLE",
            Self::NoRepository => "DESTINATION_REPOSITORY_NOT_FOUND",
            Self::Rejected => "DESTINATION_REJECTED_IMAGE",
            Self::SourceDenied => "SOURCE_ACCESS_DENIED",
            Self::SourceUnavailable => "SOURCE_IMAGE_UNAVAILABLE",
            Self::Credential => "DESTINATION_CREDENTIAL_UNUSABLE",
            Self::TagDiffers => "DESTINATION_TAG_DIFFERS",
            Self::Missing => "DESTINATION_IMAGE_MISSING",
        }
    }

    pub fn reason(self) -> &'static str {
        match self {
            Self::StorageFull => "nodes of the region have no room for it",
            Self::LayersMissing => "no node has all of its layers",
            Self::CopyFailed => "its layers could not be copied; the logs of the region's nodes say why",
            Self::NoNodes => "the cluster has no node in the region",
            Self::OtherRegistry => {
                "no remote stands for that account and region: add one with `flotilla remote create`"
            }
            Self::AccessDenied => "the other registry refuses the remote's login, or does not let it push",
            Self::Unreachable => "the other registry cannot be reached",
            Self::NoRepository => "the other registry lacks the repository, and does not create it",
            Self::Rejected => "the other registry refuses the image; the nodes' logs say why",
            Self::SourceDenied => "the principal who set up the replication may not pull from the repository",
            Self::SourceUnavailable => "the image is blocked, a part of it is archived, or its key is unusable",
            Self::Credential => "the remote's secret or role cannot be used",
            Self::TagDiffers => "the other registry keeps one of its tags on another image",
            Self::Missing => "the other registry has deleted or archived the image",
        }
    }

    /// Returns the reason in words that fit a remote.
    pub fn reason_at_remote(self) -> &'static str {
        match self {
            Self::StorageFull => "the other registry is full, or the image exceeds a quota there",
            Self::CopyFailed => "it could not be sent; the nodes' logs say why",
            _ => self.reason(),
        }
    }
}

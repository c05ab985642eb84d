//! The error of one run of a background job.

use flotilla_base::store::StoreError;
use flotilla_consensus::ProposeError;
use flotilla_runtime::BucketError;
use flotilla_transfer::TransferError;

#[derive(Debug, thiserror::Error)]
pub(crate) enum RunError {
    #[error("failed to read the replicated state")]
    State(#[from] StoreError),
    #[error("failed to read or copy a blob")]
    Transfer(#[from] TransferError),
    #[error("failed to record a change in the replicated state")]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error("this node could not confirm that its state is current")]
    NotCaughtUp,
    #[error("the bucket is not used until every node runs this release, and the cluster is at level 13")]
    BucketNeedsLevel,
    #[error("its bucket.url is {own}, but a cluster has one bucket, and other nodes name {used}")]
    OtherBucketUrl { own: String, used: String },
    #[error("it reaches another bucket than node '{0}' under the same URL; check its endpoint and its credentials")]
    ForeignBucket(String),
    #[error(
        "it misses objects of the cluster, and node '{0}' has yet to confirm their loss; check its endpoint, \
         and remove the nodes that are gone for good"
    )]
    UnconfirmedLoss(String),
    #[error("the bucket has lost objects, so the disks keep their copies until all objects have been checked")]
    ObjectsMissing,
    #[error("this node cannot judge the object until its probe of the bucket succeeds")]
    UnjudgedObject,
    #[error(
        "it lacked the cluster's objects and may be another one, so the disks keep their copies; correct the \
         endpoint, or else delete the file {mark} to accept it"
    )]
    UnconfirmedBucket { mark: String, lacks_objects: bool },
}

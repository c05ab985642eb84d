//! Cluster administration: node status and membership, joining, certificate authorities, key rotation, disaster
//! recovery, and the server side of backups.
//!
//! Start at [`Admin`], which holds the four services; [`Cluster`] has most of the operations. As in `flotilla-service`,
//! a function that acts for a caller takes a [`flotilla_service::Permit`], which proves that the caller was authorized.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests simulate the node's environment"))]

mod admin;
mod authorities;
mod backups;
mod cluster;
mod enrol;
mod sha256;

pub use admin::Admin;
pub use authorities::{Authorities, NodeCredentials};
pub use backups::{BackupBlob, Backups, NewBackup};
pub use cluster::{
    AuthorityRotation, BacklogSource, CacheReport, ChangeKeys, Cluster, ClusterLevels, CompromisedRemoval,
    ConversionReport, ConversionSource, CopyProgress, Counts, DamagedBlob, Evict, EvictCacheRequest,
    ExposedCredentials, Fence, GetCacheReport, GetKeys, GetNodeReport, Integrity, IntegrityReport, JoinTokenOptions,
    KeyChange, KeyRotation, NewJoinToken, NodeCache, NodeIntegrity, NodeReport, NodeRole, NodeStatus, NodeView,
    Overview, PromotionOptions, PromotionOutcome, RecoveryStatus, RecoveryUpdate, RegionStatus, ReplicaBacklog,
    RuleCache, ScrubProgress, SupportedLevel, UpstreamHealth,
};
pub use enrol::{
    Admitted, EnrolAnswer, EnrolRequest, EnrolledMember, Enrolment, JoinParams, RejoinParams, SeedStatus, node_with_key,
};

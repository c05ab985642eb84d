//! Cluster administration: node status and membership, joining, certificate authorities, key rotation, disaster
//! recovery, and the server side of backups.
//!
//! Start at [`Admin`], which holds one service for each subject. As in `flotilla-service`, a function that acts for a
//! caller takes a [`flotilla_service::Permit`].

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests simulate the node's environment"))]

mod admin;
mod authorities;
mod backups;
mod cluster;
mod enrol;
mod sha256;

pub use admin::Admin;
pub use authorities::{Authorities, NodeCredentials};
pub use backups::{
    BackupBlob, Backups, NewBackup,
    scheduled::{BackupList, BackupLister, StoredBackup, time_of_promised_backup},
};
pub use cluster::{
    Account, AuthorityRotation, BacklogSource, BackupStatus, BucketOverview, CacheReport, Caches, ChangeKeys,
    ClusterLevels, CompromisedRemoval, ConversionReport, ConversionSource, CopyProgress, Counts, DamagedBlob,
    DisasterRecovery, Evict, EvictCacheRequest, ExposedCredentials, Fence, GetCacheReport, GetKeys, GetNodeReport,
    Integrity, IntegrityReport, JoinTokenOptions, Joining, KeyChange, KeyRotation, LocalNode, NewJoinToken, NodeCache,
    NodeIntegrity, NodeReport, NodeRole, NodeStatus, NodeView, Nodes, Overview, PromotionOptions, PromotionOutcome,
    RecoveryStatus, RecoveryUpdate, RegionStatus, ReplicaBacklog, Reports, Rotation, RuleCache, ScrubProgress,
    SupportedLevel, UpstreamHealth,
};
pub use enrol::{
    Admitted, EnrolAnswer, EnrolRequest, EnrolledMember, Enrolment, IntroducedNodes, Introduction, JoinParams,
    Reapplication, RejoinParams, SeedStatus, node_with_key,
};

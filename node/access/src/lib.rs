//! Decides what a caller may do, and records what it did: sign-in, policies, identities and the audit log. Start at
//! [`Access`], which alone creates a [`Permit`]. [`Proposer`] takes that permit for each change.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests simulate the node's environment"))]

mod access;
mod audit;
mod batch;
mod caller;
mod error;
mod iam;
mod log_mark;
mod log_search;
mod parts;
mod proposer;
mod retry_key;

pub use access::{
    ACCESS_KEY_PURPOSE, Access, AccessConfig, Anonymous, Authorizer, CREATE, ConsoleForms, ConsoleSessions,
    ConsoleSignInError, Credential, Demand, Denial, Grant, Handover, IssuedToken, MissingPermission, Need, OwnedPermit,
    PULL, Permit, PolicyEngine, Reach, RequestedContent, RequiredScope, Scope, SessionKeys, SignInError, SignInFailure,
    SignedIn, SimulatedDecision, Simulation, TooManyScopes, UploadClaims, Visibility, Within, foreign_account,
};
pub use audit::{
    Audit, AuditConfig, AuditOutcome, AuditPage, AuditPosition, AuditQuery, AuditRecord, SearchAuditLog,
    client_network, subject_of,
};
pub use batch::{Batch, flush_periodically};
pub use caller::Caller;
pub use error::{Limit, Objection, ObjectionKind, PushError, ServiceError};
pub use iam::{
    policies::PolicyTexts,
    principals::{DocumentEntry, KeyUses, NewKey, PolicyHolder, Principals, RobotView, RoleUpdate, Tagged},
    sessions::{
        AssumeRoleOptions, AssumedRoleSession, OidcIssuer, RoleOffer, Sessions, SignOnAnswer, SignOnError, SignOnStart,
        SignedOn, WebIdentity, WebIdentityError,
    },
};
pub use log_mark::{mark_log_closed, mark_log_open};
pub use log_search::{Answered, LogPosition, Unanswered, ask_nodes, departed_nodes, searched_nodes};
pub use parts::AccessParts;
pub use proposer::Proposer;
pub use retry_key::RetryKey;

//! The use cases: pull, rules, secrets, templates, repositories, images, access. Every API and every job ends here.
//!
//! Invariant: a function that serves a caller takes a [`Permit`], which only [`Access`] makes; so no door can forget to
//! ask. Denied is denied through every door (10), and an explicit no of the replicated state is never softened here.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests simulate the node's environment"))]

mod access;
mod audit;
mod batch;
mod blocks;
mod caller;
mod configuration;
mod error;
mod events;
mod explain;
mod images;
mod layers;
mod lifecycle;
mod limits;
mod parts;
mod policies;
mod prefetch;
mod principals;
mod proposer;
mod pull;
mod push;
mod referrers;
mod replication;
mod repositories;
mod rules;
mod secrets;
mod services;
mod sessions;
mod stacks;
mod templates;
#[cfg(any(test, feature = "test-support"))]
pub mod test_machine;
mod token;
mod warm;
mod warmings;

pub use access::{
    ACCESS_KEY_PURPOSE, Access, AccessConfig, Anonymous, Credential, Grant, IssuedToken, Scope, SessionKeys,
    SignInError, SignInFailure, SignedIn, Simulated, SimulatedDecision, Sought, TooManyScopes, Wanted,
};
pub use audit::{
    AskAudit, Audit, AuditConfig, AuditOutcome, AuditPage, AuditPosition, AuditQuery, AuditRecord, subject_of,
};
pub use caller::{Caller, OwnedPermit, Permit};
pub use configuration::Configuration;
pub use error::ServiceError;
pub use events::{EventRuleView, EventRuleWish, Events, HappenedPage};
pub use explain::{BlobState, Explain, Explained, ExplainedBlob, ExplainedStep, Finding, Question, Step};
pub use flotilla_consensus::Apart;
pub use images::{HeldImage, ImageFilter, ImageView, Images, RestoredImage};
pub use layers::HeldLayer;
pub use lifecycle::{DoomedImage, KeptPolicy, Lifecycle, Retired};
pub use limits::{CallerLimits, Limit, LimitsConfig, Rate};
pub use parts::{NodeIdentity, Parts};
pub use policies::PolicyTexts;
pub use prefetch::Prefetch;
pub use principals::{Entry, Holder, KeyUses, NewKey, Principals, RobotView, RoleUpdate, Tagged};
pub use proposer::Proposer;
pub use pull::{
    Freshness, IsolatedPulls, ListedReferrers, ListedTags, Pull, PullConfig, Refreshed, ServedBlob, ServedManifest,
    Source, Validation,
};
pub use push::{NewManifest, Push, PushError, Pushed};
pub use referrers::{Referrer, ReferrerFilter};
pub use replication::{BackfillResult, ImageReplication, RegionBacklog, Replications};
pub use repositories::{Largest, NewRepository, Repositories};
pub use rules::{
    CacheRuleContentUpdate, CacheRuleOptionsUpdate, Check, NewCacheRule, Rules, RulesConfig,
    budget::{blobs_of, budget_of},
};
pub use secrets::{NewSecret, OpenedSecret, SecretUpdate, Secrets};
pub use services::{Services, ServicesConfig};
pub use sessions::{OidcIssuer, Provider, RoleWish, Sessions, TakenRole, WebIdentityError};
pub use stacks::{KnownStack, StackSummary, Stacks};
pub use templates::Templates;
pub use warm::{Warm, WarmWish, Warmed, WarmedNode};
pub use warmings::{KnownWarming, WarmingWish, Warmings};

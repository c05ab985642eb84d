//! The registry's application logic: pulls, pushes, cache rules, secrets, templates, repositories and images. The APIs
//! and the background jobs call it. Start reading at [`Services`], which holds all services, then at [`Pull`].
//!
//! Invariants:
//! - A function that serves a caller takes a [`Permit`], the result of a successful permission check. Only [`Access`]
//!   creates permits. No API can therefore skip the check, and all APIs deny the same requests (invariant 10 in
//!   `docs/invariants.md`).
//! - If the replicated state machine refuses a change, this crate never overrides the refusal.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests simulate the node's environment"))]

mod agents;
mod attestations;
#[cfg(test)]
mod audit_tests;
mod blocks;
mod content;
mod encryption;
mod events;
mod explain;
mod explanation;
mod gates;
mod keys;
mod limits;
mod migration;
mod outbound;
mod parts;
mod prefetch;
mod pull;
mod pull_counts;
mod pull_log;
mod push;
mod referrers;
mod rollouts;
mod scan_inputs;
mod scans;
mod servable;
mod served;
mod services;
mod settings;
mod signing_profiles;
#[cfg(any(test, feature = "test-support"))]
pub mod test_machine;
mod traffic;
mod warming;

pub use agents::Agents;
pub use content::{
    image_uses::{FoundUse, ImageUses, PodImage, PodImageName, Reported, UsePage},
    images::{ImageFilter, ImageManifest, ImageView, Images, RestoredImage},
    inspect::{InspectedChild, InspectedImage, InspectionRights, Inspector},
    layers::StoredLayer,
    lifecycle::{
        AffectedImage, Lifecycle, LifecycleCounts, PreviewResult, StoredLifecyclePolicy,
        prefix::PrefixPlan,
        prefix_effect::PrefixEffect,
        prefix_preview::{PrefixProgress, PrefixQuestion},
    },
    replication::{BackfillResult, ImageReplication, RegionBacklog, Replications},
    repositories::{
        Largest, ListPosition, ListedRepository, NewRepository, PrefixUsage, Repositories, RepositoryQuery,
        RepositorySort,
    },
};
pub use encryption::{DataKeys, ExternalKeys, KmsConfig};
pub use events::{EventPage, EventRuleOptions, EventRuleView, Events};
pub use explain::{Explain, ExplainRequest};
pub use explanation::{BlobState, ExplainedBlob, ExplainedStep, Explanation, Step, StepResult};
pub use flotilla_access::*;
pub use flotilla_consensus::DisasterRecoveryError;
pub use flotilla_fleet::FleetOverview;
pub use gates::{Decision, DescribedSignature, DescribedSignatures, Gates, SignatureStatus};
pub use keys::{EncryptionOverview, Keys, new_local_key};
pub use limits::{CallerLimits, LimitsConfig, Rate};
pub use migration::{
    Migrations,
    ecr::{Brought, NameFilter, SettingsJob, SourceSettings},
};
pub use outbound::{Outbound, OutboundBlob, OutboundImage};
pub use parts::{NodeIdentity, Parts};
pub use prefetch::Prefetch;
pub use pull::{IsolatedPulls, ListedReferrers, ListedTags, Lookup, Pull, PullConfig};
pub use pull_counts::PullCounter;
pub use pull_log::{
    FailedPull, LIST_PULLS, PullFailure, PullLog, PullLogConfig, PullOutcome, PullPage, PullQuery, ServedPull,
};
pub use push::{ManagedSigning, NewManifest, Push, Pushed};
pub use referrers::{Referrer, ReferrerFilter};
pub use rollouts::Rollouts;
pub use scan_inputs::ScanInputs;
pub use scans::{
    DATABASE_PREFIX, NotStarted, SCANNER_WAIT, Scans,
    blobs::ScanBlobs,
    findings::{ImageFinding, ImageFindings, ScannedImage},
    listing::{ScanSummary, ScanSummaryPage},
    overview::ScanningOverview,
    search::{ImageQuery, SearchHit, SearchPosition, Sought},
    status::{ScanState, ScanStatus},
};
pub use served::{Freshness, Refreshed, ServedBlob, ServedManifest, Source, Validation};
pub use services::{Services, ServicesConfig};
pub use settings::{
    configuration::Configuration,
    remotes::{NewRemote, RemoteView, Remotes, unserved_destinations},
    rules::{
        CacheRuleContentUpdate, CacheRuleOptionsUpdate, NameResolution, NewCacheRule, Rules, RulesConfig,
        budget::{blobs_of, budget_of, enforce_budgets},
    },
    secrets::{DecryptedSecret, NewSecret, SecretUpdate, Secrets},
    stacks::{StackSummary, Stacks, StoredStack},
    templates::Templates,
};
pub use signing_profiles::Profiles;
pub use traffic::TrafficCounter;
pub use warming::{
    background::{BackgroundWarmer, StoredWarming, WarmingRequest},
    warm::{NodeWarmProgress, WarmProgress, WarmRequest, Warmer},
};

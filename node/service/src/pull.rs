//! Pull and pull through: from a mapped name to bytes.
//!
//! Invariants: a blob or manifest is served through a repository only by its link, or a proof that becomes one (6);
//! upstream trouble never fails a pull of what is held (4); "not found" is said only after a barrier and upstream's own
//! word (13); a tag moves only from the version that was read before upstream was asked (14).

mod alias;
mod blob;
mod cache;
mod config;
mod delivery;
mod elsewhere;
mod examine;
mod failure;
mod feed;
mod import;
mod isolated;
mod last_check;
mod links;
mod lists;
mod lost;
mod manifest;
mod metrics;
mod provisional;
mod referrers;
mod refresh;
mod served;
mod tag_list;
#[cfg(test)]
mod tests;
mod turns;
mod typed_host;
mod unserved;
mod usage;
mod validate;

use std::{
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use flotilla_base::ByteLen;
use flotilla_oci::{Digest, Name, Reference, Tag};
use flotilla_peer::{Health, Peers};
use flotilla_registry::{
    Prefix, Refusal,
    access::Resource,
    cache_rule::Target,
    mapping::{Namespace, Unmapped},
};
use flotilla_runtime::{Host, Published, Recent, SingleFlight};
use flotilla_state::View;
use flotilla_transfer::{LeaseKey, Origins, Transfer, TransferError};
use flotilla_upstream::Upstreams;
use prometheus_client::registry::Registry;
use tokio::sync::watch;

pub(crate) use self::feed::{PullEvent, PullEventKind};
pub(crate) use self::referrers::tag_of;
use self::{
    blob::{Proven, Verdict},
    cache::ManifestCache,
    failure::Failure,
    feed::Feed,
    lists::ListCache,
    metrics::{Kind, Metrics},
    provisional::Provisional,
    turns::Turns,
    unserved::Unserved,
    usage::Usage,
    validate::{Checked, Checks},
};
pub use self::{
    config::{IsolatedPulls, PullConfig},
    referrers::ListedReferrers,
    served::{Freshness, Refreshed, ServedBlob, ServedManifest, Source, Validation},
    tag_list::ListedTags,
};
use crate::{
    Parts, Permit, ServiceError, Sought, access::CREATE, batch::flush_periodically, blocks::Blocks, limits::Limits,
    proposer::Proposer,
};

/// Absences, proofs and lengths that are remembered, each; one that is forgotten is asked for again.
const REMEMBERED: usize = 16_384;

/// Hosts whose names lead nowhere by a fault of the rules: said once in this time, not with every pull of a fleet.
const MISMAPPED: usize = 256;
const MISMAPPED_SAID: Duration = Duration::from_secs(60);

/// How long the end of a node waits for links: a blob that is whole needs a sync of the disk and a proposal.
const SETTLE: Duration = Duration::from_secs(5);

pub struct Pull {
    config: PullConfig,
    host: Host,
    view: Published<View>,
    transfer: Arc<Transfer>,
    peers: Peers,
    /// Who of the others lives.
    health: Published<Health>,
    origins: Arc<Origins>,
    upstreams: Upstreams,
    proposer: Proposer,
    blocks: Arc<Blocks>,
    manifests: ManifestCache,
    lists: ListCache,
    tags: SingleFlight<LeaseKey, Result<Checked, Failure>>,
    digests: SingleFlight<LeaseKey, Result<ServedManifest, Failure>>,
    /// What another node is being asked about.
    asking: SingleFlight<LeaseKey, ()>,
    proofs: SingleFlight<(Name, Digest), Verdict>,
    /// For whom the flights of tags and digests, and those of proofs, ask.
    turns: Turns<LeaseKey>,
    proof_turns: Turns<(Name, Digest)>,
    limits: Limits,
    /// Blobs that are proven by their bytes, until the last of them has come.
    links: SingleFlight<(Name, Digest), ()>,
    /// Blobs that an added host is proving by sending them to this node, by host.
    deliveries: SingleFlight<(String, Digest), ()>,
    /// Below level 6: links that an image of their repository was found to name.
    named_links: Recent<(Name, Digest), ()>,
    feed: Feed,
    /// What upstream did not have, or did not give us.
    /// With the version of the rule under which it was said.
    noes: Recent<(Name, Reference), (u64, Failure)>,
    proven: Recent<(Name, Digest), Proven>,
    /// Lengths, with the rule under which they were told.
    lens: Recent<(Name, Digest), (Proven, ByteLen)>,
    checks: Checks,
    /// Links that wait for their blob to be sealed, or for their record.
    linking: watch::Sender<usize>,
    provisional: Provisional,
    usage: Usage,
    unserved: Unserved,
    mismapped: Recent<String, ()>,
    /// Said once per outage of the replicated state.
    keeps_nothing: AtomicBool,
    /// It has heard what was taken away while it was off or isolated. Only looked at where isolated pulls are refused.
    is_current: AtomicBool,
    metrics: Metrics,
}

impl Pull {
    pub(crate) fn new(
        parts: &Parts,
        config: PullConfig,
        limits: Limits,
        proposer: Proposer,
        registry: &mut Registry,
    ) -> Arc<Self> {
        let per_repository = config.repository_metrics;
        let pull = Arc::new(Self {
            config,
            host: parts.host.clone(),
            view: parts.view.clone(),
            transfer: parts.transfer.clone(),
            peers: parts.peers.clone(),
            health: parts.health.clone(),
            origins: parts.origins.clone(),
            upstreams: parts.upstreams.clone(),
            proposer,
            blocks: Arc::new(Blocks::new(parts.host.clock.clone())),
            manifests: ManifestCache::default(),
            lists: ListCache::default(),
            tags: SingleFlight::default(),
            digests: SingleFlight::default(),
            asking: SingleFlight::default(),
            proofs: SingleFlight::default(),
            turns: Turns::default(),
            proof_turns: Turns::default(),
            limits,
            links: SingleFlight::default(),
            deliveries: SingleFlight::default(),
            named_links: Recent::new(REMEMBERED),
            feed: Feed::default(),
            noes: Recent::new(REMEMBERED),
            proven: Recent::new(REMEMBERED),
            lens: Recent::new(REMEMBERED),
            checks: Checks::default(),
            linking: watch::Sender::new(0),
            provisional: Provisional::default(),
            usage: Usage::default(),
            unserved: Unserved::default(),
            mismapped: Recent::new(MISMAPPED),
            keeps_nothing: AtomicBool::new(false),
            is_current: AtomicBool::new(false),
            metrics: Metrics::register(registry, per_repository),
        });
        let recorder = pull.clone();
        pull.host.tasks.spawn("usage", async move { recorder.record_usage().await });
        if pull.config.isolated_pulls == IsolatedPulls::Refuse {
            let listener = pull.clone();
            pull.host.tasks.spawn("isolation", async move { listener.keep_current().await });
        }
        pull
    }

    async fn record_usage(&self) {
        flush_periodically(self.host.tasks.drain(), usage::ROUND, || self.flush()).await;
    }

    /// Records the pulls and validations of the last minute now, and tells what failed.
    async fn flush(&self) {
        self.usage.flush(&self.proposer).await;
        self.unserved.flush(&self.proposer).await;
    }

    /// For the end of a node, when its tasks were asked to finish and before its consensus stops: what was pulled to the
    /// last moment is linked, or the next start asks upstream about it again. Waits for at most [`SETTLE`].
    pub async fn settle(&self) {
        let mut linking = self.linking.subscribe();
        if tokio::time::timeout(SETTLE, linking.wait_for(|linking| *linking == 0)).await.is_err() {
            tracing::info!("blobs are still being sealed; the next pull proves them again");
        }
        self.flush().await;
    }

    /// For the end of a node, after its tasks were asked to finish: waits until no other node reads from it, or waits for
    /// a lease of its. Others that are cut off there would have to find out first, and fetch the rest of a blob again.
    pub async fn until_free(&self) {
        self.transfer.until_free().await;
    }

    /// For the audit log: somebody got nothing because he may not have it imported.
    fn note_withheld(&self, permit: Permit<'_>, target: &Target, error: Option<&ServiceError>) {
        if let Some(ServiceError::Withheld { action, .. }) = error {
            self.proposer.refused(permit.caller(), *action, &Resource::Repository(target.repository.clone()));
        }
    }

    pub(crate) fn blocks(&self) -> &Arc<Blocks> {
        &self.blocks
    }

    /// Whether nobody may pull it, whatever policies say.
    ///
    /// # Errors
    /// `Blocked`.
    pub(crate) fn check_blocked(&self, repository: &Name, reference: &Reference) -> Result<(), ServiceError> {
        let digest = if let Reference::Digest(digest) = reference { Some(digest) } else { None };
        self.blocks.check(&self.view.load(), repository, reference.tag(), digest)
    }

    /// Counts a pull whose name leads nowhere; `kind` as for [`Pull::count_denied`].
    pub fn count_unmapped(&self, kind: &'static str) {
        self.metrics.unmapped(kind);
    }

    /// Counts a pull that was denied before it came here; `kind` is `manifest` or `blob`.
    pub fn count_denied(&self, kind: &'static str) {
        self.metrics.denied(kind);
    }

    /// What one of our own repositories is and where it comes from.
    pub fn target(&self, name: &Name) -> Target {
        let view = self.view.load();
        unless_offline(&view, view.rules.resolve(name))
    }

    /// Maps what a client asked for to exactly one repository. The only function that does; no handler sees the raw name
    /// afterwards.
    ///
    /// # Errors
    /// `Unmapped`, at once and without asking anybody. What only who made the rules can change is warned of.
    pub fn map(&self, namespace: Namespace<'_>, name: &Name) -> Result<Target, ServiceError> {
        let view = self.view.load();
        let mapped = view.rules.map(namespace, name);
        let mapped = match (namespace, mapped) {
            (Namespace::Of(host), Ok(target)) => {
                let held = view.tables().repository(&target.repository)?;
                let created_here = held.is_some_and(|repository| repository.cached_by.is_none());
                match target.rule().filter(|_| created_here).cloned() {
                    Some(rule) => Err(Unmapped::CreatedHere {
                        host: host.to_owned(),
                        name: name.to_string(),
                        repository: target.repository.to_string(),
                        rule,
                    }),
                    None => Ok(target),
                }
            }
            (_, mapped) => mapped,
        };
        let mapped = mapped.map(|target| unless_offline(&view, target));
        mapped.map_err(|unmapped| {
            if let Unmapped::Ambiguous { host, .. }
            | Unmapped::Shadowed { host, .. }
            | Unmapped::CreatedHere { host, .. } = &unmapped
                && self.mismapped.get(host.as_str()).is_none()
            {
                self.mismapped.put(host.clone(), (), MISMAPPED_SAID);
                tracing::warn!(%unmapped, "a mirrored name leads to no repository");
            }
            unmapped.into()
        })
    }

    /// `target` as it is now, when nothing was there and no rule covered it, and one does now.
    pub fn covered_since(&self, target: &Target, absence: &ServiceError) -> Option<Target> {
        let is_absence = matches!(
            absence,
            ServiceError::NoManifest { .. }
                | ServiceError::NoBlob { .. }
                | ServiceError::Refused(Refusal::NoRepository(_))
        );
        let was_covered = target.rule().is_some();
        (is_absence && !was_covered).then(|| self.target(&target.repository)).filter(|now| now.origin.is_some())
    }

    /// Says why something is missing: a rule keeps its name from the upstream; or it can come from nowhere, and there is no such
    /// repository; or it is just not there.
    fn missing(&self, target: &Target, absence: ServiceError) -> ServiceError {
        let is_absence = matches!(absence, ServiceError::NoManifest { .. } | ServiceError::NoBlob { .. });
        let is_lost = matches!(absence, ServiceError::Transfer(TransferError::Lost(_)));
        match &target.filtered_by {
            Some(rule) if is_absence || is_lost && self.view.load().is_offline(rule) => {
                return self.kept_away(target, rule);
            }
            _ if !is_absence || target.origin.is_some() => return absence,
            _ => {}
        }
        // Who may create it and lacks another permission is told that there is no such image (`ecr-api.md` §5.1).
        let withheld = target.withheld.as_ref();
        let lacks_repository = withheld.is_none_or(|withheld| withheld.action.0 == CREATE);
        let absence = match self.view.load().tables().repository(&target.repository) {
            Ok(None) if lacks_repository => Refusal::NoRepository(target.repository.clone()).into(),
            Ok(_) => absence,
            Err(error) => return error.into(),
        };
        match withheld {
            Some(withheld) => ServiceError::Withheld { absence: Box::new(absence), action: withheld.action },
            None => absence,
        }
    }

    /// Why the upstream of `rule` is not asked for what is not here.
    fn kept_away(&self, target: &Target, rule: &Prefix) -> ServiceError {
        let (repository, rule) = (target.repository.clone(), rule.clone());
        match self.view.load().is_offline(&rule) {
            true => ServiceError::Offline { repository, rule },
            false => ServiceError::Filtered { repository, rule },
        }
    }

    /// # Errors
    /// `NoManifest` only when every source of this repository said so (13); upstream trouble never fails what is held
    /// (4). `Limited` only for what is not held.
    pub async fn manifest(
        self: &Arc<Self>,
        permit: Permit<'_>,
        target: &Target,
        reference: &Reference,
    ) -> Result<ServedManifest, ServiceError> {
        let served = match self.alias_holding(target, Sought::Manifest(reference))? {
            None => self.serve_manifest(permit.caller(), target, reference).await,
            Some(alias) => {
                let own = self.serve_manifest(permit.caller(), target, reference);
                let of_alias = async {
                    let served = self.serve_manifest(permit.caller(), &alias, reference).await?;
                    Ok(ServedManifest { freshness: Freshness::Stale, ..served })
                };
                Box::pin(self.own_or_alias(target, own, of_alias)).await
            }
        };
        if let Ok(ServedManifest { digest, freshness: Freshness::Miss, .. }) = &served {
            self.record_cached_referrers(target, digest);
        }
        self.note_withheld(permit, target, served.as_ref().err());
        self.metrics.pulled(Kind::Manifest, served.as_ref().map(|served| served.freshness));
        if served.is_ok() {
            self.metrics.pulled_from(&target.repository);
            if let Reference::Digest(digest) = reference {
                self.feed.pulled(permit.caller(), target, digest);
            }
        }
        served
    }

    /// Returns as soon as the length is known; the bytes follow. Cancel safe, as all pulls are: what was begun goes on.
    ///
    /// # Errors
    /// `NoBlob` only when the repository's own upstream said so, or after a barrier (13).
    pub async fn blob(
        self: &Arc<Self>,
        permit: Permit<'_>,
        target: &Target,
        digest: &Digest,
    ) -> Result<ServedBlob, ServiceError> {
        let alias = self.alias_holding(target, Sought::Blob(digest))?;
        let serve = |target| self.serve_blob(permit.caller(), target, digest);
        let served = match &alias {
            None => serve(target).await,
            Some(alias) => Box::pin(self.own_or_alias(target, serve(target), serve(alias))).await,
        };
        self.note_withheld(permit, target, served.as_ref().err());
        self.metrics.pulled(Kind::Blob, served.as_ref().map(|served| served.freshness));
        served
    }

    /// The length of a blob, without fetching it.
    ///
    /// # Errors
    /// As [`Pull::blob`].
    pub async fn blob_len(
        self: &Arc<Self>,
        permit: Permit<'_>,
        target: &Target,
        digest: &Digest,
    ) -> Result<ByteLen, ServiceError> {
        let alias = self.alias_holding(target, Sought::Blob(digest))?;
        let serve = |target| self.serve_blob_len(permit.caller(), target, digest);
        match &alias {
            None => serve(target).await,
            Some(alias) => Box::pin(self.own_or_alias(target, serve(target), serve(alias))).await,
        }
    }

    /// Validates one tag, or every tag of the repository, against upstream now.
    ///
    /// # Errors
    /// `Invalid` when no rule covers the repository; what upstream said is in each tag's place.
    pub async fn refresh(
        self: &Arc<Self>,
        permit: Permit<'_>,
        target: &Target,
        tag: Option<&Tag>,
    ) -> Result<Vec<Refreshed>, ServiceError> {
        self.refresh_tags(permit.caller(), target, tag).await
    }
}

/// Nobody who holds the target of a rule that is offline can ask its upstream.
fn unless_offline(view: &View, target: Target) -> Target {
    let rule = target.origin.as_ref().map(|origin| &origin.rule).filter(|rule| view.is_offline(rule)).cloned();
    match rule {
        Some(rule) => Target { origin: None, filtered_by: Some(rule), ..target },
        None => target,
    }
}

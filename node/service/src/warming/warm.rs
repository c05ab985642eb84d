//! Fetches an image before any client pulls it. Its blobs are stored on this node and on the nodes that must keep them.
//! Optionally they are stored on every node.
//!
//! Each call works for a few seconds and then reports its progress. The client repeats the call until the image is
//! complete. A call needs no saved state, because it simply fetches whatever is still missing. Fills keep running
//! between calls.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::{Digest, Manifest, Name, Platform, Reference, Walk};
use flotilla_peer::{Health, Router};
use flotilla_registry::cache_rule::Target;
use flotilla_runtime::{Published, panics};
use flotilla_state::View;
use flotilla_storage::BlobStore;
use flotilla_transfer::{LISTED_FOR, StoreOutcome, Transfer};
use flotilla_upstream::UpstreamError;
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{
    task::JoinSet,
    time::{Instant, timeout_at},
};

use super::due_eviction::DueEviction;
use crate::{
    Access, Caller, PULL, Parts, Permit, Pull, RequestedContent, ServedManifest, ServiceError, attestations,
    gates::SignatureFetch, pull::Occasion, served::wait_until_stored,
};

/// How long one call works before it reports its progress, unless the caller asks for less.
const TIME_PER_CALL: Duration = Duration::from_secs(5);
const MIN_TIME_PER_CALL: Duration = Duration::from_secs(1);
/// Maximum number of blobs of one image that are fetched at once. This matches docker, which fetches three layers and
/// the config at once.
const MAX_CONCURRENT_FILLS: usize = 4;
/// Maximum number of layers with `urls` that one call looks up at once.
const MAX_CONCURRENT_LOOKUPS: usize = 16;
/// Maximum number of concurrent copies to other nodes.
const MAX_CONCURRENT_COPIES: usize = 8;
/// Maximum number of images whose last progress is kept for the list of rollouts.
const MAX_RECENT: usize = 32;

/// Warms one image at a time for a caller, by pulling it with that caller's permissions.
pub struct Warmer {
    node: NodeId,
    view: Published<View>,
    health: Published<Health>,
    blobs: BlobStore,
    transfer: Arc<Transfer>,
    access: Arc<Access>,
    pull: Arc<Pull>,
    /// The newest comes first.
    recent: Mutex<Vec<(RecentWarming, Instant)>>,
    due_eviction: Arc<DueEviction>,
}

/// The progress of an image after the last call that warmed it.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct RecentWarming {
    pub repository: Name,
    pub digest: Digest,
    pub bytes: u64,
    pub nodes: Vec<NodeWarmProgress>,
    /// The time since that call.
    pub idle_ms: u64,
}

/// A request to warm one image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WarmRequest {
    pub repository: Name,
    pub reference: Reference,
    /// The platforms to fetch from an index. An empty list means all.
    pub platforms: Vec<Platform>,
    /// Whether to store the image on every node.
    pub everywhere: bool,
}

/// The progress of warming one image.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WarmProgress {
    /// The digest that the reference currently resolves to.
    pub digest: Option<Digest>,
    /// Number of blobs that each target node needs. Blobs of manifests that were not fetched yet are not counted.
    pub blobs: u64,
    pub bytes: u64,
    /// Number of bytes that this node received during the call.
    pub fetched_bytes: u64,
    /// The progress on each target node, starting with the node that received the request.
    pub nodes: Vec<NodeWarmProgress>,
    /// Whether all target nodes have all blobs.
    pub is_done: bool,
    /// Whether the work is delayed by the caller's rate limits or by a busy node.
    pub is_delayed: bool,
    /// Why an attestation of the requested platforms is left out, if one is.
    pub skipped_attestation: Option<&'static str>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeWarmProgress {
    pub name: String,
    pub stored_bytes: u64,
    /// Why the node does not have all blobs, if the reason is known.
    pub failure: Option<String>,
}

/// The outcome of fetching an image's blobs to this node.
#[derive(Default)]
struct LocalProgress {
    is_complete: bool,
    is_delayed: bool,
    failure: Option<String>,
}

/// The blobs of an image, with their lengths.
type Contents = BTreeMap<Digest, ByteLen>;

impl Warmer {
    pub(crate) fn new(parts: &Parts, access: Arc<Access>, pull: Arc<Pull>) -> Self {
        Self {
            node: parts.node.node,
            view: parts.view.clone(),
            health: parts.health.clone(),
            blobs: parts.blobs.clone(),
            transfer: parts.transfer.clone(),
            access,
            pull,
            recent: Mutex::default(),
            due_eviction: Arc::new(DueEviction::new(parts)),
        }
    }

    /// Checks that `caller` may warm the image, that is, fetch it into the cache ahead of use. This needs the same
    /// permissions as a pull.
    ///
    /// # Errors
    /// As [`Access::allow_pull`].
    pub(crate) async fn authorize<'a>(
        &self,
        caller: &'a Caller,
        request: &WarmRequest,
    ) -> Result<(Permit<'a>, Target), ServiceError> {
        let target = self.pull.target(&request.repository);
        let actions = if target.origin.is_some() { &PULL[..] } else { &PULL[..1] };
        let (permit, target) =
            self.access.allow_pull(caller, actions, target, RequestedContent::Manifest(&request.reference)).await?;
        // Warming must store the image in exactly the requested repository. So drop the alias, which would let
        // `hub/library/nginx` stand in for `hub/nginx`, for example.
        Ok((permit, Target { alias: None, ..target }))
    }

    /// Fetches an image into the cache ahead of use. Works for only a few seconds, or for `wait` if that is shorter,
    /// and then returns the progress, so call it again until it is done. Cancel safe.
    ///
    /// # Errors
    /// Fails like a pull of the image: see [`Access::allow_pull`], [`Pull::manifest`] and [`Pull::blob`]. `Invalid` if
    /// the image lacks a requested platform.
    pub async fn warm(
        &self,
        permit: Permit<'_>,
        request: &WarmRequest,
        wait: Option<Duration>,
    ) -> Result<WarmProgress, ServiceError> {
        let (permit, target) = self.authorize(permit.caller(), request).await?;
        let WarmRequest { reference, platforms, everywhere, .. } = request;
        let target = &target;
        let deadline = Instant::now() + wait.unwrap_or(TIME_PER_CALL).clamp(MIN_TIME_PER_CALL, TIME_PER_CALL);
        let mut warmed = WarmProgress::default();
        let Some(image) = none_if_delayed(self.pull.manifest_within(permit, target, reference, Duration::ZERO).await)?
        else {
            return Ok(WarmProgress { is_delayed: true, ..warmed });
        };
        let digest = image.digest;
        warmed.digest = Some(digest);
        let mut contents = Contents::new();
        let collected = timeout_at(deadline, self.collect_blobs(permit, target, image, platforms, &mut contents)).await;
        // The list of blobs may be incomplete, if time ran out or the caller reached a rate limit.
        let (is_collected, is_delayed) = match collected {
            Ok(collected) => {
                let collected = none_if_delayed(collected)?;
                warmed.skipped_attestation = collected.flatten();
                (collected.is_some(), collected.is_none())
            }
            Err(_) => (false, false),
        };
        warmed.blobs = contents.len() as u64;
        warmed.bytes = contents.values().fold(0, |sum, len| sum.saturating_add(len.0));
        let stored =
            || contents.keys().fold(0, |sum: u64, digest| sum.saturating_add(self.blobs.available_len(digest).0));
        let stored_before = stored();
        let local = self.fetch(permit, target, &contents, deadline).await?;
        let stored_bytes = stored();
        warmed.fetched_bytes = stored_bytes.saturating_sub(stored_before);
        warmed.nodes.push(NodeWarmProgress { name: self.name(self.node), stored_bytes, failure: local.failure });
        warmed.is_delayed = is_delayed || local.is_delayed;
        // A failure must not keep a stored image from being warmed while its upstream is down.
        let signatures =
            self.pull.signatures().fetch(permit.caller(), target, &digest, Occasion::Warming, Some(deadline));
        warmed.is_done = is_collected && local.is_complete && signatures.await != SignatureFetch::UnderWay;
        if *everywhere {
            let others = self.copy_to_other_nodes(&contents, warmed.is_done.then_some(deadline)).await;
            warmed.is_done &= others.iter().all(|node| node.stored_bytes >= warmed.bytes);
            warmed.nodes.extend(others);
        }
        self.transfer.count_as_reused(&Vec::from_iter(contents.keys().copied()), *everywhere).await;
        if is_collected && warmed.bytes > 0 {
            let (repository, nodes) = (target.repository.clone(), warmed.nodes.clone());
            self.remember(RecentWarming { repository, digest, bytes: warmed.bytes, nodes, idle_ms: 0 });
        }
        Ok(warmed)
    }

    /// Returns whether a warmed image is still where its warming has put it. It fetches no layer. Cancel safe.
    ///
    /// # Errors
    /// As [`Warmer::warm`]. A delay is an error too.
    pub async fn is_held(&self, permit: Permit<'_>, request: &WarmRequest) -> Result<bool, ServiceError> {
        let (permit, target) = self.authorize(permit.caller(), request).await?;
        let image = self.pull.manifest_within(permit, &target, &request.reference, Duration::ZERO).await?;
        let warmed_at = self.recent.lock().first().map(|(_, at)| *at);
        self.due_eviction.everywhere(warmed_at).await;
        let mut contents = Contents::new();
        self.collect_blobs(permit, &target, image, &request.platforms, &mut contents).await?;
        if !request.everywhere {
            let nowhere = self.transfer.stored_nowhere(contents.into_keys().collect()).await;
            return Ok(nowhere.map_err(ServiceError::Transfer)?.is_empty());
        }
        let bytes = contents.values().fold(0, |sum: u64, len| sum.saturating_add(len.0));
        let others = self.copy_to_other_nodes(&contents, None).await;
        Ok(contents.iter().all(|(digest, len)| self.blobs.available_len(digest) >= *len)
            && others.iter().all(|node| node.stored_bytes >= bytes))
    }

    pub(crate) fn mount(&self, router: Router) -> Router {
        self.due_eviction.mount(router)
    }

    fn remember(&self, warming: RecentWarming) {
        let mut recent = self.recent.lock();
        recent.retain(|(other, _)| (&other.repository, other.digest) != (&warming.repository, warming.digest));
        recent.insert(0, (warming, Instant::now()));
        recent.truncate(MAX_RECENT);
    }

    pub(crate) fn recent(&self) -> Vec<RecentWarming> {
        let recent = self.recent.lock();
        let listed = recent.iter().filter(|(_, at)| at.elapsed() < LISTED_FOR);
        listed.map(|(it, at)| RecentWarming { idle_ms: at.elapsed().as_millis() as u64, ..it.clone() }).collect()
    }

    /// Adds the blobs of an image to `contents`. For an index, imports its children and adds their blobs. Returns the
    /// reason if it leaves out an attestation.
    async fn collect_blobs(
        &self,
        permit: Permit<'_>,
        target: &Target,
        image: ServedManifest,
        platforms: &[Platform],
        contents: &mut Contents,
    ) -> Result<Option<&'static str>, ServiceError> {
        let (mut image, mut walk, mut offered, mut foreign) = (image, Walk::default(), Vec::new(), BTreeSet::new());
        let mut attached = BTreeSet::new();
        loop {
            let manifest = Manifest::parse(Some(&image.media_type.0), &image.bytes)
                .map_err(|_| ServiceError::Unexpected("a manifest that is served"))?;
            contents.extend(manifest.blobs.iter().map(|blob| (blob.digest, blob.size)));
            foreign.extend(manifest.foreign_layers.iter().map(|layer| layer.digest));
            let named = Platform::of_index(&image.bytes);
            let fitting = named.iter().filter(|(_, it)| platforms.iter().any(|wanted| wanted.is_met_by(it)));
            let fitting: Vec<Digest> = fitting.map(|(child, _)| *child).collect();
            let listed = attestations::of_index(&image.bytes);
            attached.extend(listed.into_iter().filter(|it| fitting.contains(&it.image)).map(|it| it.digest));
            walk.follow(fitting);
            let takes_all = platforms.is_empty() || named.is_empty();
            walk.follow(
                manifest.children.iter().filter(|it| takes_all || it.media_type.is_index()).map(|it| it.digest),
            );
            offered.extend(named.into_iter().map(|(_, platform)| platform));
            walk.check_limits(image.bytes.len())
                .map_err(|why| ServiceError::Invalid { member: "image", why: why.to_string() })?;
            let Some(next) = walk.next() else { break };
            let child = Reference::Digest(next);
            let served = self.pull.manifest_within(permit, target, &child, Duration::ZERO).await;
            if served.as_ref().is_err_and(|error| !is_delay(error)) {
                self.pull.recent.note_refusal(&target.repository, &child);
            }
            image = served?;
        }
        check_platforms(platforms, &offered)?;
        walk.follow(attached);
        walk.check_limits(0).map_err(|why| ServiceError::Invalid { member: "image", why: why.to_string() })?;
        let mut skipped = None;
        for attestation in walk {
            match self.fetch_attestation(permit, target, attestation).await {
                Ok(blobs) => contents.extend(blobs),
                Err(error) if is_delay(&error) => return Err(error),
                // Most clients pull the image without it.
                Err(error) => skipped = Some(reason_to_skip(&error)),
            }
        }
        // A layer with `urls` belongs to the image if the repository or its upstream has it.
        let lookups =
            stream::iter(foreign).map(|layer| async move { (layer, self.pull.blob_len(permit, target, &layer).await) });
        let mut lookups = lookups.buffer_unordered(MAX_CONCURRENT_LOOKUPS);
        while let Some((layer, found)) = lookups.next().await {
            match found {
                Ok(len) => drop(contents.insert(layer, len)),
                Err(
                    ServiceError::NoBlob { .. }
                    | ServiceError::Offline { .. }
                    | ServiceError::Filtered { .. }
                    | ServiceError::ImportDenied { .. }
                    | ServiceError::Upstream(UpstreamError::Denied { .. }),
                ) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(skipped)
    }

    /// Imports an attestation, fetches its blobs, and returns them.
    async fn fetch_attestation(
        &self,
        permit: Permit<'_>,
        target: &Target,
        digest: Digest,
    ) -> Result<Contents, ServiceError> {
        let served = self.pull.manifest_within(permit, target, &Reference::Digest(digest), Duration::ZERO).await?;
        let manifest = Manifest::parse(Some(&served.media_type.0), &served.bytes)
            .map_err(|_| ServiceError::Unexpected("a manifest that is served"))?;
        for blob in &manifest.blobs {
            let served = self.pull.blob(permit, target, &blob.digest).await?;
            wait_until_stored(&self.transfer, served.blob, &blob.digest).await?;
        }
        Ok(manifest.blobs.iter().map(|blob| (blob.digest, blob.size)).collect())
    }

    /// Makes sure that all blobs of `contents` are stored on this node. Each is requested as in a client's pull, but
    /// this only waits for the fill to finish and does not read the bytes.
    async fn fetch(
        &self,
        permit: Permit<'_>,
        target: &Target,
        contents: &Contents,
        deadline: Instant,
    ) -> Result<LocalProgress, ServiceError> {
        let mut local = LocalProgress { is_complete: true, ..LocalProgress::default() };
        let (mut running, mut left) = (JoinSet::new(), contents.keys().copied());
        loop {
            while running.len() < MAX_CONCURRENT_FILLS
                && let Some(digest) = left.next()
            {
                let (pull, transfer, target) = (self.pull.clone(), self.transfer.clone(), target.clone());
                let permit = permit.into_owned();
                running.spawn(async move {
                    let served = pull.blob(permit.as_permit(), &target, &digest).await?;
                    wait_until_stored(&transfer, served.blob, &digest).await
                });
            }
            let Ok(stored) = timeout_at(deadline, running.join_next()).await else {
                return Ok(LocalProgress { is_complete: false, ..local });
            };
            let Some(stored) = stored else { return Ok(local) };
            match none_if_delayed(stored.unwrap_or(Err(ServiceError::Unexpected("a pull"))))? {
                Some(true) => {}
                Some(false) => {
                    local.is_complete = false;
                    local.failure =
                        Some("a blob came and was not kept: it has no room, or the upstream failed".to_owned());
                }
                None => (local.is_complete, local.is_delayed) = (false, true),
            }
        }
    }

    /// Copies the missing blobs to every other node until `deadline`. Without a deadline, only reports what each node
    /// has.
    async fn copy_to_other_nodes(&self, contents: &Contents, deadline: Option<Instant>) -> Vec<NodeWarmProgress> {
        let digests: Vec<Digest> = contents.keys().copied().collect();
        let holders = self.transfer.survey_all_nodes(&digests).await;
        let health = self.health.load();
        let (mut nodes, mut missing) = (BTreeMap::new(), Vec::new());
        for node in self.view.load().cluster.present().filter(|node| node.id() != self.node) {
            let mut warmed = NodeWarmProgress { name: node.record.name.clone(), ..NodeWarmProgress::default() };
            if health.is_suspect(node.id()) {
                warmed.failure = Some("it is not heard".to_owned());
            }
            for ((digest, len), surveyed) in contents.iter().zip(&holders) {
                if surveyed.holders.contains(&node.id()) {
                    warmed.stored_bytes = warmed.stored_bytes.saturating_add(len.0);
                } else if warmed.failure.is_none() {
                    // An unfinished copy counts as progress, but its last byte counts only once it is on disk.
                    let prefix = surveyed.prefixes.iter().find(|(holder, _)| *holder == node.id());
                    let prefix = prefix.map_or(0, |(_, prefix)| len.0.saturating_sub(1).min(*prefix));
                    warmed.stored_bytes = warmed.stored_bytes.saturating_add(prefix);
                    missing.push((node.id(), *digest, *len, len.0 - prefix));
                }
            }
            nodes.insert(node.id(), warmed);
        }
        let Some(deadline) = deadline else { return nodes.into_values().collect() };
        let (mut running, mut missing) = (JoinSet::new(), missing.into_iter());
        loop {
            while running.len() < MAX_CONCURRENT_COPIES
                && let Some((node, digest, len, rest)) = missing.next()
            {
                let (transfer, local) = (self.transfer.clone(), self.node);
                running.spawn(async move { (node, rest, transfer.store_on(node, &digest, len, &[local]).await) });
            }
            let Ok(Some(kept)) = timeout_at(deadline, running.join_next()).await else {
                return nodes.into_values().collect();
            };
            let Some((node, rest, kept)) = panics::propagate(kept) else { continue };
            let Some(warmed) = nodes.get_mut(&node) else { continue };
            let failure = match kept {
                StoreOutcome::Stored => {
                    warmed.stored_bytes = warmed.stored_bytes.saturating_add(rest);
                    continue;
                }
                StoreOutcome::Full => "it has no room",
                StoreOutcome::Failed => "it did not keep all of it",
                StoreOutcome::Unreachable => "it does not answer",
            };
            warmed.failure = Some(failure.to_owned());
        }
    }

    fn name(&self, node: NodeId) -> String {
        let view = self.view.load();
        view.cluster.get(node).map_or_else(|| node.to_string(), |node| node.record.name.clone())
    }
}

/// Fails if an image names platforms, and lacks one of those that are `wanted`.
fn check_platforms(wanted: &[Platform], offered: &[Platform]) -> Result<(), ServiceError> {
    let lacking = wanted.iter().find(|wanted| !offered.iter().any(|it| wanted.is_met_by(it)));
    let Some(lacking) = lacking.filter(|_| !offered.is_empty()) else { return Ok(()) };
    let names = Vec::from_iter(BTreeSet::from_iter(offered.iter().map(Platform::to_string))).join(", ");
    Err(ServiceError::Invalid { member: "platforms", why: format!("no image for {lacking}, but for {names}") })
}

/// Turns a temporary error (busy, rate-limited, unavailable) into `None`. Such an error does not fail the warming,
/// because the client's next call continues the work.
fn none_if_delayed<T>(outcome: Result<T, ServiceError>) -> Result<Option<T>, ServiceError> {
    match outcome {
        Ok(value) => Ok(Some(value)),
        Err(error) if is_delay(&error) => Ok(None),
        Err(error) => Err(error),
    }
}

fn is_delay(error: &ServiceError) -> bool {
    match error {
        ServiceError::Gated(objection) => objection.kind == crate::ObjectionKind::Pending,
        _ => {
            matches!(error, ServiceError::Busy { .. } | ServiceError::Limited { .. } | ServiceError::Unavailable { .. })
        }
    }
}

fn reason_to_skip(error: &ServiceError) -> &'static str {
    match error {
        ServiceError::NoManifest { .. } | ServiceError::NoBlob { .. } => "the attestation was not found",
        ServiceError::Offline { .. } => "the cache rule is offline",
        ServiceError::Filtered { .. } => "the cache rule's filters exclude the repository",
        ServiceError::ImportDenied { .. } => "the caller may not import from the upstream",
        ServiceError::Upstream(_) => "the upstream did not deliver it",
        _ => "it could not be pulled",
    }
}

//! Keeps pulls from upstreams working while the cluster has no majority, and so cannot record anything.
//!
//! A pull normally records its image, and which blobs the repository has. Without a majority, this node keeps those
//! records as *provisional* entries. It writes them to the replicated state once there is a leader again.
//!
//! Until then, other nodes do not know the entries, and listings do not show them. A [`file`] carries them over a
//! restart, because an outage may end with a promotion or a rejoin.
//!
//! Invariants (the numbers refer to `docs/invariants.md`):
//! - A provisional image is served only while its cache rule is unchanged (invariant 6).
//! - It is recorded only if its repository and tag have not changed since the upstream was asked (invariant 14).

mod file;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{Arc, OnceLock},
    time::Duration,
};

use flotilla_base::{ByteLen, Timestamp, store::StoreError};
use flotilla_oci::{Digest, Name, Reference, Tag};
use flotilla_registry::{
    Refusal,
    cache_rule::{Origin, Target},
};
use flotilla_state::{LinkBlob, Op};
use flotilla_transfer::ResolvedOrigin;
use flotilla_upstream::Priority;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::{
    Freshness, ServedManifest, Source,
    context::PullContext,
    failure::Failure,
    import::{ImportBasis, ImportOutcome, Importer, VerifiedManifest},
};
use crate::ServiceError;

const MAX_IMAGES: usize = 1_024;
const MAX_MANIFEST_BYTES: ByteLen = ByteLen::mib(32);
/// Maximum number of links that wait in memory while the cluster has no majority to commit them. Each takes a few
/// hundred bytes.
const MAX_LINKS: usize = 16_384;

/// The pause between attempts to record the entries.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum attempts to record an image if each attempt conflicts with another change. Some conflicts never go away, for
/// example if the tag now points to another image.
const MAX_ATTEMPTS: usize = 3;

/// The cache rule as it was when its upstream was asked. After a promotion, the same version may stand for another rule.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct AskedRule {
    origin: Origin,
    version: u64,
    host: String,
}

impl AskedRule {
    fn of(origin: &Origin, resolved: &ResolvedOrigin) -> Self {
        Self { origin: origin.clone(), version: resolved.rule_version, host: resolved.host.clone() }
    }
}

/// An image that was fetched from its upstream but not recorded, with everything needed to import it later.
#[derive(Clone, Serialize, Deserialize)]
struct ProvisionalImage {
    repository: Name,
    /// The repository's incarnation at the pull, or `None` if it did not exist.
    incarnation: Option<u64>,
    tag: Option<Tag>,
    /// See [`ImportBasis::deletions`].
    deletions: Option<u64>,
    rule: AskedRule,
    image: VerifiedManifest,
    at: Timestamp,
}

#[derive(Clone, Serialize, Deserialize)]
struct ProvisionalLink {
    link: LinkBlob,
    /// `None` if the link is to be recorded, but proves nothing until then.
    rule: Option<AskedRule>,
}

/// A callback that runs if the state machine refuses a link.
type OnRefused = Box<dyn Fn(&LinkBlob, &Refusal) + Send + Sync>;

/// Remembers pulled images and blobs that cannot be recorded in the replicated state yet, because no majority of the
/// nodes is reachable. A background task records them later, images first.
pub(super) struct Provisional {
    context: Arc<PullContext>,
    importer: Arc<Importer>,
    kept: Mutex<ProvisionalEntries>,
    on_refused: OnceLock<OnRefused>,
    file: OnceLock<file::ProvisionalFile>,
}

#[derive(Default)]
struct ProvisionalEntries {
    images: VecDeque<Arc<ProvisionalImage>>,
    links: BTreeMap<(Name, Digest), ProvisionalLink>,
    /// Whether the entries have changed since they were written to the file.
    is_unsaved: bool,
    /// Whether the task that records the entries is running.
    has_recorder: bool,
}

impl ProvisionalEntries {
    fn len(&self) -> usize {
        self.images.len() + self.links.len()
    }
}

impl Provisional {
    pub(super) fn new(context: Arc<PullContext>, importer: Arc<Importer>) -> Self {
        Self { context, importer, kept: Mutex::default(), on_refused: OnceLock::new(), file: OnceLock::new() }
    }

    /// Sets the callback for refused links. Later calls are ignored.
    pub(super) fn on_refused(&self, callback: OnRefused) {
        let _ = self.on_refused.set(callback);
    }

    fn find(&self, name: &Name, reference: &Reference) -> Option<Arc<ProvisionalImage>> {
        let entries = self.kept.lock();
        let is_match = |entry: &&Arc<ProvisionalImage>| {
            entry.repository == *name
                && match reference {
                    Reference::Tag(tag) => entry.tag.as_ref() == Some(tag),
                    Reference::Digest(digest) => entry.image.digest == *digest,
                }
        };
        entries.images.iter().rev().find(is_match).cloned()
    }

    fn first_image(&self) -> Option<Arc<ProvisionalImage>> {
        self.kept.lock().images.front().cloned()
    }

    fn first_link(&self) -> Option<LinkBlob> {
        self.kept.lock().links.values().next().map(|kept| kept.link.clone())
    }

    /// Returns whether no image or blob link is still waiting to be recorded. Called by the background task that
    /// records them.
    ///
    /// If the result is `true`, this call has marked the task as stopped, and the task must exit. Adding another image
    /// or link then starts a new task.
    fn is_done(&self) -> bool {
        let mut entries = self.kept.lock();
        entries.has_recorder = entries.len() > 0;
        !entries.has_recorder
    }

    /// Changes the entries, and keeps their metric, their file and their recorder up to date.
    fn change<T>(self: &Arc<Self>, change: impl FnOnce(&mut ProvisionalEntries) -> T) -> T {
        let mut entries = self.kept.lock();
        let count = |entries: &ProvisionalEntries| i64::try_from(entries.len()).unwrap_or_default();
        let before = count(&entries);
        let changed = change(&mut entries);
        self.context.metrics.unrecorded.inc_by(count(&entries) - before);
        entries.is_unsaved = true;
        self.ensure_recorder(entries);
        changed
    }

    /// Keeps a served image, because it could not be written to the replicated state yet. A background task writes it
    /// later. If too many images are already waiting, this one is dropped.
    pub(super) fn keep_provisional_image(
        self: &Arc<Self>,
        target: &Target,
        tag: Option<&Tag>,
        read: &ImportBasis,
        image: &VerifiedManifest,
    ) {
        let entry = ProvisionalImage {
            repository: target.repository.clone(),
            incarnation: read.repository.as_ref().map(|repository| repository.incarnation),
            tag: tag.cloned(),
            deletions: read.deletions,
            rule: AskedRule::of(&read.origin, &read.resolved),
            image: image.clone(),
            at: self.context.host.clock.now(),
        };
        self.change(|entries| {
            // A long outage sees the same tag fetched again and again. Only its newest image may be recorded under it.
            let has_same_tag = |kept: &ProvisionalImage| kept.repository == entry.repository && kept.tag == entry.tag;
            entries.images.retain(|kept| !has_same_tag(kept) || kept.image.digest != image.digest);
            for kept in entries.images.iter_mut().filter(|kept| kept.tag.is_some() && has_same_tag(kept)) {
                *kept = Arc::new(ProvisionalImage { tag: None, deletions: None, ..(**kept).clone() });
            }
            let bytes = entries.images.iter().map(|kept| kept.image.bytes.len()).sum::<usize>() + image.bytes.len();
            if entries.images.len() < MAX_IMAGES && bytes as u64 <= MAX_MANIFEST_BYTES.0 {
                entries.images.push_back(Arc::new(entry));
            }
        });
    }

    /// Queues a link that could not be committed. Returns `false` if the queue is full.
    pub(super) fn keep_provisional_link(self: &Arc<Self>, link: LinkBlob) -> bool {
        let rule = link.origin.as_ref().and_then(|origin| self.current_rule(origin));
        self.change(|entries| {
            let has_room = entries.links.len() < MAX_LINKS;
            if has_room {
                entries.links.insert((link.repository.clone(), link.digest), ProvisionalLink { link, rule });
            }
            has_room
        })
    }

    /// Returns whether a link to the blob waits to be recorded, and was proved by `origin` under its present rule.
    pub(super) fn has_link(&self, repository: &Name, origin: &Origin, digest: &Digest) -> bool {
        let proved_by = self.kept.lock().links.get(&(repository.clone(), *digest)).and_then(|kept| kept.rule.clone());
        proved_by.is_some() && proved_by == self.current_rule(origin)
    }

    fn current_rule(&self, origin: &Origin) -> Option<AskedRule> {
        self.context.origins.resolve(origin).ok().map(|resolved| AskedRule::of(origin, &resolved))
    }

    /// Resumes or pauses the task that writes the queued entries to the replicated state.
    #[cfg(test)]
    pub(super) fn set_recording(self: &Arc<Self>, is_on: bool) {
        let mut entries = self.kept.lock();
        entries.has_recorder = !is_on;
        self.ensure_recorder(entries);
    }

    fn ensure_recorder(self: &Arc<Self>, mut entries: MutexGuard<'_, ProvisionalEntries>) {
        if std::mem::replace(&mut entries.has_recorder, true) {
            return;
        }
        drop(entries);
        let provisional = self.clone();
        self.context.host.tasks.spawn("provisional records", async move {
            let drain = provisional.context.host.tasks.drain();
            let recording = async {
                loop {
                    provisional.save().await;
                    if provisional.record_provisional().await {
                        provisional.save().await;
                        if provisional.is_done() {
                            return;
                        }
                    }
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            };
            // Do not wait for a leader during shutdown.
            tokio::select! {
                () = drain.begun() => {}
                () = recording => {}
            }
        });
    }

    /// Serves an image that only this node knows, because writing it to the replicated state has not succeeded yet.
    ///
    /// Returns `None` if there is no such image, or if its cache rule has changed since the pull. Also returns `None`
    /// if it is time to check the tag against the upstream again.
    pub(super) fn serve_provisional(&self, target: &Target, reference: &Reference) -> Option<ServedManifest> {
        let entry = self.find_current(target, reference)?;
        let is_due = matches!(reference, Reference::Tag(tag) if !self.is_provisional_tag_fresh(&entry, tag));
        (!is_due).then(|| served(&entry, Freshness::Passthrough))
    }

    /// Returns the tag's provisional image even if it is due, for the case that the upstream fails (invariant 4).
    pub(super) fn serve_stale(&self, target: &Target, reference: &Reference) -> Option<ServedManifest> {
        self.find_current(target, reference).map(|entry| served(&entry, Freshness::Stale))
    }

    fn find_current(&self, target: &Target, reference: &Reference) -> Option<Arc<ProvisionalImage>> {
        let entry = self.find(&target.repository, reference)?;
        (self.current_rule(target.origin.as_ref()?)? == entry.rule).then_some(entry)
    }

    fn is_provisional_tag_fresh(&self, entry: &ProvisionalImage, tag: &Tag) -> bool {
        let ttl = self.context.ttl(&self.context.view.load(), &entry.rule.origin, &entry.repository, tag);
        self.context.host.clock.now().since(entry.at) < ttl
    }

    /// Writes the pulls that so far only this node knows to the replicated state: first their images, then their blobs.
    /// Returns `false` if that is not possible yet, because no majority of the nodes is reachable.
    async fn record_provisional(self: &Arc<Self>) -> bool {
        if self.first_image().is_none() && self.first_link().is_none() {
            return true;
        }
        if self.context.barrier().await.is_err() {
            return false;
        }
        let mut silent_hosts = BTreeSet::new();
        while let Some(entry) = self.first_image() {
            if !self.record_image(&entry, &mut silent_hosts).await {
                return false;
            }
            self.change(|entries| entries.images.retain(|kept| !Arc::ptr_eq(kept, &entry)));
        }
        while let Some(link) = self.first_link() {
            match self.context.proposer.propose_as_node(Op::LinkBlob(link.clone())).await {
                Ok(_) => {}
                Err(ServiceError::Refused(refusal)) => {
                    self.on_refused.get().into_iter().for_each(|it| it(&link, &refusal));
                }
                Err(_) => return false,
            }
            self.change(|entries| entries.links.remove(&(link.repository, link.digest)));
        }
        true
    }

    /// Writes one queued image to the replicated state. Returns `false` if it must be retried later. An image is
    /// dropped if its repository or rule has changed since it was fetched.
    async fn record_image(&self, entry: &ProvisionalImage, silent_hosts: &mut BTreeSet<String>) -> bool {
        let (repository, digest) = (&entry.repository, entry.image.digest);
        let target = Target {
            repository: repository.clone(),
            origin: Some(entry.rule.origin.clone()),
            filtered_by: None,
            import_denied: None,
            alias: None,
        };
        // The import is refused if the repository is created just after it was looked up. That can happen when one of
        // the image's blobs is recorded at the same moment. So try several times.
        for _ in 0..MAX_ATTEMPTS {
            let read = match self.refresh_import_basis(entry) {
                Ok(Some(read)) => read,
                Ok(None) => {
                    tracing::debug!(%repository, %digest, "dropping a provisional image: its repository or rule has changed");
                    return true;
                }
                // The state cannot be read, so drop the image. There is no need to report the error here, because
                // clients' requests will run into it too.
                Err(_) => return true,
            };
            let tag = self.tag_to_record(entry, &read.resolved, silent_hosts).await;
            let read = ImportBasis { deletions: tag.and(read.deletions), ..read };
            match self.importer.import(&target, &read, tag, &entry.image).await {
                Ok(ImportOutcome::NotRecorded) => return false,
                Ok(ImportOutcome::Done | ImportOutcome::Frozen) => return true,
                Err(Failure::Refused(Refusal::Moved)) => {
                    if self.context.barrier().await.is_err() {
                        return false;
                    }
                }
                Err(failure) => {
                    tracing::debug!(%repository, %digest, ?failure, "failed to record a provisional image");
                    return true;
                }
            }
        }
        tracing::debug!(%repository, %digest, "dropping a provisional image: it conflicts with later changes");
        true
    }

    /// Returns the image's tag, unless it is due and the upstream says that it has moved. A recorded tag counts as just
    /// checked, but dropping it would end the pulls of the image for as long as the upstream is down.
    ///
    /// An upstream in `silent_hosts` is not asked again, so that recording ends before blobs are collected.
    async fn tag_to_record<'a>(
        &self,
        entry: &'a ProvisionalImage,
        resolved: &ResolvedOrigin,
        silent_hosts: &mut BTreeSet<String>,
    ) -> Option<&'a Tag> {
        let tag = entry.tag.as_ref()?;
        // If the state has the tag by now, this image must still be served by its digest.
        if matches!(self.context.view.load().tables().tag(&entry.repository, tag), Ok(Some(_))) {
            return None;
        }
        if self.is_provisional_tag_fresh(entry, tag) || silent_hosts.contains(&resolved.host) {
            return Some(tag);
        }
        let (reference, wait) = (Reference::Tag(tag.clone()), self.context.config.revalidate_wait_seconds);
        let upstream = resolved.upstream.with_priority(Priority::Revalidation);
        let has_moved = match timeout(Duration::from_secs(wait), upstream.head(&resolved.name, &reference)).await {
            Ok(Ok(head)) => head.digest != Some(entry.image.digest),
            Ok(Err(error)) => error.is_definite_absence(),
            Err(_) => {
                silent_hosts.insert(resolved.host.clone());
                false
            }
        };
        (!has_moved).then_some(tag)
    }

    /// Prepares an attempt to record the image. Returns the state that the original pull saw, but with the repository's
    /// current record.
    ///
    /// Returns `None` if the rule has changed, or the repository has since been deleted or replaced.
    fn refresh_import_basis(&self, entry: &ProvisionalImage) -> Result<Option<ImportBasis>, StoreError> {
        let origin = entry.rule.origin.clone();
        let resolved = self.context.origins.resolve(&origin).ok();
        let Some(resolved) = resolved.filter(|resolved| AskedRule::of(&origin, resolved) == entry.rule) else {
            return Ok(None);
        };
        let repository = self.context.view.load().tables().repository(&entry.repository)?;
        let is_same = match (entry.incarnation, &repository) {
            (Some(then), Some(now)) => then == now.incarnation,
            // The repository has been created since the pull. The image may still be recorded there, if the repository
            // was created by the cache rule that fetched the image.
            (None, Some(now)) => now.cached_by.as_ref() == Some(&origin.rule),
            (None, None) => true,
            (Some(_), None) => false,
        };
        let deletions = entry.deletions;
        Ok(is_same.then_some(ImportBasis { origin, repository, tag: None, deletions, resolved, has_quorum: true }))
    }
}

fn served(entry: &ProvisionalImage, freshness: Freshness) -> ServedManifest {
    let VerifiedManifest { digest, media_type, bytes } = entry.image.clone();
    ServedManifest { digest, media_type, bytes, freshness, source: Source::Local, upstream_status: None }
}

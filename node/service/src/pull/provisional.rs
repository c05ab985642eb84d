//! Keeps pulls from upstreams working while the cluster has no majority, and so cannot record anything.
//!
//! A pull normally records its image, and which blobs the repository has. Without a majority, this node keeps those
//! records in memory as *provisional* entries. It writes them to the replicated state once there is a leader again.
//!
//! Until then, other nodes do not know the entries, and listings do not show them. A restart loses them, so the next
//! pull asks the upstream again.
//!
//! Invariants (the numbers refer to `docs/invariants.md`):
//! - A provisional image is served only while its cache rule is unchanged (invariant 6).
//! - It is recorded only if its repository and tag have not changed since the upstream was asked (invariant 14).

use std::{collections::VecDeque, sync::Arc, time::Duration};

use flotilla_base::{ByteLen, Timestamp, store::StoreError};
use flotilla_oci::{Name, Reference, Tag};
use flotilla_registry::{Refusal, cache_rule::Target};
use flotilla_state::{LinkBlob, Op};
use parking_lot::{Mutex, MutexGuard};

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

/// An image that was fetched from its upstream but not recorded, with everything needed to import it later.
pub(super) struct ProvisionalImage {
    target: Target,
    tag: Option<Tag>,
    read: ImportBasis,
    image: VerifiedManifest,
    at: Timestamp,
}

/// A callback that runs if the state machine refuses a link.
type OnRefused = Arc<dyn Fn(&LinkBlob, &Refusal) + Send + Sync>;

/// Remembers pulled images and blobs that cannot be recorded in the replicated state yet, because no majority of the
/// nodes is reachable. A background task records them later, images first.
pub(super) struct Provisional {
    context: Arc<PullContext>,
    importer: Arc<Importer>,
    kept: Mutex<ProvisionalEntries>,
}

#[derive(Default)]
struct ProvisionalEntries {
    images: VecDeque<Arc<ProvisionalImage>>,
    /// The total size of the manifests in `images`.
    bytes: u64,
    links: VecDeque<(LinkBlob, OnRefused)>,
    /// Whether the task that records the entries is running.
    has_recorder: bool,
}

impl Provisional {
    pub(super) fn new(context: Arc<PullContext>, importer: Arc<Importer>) -> Self {
        Self { context, importer, kept: Mutex::default() }
    }

    fn find(&self, name: &Name, reference: &Reference) -> Option<Arc<ProvisionalImage>> {
        let entries = self.kept.lock();
        let is_match = |entry: &&Arc<ProvisionalImage>| {
            entry.target.repository == *name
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

    fn first_link(&self) -> Option<(LinkBlob, OnRefused)> {
        self.kept.lock().links.front().cloned()
    }

    /// Returns whether no image or blob link is still waiting to be recorded. Called by the background task that
    /// records them.
    ///
    /// If the result is `true`, this call has marked the task as stopped, and the task must exit. Adding another image
    /// or link then starts a new task.
    fn is_done(&self) -> bool {
        let mut entries = self.kept.lock();
        entries.has_recorder = !(entries.images.is_empty() && entries.links.is_empty());
        !entries.has_recorder
    }

    /// Keeps a served image in memory, because it could not be written to the replicated state yet. A background task
    /// writes it later. If too many images are already waiting, this one is dropped.
    pub(super) fn keep_provisional_image(
        self: &Arc<Self>,
        target: &Target,
        tag: Option<&Tag>,
        read: &ImportBasis,
        image: &VerifiedManifest,
    ) {
        let at = self.context.host.clock.now();
        let entry = ProvisionalImage {
            target: target.clone(),
            tag: tag.cloned(),
            read: read.clone(),
            image: image.clone(),
            at,
        };
        let mut entries = self.kept.lock();
        let bytes = entries.bytes + image.bytes.len() as u64;
        if entries.images.len() >= MAX_IMAGES || bytes > MAX_MANIFEST_BYTES.0 {
            return;
        }
        entries.bytes = bytes;
        entries.images.push_back(Arc::new(entry));
        self.context.metrics.unrecorded.inc();
        self.ensure_recorder(entries);
    }

    /// Queues a link that could not be committed. Returns `false` if the queue is full.
    pub(super) fn keep_provisional_link(self: &Arc<Self>, link: LinkBlob, on_refused: OnRefused) -> bool {
        let mut entries = self.kept.lock();
        if entries.links.len() >= MAX_LINKS {
            return false;
        }
        entries.links.push_back((link, on_refused));
        self.context.metrics.unrecorded.inc();
        self.ensure_recorder(entries);
        true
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
                while !(provisional.record_provisional().await && provisional.is_done()) {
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

    /// Serves an image that exists only in this node's memory, because writing it to the replicated state has not
    /// succeeded yet.
    ///
    /// Returns `None` if there is no such image, or if its cache rule has changed since the pull. Also returns `None`
    /// if it is time to check the tag against the upstream again.
    pub(super) fn serve_provisional(&self, target: &Target, reference: &Reference) -> Option<ServedManifest> {
        let entry = self.find(&target.repository, reference)?;
        let is_same_origin = target.origin.as_ref() == Some(&entry.read.origin);
        let is_same_rule = self.context.rule_version(target) == entry.read.resolved.rule_version;
        let is_due = matches!(reference, Reference::Tag(tag) if !self.is_provisional_tag_fresh(&entry, tag));
        if !is_same_origin || !is_same_rule || is_due {
            return None;
        }
        let VerifiedManifest { digest, media_type, bytes } = entry.image.clone();
        let (freshness, source) = (Freshness::Passthrough, Source::Local);
        Some(ServedManifest { digest, media_type, bytes, freshness, source, upstream_status: None })
    }

    fn is_provisional_tag_fresh(&self, entry: &ProvisionalImage, tag: &Tag) -> bool {
        let ttl = self.context.ttl(&self.context.view.load(), &entry.read.origin, &entry.target.repository, tag);
        self.context.host.clock.now().since(entry.at) < ttl
    }

    /// Writes the pulls that so far exist only in memory to the replicated state: first their images, then their blobs.
    /// Returns `false` if that is not possible yet, because no majority of the nodes is reachable.
    async fn record_provisional(&self) -> bool {
        if self.first_image().is_none() && self.first_link().is_none() {
            return true;
        }
        if self.context.barrier().await.is_err() {
            return false;
        }
        while let Some(entry) = self.first_image() {
            if !self.record_image(&entry).await {
                return false;
            }
            let mut entries = self.kept.lock();
            entries.images.pop_front();
            entries.bytes = entries.bytes.saturating_sub(entry.image.bytes.len() as u64);
            self.context.metrics.unrecorded.dec();
        }
        while let Some((link, on_refused)) = self.first_link() {
            match self.context.proposer.propose_as_node(Op::LinkBlob(link.clone())).await {
                Ok(_) => {}
                Err(ServiceError::Refused(refusal)) => on_refused(&link, &refusal),
                Err(_) => return false,
            }
            self.kept.lock().links.pop_front();
            self.context.metrics.unrecorded.dec();
        }
        true
    }

    /// Writes one queued image to the replicated state. Returns `false` if it must be retried later. An image is
    /// dropped if its repository, rule or tag has changed since it was fetched.
    async fn record_image(&self, entry: &ProvisionalImage) -> bool {
        let (repository, digest) = (&entry.target.repository, entry.image.digest);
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
            let tag = entry.tag.as_ref().filter(|tag| self.is_provisional_tag_fresh(entry, tag));
            match self.importer.import(&entry.target, &read, tag, &entry.image).await {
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

    /// Prepares another attempt to record the image. Returns the state that the original pull saw (`entry.read`), but
    /// with the repository's current record.
    ///
    /// Returns `None` if the repository has since been deleted, or replaced by another one of the same name.
    fn refresh_import_basis(&self, entry: &ProvisionalImage) -> Result<Option<ImportBasis>, StoreError> {
        let view = self.context.view.load();
        let repository = view.tables().repository(&entry.target.repository)?;
        let is_same = match (&entry.read.repository, &repository) {
            (Some(then), Some(now)) => then.incarnation == now.incarnation,
            // The repository has been created since the pull. The image may still be recorded there, if the repository
            // was created by the cache rule that fetched the image.
            (None, Some(now)) => now.cached_by.as_ref() == Some(&entry.read.origin.rule),
            (None, None) => true,
            (Some(_), None) => false,
        };
        Ok(is_same.then(|| ImportBasis { repository, has_quorum: true, ..entry.read.clone() }))
    }
}

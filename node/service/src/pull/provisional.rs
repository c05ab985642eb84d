//! Keeps images and blob links in memory when they were served while no majority could record them, and records them
//! once a leader is back. Until then only this node knows them, and they appear in no listing.
//!
//! Invariants: a provisional image is served only under the rule version that fetched it (invariant 6). It is recorded
//! only if the state that was read before the upstream was asked is still current (invariant 14). A restart loses these
//! entries, and the next pull asks the upstream again.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use flotilla_base::{ByteLen, Timestamp, store::StoreError};
use flotilla_oci::{Name, Reference, Tag};
use flotilla_registry::{Refusal, cache_rule::Target};
use flotilla_state::{LinkBlob, Op};

use super::{
    Freshness, ServedManifest, Source,
    context::PullContext,
    failure::Failure,
    import::{Image, Import, Importer, Read},
};
use crate::ServiceError;

const IMAGES_MOST: usize = 1_024;
const MANIFESTS_MOST: ByteLen = ByteLen::mib(32);
/// Maximum number of provisional links. Each takes a few hundred bytes.
const LINKS_MOST: usize = 16_384;

/// The pause between attempts to record the entries.
const AGAIN: Duration = Duration::from_secs(1);

/// Maximum attempts to record an image that conflicts with concurrent changes. If its tag has moved, every attempt is
/// refused.
const READINGS: usize = 3;

/// An image that was fetched from its upstream but not recorded, with everything needed to import it later.
pub(super) struct Passed {
    target: Target,
    tag: Option<Tag>,
    read: Read,
    image: Image,
    at: Timestamp,
}

/// Is called if the replicated state refuses a queued link.
type OnRefused = Arc<dyn Fn(&LinkBlob, &Refusal) + Send + Sync>;

/// Queues images and links while there is no quorum. One task records both, the images first.
pub(super) struct Provisional {
    context: Arc<PullContext>,
    importer: Arc<Importer>,
    kept: Mutex<Kept>,
}

#[derive(Default)]
struct Kept {
    images: VecDeque<Arc<Passed>>,
    /// The total size of the manifests in `images`.
    bytes: u64,
    links: VecDeque<(LinkBlob, OnRefused)>,
    /// Whether the task that records the entries is running.
    is_tended: bool,
}

impl Provisional {
    pub(super) fn new(context: Arc<PullContext>, importer: Arc<Importer>) -> Self {
        Self { context, importer, kept: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, Kept> {
        // Poisoning is harmless: a wrong byte count only wastes some capacity.
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn find(&self, name: &Name, reference: &Reference) -> Option<Arc<Passed>> {
        let kept = self.lock();
        let is_it = |passed: &&Arc<Passed>| {
            passed.target.repository == *name
                && match reference {
                    Reference::Tag(tag) => passed.tag.as_ref() == Some(tag),
                    Reference::Digest(digest) => passed.image.digest == *digest,
                }
        };
        kept.images.iter().rev().find(is_it).cloned()
    }

    fn first_image(&self) -> Option<Arc<Passed>> {
        self.lock().images.front().cloned()
    }

    fn first_link(&self) -> Option<(LinkBlob, OnRefused)> {
        self.lock().links.front().cloned()
    }

    /// Returns whether all entries are recorded. If so, marks the recorder task as stopped, so that the next entry
    /// starts a new one.
    fn is_done(&self) -> bool {
        let mut kept = self.lock();
        kept.is_tended = !(kept.images.is_empty() && kept.links.is_empty());
        !kept.is_tended
    }

    /// Keeps an image that was served but could not be recorded. Drops it if the buffer is full.
    pub(super) fn keep_image(self: &Arc<Self>, target: &Target, tag: Option<&Tag>, read: &Read, image: &Image) {
        let at = self.context.host.clock.now();
        let passed = Passed { target: target.clone(), tag: tag.cloned(), read: read.clone(), image: image.clone(), at };
        let mut kept = self.lock();
        let bytes = kept.bytes + image.bytes.len() as u64;
        if kept.images.len() >= IMAGES_MOST || bytes > MANIFESTS_MOST.0 {
            return;
        }
        kept.bytes = bytes;
        kept.images.push_back(Arc::new(passed));
        self.context.metrics.unrecorded.inc();
        self.tend(kept);
    }

    /// Keeps a blob link that could not be recorded. Returns `false` if the buffer is full.
    pub(super) fn keep_link(self: &Arc<Self>, link: LinkBlob, on_refused: OnRefused) -> bool {
        let mut kept = self.lock();
        if kept.links.len() >= LINKS_MOST {
            return false;
        }
        kept.links.push_back((link, on_refused));
        self.context.metrics.unrecorded.inc();
        self.tend(kept);
        true
    }

    /// Turns the recording of provisional entries on or off.
    #[cfg(test)]
    pub(super) fn set_recording(self: &Arc<Self>, is_on: bool) {
        let mut kept = self.lock();
        kept.is_tended = !is_on;
        self.tend(kept);
    }

    fn tend(self: &Arc<Self>, mut kept: MutexGuard<'_, Kept>) {
        if std::mem::replace(&mut kept.is_tended, true) {
            return;
        }
        drop(kept);
        let provisional = self.clone();
        self.context.host.tasks.spawn("provisional records", async move {
            let drain = provisional.context.host.tasks.drain();
            let recording = async {
                while !(provisional.record_kept().await && provisional.is_done()) {
                    tokio::time::sleep(AGAIN).await;
                }
            };
            // Do not wait for a leader during shutdown.
            tokio::select! {
                () = drain.begun() => {}
                () = recording => {}
            }
        });
    }

    /// Serves a provisional image, if the rule is unchanged and the tag is still fresh.
    pub(super) fn passed(&self, target: &Target, reference: &Reference) -> Option<ServedManifest> {
        let passed = self.find(&target.repository, reference)?;
        let is_its = target.origin.as_ref() == Some(&passed.read.origin);
        let is_same_rule = self.context.rule_version(target) == passed.read.resolved.rule_version;
        let is_due = matches!(reference, Reference::Tag(tag) if !self.is_young(&passed, tag));
        if !is_its || !is_same_rule || is_due {
            return None;
        }
        let Image { digest, media_type, bytes } = passed.image.clone();
        let (freshness, source) = (Freshness::Passthrough, Source::Local);
        Some(ServedManifest { digest, media_type, bytes, freshness, source, upstream_status: None })
    }

    fn is_young(&self, passed: &Passed, tag: &Tag) -> bool {
        let ttl = self.context.ttl(&self.context.view.load(), &passed.read.origin, &passed.target.repository, tag);
        self.context.host.clock.now().since(passed.at) < ttl
    }

    /// Records all provisional entries. Returns `false` if there is no majority.
    async fn record_kept(&self) -> bool {
        if self.first_image().is_none() && self.first_link().is_none() {
            return true;
        }
        if self.context.barrier().await.is_err() {
            return false;
        }
        while let Some(passed) = self.first_image() {
            if !self.record_image(&passed).await {
                return false;
            }
            let mut kept = self.lock();
            kept.images.pop_front();
            kept.bytes = kept.bytes.saturating_sub(passed.image.bytes.len() as u64);
            self.context.metrics.unrecorded.dec();
        }
        while let Some((link, on_refused)) = self.first_link() {
            match self.context.proposer.propose_as_node(Op::LinkBlob(link.clone())).await {
                Ok(_) => {}
                Err(ServiceError::Refused(refusal)) => on_refused(&link, &refusal),
                Err(_) => return false,
            }
            self.lock().links.pop_front();
            self.context.metrics.unrecorded.dec();
        }
        true
    }

    /// Records one provisional image. Returns `false` if it must be retried later. An image that no longer fits the
    /// state is dropped.
    async fn record_image(&self, passed: &Passed) -> bool {
        let (repository, digest) = (&passed.target.repository, passed.image.digest);
        // Linking the image's own blobs may create the repository between the read and the import. In that case, read
        // again.
        for _ in 0..READINGS {
            let read = match self.read_again(passed) {
                Ok(Some(read)) => read,
                Ok(None) => {
                    tracing::debug!(%repository, %digest, "dropping a provisional image: its repository or rule has changed");
                    return true;
                }
                // Drop the image. The read error is reported when a client's request hits it.
                Err(_) => return true,
            };
            let tag = passed.tag.as_ref().filter(|tag| self.is_young(passed, tag));
            match self.importer.import(&passed.target, &read, tag, &passed.image).await {
                Ok(Import::NotKept) => return false,
                Ok(Import::Done | Import::Frozen) => return true,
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

    /// Updates the import basis with the current repository record. Returns `None` if that is no longer the same
    /// repository.
    fn read_again(&self, passed: &Passed) -> Result<Option<Read>, StoreError> {
        let view = self.context.view.load();
        let repository = view.tables().repository(&passed.target.repository)?;
        let is_same = match (&passed.read.repository, &repository) {
            (Some(then), Some(now)) => then.incarnation == now.incarnation,
            // The repository was created in the meantime. Accept it if the same rule created it.
            (None, Some(now)) => now.cached_by.as_ref() == Some(&passed.read.origin.rule),
            (None, None) => true,
            (Some(_), None) => false,
        };
        Ok(is_same.then(|| Read { repository, in_touch: true, ..passed.read.clone() }))
    }
}

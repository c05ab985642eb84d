//! What passed by while no majority could record it (requirements B): images, and links of blobs, kept in memory and recorded
//! once a leader is back. Until then they are this node's alone, and no list shows them.
//!
//! Invariants: an image is given from here only under the rule that brought it (6); it is recorded only onto what was read
//! before its upstream was asked (14). A node that ends forgets them: the next pull asks upstream again.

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
/// A few hundred bytes each.
const LINKS_MOST: usize = 16_384;

/// Between two looks for a leader.
const AGAIN: Duration = Duration::from_secs(1);

/// How often a record that meets a change is read again; a tag that has moved stays refused.
const READINGS: usize = 3;

/// An image that its upstream gave, as it would have been recorded.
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
    /// Of their manifests.
    bytes: u64,
    links: VecDeque<(LinkBlob, OnRefused)>,
    /// A task records them.
    is_tended: bool,
}

impl Provisional {
    pub(super) fn new(context: Arc<PullContext>, importer: Arc<Importer>) -> Self {
        Self { context, importer, kept: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, Kept> {
        // Whole after a panic: a count that is off costs room.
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

    /// Whether nothing is left; then the next one needs another task.
    fn is_done(&self) -> bool {
        let mut kept = self.lock();
        kept.is_tended = !(kept.images.is_empty() && kept.links.is_empty());
        !kept.is_tended
    }

    /// Keeps an image that a client got and no majority recorded.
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

    /// Keeps the link of a blob whose proof nobody could record. `false` when there are too many.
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

    /// Whether there is somebody who records what is kept.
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
            // A node that stops waits for no leader.
            tokio::select! {
                () = drain.begun() => {}
                () = recording => {}
            }
        });
    }

    /// What passed by here a while ago, as if upstream had been asked again.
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

    /// `false` when there is no majority, or none any more.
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

    /// `false` when it has to be tried again. What does not fit any more is let go.
    async fn record_image(&self, passed: &Passed) -> bool {
        let (repository, digest) = (&passed.target.repository, passed.image.digest);
        // The links of its own blobs may make the repository between the reading and the import: then it is read again.
        for _ in 0..READINGS {
            let read = match self.read_again(passed) {
                Ok(Some(read)) => read,
                Ok(None) => {
                    tracing::debug!(%repository, %digest, "its repository or rule is another one: not recorded");
                    return true;
                }
                // It is said where the state is read for a client.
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
                    tracing::debug!(%repository, %digest, ?failure, "what passed by was not recorded");
                    return true;
                }
            }
        }
        tracing::debug!(%repository, %digest, "what it was to be recorded onto has changed: not recorded");
        true
    }

    /// What was read then, if it still counts.
    fn read_again(&self, passed: &Passed) -> Result<Option<Read>, StoreError> {
        let view = self.context.view.load();
        let repository = view.tables().repository(&passed.target.repository)?;
        let is_same = match (&passed.read.repository, &repository) {
            (Some(then), Some(now)) => then.incarnation == now.incarnation,
            // Made meanwhile, by what was kept before this or by another pull through the same rule.
            (None, Some(now)) => now.cached_by.as_ref() == Some(&passed.read.origin.rule),
            (None, None) => true,
            (Some(_), None) => false,
        };
        Ok(is_same.then(|| Read { repository, in_touch: true, ..passed.read.clone() }))
    }
}

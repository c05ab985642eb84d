//! Reports imports and pulls to the prefetcher.

use std::{sync::OnceLock, time::Duration};

use flotilla_oci::{Digest, Name};
use flotilla_registry::cache_rule::Target;
use flotilla_runtime::{Trail, TtlCache};
use tokio::sync::mpsc;

use crate::{Caller, Freshness, ServedManifest, pull::CACHE_CAPACITY};

/// Maximum number of pull events queued for the prefetcher. Further events are dropped. A newly imported image is still
/// prefetched later, because the prefetcher also scans all images periodically.
const MAX_EVENTS: usize = 1_024;
/// Minimum time between two reports of pulls of the same image.
const REPORT_INTERVAL: Duration = Duration::from_secs(3600);

pub(crate) struct PullEvent {
    pub kind: PullEventKind,
    pub caller: Caller,
    pub repository: Name,
    pub digest: Digest,
    pub trail: Trail,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PullEventKind {
    /// The manifest has just come from the upstream.
    Imported,
    /// The upstream has confirmed a tag of the manifest.
    Revalidated,
    /// A client asked for the manifest by digest, as it does after choosing a platform from an index.
    PulledByDigest,
}

pub(super) struct PrefetchFeed {
    sender: OnceLock<mpsc::Sender<PullEvent>>,
    reported: TtlCache<(Name, Digest), ()>,
}

impl Default for PrefetchFeed {
    fn default() -> Self {
        Self { sender: OnceLock::new(), reported: TtlCache::new(CACHE_CAPACITY) }
    }
}

impl PrefetchFeed {
    pub(super) fn subscribe(&self) -> mpsc::Receiver<PullEvent> {
        let (sender, receiver) = mpsc::channel(MAX_EVENTS);
        let _ = self.sender.set(sender);
        receiver
    }

    pub(super) fn fetched(&self, caller: &Caller, target: &Target, manifest: &ServedManifest) {
        if manifest.freshness == Freshness::Miss {
            self.send(PullEventKind::Imported, caller, target, &manifest.digest);
        }
    }

    pub(super) fn revalidated(&self, caller: &Caller, target: &Target, manifest: &ServedManifest) {
        if manifest.freshness == Freshness::Miss {
            self.send(PullEventKind::Revalidated, caller, target, &manifest.digest);
        }
    }

    pub(super) fn pulled(&self, caller: &Caller, target: &Target, digest: &Digest) {
        if target.origin.is_none() {
            return;
        }
        let key = (target.repository.clone(), *digest);
        if self.reported.get(&key).is_none() && self.send(PullEventKind::PulledByDigest, caller, target, digest) {
            self.reported.put(key, (), REPORT_INTERVAL);
        }
    }

    fn send(&self, kind: PullEventKind, caller: &Caller, target: &Target, digest: &Digest) -> bool {
        let (caller, repository) = (caller.clone(), target.repository.clone());
        let event = PullEvent { kind, caller, repository, digest: *digest, trail: Trail::current() };
        self.sender.get().is_some_and(|sender| sender.try_send(event).is_ok())
    }
}

//! Scans ("sweeps") all cached images, to resume unfinished prefetches and to count the incomplete images.
//!
//! Each node sweeps once when it starts, because it may have been stopped in the middle of a prefetch. After that, only
//! the leader sweeps. Its sweeps are needed because a prefetch also stays unfinished if its node is lost, or if the
//! upstream is down for a long time.

use std::{sync::Arc, time::Duration};

use flotilla_base::causes;
use flotilla_consensus::Consensus;
use flotilla_oci::{Digest, Name};
use flotilla_registry::image::{ImageRecord, Provenance};
use flotilla_runtime::{Period, Periodic};
use tokio::time::{Instant, sleep};

use super::{MAX_IMAGES, Prefetch};
use crate::ServiceError;

/// The shortest pause between two scans of all cached images. After a slow scan the pause is longer: [`PAUSE_FACTOR`]
/// times as long as the scan took.
const MIN_PAUSE: Duration = Duration::from_secs(10);
const PAUSE_FACTOR: u32 = 50;
/// How long the leader waits after an image's import before it takes over an unfinished prefetch. Until then, the node
/// that imported the image does the prefetch. That is preferred, because that node knows the caller and can charge the
/// fills to the caller's rate limits.
const IMPORTER_GRACE_PERIOD: Duration = Duration::from_secs(600);
/// Unfinished prefetches are resumed only for images that were imported or pulled this recently. Other images are not
/// worth the upstream's bandwidth.
const MAX_IDLE_AGE: Duration = Duration::from_secs(24 * 3600);
/// A sweep starts no fetch of signatures while this many are running.
const MAX_RESUMED_SIGNATURES: usize = 256;
/// Number of repositories or images read from the state at a time.
const PAGE_SIZE: usize = 256;

impl Prefetch {
    pub(super) async fn keep_sweeping(self: &Arc<Self>, consensus: &Consensus) {
        // Catch up first: the state on this node's disk may lack the latest imports.
        while self.proposer.barrier().await.is_err() {
            sleep(Duration::from_secs(1)).await;
        }
        let (mut is_first, mut job) = (true, None);
        loop {
            let (began, leads) = (Instant::now(), consensus.leads());
            if leads {
                job.get_or_insert_with(|| Periodic::begin(&self.host, "prefetch_sweep", Period::of(MIN_PAUSE)));
            } else {
                job = None;
                self.metrics.stop_counting();
            }
            if is_first || leads {
                match self.sweep(if is_first { Duration::ZERO } else { IMPORTER_GRACE_PERIOD }, leads).await {
                    Ok(()) => job.iter_mut().for_each(Periodic::succeeded),
                    Err(error) => tracing::warn!(error = causes(&error), "failed to look for incomplete cached images"),
                }
            }
            is_first = false;
            sleep(MIN_PAUSE.max(began.elapsed() * PAUSE_FACTOR)).await;
        }
    }

    async fn sweep(self: &Arc<Self>, min_age: Duration, should_count: bool) -> Result<(), ServiceError> {
        let (mut complete, mut incomplete, mut after) = (0, 0, None);
        loop {
            let mut repositories = self.view.load().tables().repositories(after.as_ref(), PAGE_SIZE)?;
            let Some(last) = repositories.last() else { break };
            after = Some(last.name.clone());
            tokio::task::yield_now().await;
            // Only cache rules import images, so the repositories of pushed images need not be read.
            let rules = self.view.load().rules.clone();
            repositories.retain(|it| it.cached_by.is_some() || rules.rule_of(&it.name).is_some());
            for repository in &repositories {
                let (name, mut after) = (&repository.name, None);
                loop {
                    tokio::task::yield_now().await;
                    let mut images = self.view.load().tables().images(name, after.as_ref(), PAGE_SIZE)?;
                    let Some(last) = images.last() else { break };
                    after = Some(last.digest);
                    images.retain(|image| image.provenance == Provenance::Cached);
                    images.iter().try_for_each(|image| self.resume(name, image, min_age))?;
                    let digests: Vec<Digest> =
                        images.iter().filter(|_| should_count).map(|image| image.digest).collect();
                    for is_complete in self.check_complete(name, &digests).await? {
                        *(if is_complete { &mut complete } else { &mut incomplete }) += 1;
                    }
                }
            }
        }
        if should_count {
            self.metrics.counted(complete, incomplete);
        }
        Ok(())
    }

    fn resume(self: &Arc<Self>, repository: &Name, image: &ImageRecord, min_age: Duration) -> Result<(), ServiceError> {
        let now = self.host.clock.now();
        let used_at = image.last_pulled_at.map_or(image.pushed_at, |pulled_at| pulled_at.max(image.pushed_at));
        let is_due = now.since(image.pushed_at) >= min_age && now.since(used_at) < MAX_IDLE_AGE;
        // Reserve half of the prefetch slots for new imports.
        let has_room = self.running.len() < MAX_IMAGES / 2;
        if is_due
            && has_room
            && self.ended.get(&(repository.clone(), image.digest)).is_none()
            && self.linked_blobs(repository, &image.digest)?.is_none()
        {
            self.begin(self.pull.unknown_importer(), repository.clone(), image.digest);
        }
        // The signatures of an older image are fetched when its tag is revalidated.
        if (min_age..MAX_IDLE_AGE).contains(&now.since(image.pushed_at))
            && self.running_signatures.len() < MAX_RESUMED_SIGNATURES
        {
            self.begin_signatures(&self.pull.unknown_importer(), repository, image.digest)?;
        }
        Ok(())
    }
}

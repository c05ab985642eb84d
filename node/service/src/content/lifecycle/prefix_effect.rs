//! Adds up the effect of the lifecycle policies of many repositories.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    sync::Arc,
    time::Duration,
};

use flotilla_base::{Timestamp, store::StoreError};
use flotilla_oci::{Digest, Name};
use flotilla_registry::lifecycle::{LifecycleAction, LifecyclePolicy};
use flotilla_state::View;
use tokio::time::Instant;

use super::{AffectedImage, LifecycleCounts, Occasion, evaluate, prefix::MAX_NAMED};

/// Maximum number of shared blobs that a preview follows at a time.
const MAX_SHARED_BLOBS: usize = 2_000_000;
/// How long a preview keeps its turn and its view of the state, unless one repository takes longer.
const PREVIEW_SLICE: Duration = Duration::from_millis(200);

pub(super) type Unevaluated = Vec<(Name, Arc<LifecyclePolicy>)>;

/// The effect that the lifecycle policies below a prefix would have now.
#[derive(Clone, Default)]
pub struct PrefixEffect {
    pub counts: LifecycleCounts,
    pub affected_count: u64,
    /// The repositories with the most affected images.
    pub affected: Vec<(Name, LifecycleCounts)>,
    pub freed_bytes: u64,
    /// The part of `freed_bytes` that is not durable.
    pub cached_bytes: u64,
    /// The size of the expiring images' blobs that other images name too.
    pub shared_bytes: u64,
    /// Whether there were too many shared blobs to follow them all.
    pub may_free_more: bool,
}

#[derive(Default)]
pub(super) struct Tally {
    pub(super) effect: PrefixEffect,
    /// The number of expiring images of each shared blob. The key is a hash of its digest, which saves memory.
    shared: BTreeMap<u64, u32>,
}

impl Tally {
    /// Evaluates repositories from the end of `waiting`, at least one. Returns those with an affected image.
    pub(super) fn add_some(
        &mut self,
        view: &View,
        waiting: &mut Unevaluated,
        now: Timestamp,
    ) -> Result<Vec<Name>, StoreError> {
        let (began, mut affected) = (Instant::now(), Vec::new());
        while let Some((name, policy)) = waiting.pop() {
            let images = evaluate(view, &name, &policy, now, Occasion::Request)?;
            if !images.is_empty() {
                self.add(view, name.clone(), &images)?;
                affected.push(name);
            }
            if began.elapsed() > PREVIEW_SLICE {
                break;
            }
        }
        Ok(affected)
    }

    /// Adds the affected images of one repository.
    fn add(&mut self, view: &View, name: Name, images: &[AffectedImage]) -> Result<(), StoreError> {
        let mut expired = 0;
        for image in images.iter().filter(|image| image.decision.action == LifecycleAction::Expire) {
            expired += 1;
            self.release_blobs(view, &name, &image.digest)?;
        }
        let all = images.len() as u64;
        self.effect.counts.expired += expired;
        self.effect.counts.archived += all - expired;
        self.effect.affected_count += 1;
        let at = self.effect.affected.partition_point(|(_, other)| other.expired + other.archived >= all);
        self.effect.affected.insert(at, (name, LifecycleCounts { expired, archived: all - expired }));
        self.effect.affected.truncate(MAX_NAMED);
        Ok(())
    }

    /// Counts each of an image's blobs as freed once all images that name it, in any repository, have expired.
    fn release_blobs(&mut self, view: &View, name: &Name, image: &Digest) -> Result<(), StoreError> {
        let tables = view.tables();
        let Some(record) = tables.image(name, image)? else { return Ok(()) };
        let Some(manifest) = tables.parsed_manifest(&record)? else { return Ok(()) };
        for digest in BTreeSet::from_iter(tables.blobs_of(name, &manifest)?.iter().map(|blob| blob.digest)) {
            let Some(blob) = tables.blob(&digest)? else { continue };
            // A blob without a size was never fetched.
            let Some(size) = blob.size else { continue };
            self.release(&digest, size.0, blob.cached_references + blob.pushed_references, blob.is_durable());
        }
        Ok(())
    }

    /// Notes that one of the `references` to a blob expires.
    fn release(&mut self, digest: &Digest, size: u64, references: u64, is_durable: bool) {
        let key = BuildHasherDefault::<DefaultHasher>::default().hash_one(digest);
        let earlier = self.shared.remove(&key);
        self.effect.shared_bytes = self.effect.shared_bytes.saturating_sub(earlier.map_or(0, |_| size));
        let released = earlier.unwrap_or(0).saturating_add(1);
        if u64::from(released) >= references {
            self.effect.freed_bytes += size;
            self.effect.cached_bytes += if is_durable { 0 } else { size };
        } else if self.shared.len() < MAX_SHARED_BLOBS {
            self.shared.insert(key, released);
            self.effect.shared_bytes += size;
        } else {
            self.effect.may_free_more = true;
        }
    }
}

//! Finds the blobs of the images that are in use, which eviction spares.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flotilla_base::{LogIndex, store::StoreError};
use flotilla_oci::{Digest, Name};
use flotilla_state::{Reporter, Tables, View};
use parking_lot::Mutex;
use tokio::time::Instant;

/// A marked image can gain children and signatures, so the set is rebuilt after any change of the state. To bound that
/// work, it lasts for this time per blob, but at most for [`MAX_AGE`].
const AGE_PER_BLOB: Duration = Duration::from_micros(200);
const MAX_AGE: Duration = Duration::from_secs(60);

/// The set of blobs in use. It is built only when eviction asks, because that reads every marked manifest.
#[derive(Default)]
pub(crate) struct BlobsInUse(Mutex<Option<Built>>);

struct Built {
    blobs: Arc<BTreeSet<Digest>>,
    /// The revision of each reporter.
    revisions: Vec<(String, u64)>,
    applied: LogIndex,
    lasts_until: Instant,
}

impl BlobsInUse {
    pub(crate) fn get(&self, view: &View) -> Result<Arc<BTreeSet<Digest>>, StoreError> {
        let reporters = view.tables().reporters()?;
        let revisions = reporters.iter().map(|reporter| (reporter.cluster.clone(), reporter.revision)).collect();
        let mut known = self.0.lock();
        let is_current = |built: &&Built| built.applied == view.applied || Instant::now() < built.lasts_until;
        if let Some(built) = known.as_ref().filter(is_current).filter(|built| built.revisions == revisions) {
            return Ok(built.blobs.clone());
        }
        let blobs = Arc::new(collect(view.tables(), &reporters)?);
        let age = AGE_PER_BLOB.saturating_mul(blobs.len().try_into().unwrap_or(u32::MAX)).min(MAX_AGE);
        *known =
            Some(Built { blobs: blobs.clone(), revisions, applied: view.applied, lasts_until: Instant::now() + age });
        Ok(blobs)
    }
}

fn collect(tables: Tables<'_>, reporters: &[Reporter]) -> Result<BTreeSet<Digest>, StoreError> {
    let mut marked = BTreeMap::<Name, Vec<Digest>>::new();
    for reporter in reporters {
        tables.visit_marks(&reporter.cluster, |repository, digest, _| {
            marked.entry(repository).or_default().push(digest);
        })?;
    }
    let mut blobs = BTreeSet::new();
    for (repository, marked) in marked {
        for digest in tables.kept_with(&repository, marked)? {
            let Some(image) = tables.image(&repository, &digest)? else { continue };
            let Some(manifest) = tables.parsed_manifest(&image)? else { continue };
            blobs.extend(tables.blobs_of(&repository, &manifest)?.iter().map(|blob| blob.digest));
        }
    }
    Ok(blobs)
}

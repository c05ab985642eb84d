//! Finds the blobs of the images that are in use, which eviction spares.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use flotilla_base::store::StoreError;
use flotilla_oci::{Digest, Name};
use flotilla_state::{Reporter, Tables, View};
use parking_lot::Mutex;

/// The set is rebuilt this often by state time, because a marked image can gain children and signatures.
const REBUILD_INTERVAL_MS: u64 = 60_000;

/// The period of state time in which a set was built, and each reporter's revision.
type Version = (u64, Vec<(String, u64)>);

/// The set of blobs in use. It is built only when eviction asks, because that reads every marked manifest.
#[derive(Default)]
pub(crate) struct BlobsInUse(Mutex<(Version, Arc<BTreeSet<Digest>>)>);

impl BlobsInUse {
    pub(crate) fn get(&self, view: &View) -> Result<Arc<BTreeSet<Digest>>, StoreError> {
        let reporters = view.tables().reporters()?;
        let revisions = reporters.iter().map(|reporter| (reporter.cluster.clone(), reporter.revision)).collect();
        let version = (view.meta.time.0 / REBUILD_INTERVAL_MS, revisions);
        let mut known = self.0.lock();
        if known.0 != version {
            *known = (version, Arc::new(collect(view.tables(), &reporters)?));
        }
        Ok(known.1.clone())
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

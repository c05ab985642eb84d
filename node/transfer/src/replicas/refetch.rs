//! Decides whether a cached blob could be fetched again. If it could not, its copies are as precious as a pushed blob's.

use std::sync::Arc;

use flotilla_base::store::StoreError;
use flotilla_oci::{Digest, Name};
use flotilla_registry::{Repository, Settings, cache_rule::CacheRules, document::Documents};
use flotilla_state::{BlobRecord, View};
use parking_lot::Mutex;

/// Number of repositories read per page.
const PAGE_SIZE: usize = 1_000;

/// Knows which repositories have lost their upstream, as [`View::can_refetch`] decides.
///
/// The state knows whose images name a blob, but has no index of other links. For those, this keeps a list of the caches
/// without an upstream, and rebuilds it only when the cluster's configuration changes. A pull can only give a
/// repository an upstream, so the list never lacks one.
#[derive(Default)]
pub struct Refetch {
    without_upstream: Mutex<Option<RepositoriesWithoutUpstream>>,
}

/// The cached list of repositories that have no upstream, with the inputs that it was computed from.
#[derive(Clone)]
struct RepositoriesWithoutUpstream {
    rules: Arc<CacheRules>,
    documents: Arc<Documents>,
    settings: Arc<Settings>,
    repositories: Arc<[Name]>,
}

impl RepositoriesWithoutUpstream {
    fn is_current_for(&self, view: &View) -> bool {
        Arc::ptr_eq(&self.rules, &view.rules)
            && Arc::ptr_eq(&self.documents, &view.documents)
            && Arc::ptr_eq(&self.settings, &view.settings)
    }
}

impl Refetch {
    /// Returns whether the blob is merely cached, and a repository that links it has no upstream to fetch it from.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn is_irreplaceable(&self, view: &View, digest: &Digest, record: &BlobRecord) -> Result<bool, StoreError> {
        if record.is_durable() || record.links == 0 {
            return Ok(false);
        }
        if view.settings.is_offline() {
            return Ok(true);
        }
        let tables = view.tables();
        let caching = tables.repositories_caching(digest)?;
        for repository in &caching {
            if !view.can_refetch(repository)? {
                return Ok(true);
            }
        }
        if caching.len() as u64 == record.links {
            return Ok(false);
        }
        for repository in &*self.without_upstream(view)? {
            if tables.link(repository, digest)?.is_some() && !view.can_refetch(repository)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn without_upstream(&self, view: &View) -> Result<Arc<[Name]>, StoreError> {
        let mut without_upstream = self.without_upstream.lock();
        if let Some(known) = without_upstream.as_ref().filter(|known| known.is_current_for(view)) {
            return Ok(known.repositories.clone());
        }
        // Below level 14, the list must also stand in for the missing index of images.
        let is_cache = |it: &Repository| {
            it.cached_by.is_some() || view.rules.rule_of(&it.name).is_some() || !view.meta.knows_teams()
        };
        let mut repositories = Vec::new();
        let mut after: Option<Name> = None;
        loop {
            let page = view.tables().repositories(after.as_ref(), PAGE_SIZE)?;
            let Some(last) = page.last() else { break };
            after = Some(last.name.clone());
            for repository in page.into_iter().filter(is_cache) {
                if !view.can_refetch(&repository.name)? {
                    repositories.push(repository.name);
                }
            }
        }
        let repositories: Arc<[Name]> = repositories.into();
        *without_upstream = Some(RepositoriesWithoutUpstream {
            rules: view.rules.clone(),
            documents: view.documents.clone(),
            settings: view.settings.clone(),
            repositories: repositories.clone(),
        });
        Ok(repositories)
    }
}

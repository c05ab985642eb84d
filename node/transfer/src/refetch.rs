use std::sync::{Arc, Mutex, PoisonError};

use flotilla_base::{NodeId, store::StoreError};
use flotilla_oci::{Digest, Name};
use flotilla_registry::{NodeState, Settings, cache_rule::CacheRules, document::Documents};
use flotilla_runtime::Published;
use flotilla_state::View;
use flotilla_storage::Evictable;

use crate::cluster::{COPIES, blob_key, owed::is_kept_elsewhere};

/// Knows from the replicated state which blobs could be fetched again: of those that somebody pushed, or was promised, what
/// other regions keep; of the rest what is linked to no repository that is without an upstream.
///
/// A link is only made through a rule. So repositories that have one and no upstream are those whose rule went, is
/// offline, or closed itself to them, and which these are changes with the rules and what is said of them only.
pub struct Refetch {
    view: Published<View>,
    /// Whose disk it is: what the ring gives to others is an edge copy here.
    node: Option<NodeId>,
    cut_off: Mutex<Option<CutOff>>,
}

/// Repositories that have no upstream under these rules.
#[derive(Clone)]
struct CutOff {
    rules: Arc<CacheRules>,
    documents: Arc<Documents>,
    settings: Arc<Settings>,
    repositories: Arc<[Name]>,
}

impl CutOff {
    fn is_of(&self, view: &View) -> bool {
        Arc::ptr_eq(&self.rules, &view.rules)
            && Arc::ptr_eq(&self.documents, &view.documents)
            && Arc::ptr_eq(&self.settings, &view.settings)
    }
}

/// Repositories that are read at once.
const PAGE: usize = 1_000;

impl Refetch {
    pub fn new(view: Published<View>) -> Self {
        Self { view, node: None, cut_off: Mutex::default() }
    }

    /// On the disk of `node`: blobs that it does not own go first, and none before it has joined.
    #[must_use]
    pub fn on(self, node: NodeId) -> Self {
        Self { node: Some(node), ..self }
    }

    fn cut_off(&self, view: &View) -> Result<Arc<[Name]>, StoreError> {
        let mut cut_off = self.cut_off.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = cut_off.as_ref().filter(|known| known.is_of(view)) {
            return Ok(known.repositories.clone());
        }
        let mut repositories = Vec::new();
        let mut after: Option<Name> = None;
        loop {
            let page = view.tables().repositories(after.as_ref(), PAGE)?;
            let Some(last) = page.last() else { break };
            after = Some(last.name.clone());
            let names = page.into_iter().map(|repository| repository.name);
            repositories.extend(names.filter(|name| !has_upstream(view, name)));
        }
        let repositories: Arc<[Name]> = repositories.into();
        *cut_off = Some(CutOff {
            rules: view.rules.clone(),
            documents: view.documents.clone(),
            settings: view.settings.clone(),
            repositories: repositories.clone(),
        });
        Ok(repositories)
    }

    fn is_evictable(&self, view: &View, cut_off: &[Name], digest: &Digest) -> Result<bool, StoreError> {
        let tables = view.tables();
        let Some(record) = tables.blob(digest)? else { return Ok(true) };
        if record.is_promised() {
            return Ok(self.node.is_some_and(|node| is_kept_elsewhere(&view.cluster.map, node, &record)));
        }
        if record.links == 0 || view.settings.is_offline() {
            return Ok(record.links == 0);
        }
        for repository in cut_off {
            if tables.link(repository, digest)?.is_some() {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

fn has_upstream(view: &View, repository: &Name) -> bool {
    let origin = view.rules.resolve(repository).origin;
    origin.is_some_and(|origin| view.rules.options(&origin.rule).admits(&origin.name) && !view.is_offline(&origin.rule))
}

impl Evictable for Refetch {
    fn evictable(&self, digests: &[Digest]) -> Vec<bool> {
        let view = self.view.load();
        // One that comes back with its blobs has no records of them at first, then old ones, and may have what the owners lack.
        let has_joined = |node| view.cluster.get(node).is_some_and(|known| known.record.state != NodeState::Joining);
        if !self.node.is_none_or(has_joined) {
            return vec![false; digests.len()];
        }
        let answers = self.cut_off(&view).and_then(|cut_off| {
            digests.iter().map(|digest| self.is_evictable(&view, &cut_off, digest)).collect::<Result<_, _>>()
        });
        answers.unwrap_or_else(|error| {
            tracing::error!(error = %error, "replicated state cannot be read, nothing is evicted");
            vec![false; digests.len()]
        })
    }

    fn spare(&self, digests: &[Digest]) -> Option<Vec<bool>> {
        let (view, node) = (self.view.load(), self.node?);
        let map = &view.cluster.map;
        let spare = |digest: &Digest| !map.is_owner(node, blob_key(digest), COPIES);
        (map.nodes().len() > 1).then(|| digests.iter().map(spare).collect())
    }
}

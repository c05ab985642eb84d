use std::{collections::BTreeSet, sync::Arc};

use flotilla_base::{
    LogIndex, Seen,
    store::{Rows, Store, StoreError},
};
use flotilla_oci::Name;
use flotilla_registry::{
    Prefix, Settings,
    cache_rule::CacheRules,
    document::{CacheRuleContent, Documents, Recovery, Replication},
    event::Registrar,
    template::Templates,
};

use crate::{Changes, Cluster, EventRange, Meta, RecentBlobs, Tables, replication::wanted_regions};

/// The replicated state as this node sees it; a new one is published after every batch. The small part (rules,
/// templates, settings) is parsed, immutable and shared, so that a decision costs no lookup and no lock. The large part
/// is behind [`View::tables`], which may be newer than `applied`, never older.
#[derive(Clone)]
pub struct View {
    pub applied: LogIndex,
    pub meta: Meta,
    pub rules: Arc<CacheRules>,
    pub templates: Arc<Templates>,
    pub settings: Arc<Settings>,
    /// Nodes and rings; the same value until one of them changes.
    pub cluster: Arc<Cluster>,
    /// Those that decisions about requests rest on.
    pub documents: Arc<Documents>,
    /// Since when no repository was made, changed or deleted: what was read of one then still counts.
    pub repositories_since: LogIndex,
    /// When an image last came to wait for a region, or ceased to, or a rule about that changed.
    pub replication_since: LogIndex,
    /// What is kept of what happened.
    pub events: EventRange,
    pub recent_blobs: Arc<RecentBlobs>,
    /// An installed snapshot comes with another store; views of before keep theirs until they are dropped.
    store: Arc<dyn Store>,
}

impl View {
    /// # Errors
    /// When the store fails or holds what this program cannot read.
    pub fn load(store: Arc<dyn Store>) -> Result<Self, StoreError> {
        let tables = Tables::of(&*store);
        Ok(Self {
            applied: tables.applied()?.unwrap_or_default(),
            repositories_since: tables.applied()?.unwrap_or_default(),
            replication_since: tables.applied()?.unwrap_or_default(),
            meta: tables.meta()?,
            rules: Arc::new(tables.rules()?),
            templates: Arc::new(tables.templates()?),
            settings: Arc::new(tables.settings()?),
            cluster: Arc::new(tables.cluster(&Cluster::default())?),
            documents: Arc::new(tables.watched_documents()?),
            events: tables.event_range()?,
            recent_blobs: Arc::new(RecentBlobs::new(tables.applied()?.unwrap_or_default())),
            store,
        })
    }

    pub fn tables(&self) -> Tables<'_> {
        let rows: &dyn Rows = &*self.store;
        Tables::of(rows)
    }

    /// The view after a batch; what did not change is shared with this one.
    ///
    /// # Errors
    /// As [`View::load`].
    pub fn after(&self, applied: LogIndex, changes: Changes) -> Result<Self, StoreError> {
        let tables = self.tables();
        let mut next = Self { applied, meta: tables.meta()?, ..self.clone() };
        if changes.rules {
            next.rules = Arc::new(tables.rules()?);
        }
        if changes.templates {
            next.templates = Arc::new(tables.templates()?);
        }
        if changes.settings {
            next.settings = Arc::new(tables.settings()?);
        }
        if changes.documents {
            next.documents = Arc::new(tables.watched_documents()?);
        }
        if changes.repositories {
            next.repositories_since = applied;
        }
        if changes.replication {
            next.replication_since = applied;
        }
        if changes.events {
            next.events = tables.event_range()?;
        }
        if !changes.blobs.is_empty() {
            next.recent_blobs = Arc::new(self.recent_blobs.with(applied, changes.blobs));
        }
        if changes.cluster {
            next.cluster = Arc::new(tables.cluster(&self.cluster)?);
        }
        Ok(next)
    }

    /// How far this node is; [`Tables`] may be ahead of it.
    pub fn seen(&self) -> Seen {
        Seen { epoch: self.meta.cluster_epoch, index: self.applied }
    }

    /// As events name it.
    pub fn registrar(&self) -> Registrar {
        Registrar {
            cluster: self.meta.cluster.unwrap_or_default(),
            account_id: self.settings.account_id.clone(),
            region: self.settings.home_region.clone(),
        }
    }

    /// Whether the upstream of a cache rule is left alone: an operator says so of the rule, or of all.
    pub fn is_offline(&self, rule: &Prefix) -> bool {
        let content = || self.documents.get::<CacheRuleContent>(rule.as_str());
        self.settings.is_offline() || content().is_some_and(|content| content.offline)
    }

    /// Regions where images of a repository, or of any, are to be as things stand.
    pub fn wanted_regions(&self, repository: Option<&Name>) -> BTreeSet<String> {
        let replication = self.documents.only::<Replication>();
        wanted_regions(repository, &self.settings.account_id, replication, self.cluster.present())
    }

    /// What is waited for of regions for disaster recovery.
    pub fn recovery(&self) -> Recovery {
        self.documents.only::<Recovery>().copied().unwrap_or_default()
    }

    pub fn is_founded(&self) -> bool {
        self.meta.cluster.is_some()
    }
}

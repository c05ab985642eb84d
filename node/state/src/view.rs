use std::{collections::BTreeSet, sync::Arc};

use flotilla_base::{
    AppliedPosition, ByteLen, LogIndex,
    store::{Rows, Store, StoreError},
};
use flotilla_oci::Name;
use flotilla_registry::{
    Prefix, Settings,
    cache_rule::CacheRules,
    document::{CacheRuleContent, Documents, Family, Recovery, Remote, Replication},
    event::RegistryIdentity,
    template::Templates,
};

use crate::{
    Changes, Cluster, ClusterNode, EventRange, Meta, RecentBlobs, RepositoryNames, Tables,
    cluster::nodes_for_replication, format::SUPPLIERS, payloads::replication::wanted_regions, refetch::note_supplier,
};

/// This node's view of the replicated state. A new view is published each time log entries have been applied.
///
/// The small tables (rules, templates, settings) are fields of the view. They are already parsed and never change, so
/// reading them needs no lock.
///
/// The large tables are read from the store through [`View::tables`]. They include all entries up to `applied`, and
/// possibly later ones.
#[derive(Clone)]
pub struct View {
    pub applied: LogIndex,
    pub meta: Meta,
    pub rules: Arc<CacheRules>,
    pub templates: Arc<Templates>,
    pub settings: Arc<Settings>,
    /// The cluster's nodes and hash rings. Successive views share the same `Arc` until a node or ring changes.
    pub cluster: Arc<Cluster>,
    /// The documents (small records such as users and policies) that are needed to decide on requests.
    pub documents: Arc<Documents>,
    /// The log index at which any repository was last created, changed or deleted. A cached repository record is still
    /// current if it was read at this index or later.
    pub repositories_since: LogIndex,
    /// The log index at which a replication queue, a backfill or the replication rules last changed.
    pub replication_since: LogIndex,
    /// The log index at which the queue of scans or the state of a scanner last changed.
    pub scans_since: LogIndex,
    /// The log index of the last change that can have cost an image its trusted signature: of a document or a cache
    /// rule, or the deletion or archiving of an image. Pushes and pulls do not advance it.
    pub trust_since: LogIndex,
    /// The log index at which the set of disaster recovery nodes last changed, or a later one.
    pub recovery_nodes_since: LogIndex,
    /// The range of retained events.
    pub events: EventRange,
    first_stamped_event: Option<u64>,
    pub recent_blobs: Arc<RecentBlobs>,
    pub repository_names: Arc<RepositoryNames>,
    /// The underlying store. Installing a snapshot creates a new store; older views keep theirs until they are dropped.
    store: Arc<dyn Store>,
}

impl View {
    /// Returns the names under which a block or a gate can cover a repository: its spellings here, and its names at its
    /// upstream. All blocks and gates are matched through this.
    pub fn names_of(&self, repository: &Name) -> Vec<Name> {
        let is_named =
            |host: &str| [Family::Block, Family::Gate].into_iter().any(|it| self.documents.has_name_from(it, host));
        let mut names = self.rules.spellings(repository);
        names.extend(self.rules.upstream_names(repository, is_named));
        names
    }

    /// Returns whether a gate that needs scans covers the repository.
    pub fn is_gated(&self, repository: &Name) -> bool {
        self.documents.has_gates()
            && self.documents.gates_of(&self.names_of(repository)).iter().any(|gate| gate.findings().is_some())
    }

    /// Builds a view from the contents of `store`.
    ///
    /// # Errors
    /// Fails if the store fails, or contains rows that this program cannot decode.
    pub fn load(store: Arc<dyn Store>) -> Result<Self, StoreError> {
        let tables = Tables::of(&*store);
        Ok(Self {
            applied: tables.applied()?.unwrap_or_default(),
            repositories_since: tables.applied()?.unwrap_or_default(),
            replication_since: tables.applied()?.unwrap_or_default(),
            scans_since: tables.applied()?.unwrap_or_default(),
            trust_since: tables.applied()?.unwrap_or_default(),
            recovery_nodes_since: tables.applied()?.unwrap_or_default(),
            meta: tables.meta()?,
            rules: tables.rules_with_suppliers()?,
            templates: Arc::new(tables.templates()?),
            settings: Arc::new(tables.settings()?),
            cluster: Arc::new(tables.cluster(&Cluster::default())?),
            documents: Arc::new(tables.watched_documents()?),
            events: tables.event_range()?,
            first_stamped_event: tables.first_stamped_event()?,
            recent_blobs: Arc::new(RecentBlobs::new(tables.applied()?.unwrap_or_default())),
            repository_names: Arc::new(RepositoryNames::load(&tables)?),
            store,
        })
    }

    /// Returns the size of the state on this node's disk, without garbage.
    pub fn stored_size(&self) -> ByteLen {
        self.store.size()
    }

    pub fn tables(&self) -> Tables<'_> {
        let rows: &dyn Rows = &*self.store;
        Tables::of(rows)
    }

    /// Builds the next view after a batch of log entries was applied. Only the parts named in `changes` are read again;
    /// the rest is shared with this view.
    ///
    /// # Errors
    /// Same as [`View::load`].
    pub fn after(&self, applied: LogIndex, changes: Changes) -> Result<Self, StoreError> {
        let tables = self.tables();
        let mut next = Self { applied, meta: tables.meta()?, ..self.clone() };
        if changes.rules {
            next.rules = tables.rules_with_suppliers()?;
        }
        for key in &changes.suppliers {
            note_supplier(&mut next.rules, key, tables.row(SUPPLIERS, key)?);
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
        for (table, key) in &changes.summaries {
            next.repository_names.update(&tables, *table, key)?;
        }
        if changes.repositories {
            next.repositories_since = applied;
        }
        if changes.replication {
            next.replication_since = applied;
        }
        if changes.scans {
            next.scans_since = applied;
        }
        if changes.documents || changes.rules || changes.withdrawals {
            next.trust_since = applied;
        }
        if changes.events {
            next.events = tables.event_range()?;
            next.first_stamped_event = tables.first_stamped_event()?;
        }
        if !changes.blobs.is_empty() {
            next.recent_blobs = Arc::new(self.recent_blobs.with(applied, changes.blobs));
        }
        if changes.cluster {
            next.cluster = Arc::new(tables.cluster(&self.cluster)?);
            if next.cluster.for_recovery().map(ClusterNode::id).ne(self.cluster.for_recovery().map(ClusterNode::id)) {
                next.recovery_nodes_since = applied;
            }
        }
        Ok(next)
    }

    /// Returns how up to date this view is: its cluster epoch and the index of its last applied log entry. Data that is
    /// read through [`Tables`] may be newer than that.
    pub fn seen(&self) -> AppliedPosition {
        AppliedPosition { epoch: self.meta.cluster_epoch, index: self.applied }
    }

    /// Returns the cluster id, account and region that identify this registry in events.
    pub fn registrar(&self) -> RegistryIdentity {
        RegistryIdentity {
            cluster: self.meta.cluster.unwrap_or_default(),
            account_id: self.settings.account_id.clone(),
            region: self.settings.home_region.clone(),
            first_stamped_event: self.first_stamped_event,
        }
    }

    /// Returns whether a rule's upstream must not be contacted, because the rule or the entire registry is set offline.
    pub fn is_offline(&self, rule: &Prefix) -> bool {
        let content = || self.documents.get::<CacheRuleContent>(rule.as_str());
        self.settings.is_offline() || content().is_some_and(|content| content.offline)
    }

    /// Returns the regions to which the images of `repository` must be replicated. For `None`, returns the regions to
    /// which any images must be replicated.
    pub fn wanted_regions(&self, repository: Option<&Name>) -> BTreeSet<String> {
        let replication = self.documents.only::<Replication>();
        let nodes = nodes_for_replication(&self.cluster.nodes, &self.meta);
        wanted_regions(repository, &self.settings.account_id, replication, nodes)
    }

    /// Returns the remotes to which a rule sends `repository`. For `None`, returns the remotes that any rule names.
    pub fn wanted_remotes(&self, repository: Option<&Name>) -> Vec<&Remote> {
        let Some(replication) = self.documents.only::<Replication>() else { return Vec::new() };
        let named = match repository {
            Some(repository) => replication.destinations_of(repository),
            None => replication.rules.iter().flat_map(|rule| &rule.destinations).collect(),
        };
        named.into_iter().filter_map(|destination| self.documents.remote_for(destination)).collect()
    }

    /// Returns the disaster recovery settings.
    pub fn recovery(&self) -> Recovery {
        self.documents.only::<Recovery>().copied().unwrap_or_default()
    }

    pub fn is_founded(&self) -> bool {
        self.meta.cluster.is_some()
    }
}

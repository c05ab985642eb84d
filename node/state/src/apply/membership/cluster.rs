//! Cluster-wide operations: founding, the level, node records, access keys and account settings.

use flotilla_base::Epoch;
use flotilla_registry::{
    NodeRecord, Refusal, RepositoryCreation, Settings,
    access::AccessKey,
    document::DocumentId,
    kms::{KeyId, KmsKey},
};

use crate::{
    ClusterNode, Founding, Outcome,
    apply::{Applier, OpError, check_level},
    format::{ACCESS_KEYS, KEY_SETTINGS, NODES, SETTINGS, node_key},
};

/// The account settings that can be stored, each with its allowed values.
const ACCOUNT_SETTINGS: [(&str, [&str; 2]); 5] = [
    // Who may pull an image that is not cached yet. With `CALLER`, the caller needs permission to import it. With
    // `RULE`, it is enough that a cache rule covers it.
    ("PULL_THROUGH_IMPORT_PERMISSION", ["CALLER", "RULE"]),
    (Settings::OFFLINE, ["ENABLED", "DISABLED"]),
    ("BASIC_SCAN_TYPE_VERSION", ["AWS_NATIVE", "CLAIR"]),
    ("REGISTRY_POLICY_SCOPE", ["V1", "V2"]),
    ("BLOB_MOUNTING", ["ENABLED", "DISABLED"]),
];

impl Applier<'_, '_> {
    pub(in crate::apply) fn found(&mut self, founding: Founding) -> Result<Outcome, OpError> {
        if self.meta.cluster.is_some() {
            return Err(Refusal::AlreadyFounded.into());
        }
        let Founding { cluster, account_id, home_region, node, root_key } = founding;
        check_level(node.max_level, self.supported_level)?;
        self.meta.cluster = Some(cluster);
        self.meta.cluster_epoch = Epoch(1);
        self.meta.ring_epoch = 1;
        self.meta.level = node.max_level;
        let settings = Settings { account_id, home_region, ..self.tables().settings()? };
        self.put(SETTINGS, KEY_SETTINGS.to_vec(), &settings)?;
        self.put_access_key(&root_key)?;
        self.put_node(&node)
    }

    /// Raises the level to `to`. Refused unless every node supports it. Removed and lost nodes are ignored.
    pub(in crate::apply) fn raise_level(&mut self, to: u16) -> Result<Outcome, OpError> {
        let nodes = self.tables().nodes()?;
        if nodes.iter().any(|node| !node.state.is_gone() && node.max_level < to) {
            return Err(Refusal::BadSetting("cluster_version".into()).into());
        }
        check_level(to, self.supported_level)?;
        let had_strict_proofs = self.meta.has_strict_proofs();
        let counted_foreign_layers = self.meta.counts_foreign_layers();
        let knew_teams = self.meta.knows_teams();
        let had_strict_policies = self.meta.has_strict_policies();
        let restored_whole_images = self.meta.restores_whole_images();
        let spared_changed_images = self.meta.spares_changed_images();
        let kept_blocked_manifests = self.meta.keeps_blocked_manifests();
        self.meta.level = self.meta.level.max(to);
        if !had_strict_proofs && self.meta.has_strict_proofs() {
            self.drop_unproven_links()?;
        }
        if !counted_foreign_layers && self.meta.counts_foreign_layers() {
            self.migrate_to_level_11()?;
        }
        if !knew_teams && self.meta.knows_teams() {
            self.migrate_to_level_14()?;
        }
        if !had_strict_policies && self.meta.has_strict_policies() {
            self.end_jobs_without_owner()?;
        }
        if !restored_whole_images && self.meta.restores_whole_images() {
            self.migrate_to_level_28()?;
        }
        if !spared_changed_images && self.meta.spares_changed_images() {
            self.migrate_to_level_29()?;
        }
        if !kept_blocked_manifests {
            self.keep_manifests_of_all_blocks()?;
        }
        Ok(Outcome::Done)
    }

    pub(in crate::apply) fn put_node(&mut self, node: &NodeRecord) -> Result<Outcome, OpError> {
        let stored = self.tables().node(node.id)?;
        if stored.as_ref().is_some_and(|stored| stored.state.is_gone() && !node.state.is_gone()) {
            return Err(Refusal::NodeGone(node.id).into());
        }
        if stored.is_none() && self.tables().nodes()?.is_empty() {
            // The ring needs no update for the cluster's first node, because the initial ring consists of that node.
            self.put(NODES, node_key(node.id), node)?;
        } else {
            let member = self.tables().member(node.id)?;
            self.change_node(&ClusterNode { record: node.clone(), member })?;
        }
        Ok(Outcome::Done)
    }

    pub(in crate::apply) fn put_access_key(&mut self, key: &AccessKey) -> Result<Outcome, OpError> {
        self.put(ACCESS_KEYS, key.id.clone().into_bytes(), key)?;
        Ok(Outcome::Done)
    }

    pub(in crate::apply) fn put_account_setting(&mut self, name: String, value: String) -> Result<Outcome, OpError> {
        let mut settings = self.tables().settings()?;
        let cluster_key = DocumentId::of::<KmsKey>(KeyId::CLUSTER.to_string());
        match (name.as_str(), value.as_str()) {
            ("PULL_THROUGH_REPOSITORY_CREATION", "DEFAULTS") => {
                settings.repository_creation = RepositoryCreation::Defaults;
            }
            ("PULL_THROUGH_REPOSITORY_CREATION", "TEMPLATE_REQUIRED") => {
                settings.repository_creation = RepositoryCreation::TemplateRequired;
            }
            // Without the cluster's key, the setting would claim what is not true. No such key exists below level 9, so
            // the refusal is the same as on nodes that do not know the setting.
            (Settings::AES256, "ENABLED") if self.tables().document(&cluster_key)?.is_some() => {
                settings.account_settings.insert(name, value);
            }
            (Settings::AES256, "DISABLED") if self.meta.encrypts() => {
                settings.account_settings.insert(name, value);
            }
            (known, allowed) if ACCOUNT_SETTINGS.iter().any(|(n, v)| *n == known && v.contains(&allowed)) => {
                settings.account_settings.insert(name, value);
            }
            _ => return Err(Refusal::BadSetting(name).into()),
        }
        self.put(SETTINGS, KEY_SETTINGS.to_vec(), &settings)?;
        Ok(Outcome::Done)
    }
}

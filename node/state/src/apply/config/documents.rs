//! Creates, updates and deletes documents: small records that are replaced as a whole, such as users and policies. A
//! change is refused unless the document still has the revision that the proposing node read.

use std::time::Duration;

use flotilla_base::store::StoreError;
use flotilla_registry::{
    Refusal,
    access::PrincipalArn,
    document::{
        CacheRuleContent, CacheRulePrefetch, Document, DocumentId, DocumentRecord, DocumentType, Family,
        IdentityPolicies, ManagedPolicy, Replication, ReplicationAuthor, Role, ScanGate,
    },
    event::{BusRule, EventKind},
};

use crate::{
    KeyUse, MAX_KEY_USES, Outcome,
    apply::{Applier, OpError},
    format::{DOCUMENTS, EVENT_POSITIONS, KEY_USES, document_key},
};

const PREVIEW_TTL: Duration = Duration::from_secs(24 * 3600);

impl Applier<'_, '_> {
    pub(in crate::apply) fn put_document(
        &mut self,
        expect_revision: u64,
        document: Document,
    ) -> Result<Outcome, OpError> {
        let id = document.id();
        let stored = self.tables().document(&id)?;
        match &stored {
            Some(_) if expect_revision == 0 => return Err(Refusal::DocumentExists(id).into()),
            Some(stored) if stored.revision != expect_revision => return Err(Refusal::Moved.into()),
            None if expect_revision != 0 => return Err(Refusal::NoDocument(id).into()),
            None if self.tables().all_documents(id.family)?.len() >= id.family.limit() => {
                let what = format!("{} documents", id.family.noun());
                return Err(Refusal::Limit { what, limit: id.family.limit() as u64 }.into());
            }
            _ => {}
        }
        self.check_document(&document)?;
        if let Document::Remote(remote) = &document {
            self.admit_remote(remote)?;
        }
        if let Document::Migration(migration) = &document {
            self.admit_migration(migration)?;
        }
        if let (None, Document::EventRule(rule)) = (&stored, &document) {
            self.init_event_position(&rule.name)?;
        }
        if let Document::BusRule(rule) = &document {
            self.track_targets(stored.as_ref().and_then(|stored| BusRule::of(&stored.document)), rule)?;
        }
        if let Document::Gate(gate) = &document {
            self.forget_document(&DocumentId::of::<ScanGate>(&gate.scope))?;
        }
        if let Document::Block(block) = &document {
            self.keep_blocked_manifests(block)?;
        }
        self.emit_block_event(&document, false)?;
        // Revisions come from a global counter, so a number is never reused, even after a document is deleted.
        self.meta.last_incarnation += 1;
        let (revision, now) = (self.meta.last_incarnation, self.meta.time);
        let created_at = stored.map_or(now, |stored| stored.created_at);
        let record = DocumentRecord { revision, created_at, changed_at: now, document };
        self.put(DOCUMENTS, document_key(&id), &record)?;
        self.prune_remote_deletions(id.family)?;
        Ok(Outcome::Document(Box::new(record)))
    }

    /// Stores both documents. No check applies to either of them, so the second cannot be refused after the first.
    pub(in crate::apply) fn put_replication_rules(
        &mut self,
        rules: Replication,
        author: ReplicationAuthor,
    ) -> Result<Outcome, OpError> {
        self.replace_document(author.into())?;
        self.replace_document(rules.into())
    }

    fn replace_document(&mut self, document: Document) -> Result<Outcome, OpError> {
        let revision = self.tables().document(&document.id())?.map_or(0, |stored| stored.revision);
        self.put_document(revision, document)
    }

    pub(in crate::apply) fn delete_document(
        &mut self,
        id: DocumentId,
        expect_revision: u64,
    ) -> Result<Outcome, OpError> {
        let Some(stored) = self.tables().document(&id)? else { return Err(Refusal::NoDocument(id).into()) };
        if stored.revision != expect_revision {
            return Err(Refusal::Moved.into());
        }
        self.check_unused(&stored.document)?;
        if id.family == Family::EventRule {
            self.remove(EVENT_POSITIONS, id.name.clone().into_bytes())?;
        }
        if id.family == Family::Migration {
            self.forget_runs(&id.name)?;
        }
        if id.family == Family::Role && self.meta.knows_teams() {
            self.remove(KEY_USES, KeyUse::id_of_role(&id.name).into_bytes())?;
        }
        self.remove(DOCUMENTS, document_key(&id))?;
        self.prune_remote_deletions(id.family)?;
        match &stored.document {
            Document::User(user) => self.end_grants_of(user.arn(&self.tables().settings()?.account_id))?,
            Document::Role(role) => self.end_grants_of(role.arn(&self.tables().settings()?.account_id))?,
            Document::Block(block) => self.release_blocked_manifests(block)?,
            _ => {}
        }
        self.emit_block_event(&stored.document, true)?;
        Ok(Outcome::Document(Box::new(stored)))
    }

    fn emit_block_event(&mut self, document: &Document, lifted: bool) -> Result<(), StoreError> {
        let Document::Block(block) = document else { return Ok(()) };
        self.emit(EventKind::Block { what: block.what.clone(), reason: block.reason.clone(), lifted })
    }

    /// Deletes a document without checking its revision. Used when the thing that it belongs to, such as a cache rule,
    /// is deleted.
    pub(in crate::apply) fn forget_document(&mut self, id: &DocumentId) -> Result<(), StoreError> {
        self.remove(DOCUMENTS, document_key(id))
    }

    fn check_document(&self, document: &Document) -> Result<(), OpError> {
        match document {
            Document::User(user) => {
                if self.tables().robot(&user.name)?.is_some() {
                    return Err(Refusal::RobotExists(user.name.clone()).into());
                }
                self.check_attached(&user.policies)
            }
            Document::Role(role) => self.check_attached(&role.policies),
            Document::CacheRuleContent(CacheRuleContent { prefix, .. })
            | Document::CacheRulePrefetch(CacheRulePrefetch { prefix, .. })
                if self.rule(prefix)?.is_none() =>
            {
                Err(Refusal::NoRule(prefix.clone()).into())
            }
            Document::SecretPolicy(policy) if self.tables().secret(&policy.secret)?.is_none() => {
                Err(Refusal::NoSecret(policy.secret.clone()).into())
            }
            Document::ScanGate(gate) if self.tables().repository(&gate.repository)?.is_none() => {
                Err(Refusal::NoRepository(gate.repository.clone()).into())
            }
            _ => Ok(()),
        }
    }

    /// Checks that every attached managed policy exists. Otherwise the `Deny` statements of a missing policy would
    /// silently not apply.
    fn check_attached(&self, policies: &IdentityPolicies) -> Result<(), OpError> {
        for name in policies.attached.iter().filter_map(|arn| ManagedPolicy::name_in(arn)) {
            let id = DocumentId::of::<ManagedPolicy>(name);
            if self.tables().document(&id)?.is_none() {
                return Err(Refusal::NoDocument(id).into());
            }
        }
        Ok(())
    }

    fn check_unused(&self, document: &Document) -> Result<(), OpError> {
        let in_use = |by: String| OpError::from(Refusal::InUse { what: document.id(), by });
        match document {
            Document::ManagedPolicy(policy) => {
                for family in [Family::User, Family::Role] {
                    for record in self.tables().all_documents(family)? {
                        let policies = match &record.document {
                            Document::User(user) => &user.policies,
                            Document::Role(role) => &role.policies,
                            _ => continue,
                        };
                        let names = |arn: &String| ManagedPolicy::name_in(arn) == Some(&policy.name);
                        if policies.attached.iter().any(names) {
                            return Err(in_use(format!("attached to {}", record.document.id())));
                        }
                    }
                }
                Ok(())
            }
            Document::BusRule(rule) if !rule.targets.is_empty() => Err(in_use("it has targets".to_owned())),
            Document::User(user) => {
                let account_id = self.tables().settings()?.account_id;
                match self.keys_of(&PrincipalArn(user.arn(&account_id)))?.first() {
                    Some(key) => Err(in_use(format!("access key {}", key.id))),
                    None => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }

    /// Deletes lifecycle previews that are more than a day old.
    pub(in crate::apply) fn expire_previews(&mut self) -> Result<(), StoreError> {
        for record in self.tables().all_documents(Family::LifecyclePreview)? {
            if self.meta.time.since(record.created_at) >= PREVIEW_TTL {
                self.forget_document(&record.document.id())?;
            }
        }
        Ok(())
    }

    pub(in crate::apply) fn record_key_uses(&mut self, uses: Vec<(String, KeyUse)>) -> Result<Outcome, OpError> {
        if uses.len() > MAX_KEY_USES {
            return Err(Refusal::Limit { what: "uses at once".into(), limit: MAX_KEY_USES as u64 }.into());
        }
        for (id, key_use) in uses {
            let is_newer = self.tables().key_use(&id)?.is_none_or(|stored| stored.at < key_use.at);
            let exists = match KeyUse::role_in(&id).filter(|_| self.meta.knows_teams()) {
                Some(name) => self.tables().document(&DocumentId::of::<Role>(name))?.is_some(),
                None => self.tables().access_key(&id)?.is_some(),
            };
            if is_newer && exists {
                self.put(KEY_USES, id.into_bytes(), &key_use)?;
            }
        }
        Ok(Outcome::Done)
    }
}

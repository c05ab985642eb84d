//! A cache rule's content settings: whether pushes are allowed, whether the rule is offline, how to treat tags that the
//! upstream has deleted, and the disk budget.

use flotilla_base::{ByteLen, store::StoreError};
use flotilla_registry::{
    Prefix, Refusal,
    document::{CacheRuleContent, Document, DocumentId, DocumentRecord, DocumentType, OnUpstreamMissing},
};
use flotilla_state::{Op, View};

use super::{MAX_OPTIONS_ATTEMPTS, Rules};
use crate::{Permit, ServiceError};

/// A change to a rule's content settings. `None` keeps the current value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CacheRuleContentUpdate {
    pub allow_push: Option<bool>,
    pub offline: Option<bool>,
    pub on_upstream_missing: Option<OnUpstreamMissing>,
    /// The disk budget per node for the rule's cached blobs. `Some(None)` removes the budget.
    pub max_bytes: Option<Option<ByteLen>>,
}

impl CacheRuleContentUpdate {
    fn apply_to(&self, current: CacheRuleContent) -> CacheRuleContent {
        CacheRuleContent {
            allow_push: self.allow_push.unwrap_or(current.allow_push),
            offline: self.offline.unwrap_or(current.offline),
            on_upstream_missing: self.on_upstream_missing.unwrap_or(current.on_upstream_missing),
            max_bytes: self.max_bytes.unwrap_or(current.max_bytes),
            ..current
        }
    }
}

impl Rules {
    /// Returns the rule's content settings, or the defaults.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn content(&self, _: Permit<'_>, prefix: &Prefix) -> Result<CacheRuleContent, ServiceError> {
        let current = record(&self.view.load(), prefix)?;
        Ok(content_of(current.as_ref(), prefix))
    }

    /// Applies `update` to the content settings of the cache rule with this prefix.
    ///
    /// # Errors
    /// `Refused(NoRule)` if the rule does not exist.
    pub async fn update_content(
        &self,
        permit: Permit<'_>,
        prefix: &Prefix,
        update: &CacheRuleContentUpdate,
    ) -> Result<(), ServiceError> {
        for _ in 0..MAX_OPTIONS_ATTEMPTS {
            let current = record(&self.view.load(), prefix)?;
            let expect_revision = current.as_ref().map_or(0, |current| current.revision);
            let content = content_of(current.as_ref(), prefix);
            let updated = update.apply_to(content.clone());
            if updated == content {
                return Ok(());
            }
            let document = Box::new(Document::CacheRuleContent(updated));
            match self.proposer.propose_without_key(permit, Op::PutDocument { expect_revision, document }).await {
                // The settings were changed concurrently. Catch up, and apply this update on top of that change.
                Err(ServiceError::Refused(Refusal::Moved | Refusal::DocumentExists(_) | Refusal::NoDocument(_))) => {
                    self.proposer.barrier().await?;
                }
                outcome => return outcome.map(|_| ()),
            }
        }
        Err(Refusal::Moved.into())
    }
}

fn record(view: &View, prefix: &Prefix) -> Result<Option<DocumentRecord>, StoreError> {
    view.tables().document(&DocumentId::of::<CacheRuleContent>(prefix.as_str()))
}

fn content_of(current: Option<&DocumentRecord>, prefix: &Prefix) -> CacheRuleContent {
    let content = current.and_then(|current| CacheRuleContent::of(&current.document)).cloned();
    content.unwrap_or_else(|| CacheRuleContent::defaults(prefix.clone()))
}

pub(crate) fn allows_push(view: &View, prefix: &Prefix) -> Result<bool, StoreError> {
    Ok(content_of(record(view, prefix)?.as_ref(), prefix).allow_push)
}

//! A cache rule's content settings: whether pushes are allowed, whether the rule is offline, how to treat tags that the
//! upstream has deleted, and the disk budget.

use flotilla_base::{ByteLen, store::StoreError};
use flotilla_registry::{
    Prefix, Refusal,
    document::{CacheRuleContent, Document, DocumentId, DocumentRecord, Filed, OnUpstreamMissing},
};
use flotilla_state::{Op, View};

use super::{OPTIONS_ATTEMPTS, Rules};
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
    fn over(&self, held: CacheRuleContent) -> CacheRuleContent {
        CacheRuleContent {
            allow_push: self.allow_push.unwrap_or(held.allow_push),
            offline: self.offline.unwrap_or(held.offline),
            on_upstream_missing: self.on_upstream_missing.unwrap_or(held.on_upstream_missing),
            max_bytes: self.max_bytes.unwrap_or(held.max_bytes),
            ..held
        }
    }
}

impl Rules {
    /// Returns the rule's content settings, or the defaults.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn content(&self, _: Permit<'_>, prefix: &Prefix) -> Result<CacheRuleContent, ServiceError> {
        let held = record(&self.view.load(), prefix)?;
        Ok(content_of(held.as_ref(), prefix))
    }

    /// # Errors
    /// `Refused(NoRule)`.
    pub async fn update_content(
        &self,
        permit: Permit<'_>,
        prefix: &Prefix,
        update: &CacheRuleContentUpdate,
    ) -> Result<(), ServiceError> {
        for _ in 0..OPTIONS_ATTEMPTS {
            let held = record(&self.view.load(), prefix)?;
            let expect_revision = held.as_ref().map_or(0, |held| held.revision);
            let content = content_of(held.as_ref(), prefix);
            let updated = update.over(content.clone());
            if updated == content {
                return Ok(());
            }
            let document = Box::new(Document::CacheRuleContent(updated));
            match self.proposer.propose_unmarked(permit, Op::PutDocument { expect_revision, document }).await {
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

fn content_of(held: Option<&DocumentRecord>, prefix: &Prefix) -> CacheRuleContent {
    let content = held.and_then(|held| CacheRuleContent::of(&held.document)).cloned();
    content.unwrap_or_else(|| CacheRuleContent::plain(prefix.clone()))
}

pub(crate) fn allows_push(view: &View, prefix: &Prefix) -> Result<bool, StoreError> {
    Ok(content_of(record(view, prefix)?.as_ref(), prefix).allow_push)
}

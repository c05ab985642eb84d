//! Registry-wide configuration, stored as documents in the replicated state: replication, scanning, signing, pull-time
//! exclusions and quotas.

use std::collections::BTreeMap;

use flotilla_base::Timestamp;
use flotilla_registry::{
    Quota, Refusal,
    document::{Document, DocumentId, DocumentRecord, Filed, Quotas},
};
use flotilla_runtime::Published;
use flotilla_state::{Op, Outcome, View};

use crate::{Parts, Permit, ServiceError, proposer::Proposer};

/// Maximum attempts to change a document. An attempt is repeated only if a concurrent change succeeded.
const TRIES: usize = 8;

#[derive(Clone)]
pub struct Configuration {
    view: Published<View>,
    proposer: Proposer,
}

impl Configuration {
    pub(crate) fn new(parts: &Parts, proposer: Proposer) -> Self {
        Self { view: parts.view.clone(), proposer }
    }

    /// Returns the singleton document of type `T`, or its default if there is none.
    pub fn get<T: Filed + Clone + Default>(&self, _: Permit<'_>) -> T {
        self.view.load().documents.only::<T>().cloned().unwrap_or_default()
    }

    /// Returns the document of type `T` with this name.
    ///
    /// # Errors
    /// `Refused(NoDocument)`, after a read barrier.
    pub async fn find<T: Filed + Clone>(&self, permit: Permit<'_>, name: &str) -> Result<T, ServiceError> {
        self.find_dated(permit, name).await.map(|(_, held)| held)
    }

    /// Like [`Configuration::find`], but also returns the document's creation time.
    ///
    /// # Errors
    /// As [`Configuration::find`].
    pub async fn find_dated<T: Filed + Clone>(
        &self,
        _: Permit<'_>,
        name: &str,
    ) -> Result<(Timestamp, T), ServiceError> {
        let id = DocumentId::of::<T>(name);
        let mut held = self.view.load().tables().document(&id)?;
        if held.is_none() {
            self.proposer.barrier().await?;
            held = self.view.load().tables().document(&id)?;
        }
        let held = held.and_then(|held| Some((held.created_at, T::of(&held.document)?.clone())));
        Ok(held.ok_or(Refusal::NoDocument(id))?)
    }

    /// Lists at most `limit` documents of type `T` in name order, starting after `after`.
    pub fn list<T: Filed + Clone>(&self, permit: Permit<'_>, after: Option<&str>, limit: usize) -> Vec<T> {
        self.list_dated(permit, after, limit).into_iter().map(|(_, held)| held).collect()
    }

    /// Like [`Configuration::list`], but also returns each document's creation time.
    pub fn list_dated<T: Filed + Clone>(
        &self,
        _: Permit<'_>,
        after: Option<&str>,
        limit: usize,
    ) -> Vec<(Timestamp, T)> {
        let view = self.view.load();
        let behind = view.documents.all::<T>().filter(|(_, held)| after.is_none_or(|after| held.name() > after));
        behind.take(limit).map(|(record, held)| (record.created_at, held.clone())).collect()
    }

    /// # Errors
    /// `Refused(DocumentExists)`, `Refused(Limit)`.
    pub async fn create(&self, permit: Permit<'_>, document: Document) -> Result<DocumentRecord, ServiceError> {
        let op = Op::PutDocument { expect_revision: 0, document: Box::new(document) };
        record(self.proposer.propose(permit, op).await?)
    }

    /// Creates or replaces a document.
    ///
    /// # Errors
    /// `Refused(Limit)`; `Refused(Moved)` if every attempt conflicts with a concurrent change.
    pub async fn put<T: Filed + Clone + Into<Document>>(
        &self,
        permit: Permit<'_>,
        document: T,
    ) -> Result<(), ServiceError> {
        let name = document.name().to_owned();
        self.change(permit, &name, |_: Option<T>| document.clone()).await
    }

    /// # Errors
    /// As [`Configuration::put`].
    async fn change<T: Filed + Clone + Into<Document>>(
        &self,
        permit: Permit<'_>,
        name: &str,
        change: impl Fn(Option<T>) -> T,
    ) -> Result<(), ServiceError> {
        let id = DocumentId::of::<T>(name);
        for _ in 0..TRIES {
            let held = self.view.load().tables().document(&id)?;
            let expect_revision = held.as_ref().map_or(0, |held| held.revision);
            let document = change(held.and_then(|held| T::of(&held.document).cloned()));
            let op = Op::PutDocument { expect_revision, document: Box::new(document.into()) };
            match self.proposer.propose(permit, op).await {
                Err(ServiceError::Refused(Refusal::Moved | Refusal::NoDocument(_) | Refusal::DocumentExists(_))) => {
                    self.proposer.barrier().await?;
                }
                put => return put.map(drop),
            }
        }
        Err(Refusal::Moved.into())
    }

    /// Deletes a document and returns it.
    ///
    /// # Errors
    /// `Refused(NoDocument)`.
    pub async fn delete<T: Filed + Clone>(&self, permit: Permit<'_>, name: &str) -> Result<T, ServiceError> {
        let id = DocumentId::of::<T>(name);
        for _ in 0..TRIES {
            let mut held = self.view.load().tables().document(&id)?;
            if held.is_none() {
                self.proposer.barrier().await?;
                held = self.view.load().tables().document(&id)?;
            }
            // Propose even if the document is missing: this may be the retry of a call that deleted it, which must get
            // the original result.
            let expect_revision = held.map_or(0, |held| held.revision);
            match self.proposer.propose(permit, Op::DeleteDocument { id: id.clone(), expect_revision }).await {
                Err(ServiceError::Refused(Refusal::Moved)) => self.proposer.barrier().await?,
                deleted => {
                    let deleted = record(deleted?)?;
                    return T::of(&deleted.document).cloned().ok_or(ServiceError::Unexpected("DeleteDocument"));
                }
            };
        }
        Err(Refusal::Moved.into())
    }

    /// Returns the current value of every quota.
    pub fn quotas(&self, _: Permit<'_>) -> Vec<(Quota, u64)> {
        let view = self.view.load();
        Quota::ALL.into_iter().map(|quota| (quota, view.documents.limit(quota))).collect()
    }

    /// Sets a quota. `None` restores the default.
    ///
    /// # Errors
    /// `Invalid` if the value is outside the supported range.
    pub async fn put_quota(&self, permit: Permit<'_>, quota: Quota, limit: Option<u64>) -> Result<(), ServiceError> {
        if limit.is_some_and(|limit| !(1..=quota.most()).contains(&limit)) {
            let why = format!("'{}' must be between 1 and {}", quota.name(), quota.most());
            return Err(ServiceError::Invalid { member: "value", why });
        }
        self.change(permit, "", |held: Option<Quotas>| {
            let mut limits: BTreeMap<String, u64> = held.unwrap_or_default().limits;
            match limit {
                Some(limit) => limits.insert(quota.name().to_owned(), limit),
                None => limits.remove(quota.name()),
            };
            Quotas { limits }
        })
        .await
    }
}

fn record(outcome: Outcome) -> Result<DocumentRecord, ServiceError> {
    match outcome {
        Outcome::Document(record) => Ok(*record),
        _ => Err(ServiceError::Unexpected("a change of a document")),
    }
}

//! Registry-wide configuration: replication, scanning, signing, pull-time exclusions and quotas. Each is stored in the
//! replicated state as a document.

use std::collections::BTreeMap;

use flotilla_base::{ByteLen, Timestamp};
use flotilla_oci::{Name, Reference};
use flotilla_registry::{
    ByteLimit, Prefix, Quota, Refusal,
    document::{Block, Document, DocumentId, DocumentRecord, DocumentType, Quotas},
};
use flotilla_runtime::Published;
use flotilla_state::{Op, Outcome, View};

use crate::{Parts, Permit, Proposer, ServiceError, blocks::coverage::equivalent_block};

/// Maximum number of attempts to change a stored document. A retry is needed only if someone else changed it at the
/// same time.
const MAX_ATTEMPTS: usize = 8;

/// Reads and replaces the documents of the registry's configuration. A change that races with another is tried again.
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
    pub fn get<T: DocumentType + Clone + Default>(&self, _: Permit<'_>) -> T {
        self.view.load().documents.only::<T>().cloned().unwrap_or_default()
    }

    /// Returns the document of type `T` with this name.
    ///
    /// # Errors
    /// `Refused(NoDocument)` if it is still unknown after this node has caught up with the leader.
    pub async fn find<T: DocumentType + Clone>(&self, permit: Permit<'_>, name: &str) -> Result<T, ServiceError> {
        self.find_dated(permit, name).await.map(|(_, stored)| stored)
    }

    /// Like [`Configuration::find`], but also returns the document's creation time.
    ///
    /// # Errors
    /// As [`Configuration::find`].
    pub async fn find_dated<T: DocumentType + Clone>(
        &self,
        permit: Permit<'_>,
        name: &str,
    ) -> Result<(Timestamp, T), ServiceError> {
        self.find_record(permit, name).await.map(|(record, stored)| (record.created_at, stored))
    }

    /// Lists at most `limit` documents of type `T` in name order, starting after `after`.
    pub fn list<T: DocumentType + Clone>(&self, permit: Permit<'_>, after: Option<&str>, limit: usize) -> Vec<T> {
        self.list_dated(permit, after, limit).into_iter().map(|(_, stored)| stored).collect()
    }

    /// Like [`Configuration::list`], but also returns each document's creation time.
    pub fn list_dated<T: DocumentType + Clone>(
        &self,
        _: Permit<'_>,
        after: Option<&str>,
        limit: usize,
    ) -> Vec<(Timestamp, T)> {
        let view = self.view.load();
        let remaining = view.documents.all::<T>().filter(|(_, stored)| after.is_none_or(|after| stored.name() > after));
        remaining.take(limit).map(|(record, stored)| (record.created_at, stored.clone())).collect()
    }

    /// Creates a document.
    ///
    /// # Errors
    /// `Refused(DocumentExists)` if it already exists, and `Refused(Limit)` if there are too many documents of its
    /// kind.
    pub async fn create(&self, permit: Permit<'_>, document: Document) -> Result<DocumentRecord, ServiceError> {
        let op = Op::PutDocument { expect_revision: 0, document: Box::new(document) };
        record(self.proposer.propose(permit, op).await?)
    }

    /// Creates or replaces a document.
    ///
    /// # Errors
    /// - `Refused(Limit)` if the document is new and there are already too many of its kind.
    /// - `Refused(Moved)` if every attempt conflicts with a concurrent change.
    pub async fn put<T: DocumentType + Clone + Into<Document>>(
        &self,
        permit: Permit<'_>,
        document: T,
    ) -> Result<(), ServiceError> {
        let name = document.name().to_owned();
        self.change(permit, &name, |_: Option<T>| document.clone()).await
    }

    /// Stores the document that `change` returns. `change` gets the current document, if any, and is called again if a
    /// concurrent change came first.
    ///
    /// # Errors
    /// As [`Configuration::put`].
    async fn change<T: DocumentType + Clone + Into<Document>>(
        &self,
        permit: Permit<'_>,
        name: &str,
        change: impl Fn(Option<T>) -> T,
    ) -> Result<(), ServiceError> {
        let id = DocumentId::of::<T>(name);
        for _ in 0..MAX_ATTEMPTS {
            let stored = self.view.load().tables().document(&id)?;
            let expect_revision = stored.as_ref().map_or(0, |stored| stored.revision);
            let document = change(stored.and_then(|stored| T::of(&stored.document).cloned()));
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

    /// Stores the document that `change` returns, and returns its record. `change` gets the current document, if any,
    /// and is called again if a concurrent change came first. The call has no idempotency key, so it may carry a
    /// secret.
    ///
    /// # Errors
    /// The error of `change`, or as [`Configuration::put`].
    pub async fn update<T: DocumentType + Clone + Into<Document>, E: From<ServiceError>>(
        &self,
        permit: Permit<'_>,
        name: &str,
        change: &(dyn Fn(Option<T>) -> Result<T, E> + Sync),
    ) -> Result<DocumentRecord, E> {
        for _ in 0..MAX_ATTEMPTS {
            // `change` may refuse because of what it is given, so that must be current.
            self.proposer.barrier().await?;
            let stored = self.view.load().documents.record(&DocumentId::of::<T>(name)).cloned();
            let expect_revision = stored.as_ref().map_or(0, |stored| stored.revision);
            let document = Box::new(change(stored.and_then(|stored| T::of(&stored.document).cloned()))?.into());
            match self.proposer.propose_without_key(permit, Op::PutDocument { expect_revision, document }).await {
                Err(ServiceError::Refused(Refusal::Moved | Refusal::NoDocument(_) | Refusal::DocumentExists(_))) => {}
                outcome => return Ok(record(outcome?)?),
            }
        }
        Err(ServiceError::from(Refusal::Moved).into())
    }

    /// Returns the record of the document of type `T` with this name, and that document.
    ///
    /// # Errors
    /// As [`Configuration::find`].
    pub async fn find_record<T: DocumentType + Clone>(
        &self,
        _: Permit<'_>,
        name: &str,
    ) -> Result<(DocumentRecord, T), ServiceError> {
        let id = DocumentId::of::<T>(name);
        let mut stored = self.view.load().tables().document(&id)?;
        if stored.is_none() {
            self.proposer.barrier().await?;
            stored = self.view.load().tables().document(&id)?;
        }
        let stored = stored.and_then(|stored| T::of(&stored.document).cloned().map(|document| (stored, document)));
        Ok(stored.ok_or(Refusal::NoDocument(id))?)
    }

    /// Returns the records of all documents of type `T`, in name order, each with its document.
    pub fn records<T: DocumentType + Clone>(&self, _: Permit<'_>) -> Vec<(DocumentRecord, T)> {
        self.view.load().documents.all::<T>().map(|(record, stored)| (record.clone(), stored.clone())).collect()
    }

    /// Deletes a document and returns it.
    ///
    /// # Errors
    /// `Refused` if the document does not exist, or if it keeps being changed concurrently.
    pub async fn delete<T: DocumentType + Clone>(&self, permit: Permit<'_>, name: &str) -> Result<T, ServiceError> {
        let id = DocumentId::of::<T>(name);
        for _ in 0..MAX_ATTEMPTS {
            let mut stored = self.view.load().tables().document(&id)?;
            if stored.is_none() {
                self.proposer.barrier().await?;
                stored = self.view.load().tables().document(&id)?;
            }
            // Propose the deletion even if the document is missing, because this call may be a retry of a deletion that
            // succeeded. The state machine recognizes a retry by its idempotency key, and returns the original result.
            let expect_revision = stored.map_or(0, |stored| stored.revision);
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

    /// Deletes the block of this name, or else one that spells the same repositories differently.
    ///
    /// # Errors
    /// `Refused` if there is no such block.
    pub async fn unblock(
        &self,
        permit: Permit<'_>,
        name: &Name,
        reference: Option<&Reference>,
    ) -> Result<Block, ServiceError> {
        self.proposer.barrier().await?;
        let stored = equivalent_block(&self.view.load(), name, reference);
        self.delete(permit, &stored.unwrap_or_else(|| Block::name_of(name, reference))).await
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
        if limit.is_some_and(|limit| !(1..=quota.max()).contains(&limit)) {
            let why = format!("'{}' must be between 1 and {}", quota.name(), quota.max());
            return Err(ServiceError::Invalid { member: "value", why });
        }
        self.change(permit, "", |stored: Option<Quotas>| {
            let mut limits: BTreeMap<String, u64> = stored.unwrap_or_default().limits;
            match limit {
                Some(limit) => limits.insert(quota.name().to_owned(), limit),
                None => limits.remove(quota.name()),
            };
            Quotas { limits }
        })
        .await
    }

    /// Limits the bytes of the pushed images below a prefix. `None` removes the limit, if there is one.
    ///
    /// # Errors
    /// `Invalid` if the limit is 0, and `Refused(TooEarly)` below level 14.
    pub async fn put_byte_limit(
        &self,
        permit: Permit<'_>,
        prefix: Prefix,
        limit: Option<ByteLen>,
    ) -> Result<(), ServiceError> {
        match limit {
            Some(ByteLen(0)) => {
                let why = "must be at least 1 byte; leave it out to remove the limit".to_owned();
                Err(ServiceError::Invalid { member: "value", why })
            }
            Some(limit) => self.put(permit, ByteLimit { prefix, limit }).await,
            None => match self.delete::<ByteLimit>(permit, prefix.as_str()).await {
                Err(ServiceError::Refused(Refusal::NoDocument(_))) => Ok(()),
                deleted => deleted.map(drop),
            },
        }
    }
}

fn record(outcome: Outcome) -> Result<DocumentRecord, ServiceError> {
    match outcome {
        Outcome::Document(record) => Ok(*record),
        _ => Err(ServiceError::Unexpected("a change of a document")),
    }
}

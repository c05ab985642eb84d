//! Finds, creates, changes and deletes documents (stored users, roles and managed policies) on behalf of a caller. A
//! change succeeds only if the document still has the revision that was read.

use flotilla_base::{Timestamp, codec};
use flotilla_registry::{
    Refusal,
    document::{Document, DocumentId, DocumentRecord, DocumentType, MAX_BYTES},
};
use flotilla_runtime::Published;
use flotilla_state::{Op, Outcome, View};

use crate::{Permit, ServiceError, proposer::Proposer};

/// Maximum attempts to change a document that is being changed concurrently.
const MAX_ATTEMPTS: u32 = 8;

#[derive(Clone)]
pub(super) struct DocumentStore {
    view: Published<View>,
    proposer: Proposer,
}

/// A document with its creation and modification times.
#[derive(Clone, Debug)]
pub struct DocumentEntry<T> {
    pub value: T,
    pub created_at: Timestamp,
    pub changed_at: Timestamp,
    revision: u64,
}

impl<T: DocumentType + Clone> DocumentEntry<T> {
    pub(super) fn of(record: &DocumentRecord) -> Option<Self> {
        let DocumentRecord { revision, created_at, changed_at, ref document } = *record;
        Some(Self { value: T::of(document)?.clone(), created_at, changed_at, revision })
    }
}

impl DocumentStore {
    pub(super) fn new(view: Published<View>, proposer: Proposer) -> Self {
        Self { view, proposer }
    }

    /// Finds a document by name.
    ///
    /// # Errors
    /// `Refused(NoDocument)` if it is still unknown after this node has caught up with the leader.
    pub(super) async fn find<T: DocumentType + Clone>(&self, name: &str) -> Result<DocumentEntry<T>, ServiceError> {
        let id = DocumentId::of::<T>(name);
        let lookup = || self.view.load().documents.record(&id).and_then(|record| DocumentEntry::of(record));
        let mut found = lookup();
        if found.is_none() {
            self.proposer.barrier().await?;
            found = lookup();
        }
        found.ok_or_else(|| Refusal::NoDocument(id).into())
    }

    /// Returns all documents of type `T`, ordered by name.
    pub(super) fn all<T: DocumentType + Clone>(&self) -> Vec<DocumentEntry<T>> {
        self.view.load().documents.all::<T>().filter_map(|(record, _)| DocumentEntry::of(record)).collect()
    }

    /// Stores `value` as a new document.
    ///
    /// # Errors
    /// Fails if the document already exists, or if the maximum number of documents of this type is reached.
    pub(super) async fn create<T>(&self, permit: Permit<'_>, value: T) -> Result<DocumentEntry<T>, ServiceError>
    where
        T: DocumentType + Clone + Into<Document>,
    {
        self.put(permit, 0, value).await
    }

    /// Applies `change` to a document and stores the result. Nothing is written if the document stays the same.
    ///
    /// # Errors
    /// Fails if `change` fails, the document does not exist, or a limit is exceeded. Fails with `Refused(Moved)` if
    /// every attempt conflicts with a concurrent change.
    pub(super) async fn change<T>(
        &self,
        permit: Permit<'_>,
        name: &str,
        change: impl Fn(&mut T) -> Result<(), ServiceError> + Send + Sync,
    ) -> Result<DocumentEntry<T>, ServiceError>
    where
        T: DocumentType + Clone + PartialEq + Into<Document> + Send + Sync,
    {
        for _ in 0..MAX_ATTEMPTS {
            let entry = self.find::<T>(name).await?;
            let mut changed = entry.value.clone();
            change(&mut changed)?;
            if changed == entry.value {
                return Ok(entry);
            }
            match self.put(permit, entry.revision, changed).await {
                Err(ServiceError::Refused(Refusal::Moved)) => self.catch_up().await?,
                done => return done,
            }
        }
        Err(Refusal::Moved.into())
    }

    /// Deletes a document if `check` allows it.
    ///
    /// # Errors
    /// - Any error that `check` returns.
    /// - `Refused(NoDocument)` if the document does not exist.
    /// - `Refused(InUse)` if it is still in use, such as a policy that is attached to a user.
    /// - `Refused(Moved)` if it keeps being changed concurrently.
    pub(super) async fn delete<T>(
        &self,
        permit: Permit<'_>,
        name: &str,
        check: impl Fn(&T) -> Result<(), ServiceError> + Send + Sync,
    ) -> Result<(), ServiceError>
    where
        T: DocumentType + Clone + Send + Sync,
    {
        for _ in 0..MAX_ATTEMPTS {
            let entry = self.find::<T>(name).await?;
            check(&entry.value)?;
            let op = Op::DeleteDocument { id: DocumentId::of::<T>(name), expect_revision: entry.revision };
            match self.proposer.propose(permit, op).await {
                Err(ServiceError::Refused(Refusal::Moved)) => self.catch_up().await?,
                done => return done.map(drop),
            }
        }
        Err(Refusal::Moved.into())
    }

    async fn put<T>(&self, permit: Permit<'_>, expect_revision: u64, value: T) -> Result<DocumentEntry<T>, ServiceError>
    where
        T: DocumentType + Clone + Into<Document>,
    {
        let document: Document = value.into();
        let len_bytes = codec::encode(0, &document).map_or(usize::MAX, |bytes| bytes.len());
        if len_bytes > MAX_BYTES {
            let what = format!("bytes of a {} with its policies and tags", document.id().family.noun());
            return Err(Refusal::Limit { what, limit: MAX_BYTES as u64 }.into());
        }
        let op = Op::PutDocument { expect_revision, document: Box::new(document) };
        let Outcome::Document(record) = self.proposer.propose(permit, op).await? else {
            return Err(ServiceError::Unexpected("PutDocument"));
        };
        DocumentEntry::of(&record).ok_or(ServiceError::Unexpected("PutDocument"))
    }

    async fn catch_up(&self) -> Result<(), ServiceError> {
        self.proposer.barrier().await.map(drop)
    }
}

//! Stores stacks. A *stack* lists the resources that `flotilla apply` created from one template.
//!
//! Only the command-line client interprets a stack. This module just keeps two concurrent applies from overwriting each
//! other's changes.

use std::collections::BTreeMap;

use flotilla_base::Timestamp;
use flotilla_registry::document::{Document, DocumentId, DocumentRecord, Family, Stack, StackResource};
use flotilla_runtime::Published;
use flotilla_state::{Op, View};

use crate::{Parts, Permit, Proposer, ServiceError};

/// A stack's resource list is stored in parts, one per record. This is the maximum total size of the strings in one
/// part. It leaves room for encoding overhead, because a record holds at most 56 KiB.
const PART_BYTES: usize = 40 << 10;

pub struct Stacks {
    view: Published<View>,
    proposer: Proposer,
}

/// A stack's version and resources. A stack that was never applied has version 0 and no resources.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredStack {
    pub version: u64,
    pub resources: Vec<StackResource>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StackSummary {
    pub name: String,
    pub resources: u64,
    pub changed_at: Timestamp,
}

/// One piece of a stack's resource list. A stack is split into parts because a stored record has a size limit.
struct Part {
    stack: String,
    number: u64,
    record: DocumentRecord,
    resources: Vec<StackResource>,
}

impl Stacks {
    pub(crate) fn new(parts: &Parts, proposer: Proposer) -> Self {
        Self { view: parts.view.clone(), proposer }
    }

    /// Returns a stack. This node first catches up with the leader, so that `flotilla apply` sees the result of its
    /// previous run even if that went through another node.
    ///
    /// # Errors
    /// `Unavailable` without a majority.
    pub async fn get(&self, _: Permit<'_>, name: &str) -> Result<StoredStack, ServiceError> {
        let parts = self.parts_of(name).await?;
        Ok(StoredStack { version: version(&parts), resources: merged(parts) })
    }

    /// Replaces a stack's resources and returns its new version.
    ///
    /// # Errors
    /// - `NotNow` if `expected` is no longer the current version.
    /// - `Refused(Limit)` if the cluster already stores the maximum number of stack documents.
    pub async fn put(
        &self,
        permit: Permit<'_>,
        name: &str,
        expected: u64,
        resources: Vec<StackResource>,
    ) -> Result<u64, ServiceError> {
        let old = self.parts_of(name).await?;
        check_version(name, &old, expected)?;
        let mut version = expected;
        for resources in split(resources) {
            let part = Stack { part: format!("{name}/{version}"), resources };
            // Propose without the request's idempotency key. This request makes several changes. If they shared a key,
            // the second would be skipped as a retry of the first.
            let op = Op::PutDocument { expect_revision: 0, document: Box::new(Document::Stack(part)) };
            self.proposer.propose_without_key(permit, op).await?;
            version += 1;
        }
        self.remove(permit, old).await?;
        Ok(version)
    }

    /// Deletes a stack's record, but not its resources.
    ///
    /// # Errors
    /// `NotNow` if `expected` is no longer the stack's current version.
    pub async fn delete(&self, permit: Permit<'_>, name: &str, expected: u64) -> Result<(), ServiceError> {
        let parts = self.parts_of(name).await?;
        check_version(name, &parts, expected)?;
        self.remove(permit, parts).await
    }

    /// # Errors
    /// When the state cannot be read.
    pub fn list(&self, _: Permit<'_>) -> Result<Vec<StackSummary>, ServiceError> {
        let mut stacks: BTreeMap<String, Vec<Part>> = BTreeMap::new();
        for part in self.parts(None)? {
            stacks.entry(part.stack.clone()).or_default().push(part);
        }
        let summary = |(name, parts): (String, Vec<Part>)| StackSummary {
            name,
            changed_at: parts.iter().map(|part| part.record.changed_at).max().unwrap_or_default(),
            resources: merged(parts).len() as u64,
        };
        Ok(stacks.into_iter().map(summary).collect())
    }

    async fn parts_of(&self, name: &str) -> Result<Vec<Part>, ServiceError> {
        self.proposer.barrier().await?;
        let mut parts = self.parts(Some(&format!("{name}/")))?;
        parts.retain(|part| part.stack == name);
        parts.sort_by_key(|part| part.number);
        Ok(parts)
    }

    fn parts(&self, after: Option<&str>) -> Result<Vec<Part>, ServiceError> {
        let records = self.view.load().tables().documents(Family::Stack, after, Family::Stack.limit())?;
        Ok(records.into_iter().filter_map(Part::of).collect())
    }

    async fn remove(&self, permit: Permit<'_>, parts: Vec<Part>) -> Result<(), ServiceError> {
        for Part { record, .. } in parts {
            let op = Op::DeleteDocument { id: record.document.id(), expect_revision: record.revision };
            self.proposer.propose_without_key(permit, op).await?;
        }
        Ok(())
    }
}

impl Part {
    fn of(record: DocumentRecord) -> Option<Self> {
        let DocumentId { name, .. } = record.document.id();
        let (stack, number) = name.rsplit_once('/')?;
        let Document::Stack(Stack { resources, .. }) = &record.document else { return None };
        Some(Self { stack: stack.to_owned(), number: number.parse().ok()?, resources: resources.clone(), record })
    }
}

/// Returns the stack's version: the highest part number plus one, or 0 if there are no parts.
///
/// A stack is stored in numbered parts. Each update writes new parts with higher numbers, and so raises the version.
fn version(parts: &[Part]) -> u64 {
    parts.last().map_or(0, |part| part.number.saturating_add(1))
}

fn check_version(name: &str, parts: &[Part], expected: u64) -> Result<(), ServiceError> {
    if version(parts) == expected {
        return Ok(());
    }
    Err(ServiceError::NotNow(format!("the stack '{name}' was applied concurrently: apply it again")))
}

/// Joins the separately stored parts of a stack into one list of resources. A crash can leave a resource in two parts;
/// the later part then wins.
fn merged(parts: Vec<Part>) -> Vec<StackResource> {
    let mut resources = BTreeMap::new();
    for resource in parts.into_iter().flat_map(|part| part.resources) {
        resources.insert((resource.kind.clone(), resource.physical_id.clone()), resource);
    }
    resources.into_values().collect()
}

/// Splits the resources into parts. There is always at least one, so that an empty stack still counts as applied.
fn split(resources: Vec<StackResource>) -> Vec<Vec<StackResource>> {
    let mut parts = vec![Vec::new()];
    let mut bytes = 0;
    for resource in resources {
        let len = resource.logical_id.len() + resource.kind.len() + resource.physical_id.len() + 32;
        if bytes + len > PART_BYTES {
            parts.push(Vec::new());
            bytes = 0;
        }
        bytes += len;
        if let Some(part) = parts.last_mut() {
            part.push(resource);
        }
    }
    parts
}

#[cfg(test)]
mod tests {
    use flotilla_registry::document::MAX_BYTES;

    use super::*;

    #[test]
    fn long_stacks_are_split_so_that_each_part_fits_into_a_document() {
        let resource = |number: usize| StackResource {
            logical_id: format!("{number:0200}"),
            kind: "AWS::ECR::Repository".into(),
            physical_id: format!("{number:0200}"),
            ..StackResource::default()
        };
        let resources: Vec<_> = (0..1000).map(resource).collect();
        let parts = split(resources.clone());
        assert!(parts.len() > 1);
        for part in &parts {
            let document = Stack { part: "a/0".into(), resources: part.clone() };
            assert!(flotilla_base::codec::encode(1, &document).unwrap().len() < MAX_BYTES);
        }
        assert_eq!(parts.concat(), resources);
        assert_eq!(split(Vec::new()), [Vec::new()]);
    }
}

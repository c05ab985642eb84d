//! Keeps gates in effect when images and repositories are deleted and then imported again.

use std::collections::BTreeSet;

use flotilla_base::store::StoreError;
use flotilla_oci::{Digest, Name};
use flotilla_registry::document::{Document, DocumentId, Gate, ScanGate, ScanType};

use super::Applier;
use crate::{
    ScanResult,
    format::{FORMER_COUNTS, former_counts_key},
    payloads::scans::FormerCounts,
};

/// Maximum number of manifests in one row of [`FORMER_COUNTS`].
const MAX_FORMER_COUNTS: usize = 4;

impl Applier<'_, '_> {
    /// Returns whether a gate that needs scans may cover the repository. The name is tried with and without
    /// `library/`, whatever its upstream is, because a scan too many does no harm.
    pub(super) fn may_be_gated(&self, name: &Name) -> Result<bool, StoreError> {
        if !self.meta.has_scan_details() {
            return Ok(false);
        }
        let (parent, last) = name.as_str().split_at(name.as_str().rfind('/').map_or(0, |at| at + 1));
        let parent = parent.strip_suffix("library/").unwrap_or(parent);
        let (short, long) = (format!("{parent}{last}"), format!("{parent}library/{last}"));
        let scopes = BTreeSet::from_iter([name.as_str(), &short, &long].into_iter().flat_map(Gate::scopes_of));
        for id in scopes.into_iter().flat_map(gate_ids) {
            match self.tables().document(&id)?.map(|record| record.document) {
                Some(Document::Gate(gate)) if gate.signature().is_some() && gate.findings().is_none() => {}
                Some(_) => return Ok(true),
                None => {}
            }
        }
        Ok(false)
    }

    /// Remembers the counts of an image that is being deleted, so that its gate does not take it for a new one later.
    pub(super) fn remember_counts(
        &mut self,
        name: &Name,
        digest: &Digest,
        result: &ScanResult,
    ) -> Result<(), StoreError> {
        if result.all_counts == Default::default() || !self.may_be_gated(name)? {
            return Ok(());
        }
        let key = former_counts_key(digest);
        let mut row: Vec<FormerCounts> = self.tables().row(FORMER_COUNTS, &key)?.unwrap_or_default();
        row.retain(|(of, _)| of != digest);
        row.push((*digest, ScanType::ALL.map(|scan_type| result.counts(scan_type))));
        row.drain(..row.len().saturating_sub(MAX_FORMER_COUNTS));
        self.put(FORMER_COUNTS, key, &row)
    }

    /// Deletes the gate of a repository that is being deleted, unless the next pull may create the repository again.
    pub(super) fn forget_gate(&mut self, name: &Name) -> Result<(), StoreError> {
        if !self.meta.has_scan_details() {
            return self.forget_document(&DocumentId::of::<ScanGate>(name.as_str()));
        }
        let prefixes = Gate::scopes_of(name.as_str()).filter(|scope| *scope != name.as_str());
        for prefix in prefixes.filter_map(|scope| scope.trim_end_matches('/').parse().ok()) {
            if self.rule(&prefix)?.is_some() {
                return Ok(());
            }
        }
        gate_ids(name.as_str()).iter().try_for_each(|id| self.forget_document(id))
    }
}

fn gate_ids(scope: &str) -> [DocumentId; 2] {
    [DocumentId::of::<Gate>(scope), DocumentId::of::<ScanGate>(scope)]
}

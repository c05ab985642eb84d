//! The repository setting that refuses pulls of vulnerable images.

use std::collections::BTreeSet;

use flotilla_oci::Name;
use serde::{Deserialize, Serialize};

use crate::scan::{Finding, Severity};

/// Refuses pulls of a repository's images that have findings at or above a severity. It is deleted with the repository.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanGate {
    pub repository: Name,
    pub severity: Severity,
    /// The ids of the vulnerabilities that do not count, in upper case.
    pub accepted: BTreeSet<String>,
}

impl ScanGate {
    pub fn refuses(&self, finding: &Finding) -> bool {
        finding.severity >= self.severity && !self.accepted.contains(&finding.id.to_uppercase())
    }
}

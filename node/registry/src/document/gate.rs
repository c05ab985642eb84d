//! Gates, which refuse pulls of images. See `docs/gates.md`.

use std::{borrow::Cow, collections::BTreeSet};

use flotilla_base::Timestamp;
use flotilla_oci::Name;
use serde::{Deserialize, Serialize};

use super::Documents;
use crate::{
    Glob,
    scan::{Finding, Severity},
};

/// The conditions that the images of some repositories must meet in order to be pulled. An image must pass every gate
/// that covers it, so the owner of a repository cannot weaken the gate of its prefix.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gate {
    /// A repository's name, a prefix that ends in `/`, or `ROOT` for all repositories.
    pub scope: String,
    /// Whether the gate lets all pulls pass, and only reports those that it would refuse.
    pub is_report_only: bool,
    pub conditions: Vec<GateCondition>,
}

/// Add new variants only at the end, because these values are stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GateCondition {
    Findings(FindingsCondition),
    Signature(SignatureCondition),
}

/// Requires that an image, or an index that lists it, has a valid signature by one of the signers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignatureCondition {
    pub signers: Vec<TrustedSigner>,
    /// Sigstore's `trusted_root.json`, against which keyless signatures are verified.
    pub trusted_root: Option<String>,
    /// Whether this condition only reports, while the gate's other conditions refuse.
    pub is_report_only: bool,
}

/// Add new variants only at the end, because these values are stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TrustedSigner {
    /// The name of a signing profile.
    Profile(String),
    /// A public key, as a `SubjectPublicKeyInfo` in DER.
    Key(Vec<u8>),
    /// The holders of code signing certificates from an authority.
    Authority {
        /// The authority's certificates in DER.
        certificates: Vec<Vec<u8>>,
        /// The pattern for the holder's subject. Without one, every holder is trusted.
        subject: Option<Glob>,
    },
    /// An identity for which Sigstore has issued a short-lived certificate.
    Keyless { issuer: String, subject: Glob },
}

/// Requires that an image has no finding at or above a severity.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FindingsCondition {
    pub severity: Severity,
    /// Whether an image also needs a scan that has checked all its packages.
    pub refuses_unchecked: bool,
    pub ignores_unfixed: bool,
    pub accepted: Vec<Acceptance>,
}

/// An operator's decision that a vulnerability does not count.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acceptance {
    /// The vulnerability's id in upper case, or [`Acceptance::UNSUPPORTED`].
    pub id: String,
    /// The only repository in which the acceptance holds.
    pub repository: Option<Name>,
    pub reason: Option<String>,
    pub expires_at: Option<Timestamp>,
}

/// A gate as it is stored below level 12. It stays in effect until a [`Gate`] replaces it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanGate {
    pub repository: Name,
    pub severity: Severity,
    /// The ids of the vulnerabilities that do not count, in upper case.
    pub accepted: BTreeSet<String>,
}

impl Gate {
    /// Returns all scopes that cover a repository, from the widest to the repository's own name.
    pub fn scopes_of(repository: &str) -> impl Iterator<Item = &str> {
        let prefixes = repository.match_indices('/').map(|(at, _)| &repository[..=at]);
        ["ROOT"].into_iter().chain(prefixes).chain([repository])
    }

    pub fn findings(&self) -> Option<&FindingsCondition> {
        self.conditions.iter().find_map(|condition| match condition {
            GateCondition::Findings(condition) => Some(condition),
            GateCondition::Signature(_) => None,
        })
    }

    pub fn findings_mut(&mut self) -> Option<&mut FindingsCondition> {
        self.conditions.iter_mut().find_map(|condition| match condition {
            GateCondition::Findings(condition) => Some(condition),
            GateCondition::Signature(_) => None,
        })
    }

    pub fn signature(&self) -> Option<&SignatureCondition> {
        self.conditions.iter().find_map(|condition| match condition {
            GateCondition::Signature(condition) => Some(condition),
            GateCondition::Findings(_) => None,
        })
    }

    /// Returns the gate in the form of the levels below 12, unless that would lose a setting.
    pub fn to_scan_gate(&self) -> Option<ScanGate> {
        let FindingsCondition { severity, accepted, .. } = self.findings()?;
        let accepted = accepted.iter().map(|acceptance| acceptance.id.clone()).collect();
        let gate = ScanGate { repository: self.scope.parse().ok()?, severity: *severity, accepted };
        (Self::from(&gate) == *self).then_some(gate)
    }
}

impl From<&ScanGate> for Gate {
    fn from(gate: &ScanGate) -> Self {
        let accepted = gate.accepted.iter().map(|id| Acceptance { id: id.clone(), ..Acceptance::default() }).collect();
        let condition = FindingsCondition { severity: gate.severity, accepted, ..FindingsCondition::default() };
        let conditions = vec![GateCondition::Findings(condition)];
        Self { scope: gate.repository.to_string(), is_report_only: false, conditions }
    }
}

impl FindingsCondition {
    /// Returns the condition with only the acceptances that hold at `now` for a repository with these `names`, sorted
    /// by id. The other methods expect such a condition.
    #[must_use]
    pub fn in_effect(&self, names: &[Name], now: Timestamp) -> Self {
        let holds = |acceptance: &&Acceptance| {
            acceptance.expires_at.is_none_or(|at| now < at)
                && acceptance.repository.as_ref().is_none_or(|only| names.contains(only))
        };
        let mut accepted: Vec<_> = self.accepted.iter().filter(holds).cloned().collect();
        accepted.sort_by(|a, b| a.id.cmp(&b.id));
        Self { accepted, ..*self }
    }

    pub fn acceptance(&self, id: &str) -> Option<&Acceptance> {
        let upper_case = || id.bytes().map(|byte| byte.to_ascii_uppercase());
        self.accepted.get(self.accepted.binary_search_by(|acceptance| acceptance.id.bytes().cmp(upper_case())).ok()?)
    }

    pub fn refuses(&self, finding: &Finding) -> bool {
        finding.severity >= self.severity
            && (!self.ignores_unfixed || finding.package.fixed_version.is_some())
            && self.acceptance(&finding.id).is_none()
    }
}

impl Acceptance {
    /// The id that accepts images which Trivy does not support, such as those without a package list.
    pub const UNSUPPORTED: &str = "UNSUPPORTED";
}

impl Documents {
    pub fn has_gates(&self) -> bool {
        self.all::<Gate>().next().is_some() || self.all::<ScanGate>().next().is_some()
    }

    /// Returns whether any gate needs scans.
    pub fn has_findings_gates(&self) -> bool {
        self.all::<Gate>().any(|(_, gate)| gate.findings().is_some()) || self.all::<ScanGate>().next().is_some()
    }

    pub fn gate(&self, scope: &str) -> Option<Cow<'_, Gate>> {
        self.get(scope).map(Cow::Borrowed).or_else(|| Some(Cow::Owned(self.get::<ScanGate>(scope)?.into())))
    }

    /// Returns the scopes that have a gate.
    pub fn gate_scopes(&self) -> BTreeSet<&str> {
        let of_repositories = self.all::<ScanGate>().map(|(_, gate)| gate.repository.as_str());
        self.all::<Gate>().map(|(_, gate)| gate.scope.as_str()).chain(of_repositories).collect()
    }

    /// Returns the gates that cover a repository under any of its `names`.
    pub fn gates_of(&self, names: &[Name]) -> Vec<Cow<'_, Gate>> {
        let scopes: BTreeSet<&str> = names.iter().flat_map(|name| Gate::scopes_of(name.as_str())).collect();
        scopes.into_iter().filter_map(|scope| self.gate(scope)).collect()
    }
}

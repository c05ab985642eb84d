//! Gates, which refuse pulls of vulnerable images, and the VEX documents that suppress findings.

use flotilla_base::Timestamp;

use super::scans::vulnerability_id;
use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

/// Maximum number of vulnerabilities that one gate accepts.
const MAX_ACCEPTED: usize = 500;
const MAX_REASON_CHARS: usize = 256;
const SEVERITIES: [&str; 4] = ["LOW", "MEDIUM", "HIGH", "CRITICAL"];

operation!(
    /// Creates or changes a gate. An absent switch keeps its value, so that an older client cannot weaken the gate.
    Flotilla::PutScanGate(ScanGate) -> ScanGate, check = check_gate
);
operation!(Flotilla::GetScanGate(ScanGateInput) -> ScanGate, check = |input| check_scope(&input.repository_name));
operation!(Flotilla::DeleteScanGate(ScanGateInput) -> ScanGate, check = |input| check_scope(&input.repository_name));
operation!(Flotilla::ListScanGates(ListScanGatesInput) -> ListScanGatesOutput, check = |_| Ok(()));
operation!(
    /// Judges an image as its gates do, but at the given severity. Requires `ecr:DescribeImageScanFindings`.
    Flotilla::CheckFindings(CheckFindingsInput) -> CheckFindingsOutput, check = check_image
);
operation!(Flotilla::PutVexDocument(PutVexDocumentInput) -> VexDocument, check = |input| check_name(&input.name));
operation!(Flotilla::DeleteVexDocument(VexDocumentInput) -> VexDocument, check = |input| check_name(&input.name));
operation!(Flotilla::ListVexDocuments(ListVexDocumentsInput) -> ListVexDocumentsOutput, check = |_| Ok(()));

shapes! {
    ScanGateInput {
        /// As in [`ScanGate`].
        repository_name: String,
    }

    ScanGate {
        /// The gate's scope: a repository, a prefix that ends in `/`, or `ROOT` for all repositories.
        repository_name: String,
        /// `LOW`, `MEDIUM`, `HIGH` or `CRITICAL`.
        severity: String,
        + /// The ids of the vulnerabilities that do not count. Default: those in `acceptances`.
        accepted_vulnerabilities: Vec<String>,
        + /// The details for those ids. Default: the stored ones.
        acceptances: Vec<GateAcceptance>,
        + /// Whether an image needs a complete scan. A new gate requires that unless its scope is one repository.
        refuse_unchecked: bool,
        + ignore_unfixed: bool,
        + report_only: bool,
        + /// Only in replies: why the gate may not have the expected effect.
        warnings: Vec<String>,
    }

    GateAcceptance {
        /// A vulnerability's id, or `UNSUPPORTED` for images that Trivy does not support.
        id: String,
        + reason: String,
        + /// A time in the form of RFC 3339.
        expires_at: String,
        + /// The only repository in which the acceptance holds.
        repository_name: String,
    }

    ListScanGatesInput {
        + next_token: String,
    }

    ListScanGatesOutput {
        gates: Vec<ScanGate>,
        + next_token: String,
    }

    CheckFindingsInput {
        repository_name: String,
        image_digest: String,
        severity: String,
    }

    CheckFindingsOutput {
        /// Whether the failure is only that a scan has not ended yet.
        pending: bool,
        + /// Why the image does not pass at that severity.
        failure: String,
        + /// Why a gate refuses the image at its own severity, or would do so.
        gate_objection: String,
    }

    PutVexDocumentInput {
        name: String,
        /// The OpenVEX document.
        document: String,
    }

    VexDocumentInput {
        name: String,
    }

    VexDocument {
        name: String,
        /// The vulnerability of each statement.
        vulnerabilities: Vec<String>,
    }

    ListVexDocumentsInput {}

    ListVexDocumentsOutput {
        documents: Vec<VexDocument>,
    }
}

impl ScanGate {
    /// Returns whether a scope covers a prefix or the whole registry, rather than one repository.
    pub fn is_prefix(scope: &str) -> bool {
        scope == "ROOT" || scope.ends_with('/')
    }
}

fn check_scope(scope: &str) -> Checked {
    let covered = if scope.ends_with('/') { format!("{scope}a") } else { scope.to_owned() };
    if scope == "ROOT" || validate::repository_name("repositoryName", &covered).is_ok() {
        return Ok(());
    }
    Err(InvalidParameter::new("repositoryName", "must be a repository's name, a prefix that ends in '/', or ROOT"))
}

fn check_gate(input: &ScanGate) -> Checked {
    check_scope(&input.repository_name)?;
    validate::one_of("severity", &input.severity, &SEVERITIES)?;
    let ids = input.accepted_vulnerabilities.as_deref().unwrap_or_default();
    validate::count("acceptedVulnerabilities", ids, 0, MAX_ACCEPTED)?;
    ids.iter().try_for_each(|id| vulnerability_id("acceptedVulnerabilities", id))?;
    let acceptances = input.acceptances.as_deref().unwrap_or_default();
    validate::count("acceptances", acceptances, 0, MAX_ACCEPTED)?;
    for GateAcceptance { id, reason, expires_at, repository_name } in acceptances {
        vulnerability_id("acceptances.id", id)?;
        reason.iter().try_for_each(|reason| validate::length("acceptances.reason", reason, 1, MAX_REASON_CHARS))?;
        repository_name.iter().try_for_each(|name| validate::repository_name("acceptances.repositoryName", name))?;
        if expires_at.as_ref().is_some_and(|at| Timestamp::from_rfc3339(at).is_none()) {
            return Err(InvalidParameter::new("acceptances.expiresAt", "must be a time such as 2027-01-31T12:00:00Z"));
        }
    }
    Ok(())
}

fn check_image(input: &CheckFindingsInput) -> Checked {
    validate::repository_name("repositoryName", &input.repository_name)?;
    validate::required("imageDigest", &input.image_digest)?;
    validate::one_of("severity", &input.severity, &SEVERITIES)
}

fn check_name(name: &str) -> Checked {
    let is_name =
        (1..=64).contains(&name.len()) && name.bytes().all(|c| c.is_ascii_alphanumeric() || b"-_.".contains(&c));
    if is_name {
        Ok(())
    } else {
        Err(InvalidParameter::new("name", "must be 1 to 64 letters, digits, '-', '_' or '.'"))
    }
}

//! Gates, which refuse pulls of vulnerable or unsigned images, and the VEX documents that suppress findings.

use flotilla_base::Timestamp;

use super::{GateSignatures, GateSigner, scans::vulnerability_id};
use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

/// Maximum number of vulnerabilities that one gate accepts.
const MAX_ACCEPTED: usize = 500;
const MAX_REASON_CHARS: usize = 256;
const SEVERITIES: [&str; 4] = ["LOW", "MEDIUM", "HIGH", "CRITICAL"];
const GATE_SEVERITIES: [&str; 5] = ["LOW", "MEDIUM", "HIGH", "CRITICAL", ScanGate::NO_SEVERITY];
const MAX_SIGNERS: usize = 32;
/// Maximum length of a signer's profile name, issuer or subject.
const MAX_NAME_CHARS: usize = 512;
/// Maximum length of a key, of an authority's certificates or of a trusted root, with any text around them.
const MAX_FILE_CHARS: usize = 256 << 10;

operation!(
    /// Creates or changes a gate. `severity` is required. An absent optional member keeps its value, so that an older
    /// client cannot weaken the gate. Accepted vulnerabilities stay only if the request names them again.
    Flotilla::PutScanGate(ScanGate) -> ScanGate, check = check_gate
);
operation!(
    /// Returns the gate of a repository or a prefix.
    Flotilla::GetScanGate(ScanGateInput) -> ScanGate, check = |input| check_scope(&input.repository_name)
);
operation!(
    /// Deletes the gate of a repository or a prefix.
    Flotilla::DeleteScanGate(DeleteScanGateInput) -> ScanGate, check = |input| check_scope(&input.repository_name)
);
operation!(
    /// Lists the gates.
    Flotilla::ListScanGates(ListScanGatesInput) -> ListScanGatesOutput, check = |_| Ok(())
);
operation!(
    /// Judges an image as its gates do, but at the given severity. Requires `ecr:DescribeImageScanFindings`.
    Flotilla::CheckFindings(CheckFindingsInput) -> CheckFindingsOutput, check = check_image
);
operation!(
    /// Stores a VEX document under a name.
    Flotilla::PutVexDocument(PutVexDocumentInput) -> VexDocument, check = |input| check_name(&input.name)
);
operation!(
    /// Deletes a VEX document.
    Flotilla::DeleteVexDocument(VexDocumentInput) -> VexDocument, check = |input| check_name(&input.name)
);
operation!(
    /// Lists the VEX documents.
    Flotilla::ListVexDocuments(ListVexDocumentsInput) -> ListVexDocumentsOutput, check = |_| Ok(())
);

shapes! {
    ScanGateInput {
        /// The gate's scope: a repository, a prefix that ends in `/`, or `ROOT` for all repositories.
        repository_name: String,
    }

    DeleteScanGateInput {
        /// The gate's scope: a repository, a prefix that ends in `/`, or `ROOT` for all repositories.
        repository_name: String,
        + /// Must be true for a gate that demands a signature. An older client does not show that demand to its user.
        including_signatures: bool,
    }

    ScanGate {
        /// The gate's scope: a repository, a prefix that ends in `/`, or `ROOT` for all repositories.
        repository_name: String,
        /// `LOW`, `MEDIUM`, `HIGH` or `CRITICAL`, or `NONE` for a gate that only demands a signature.
        severity: String,
        + /// The ids of the vulnerabilities that do not count. Default: those in the request's `acceptances`, or none.
        accepted_vulnerabilities: Vec<String>,
        + /// The details for those ids. Default: the stored ones.
        acceptances: Vec<GateAcceptance>,
        + /// Whether an image needs a complete scan. A new gate requires that unless its scope is one repository.
        refuse_unchecked: bool,
        + /// Whether only findings with a fixed version count. A new gate counts all.
        ignore_unfixed: bool,
        + /// Whether the gate serves the images that fail it, and only reports them. A new gate refuses them.
        report_only: bool,
        + /// Default: the stored demand. A request that turns `reportOnly` on must repeat that demand.
        signatures: GateSignatures,
        + /// Only in replies: why the gate may not have the expected effect.
        warnings: Vec<String>,
        + /// Only in replies: a value that changes with the settings.
        version: String,
        + /// Only in requests: the `version` that the stored gate must have, or an empty text if there must be no gate.
        /// Otherwise the call fails with `OutdatedVersionException`.
        expected_version: String,
    }

    GateAcceptance {
        /// A vulnerability's id, or `UNSUPPORTED` for images that Trivy does not support.
        id: String,
        + /// Why the risk is accepted, in at most 256 characters.
        reason: String,
        + /// The end of the acceptance, such as `2027-01-31T12:00:00Z`. Default: never.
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
        /// The lowest severity that fails: `LOW`, `MEDIUM`, `HIGH` or `CRITICAL`.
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
        /// Up to 64 letters, digits and characters of `._-`.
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
    /// The severity of a gate that does not look at findings.
    pub const NO_SEVERITY: &str = "NONE";

    /// Returns whether a scope covers a prefix or the whole registry, rather than one repository.
    pub fn is_prefix(scope: &str) -> bool {
        scope == "ROOT" || scope.ends_with('/')
    }

    pub fn checks_findings(&self) -> bool {
        self.severity != Self::NO_SEVERITY
    }

    pub fn signers(&self) -> &[GateSigner] {
        self.signatures.as_ref().map_or(&[], |signatures| &signatures.signers)
    }
}

impl DeleteScanGateInput {
    /// Returns the request that deletes a gate with all its conditions.
    pub fn whole(scope: &str) -> Self {
        Self { repository_name: scope.to_owned(), including_signatures: Some(true) }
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
    validate::one_of("severity", &input.severity, &GATE_SEVERITIES)?;
    input.signatures.iter().try_for_each(check_signatures)?;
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
    let has_options = [input.refuse_unchecked, input.ignore_unfixed].contains(&Some(true));
    if !input.checks_findings() && (has_options || !ids.is_empty() || !acceptances.is_empty()) {
        let why = "must not be NONE for a gate that refuses unchecked images, ignores unfixed findings or accepts some";
        return Err(InvalidParameter::new("severity", why));
    }
    Ok(())
}

/// Checks the form of a demand. Only a node can read its keys and certificates.
fn check_signatures(GateSignatures { signers, trusted_root, .. }: &GateSignatures) -> Checked {
    validate::count("signatures.signers", signers, 0, MAX_SIGNERS)?;
    check_public_text("signatures.trustedRoot", trusted_root.as_deref(), MAX_FILE_CHARS)?;
    for GateSigner { profile_name, public_key, certificate_authority, issuer, subject, .. } in signers {
        for (member, text) in [("publicKey", public_key), ("certificateAuthority", certificate_authority)] {
            check_public_text(&format!("signatures.signers.{member}"), text.as_deref(), MAX_FILE_CHARS)?;
        }
        for (member, text) in [("profileName", profile_name), ("issuer", issuer), ("subject", subject)] {
            let member = format!("signatures.signers.{member}");
            check_public_text(&member, text.as_deref(), MAX_NAME_CHARS)?;
            if text.as_ref().is_some_and(|text| text.contains(char::is_control)) {
                return Err(InvalidParameter::new(member, "must be one line without control characters"));
            }
        }
        let why = match (profile_name, public_key, certificate_authority, issuer, subject) {
            (Some(_), None, None, None, None)
            | (None, Some(_), None, None, None)
            | (None, None, Some(_), None, _)
            | (None, None, None, Some(_), Some(_)) => continue,
            (None, None, None, Some(_), None) | (None, None, None, None, Some(_)) => {
                "must have both an issuer and a subject for a keyless identity"
            }
            (Some(_), None, None, None, Some(_)) | (None, Some(_), None, None, Some(_)) => {
                "must have a subject only with certificateAuthority or issuer"
            }
            _ => "must each have exactly one of profileName, publicKey, certificateAuthority and issuer",
        };
        return Err(InvalidParameter::new("signatures.signers", why));
    }
    Ok(())
}

/// Checks the length of an optional member, and refuses a private key. Clients check too, and so do not send it.
fn check_public_text(member: &str, text: Option<&str>, max_chars: usize) -> Checked {
    let Some(text) = text else { return Ok(()) };
    if text.contains("PRIVATE KEY-----") {
        return Err(InvalidParameter::new(member, "must not hold a private key: a gate needs only the public part"));
    }
    validate::length(member, text, 1, max_chars)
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

//! Verifies keyless signatures without the network. A transparency log or a timestamp authority must prove that the
//! signature was made during the few minutes in which its certificate was valid.

use flotilla_oci::Digest;
use serde::Deserialize;
use serde_json::Value;
use sigstore_verify::{
    VerificationPolicy, Verifier,
    crypto::parse_certificate_info,
    trust_root::TrustedRoot,
    types::{ArtifactDigest, Bundle, DerCertificate, DigestBytes, HashAlgorithm},
};

use crate::{Error, printable};

/// The most bytes of a trusted root. That of the public instance has 7 KiB.
const MAX_ROOT_BYTES: usize = 256 * 1024;
/// The most log entries, and the most timestamps, of a bundle. Each costs a validation of the chain.
const MAX_WITNESSES: usize = 4;
/// The most bytes of a timestamp. Its parser sorts sets in quadratic time.
const MAX_TIMESTAMP_BYTES: usize = 8 * 1024;

/// A Sigstore bundle, with the digest that it must sign.
#[derive(Clone, Debug)]
pub(crate) struct Evidence {
    pub bundle: Value,
    pub signed: Digest,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    pub issuer: String,
    pub subject: String,
}

impl Identity {
    /// Returns the identity that a certificate claims, if it has Sigstore's form.
    pub fn of(certificate: &[u8]) -> Option<Self> {
        let info = parse_certificate_info(&DerCertificate::new(certificate.to_vec())).ok()?;
        Some(Self { issuer: info.issuer?, subject: info.identity?.to_string() })
    }
}

/// Returns the workflow that began a CI run, if its owner is not that of the signing workflow. Anybody can call a
/// public reusable workflow, and then gets a certificate in that workflow's name.
pub(crate) fn foreign_caller(certificate: &[u8]) -> Option<String> {
    let info = parse_certificate_info(&DerCertificate::new(certificate.to_vec())).ok()?;
    let (signer, claims) = (info.identity?.to_string(), info.ci_claims);
    let owner = |url: &str| url.split('/').take(4).collect::<Vec<_>>().join("/").to_ascii_lowercase();
    let host = signer.strip_prefix("https://")?.split('/').next()?;
    let older_form = claims.deprecated_github.workflow_repository.map(|name| format!("https://{host}/{name}"));
    // Some CI services name their runs on another host than the code's, so their owners cannot be compared.
    let source = claims.source_repository_uri.or(older_form).filter(|url| url.split('/').nth(2) == Some(host))?;
    let workflow = claims.build_config_uri.filter(|url| url.starts_with(&format!("{source}/")));
    (owner(&source) != owner(&signer)).then(|| workflow.unwrap_or(source + "/"))
}

pub(crate) fn name(subject: &str, issuer: &str) -> String {
    format!("{subject} of {issuer}")
}

pub(crate) fn claimed_identity(certificate: &[u8]) -> Option<String> {
    Identity::of(certificate).map(|identity| name(&identity.subject, &identity.issuer))
}

pub(crate) struct Root {
    verifier: Verifier,
    policy: VerificationPolicy,
}

impl Root {
    pub fn parse(text: &str) -> Result<Self, Error> {
        let unusable = |reason: String| Error(format!("the trusted root cannot be used: {}", printable(reason)));
        if text.len() > MAX_ROOT_BYTES {
            return Err(unusable(format!("it is longer than {MAX_ROOT_BYTES} bytes")));
        }
        let root = TrustedRoot::from_json(text).map_err(|error| unusable(error.to_string()))?;
        if root.certificate_authorities.is_empty() {
            return Err(unusable("it has no certificate authority".to_owned()));
        }
        if root.tlogs.is_empty() && root.timestamp_authorities.is_empty() {
            return Err(unusable("it has neither a transparency log nor a timestamp authority".to_owned()));
        }
        // A private instance may run without either kind of log. A root that names one demands its proof.
        let mut policy = VerificationPolicy::any_identity();
        if root.tlogs.is_empty() {
            policy = policy.skip_tlog_unsafe();
        }
        if root.ctlogs.is_empty() {
            policy = policy.skip_sct();
        }
        Ok(Self { verifier: Verifier::new(&root).map_err(|error| unusable(error.to_string()))?, policy })
    }

    /// Returns the identity that the evidence proves, or else the reason why it proves none.
    pub fn verify(&self, evidence: &Evidence) -> Result<Identity, String> {
        let mut bundle = Bundle::deserialize(&evidence.bundle).map_err(printable)?;
        let material = &bundle.verification_material;
        let timestamps = &material.timestamp_verification_data.rfc3161_timestamps;
        if material.tlog_entries.len().max(timestamps.len()) > MAX_WITNESSES
            || timestamps.iter().any(|timestamp| timestamp.signed_timestamp.as_bytes().len() > MAX_TIMESTAMP_BYTES)
        {
            return Err("it has too many log entries or timestamps, or too long a timestamp".to_owned());
        }
        let algorithm = match evidence.signed {
            Digest::Sha256(_) => HashAlgorithm::Sha2256,
            Digest::Sha512(_) => HashAlgorithm::Sha2512,
        };
        let verify = |bundle: &Bundle| {
            let signed = ArtifactDigest::new(algorithm, DigestBytes::new(evidence.signed.hash())).map_err(printable)?;
            self.verifier.verify(signed, bundle, &self.policy).map_err(printable)
        };
        let has_two_proofs_of_time = !timestamps.is_empty() && !material.tlog_entries.is_empty();
        let verified = match verify(&bundle) {
            // The signature does not cover its timestamps, so one that cannot be verified counts as if it were absent.
            Err(reason) if has_two_proofs_of_time => {
                bundle.verification_material.timestamp_verification_data.rfc3161_timestamps.clear();
                verify(&bundle).or(Err(reason))
            }
            verified => verified,
        }?;
        let (issuer, subject) =
            verified.issuer().zip(verified.identity()).ok_or("its certificate names no identity")?;
        Ok(Identity { issuer: issuer.to_owned(), subject: subject.to_string() })
    }
}

/// Checks Sigstore's `trusted_root.json`, and returns it without white space.
///
/// # Errors
/// Fails if the root is malformed, or could verify no signature.
pub fn check_trusted_root(text: &str) -> Result<String, Error> {
    let text = text.trim_start_matches('\u{feff}');
    Root::parse(text)?;
    serde_json::from_str::<Value>(text).map(|root| root.to_string()).map_err(|error| Error(printable(error)))
}

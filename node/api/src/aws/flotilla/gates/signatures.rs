//! Converts a gate's demand for a signature between its API shape and its stored form.

use std::fmt::Display;

use flotilla_aws::{
    flotilla::{GateSignatures, GateSigner},
    validate::InvalidParameter,
};
use flotilla_registry::{
    Glob,
    document::{SignatureCondition, SigningProfile, TrustedSigner},
};
use flotilla_signature::{check_trusted_root, describe, pem};

const TRUSTED_ROOT: &str = "signatures.trustedRoot";

/// Returns the condition that `given` asks for, if it has a signer. Its absent members keep their `stored` values.
pub(super) fn condition(
    given: &GateSignatures,
    stored: Option<&SignatureCondition>,
    account_id: &str,
) -> Result<Option<SignatureCondition>, InvalidParameter> {
    let mut signers = Vec::new();
    for signer in &given.signers {
        let signer = trusted_signer(signer, account_id)?;
        if !signers.contains(&signer) {
            signers.push(signer);
        }
    }
    let is_keyless = |signer: &TrustedSigner| matches!(signer, TrustedSigner::Keyless { .. });
    let trusted_root = match (&given.trusted_root, stored.and_then(|stored| stored.trusted_root.as_ref())) {
        _ if !signers.iter().any(is_keyless) => None,
        (Some(text), _) => Some(check_trusted_root(text).map_err(|why| invalid(TRUSTED_ROOT, why))?),
        (None, Some(kept)) => Some(kept.clone()),
        (None, None) => return Err(invalid(TRUSTED_ROOT, "a keyless identity needs Sigstore's trusted_root.json")),
    };
    let is_report_only = given.report_only.unwrap_or(stored.is_some_and(|stored| stored.is_report_only));
    Ok((!signers.is_empty()).then_some(SignatureCondition { signers, trusted_root, is_report_only }))
}

/// Reads a signer whose combination of members the operation has checked.
fn trusted_signer(given: &GateSigner, account_id: &str) -> Result<TrustedSigner, InvalidParameter> {
    let subject = given.subject.clone().map(Glob);
    if let Some(name) = &given.profile_name {
        return Ok(TrustedSigner::Profile(SigningProfile::name_in(name, account_id).unwrap_or(name).to_owned()));
    }
    if let Some(text) = &given.public_key {
        let key = pem::read_public_key(text).map_err(|why| invalid("signatures.signers.publicKey", why))?;
        return Ok(TrustedSigner::Key(key));
    }
    if let Some(text) = &given.certificate_authority {
        let certificates =
            pem::read_certificates(text).map_err(|why| invalid("signatures.signers.certificateAuthority", why))?;
        return Ok(TrustedSigner::Authority { certificates, subject });
    }
    // An issuer is compared literally, so one without its scheme or with a wildcard would never match.
    let is_url = |url: &String| ["https://", "http://"].iter().any(|it| url.starts_with(it)) && !url.contains('*');
    match (given.issuer.clone().filter(is_url), subject) {
        (Some(issuer), Some(subject)) => Ok(TrustedSigner::Keyless { issuer, subject }),
        _ => Err(invalid("signatures.signers.issuer", "must be an exact URL such as https://accounts.google.com")),
    }
}

fn invalid(member: &str, why: impl Display) -> InvalidParameter {
    InvalidParameter::new(member, why.to_string())
}

pub(super) fn shape(condition: &SignatureCondition) -> GateSignatures {
    GateSignatures {
        signers: condition.signers.iter().map(signer_shape).collect(),
        trusted_root: condition.trusted_root.clone(),
        report_only: Some(condition.is_report_only),
    }
}

fn signer_shape(signer: &TrustedSigner) -> GateSigner {
    let mut shape = GateSigner { description: Some(describe(signer)), ..GateSigner::default() };
    match signer {
        TrustedSigner::Profile(name) => shape.profile_name = Some(name.clone()),
        TrustedSigner::Key(key) => shape.public_key = Some(pem::public_key(key)),
        TrustedSigner::Authority { certificates, subject } => {
            shape.certificate_authority = Some(certificates.iter().map(|der| pem::certificate(der)).collect());
            shape.subject = subject.as_ref().map(|subject| subject.0.clone());
        }
        TrustedSigner::Keyless { issuer, subject } => {
            (shape.issuer, shape.subject) = (Some(issuer.clone()), Some(subject.0.clone()));
        }
    }
    shape
}

//! Validates the path from a signer's certificate to a trusted authority (RFC 5280, section 6).
//!
//! webpki checks only the signatures. Its own validation is for web servers, and refuses the constraints on policies
//! and on directory names that companies give their authorities.

mod constraints;

use flotilla_base::Timestamp;
use rustls_pki_types::SubjectPublicKeyInfoDer;
use webpki::{ALL_VERIFICATION_ALGS, RawPublicKeyEntity};
use x509_parser::prelude::{ParsedExtension as Extension, X509Certificate};

use crate::{Distrust, certificate};

/// Maximum number of partial paths that are tried. Cross-signed certificates give a chain several.
const MAX_PATHS: usize = 16;

const NOT_PERMITTED: &str = "a certificate is used for more than it permits";
const NOT_FOR_CODE: &str = "a certificate is not for code signing";

/// The tool that made a signature. Its own verifier decides which certificates may sign.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tool {
    Cosign,
    Notation,
}

/// Checks that `chain` leads from its first certificate to one of `authorities`, and that the path is valid `now`.
/// The signing time is the signer's own claim, so it excuses nothing.
pub(crate) fn validate(chain: &[Vec<u8>], authorities: &[Vec<u8>], tool: Tool, now: Timestamp) -> Result<(), Distrust> {
    let chain = Vec::from_iter(chain.iter().map_while(|der| certificate::parse(der).ok()));
    let authorities = Vec::from_iter(authorities.iter().filter_map(|der| certificate::parse(der).ok()));
    let (mut paths, mut distrust) = (vec![Vec::from_iter(chain.first())], Distrust::UnknownSigner);
    for _ in 0..MAX_PATHS {
        let path = paths.pop().unwrap_or_default();
        let Some(&last) = path.last() else { break };
        for authority in authorities.iter().filter(|authority| has_issued(authority, last)) {
            // A self-signed certificate can be trusted as its own authority.
            let whole = Vec::from_iter(path.iter().copied().chain((authority != last).then_some(authority)));
            match check_path(&whole, now).and_then(|()| check_purpose(whole[0], tool)) {
                Ok(()) => return Ok(()),
                Err(other) => distrust = other,
            }
        }
        let issuers = chain.iter().filter(|issuer| !path.contains(issuer) && has_issued(issuer, last));
        paths.extend(issuers.rev().map(|issuer| [&path[..], &[issuer]].concat()));
    }
    Err(distrust)
}

fn has_issued(issuer: &X509Certificate<'_>, certificate: &X509Certificate<'_>) -> bool {
    let (key, signed) = (SubjectPublicKeyInfoDer::from(issuer.public_key().raw), certificate.tbs_certificate.as_ref());
    let named = certificate.signature.algorithm.as_bytes();
    // An algorithm's identifier begins with the tag and the length of its OID.
    let mut algorithms = ALL_VERIFICATION_ALGS.iter().filter(|it| it.signature_alg_id()[2..].starts_with(named));
    issuer.subject().as_raw() == certificate.issuer().as_raw()
        && RawPublicKeyEntity::try_from(&key).is_ok_and(|key| {
            algorithms.any(|it| key.verify_signature(*it, signed, &certificate.signature_value.data).is_ok())
        })
}

fn check_period(certificate: &X509Certificate<'_>, now: Timestamp) -> Result<(), Distrust> {
    match certificate::period(certificate) {
        (from, _) if now < from => Err(Distrust::Invalid("a certificate is not valid yet".to_owned())),
        (_, until) if until < now => Err(Distrust::Expired(until)),
        _ => Ok(()),
    }
}

/// Checks that the signer's certificate is meant for signing code. An authority also certifies servers and people.
fn check_purpose(signer: &X509Certificate<'_>, tool: Tool) -> Result<(), Distrust> {
    let purposes = signer.extended_key_usage().ok().flatten().map(|extension| extension.value);
    let is_for_code = match tool {
        Tool::Cosign => purposes.is_none_or(|it| it.code_signing),
        Tool::Notation => {
            // The two lowest bits stand for `digitalSignature` and `nonRepudiation`.
            let only_signs = signer.key_usage().ok().flatten().is_some_and(|usage| usage.value.flags >> 2 == 0);
            let has_other_job = purposes.is_some_and(|it| {
                it.server_auth || it.client_auth || it.email_protection || it.time_stamping || it.ocsp_signing
            });
            only_signs && !has_other_job
        }
    };
    if is_for_code { Ok(()) } else { Err(Distrust::Invalid(NOT_FOR_CODE.to_owned())) }
}

/// Checks a path that runs from the signer's certificate to the trusted one.
fn check_path(path: &[&X509Certificate<'_>], now: Timestamp) -> Result<(), Distrust> {
    let demand =
        |holds: bool, otherwise: &str| if holds { Ok(()) } else { Err(Distrust::Invalid(otherwise.to_owned())) };
    for (at, certificate) in path.iter().enumerate() {
        check_period(certificate, now)?;
        // An authority's certificate for its own next key does not count.
        let below = Vec::from_iter(path[..at].iter().filter(|it| !it.is_ca() || it.subject() != it.issuer()));
        let is_issuer = at > 0;
        let is_trusted_issuer = is_issuer && at + 1 == path.len();
        demand(certificate.is_ca() == is_issuer, NOT_PERMITTED)?;
        for extension in certificate.extensions() {
            match extension.parsed_extension() {
                Extension::BasicConstraints(it) => demand(
                    it.path_len_constraint.is_none_or(|max| below.len().saturating_sub(1) <= max as usize),
                    NOT_PERMITTED,
                ),
                Extension::KeyUsage(it) => {
                    demand(if is_issuer { it.key_cert_sign() } else { it.digital_signature() }, NOT_PERMITTED)
                }
                Extension::NameConstraints(it) => demand(
                    below.iter().all(|holder| constraints::permit_names(it, holder)),
                    "a certificate has a name that its authority may not certify",
                ),
                Extension::PolicyConstraints(it) => demand(
                    it.require_explicit_policy.is_none_or(|skipped| at < skipped as usize)
                        || constraints::share_a_policy(&path[..path.len() - 1]),
                    "the certificates lack the common policy that an authority requires",
                ),
                // The operator has chosen this certificate, whatever else it says.
                _ if is_trusted_issuer => Ok(()),
                Extension::ExtendedKeyUsage(it) => demand(!is_issuer || it.code_signing || it.any, NOT_FOR_CODE),
                Extension::CertificatePolicies(_)
                | Extension::PolicyMappings(_)
                | Extension::InhibitAnyPolicy(_)
                | Extension::SubjectAlternativeName(_)
                | Extension::CRLDistributionPoints(_) => Ok(()),
                _ => demand(!extension.critical, "a certificate has a critical extension that is not understood"),
            }?;
        }
        // These also fail for an extension that is malformed or repeated.
        let is_readable = certificate.key_usage().is_ok()
            && certificate.extended_key_usage().is_ok()
            && certificate.name_constraints().is_ok();
        demand(is_readable, "a certificate has a malformed extension")?;
    }
    Ok(())
}

//! Validates the path from a signer's certificate to a trusted authority.

use std::time::Duration;

use flotilla_base::Timestamp;
use rustls_pki_types::{CertificateDer, UnixTime};
use webpki::{EndEntityCert, KeyUsage, VerifiedPath};
use x509_parser::prelude::X509Certificate;

use crate::{Distrust, certificate, printable};

/// The object identifier of the extended key usage `codeSigning`, 1.3.6.1.5.5.7.3.3.
const CODE_SIGNING: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 3];

/// Checks that `chain` leads from its first certificate to one of `authorities`, and that the path is valid `now`.
/// The signing time is the signer's own claim, so it excuses nothing.
pub(crate) fn validate(chain: &[Vec<u8>], authorities: &[Vec<u8>], now: Timestamp) -> Result<(), Distrust> {
    let chain: Vec<_> = chain.iter().map(|der| CertificateDer::from(der.as_slice())).collect();
    let (leaf, issuers) = chain.split_first().ok_or(Distrust::UnknownSigner)?;
    let leaf = EndEntityCert::try_from(leaf).map_err(|_| Distrust::UnknownSigner)?;
    let mut distrust = Distrust::UnknownSigner;
    for authority in authorities {
        match validate_with(&leaf, issuers, authority, now) {
            Ok(()) => return Ok(()),
            Err(Distrust::UnknownSigner) => {}
            Err(other) => distrust = other,
        }
    }
    Err(distrust)
}

fn validate_with(
    leaf: &EndEntityCert<'_>,
    issuers: &[CertificateDer<'_>],
    authority: &[u8],
    now: Timestamp,
) -> Result<(), Distrust> {
    let (parsed, der) = (certificate::parse(authority), CertificateDer::from(authority));
    let (Ok(authority), Ok(anchor)) = (parsed, webpki::anchor_from_trusted_cert(&der)) else {
        return Err(Distrust::UnknownSigner);
    };
    // webpki reports a certificate's faults before it looks for the issuer, so strangers are left out first.
    let names_authority = |der: &[u8]| certificate::parse(der).is_ok_and(|it| it.issuer() == authority.subject());
    if !names_authority(&leaf.der()) && !issuers.iter().any(|der| names_authority(der)) {
        return Err(Distrust::UnknownSigner);
    }
    let (anchors, time) = ([anchor], UnixTime::since_unix_epoch(Duration::from_millis(now.0)));
    // A certificate without extended key usages may be used for anything, and Notation accepts it.
    let usage = KeyUsage::required_if_present(CODE_SIGNING);
    let invalid = |reason: &str| Distrust::Invalid(reason.to_owned());
    let early = || invalid("a certificate is not valid yet");
    let path = leaf.verify_for_usage(webpki::ALL_VERIFICATION_ALGS, &anchors, issuers, time, usage, None, None);
    let path = path.map_err(|error| match error {
        webpki::Error::UnknownIssuer | webpki::Error::InvalidSignatureForPublicKey => Distrust::UnknownSigner,
        webpki::Error::CertExpired { not_after, .. } => Distrust::Expired(Timestamp(not_after.as_secs() * 1000)),
        webpki::Error::CertNotValidYet { .. } => early(),
        webpki::Error::RequiredEkuNotFoundContext(_) => invalid("a certificate is not for code signing"),
        other => invalid(&format!("its chain of certificates is not valid: {}", printable(other))),
    })?;
    match certificate::period(&authority) {
        (from, _) if now < from => Err(early()),
        (_, until) if until < now => Err(Distrust::Expired(until)),
        _ if !is_permitted(&path, &authority, &der) => Err(invalid("a certificate is used for more than it permits")),
        _ => Ok(()),
    }
}

/// Checks what webpki leaves out: the key usages, and the constraints of the authority's own certificate.
fn is_permitted(path: &VerifiedPath<'_>, authority: &X509Certificate<'_>, authority_der: &[u8]) -> bool {
    let permits = |der: &[u8], usage: fn(&x509_parser::extensions::KeyUsage) -> bool| {
        let permits =
            |it: X509Certificate<'_>| it.key_usage().is_ok_and(|found| found.is_none_or(|it| usage(it.value)));
        certificate::parse(der).is_ok_and(permits)
    };
    let may_issue = |der: &[u8]| permits(der, |usage| usage.key_cert_sign());
    let depth = path.intermediate_certificates().count();
    let constraints = authority.basic_constraints().ok().flatten().map(|found| found.value);
    let is_issuer =
        constraints.is_some_and(|it| it.ca && it.path_len_constraint.is_none_or(|max| depth <= max as usize));
    let leaf = path.end_entity().der();
    // A self-signed certificate can be trusted as its own authority, but then vouches for no other.
    (*leaf == *authority_der || is_issuer && may_issue(authority_der))
        && permits(&leaf, |usage| usage.digital_signature())
        && path.intermediate_certificates().all(|issuer| may_issue(&issuer.der()))
}

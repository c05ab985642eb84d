//! Reads the members of X.509 certificates.

use flotilla_base::Timestamp;
use x509_parser::{
    objects::{oid_registry, oid2abbrev},
    prelude::{ASN1Time, FromDer, GeneralName, X509Certificate},
};

use crate::{Error, printable};

/// The most bytes of a certificate. Sigstore's parser sorts the parts of a name in quadratic time.
const MAX_CERTIFICATE_BYTES: usize = 8 * 1024;

pub(crate) fn parse(der: &[u8]) -> Result<X509Certificate<'_>, Error> {
    if der.len() > MAX_CERTIFICATE_BYTES {
        return Err(Error(format!("a certificate is longer than {MAX_CERTIFICATE_BYTES} bytes")));
    }
    match X509Certificate::from_der(der) {
        Ok(([], certificate)) => Ok(certificate),
        Ok(_) => Err(Error("other data follows a certificate".to_owned())),
        Err(error) => Err(Error(format!("a certificate is malformed: {}", printable(error)))),
    }
}

/// Returns the first and the last time at which a certificate in DER is valid.
///
/// # Errors
/// Fails if the certificate is malformed.
pub fn validity(certificate: &[u8]) -> Result<(Timestamp, Timestamp), Error> {
    parse(certificate).map(|certificate| period(&certificate))
}

pub(crate) fn period(certificate: &X509Certificate<'_>) -> (Timestamp, Timestamp) {
    let convert = |time: ASN1Time| Timestamp(u64::try_from(time.timestamp()).unwrap_or(0).saturating_mul(1000));
    (convert(certificate.validity().not_before), convert(certificate.validity().not_after))
}

/// Returns the subject in the certificate's order, as in `C=US, O=Example\, Inc., CN=builds`. Returns the first e-mail
/// address or URI instead if the subject is empty.
///
/// Separators within a value are escaped, so that a holder cannot match a pattern by putting `O=…` into its own name.
pub(crate) fn holder(certificate: &X509Certificate<'_>) -> String {
    let escape = |text: &str| text.replace('\\', r"\\").replace(',', r"\,").replace('=', r"\=");
    let parts = certificate.subject().iter_attributes().map(|part| {
        let name = oid2abbrev(part.attr_type(), oid_registry());
        let name = name.map_or_else(|_| part.attr_type().to_id_string(), str::to_owned);
        format!("{name}={}", part.as_str().map_or_else(|_| format!("#{}", hex::encode(part.as_slice())), escape))
    });
    let parts: Vec<_> = parts.collect();
    if !parts.is_empty() {
        return parts.join(", ");
    }
    let names = certificate.subject_alternative_name().ok().flatten();
    let address = names.iter().flat_map(|names| &names.value.general_names).find_map(|name| match name {
        GeneralName::RFC822Name(address) | GeneralName::URI(address) => Some(escape(address)),
        _ => None,
    });
    address.unwrap_or_default()
}

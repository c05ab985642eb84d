//! Reads and writes public keys and certificates in PEM.

use base64::{Engine, prelude::BASE64_STANDARD};
use rustls_pki_types::{CertificateDer, SubjectPublicKeyInfoDer, pem::PemObject};

use crate::{Error, certificate, key::PublicKey};

/// The most certificates of one authority, or of one signature's chain.
pub(crate) const MAX_CERTIFICATES: usize = 8;

pub fn certificate(der: &[u8]) -> String {
    write("CERTIFICATE", der)
}

/// Writes a `SubjectPublicKeyInfo`.
pub fn public_key(spki: &[u8]) -> String {
    write("PUBLIC KEY", spki)
}

/// Writes the public key of a certificate in DER.
///
/// # Errors
/// Fails if the certificate is malformed.
pub fn public_key_of(certificate: &[u8]) -> Result<String, Error> {
    Ok(public_key(certificate::parse(certificate)?.public_key().raw))
}

/// Returns the `SubjectPublicKeyInfo` of the one key in `text`.
///
/// # Errors
/// Fails unless the text has exactly one public key, of a kind that can verify signatures, and no private key.
pub fn read_public_key(text: &str) -> Result<Vec<u8>, Error> {
    let keys: Vec<SubjectPublicKeyInfoDer<'_>> = read(text, "PUBLIC KEY")?;
    let [key] = &keys[..] else { return Err(Error(format!("the text has {} public keys instead of one", keys.len()))) };
    PublicKey::parse(key)?;
    Ok(key.to_vec())
}

/// Returns the certificates in `text`, in DER.
///
/// # Errors
/// Fails if the text has no certificate, a malformed one, too many, or a private key.
pub fn read_certificates(text: &str) -> Result<Vec<Vec<u8>>, Error> {
    let certificates: Vec<CertificateDer<'_>> = read(text, "CERTIFICATE")?;
    if certificates.len() > MAX_CERTIFICATES {
        return Err(Error(format!("the text has more than {MAX_CERTIFICATES} certificates")));
    }
    certificates.iter().map(|der| certificate::parse(der).map(|_| der.to_vec())).collect()
}

fn read<T: PemObject>(text: &str, label: &str) -> Result<Vec<T>, Error> {
    if text.contains("PRIVATE KEY-----") {
        return Err(Error("the text has a private key, which must stay with its owner".to_owned()));
    }
    // The parser's errors quote lines, which may be secret if the wrong file was given.
    match T::pem_slice_iter(text.trim_start_matches('\u{feff}').trim().as_bytes()).collect::<Result<Vec<_>, _>>() {
        Ok(blocks) if blocks.is_empty() => Err(Error(format!("the text has no line '-----BEGIN {label}-----'"))),
        Ok(blocks) => Ok(blocks),
        Err(_) => Err(Error("the text is not valid PEM: a block is cut off or is not in Base64".to_owned())),
    }
}

fn write(label: &str, der: &[u8]) -> String {
    let lines: String = der.chunks(48).map(|line| BASE64_STANDARD.encode(line) + "\n").collect();
    format!("-----BEGIN {label}-----\n{lines}-----END {label}-----\n")
}

//! Fuzz targets for the signatures of images, and for the signers that a gate names. The corpus has keys of its own.

use std::sync::LazyLock;

use base64::{Engine, prelude::BASE64_STANDARD};
use flotilla_base::{Glob, Timestamp, terminal};
use flotilla_oci::Digest;
use flotilla_registry::document::{SignatureCondition, TrustedSigner};
use flotilla_signature::{
    Signature, Trust, check_trusted_root, describe, envelopes,
    pem::{self, read_certificates, read_public_key},
};

use super::text;

/// The only image that the trusted signers have signed.
const IMAGE: Digest = Digest::Sha256([0x11; 32]);
const NOW: Timestamp = Timestamp(1_750_000_000_000);
const KEYLESS: &str = include_str!("../corpus/signature/good-keyless-bundle");
const KEYLESS_CERTIFICATE: &[u8] = include_bytes!("../corpus/certificate/good-keyless");

static TRUST: LazyLock<Trust> = LazyLock::new(|| trust(include_str!("../corpus/trusted_root/good-with-log")));

fn trust(root: &str) -> Trust {
    let key = read_public_key(include_str!("../corpus/pem/good-key")).expect("a key");
    let certificates = read_certificates(include_str!("../corpus/pem/good-authority")).expect("a certificate");
    let signers = vec![
        TrustedSigner::Key(key),
        TrustedSigner::Authority { certificates, subject: Some(Glob("*".to_owned())) },
        TrustedSigner::Keyless { issuer: "https://issuer.example".to_owned(), subject: Glob("*".to_owned()) },
    ];
    Trust::new(&SignatureCondition { signers, trusted_root: Some(root.to_owned()), is_report_only: false }, [])
}

/// Checks text that appears in responses and log lines.
fn check_message(message: &str) {
    assert!(message.chars().count() < 700 && !message.contains(terminal::is_control), "{message:?}");
}

/// Returns whether each signature is trusted. The first line of the input is a manifest, and the rest is its layer.
fn verify(trust: &Trust, bytes: &[u8]) -> Vec<bool> {
    let mut parts = bytes.splitn(2, |byte| *byte == b'\n');
    let (manifest, layer) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    flotilla_oci::is_unambiguous(manifest);
    flotilla_oci::is_archive(manifest);
    let signatures = envelopes(manifest).into_iter().filter_map(|envelope| {
        Signature::parse(&envelope, layer).inspect_err(|invalid| check_message(&invalid.to_string())).ok()
    });
    let is_trusted = |signature: Signature| {
        check_message(&signature.claimed_signer());
        let verdict = trust.verify(&signature, &signature.signed_digest(), NOW);
        assert!(verdict.is_err() || signature.signed_digest() == IMAGE, "a forged signature is trusted");
        verdict.inspect_err(|distrust| check_message(&distrust.to_string())).is_ok()
    };
    signatures.map(is_trusted).collect()
}

/// Fuzzes the verifiers of all formats.
pub fn signature(bytes: &[u8]) -> bool {
    verify(&TRUST, bytes).contains(&true)
}

/// Fuzzes the certificate in a keyless signature. It has a target of its own, since few mutations get through Base64.
pub fn certificate(bytes: &[u8]) -> bool {
    let input = KEYLESS.replace(&BASE64_STANDARD.encode(KEYLESS_CERTIFICATE), &BASE64_STANDARD.encode(bytes));
    let verdicts = verify(&TRUST, input.as_bytes());
    assert_eq!(verdicts == [true], bytes == KEYLESS_CERTIFICATE);
    let description = describe(&TrustedSigner::Authority { certificates: vec![bytes.to_vec()], subject: None });
    check_message(&description);
    !verdicts.is_empty()
}

/// Fuzzes the readers of public keys and certificates.
pub fn pem(bytes: &[u8]) -> bool {
    let key = read_public_key(text(bytes)).inspect_err(|error| check_message(&error.0));
    if let Ok(key) = &key {
        assert_eq!(read_public_key(&pem::public_key(key)).as_ref(), Ok(key));
    }
    let certificates = read_certificates(text(bytes)).inspect_err(|error| check_message(&error.0));
    if let Ok(certificates) = &certificates {
        let written: String = certificates.iter().map(|der| pem::certificate(der)).collect();
        assert_eq!(read_certificates(&written).as_ref(), Ok(certificates));
    }
    key.is_ok() || certificates.is_ok()
}

/// Fuzzes the reader of Sigstore's trusted root, and verifies a signature against each root that it accepts.
pub fn trusted_root(bytes: &[u8]) -> bool {
    let Ok(root) = check_trusted_root(text(bytes)).inspect_err(|error| check_message(&error.0)) else { return false };
    assert_eq!(check_trusted_root(&root).as_ref(), Ok(&root));
    verify(&trust(&root), KEYLESS.as_bytes());
    true
}

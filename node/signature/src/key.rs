//! Public keys, and the algorithms that each format uses with them.

use aws_lc_rs::signature::{self as algorithms, ParsedPublicKey, UnparsedPublicKey, VerificationAlgorithm};
use sigstore_verify::{
    crypto::{SigningScheme, verify_signature},
    types::{DerPublicKey, SignatureBytes},
};
use x509_parser::{prelude::FromDer, public_key::RSAPublicKey, x509::SubjectPublicKeyInfo};

use crate::{Error, certificate, sha256};

type Algorithm = &'static dyn VerificationAlgorithm;

#[derive(Clone, Debug)]
pub(crate) struct PublicKey {
    kind: Kind,
    spki: Vec<u8>,
    /// The key itself, without the name of its kind.
    bytes: Vec<u8>,
    /// The SHA-256 hash of the `SubjectPublicKeyInfo`, by which cosign's bundles name the key.
    pub fingerprint: [u8; 32],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    P256,
    P384,
    P521,
    Rsa { bits: usize },
    Ed25519,
}

impl PublicKey {
    pub fn parse(spki: &[u8]) -> Result<Self, Error> {
        let malformed = || Error("a public key is malformed".to_owned());
        let Ok(([], info)) = SubjectPublicKeyInfo::from_der(spki) else { return Err(malformed()) };
        let bytes = info.subject_public_key.data.to_vec();
        let curve = info.algorithm.parameters.as_ref().and_then(|curve| curve.as_oid().ok());
        let curve = curve.map(|curve| curve.to_id_string());
        let unsupported = || {
            let supported = "ECDSA with P-256, P-384 or P-521, RSA with 2048 to 8192 bits, or Ed25519";
            Error(format!("a public key is not {supported}"))
        };
        // The lengths leave out compressed points, so that a revoked key has no second spelling.
        let kind = match (info.algorithm.algorithm.to_id_string().as_str(), curve.as_deref(), bytes.len()) {
            ("1.2.840.10045.2.1", Some("1.2.840.10045.3.1.7"), 65) if bytes[0] == 4 => Kind::P256,
            ("1.2.840.10045.2.1", Some("1.3.132.0.34"), 97) if bytes[0] == 4 => Kind::P384,
            ("1.2.840.10045.2.1", Some("1.3.132.0.35"), 133) if bytes[0] == 4 => Kind::P521,
            ("1.3.101.112", None, 32) => Kind::Ed25519,
            ("1.2.840.113549.1.1.1", _, _) => {
                let (_, key) = RSAPublicKey::from_der(&bytes).map_err(|_| malformed())?;
                let digits = key.modulus.iter().skip_while(|byte| **byte == 0);
                let unused = digits.clone().next().map_or(0, |first| first.leading_zeros() as usize);
                match digits.count() * 8 - unused {
                    bits @ 2048..=8192 => Kind::Rsa { bits },
                    _ => return Err(unsupported()),
                }
            }
            _ => return Err(unsupported()),
        };
        let key = Self { kind, spki: spki.to_vec(), bytes, fingerprint: sha256(spki) };
        ParsedPublicKey::new(key.cosign_algorithms()[0], &key.bytes).map_err(|_| malformed())?;
        Ok(key)
    }

    pub fn of_certificate(der: &[u8]) -> Result<Self, Error> {
        Self::parse(certificate::parse(der)?.public_key().raw)
    }

    pub fn is(&self, other: &Self) -> bool {
        self.bytes == other.bytes
    }

    pub fn verifies(&self, algorithm: Algorithm, message: &[u8], signature: &[u8]) -> bool {
        UnparsedPublicKey::new(algorithm, &self.bytes).verify(message, signature).is_ok()
    }

    /// Tries each algorithm with which cosign may have signed, since its formats name none.
    pub fn verifies_for_cosign(&self, message: &[u8], signature: &[u8]) -> bool {
        // cosign 3 signs with Ed25519ph, which aws-lc-rs lacks.
        let is_prehashed = || {
            let (key, signature) = (DerPublicKey::new(self.spki.clone()), SignatureBytes::new(signature.to_vec()));
            verify_signature(&key, message, &signature, SigningScheme::Ed25519Ph).is_ok()
        };
        self.cosign_algorithms().into_iter().any(|algorithm| self.verifies(algorithm, message, signature))
            || self.kind == Kind::Ed25519 && is_prehashed()
    }

    /// Lists cosign's algorithms. The hash depends on its version, and on the service that holds the key.
    fn cosign_algorithms(&self) -> Vec<Algorithm> {
        match self.kind {
            Kind::P256 => vec![&algorithms::ECDSA_P256_SHA256_ASN1],
            Kind::P384 => vec![&algorithms::ECDSA_P384_SHA256_ASN1, &algorithms::ECDSA_P384_SHA384_ASN1],
            Kind::P521 => vec![&algorithms::ECDSA_P521_SHA256_ASN1, &algorithms::ECDSA_P521_SHA512_ASN1],
            Kind::Rsa { .. } => vec![
                &algorithms::RSA_PKCS1_2048_8192_SHA256,
                &algorithms::RSA_PKCS1_2048_8192_SHA384,
                &algorithms::RSA_PKCS1_2048_8192_SHA512,
                &algorithms::RSA_PSS_2048_8192_SHA256,
                &algorithms::RSA_PSS_2048_8192_SHA512,
            ],
            Kind::Ed25519 => vec![&algorithms::ED25519],
        }
    }

    /// Returns the one algorithm that Notation allows for the key, with its name in JWS and its number in COSE.
    pub fn notation_algorithm(&self) -> Option<(Algorithm, &'static str, i64)> {
        match self.kind {
            Kind::P256 => Some((&algorithms::ECDSA_P256_SHA256_FIXED, "ES256", -7)),
            Kind::P384 => Some((&algorithms::ECDSA_P384_SHA384_FIXED, "ES384", -35)),
            Kind::P521 => Some((&algorithms::ECDSA_P521_SHA512_FIXED, "ES512", -36)),
            Kind::Rsa { bits: 2048 } => Some((&algorithms::RSA_PSS_2048_8192_SHA256, "PS256", -37)),
            Kind::Rsa { bits: 3072 } => Some((&algorithms::RSA_PSS_2048_8192_SHA384, "PS384", -38)),
            Kind::Rsa { bits: 4096 } => Some((&algorithms::RSA_PSS_2048_8192_SHA512, "PS512", -39)),
            Kind::Rsa { .. } | Kind::Ed25519 => None,
        }
    }
}

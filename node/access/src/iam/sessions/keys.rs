//! Parses an issuer's public keys (RFC 7517), and verifies signatures with them.

use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P384_SHA384_FIXED, RSA_PKCS1_2048_8192_SHA256, RSA_PSS_2048_8192_SHA256,
    RsaPublicKeyComponents, UnparsedPublicKey,
};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use serde::Deserialize;
use serde_json::Value;

use super::token::{Unverified, WebIdentityError};

/// The public keys of one issuer.
pub(super) struct KeySet(Vec<Key>);

struct Key {
    id: Option<String>,
    public: PublicKey,
}

enum PublicKey {
    Rsa {
        n: Vec<u8>,
        e: Vec<u8>,
    },
    /// An uncompressed point of P-256 or P-384, which its length tells apart.
    Ec(Vec<u8>),
}

#[derive(Deserialize)]
struct Document {
    keys: Vec<Value>,
}

#[derive(Deserialize)]
struct Jwk {
    kid: Option<String>,
    #[serde(flatten)]
    public: JwkParameters,
}

#[derive(Deserialize)]
#[serde(tag = "kty")]
enum JwkParameters {
    #[serde(rename = "RSA")]
    Rsa { n: String, e: String },
    #[serde(rename = "EC")]
    Ec { crv: String, x: String, y: String },
}

impl KeySet {
    /// Parses a JSON Web Key Set, skipping keys of unsupported types. Returns `None` if the document is not a key set.
    pub(super) fn parse(document: &[u8]) -> Option<Self> {
        let document: Document = serde_json::from_slice(document).ok()?;
        let keys = document.keys.into_iter().filter_map(|key| Key::of(serde_json::from_value(key).ok()?));
        Some(Self(keys.collect()))
    }

    /// Returns whether the set has a key that matches the key id `id`.
    pub(super) fn has(&self, id: Option<&str>) -> bool {
        self.matching(id).next().is_some()
    }

    /// Verifies the token's signature.
    ///
    /// # Errors
    /// [`WebIdentityError::Signature`] if the signature is wrong, or if the token's algorithm does not fit the key
    /// type.
    pub(super) fn verify(&self, token: &Unverified<'_>) -> Result<(), WebIdentityError> {
        let is_good = self.matching(token.header.kid.as_deref()).any(|key| key.verifies(token));
        if is_good { Ok(()) } else { Err(WebIdentityError::Signature) }
    }

    /// Returns the keys with this id, or all keys if the token names none.
    fn matching<'a>(&'a self, id: Option<&'a str>) -> impl Iterator<Item = &'a Key> {
        self.0.iter().filter(move |key| id.is_none() || key.id.as_deref() == id)
    }
}

impl Key {
    fn of(Jwk { kid: id, public }: Jwk) -> Option<Self> {
        let decode = |text: String| URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).ok();
        // Some issuers write a sign byte before the modulus.
        let number = |text| Some(decode(text)?.into_iter().skip_while(|byte| *byte == 0).collect());
        let public = match public {
            JwkParameters::Rsa { n, e } => PublicKey::Rsa { n: number(n)?, e: number(e)? },
            JwkParameters::Ec { crv, x, y } if crv == "P-256" || crv == "P-384" => {
                PublicKey::Ec([vec![4], decode(x)?, decode(y)?].concat())
            }
            JwkParameters::Ec { .. } => return None,
        };
        Some(Self { id, public })
    }

    fn verifies(&self, Unverified { header, signed, signature, .. }: &Unverified<'_>) -> bool {
        let rsa = |n, e, algorithm| RsaPublicKeyComponents { n, e }.verify(algorithm, signed, signature).is_ok();
        let ecdsa = |point, algorithm| UnparsedPublicKey::new(algorithm, point).verify(signed, signature).is_ok();
        match (&self.public, header.alg.as_str()) {
            (PublicKey::Rsa { n, e }, "RS256") => rsa(n, e, &RSA_PKCS1_2048_8192_SHA256),
            (PublicKey::Rsa { n, e }, "PS256") => rsa(n, e, &RSA_PSS_2048_8192_SHA256),
            (PublicKey::Ec(point), "ES256") => ecdsa(point, &ECDSA_P256_SHA256_FIXED),
            (PublicKey::Ec(point), "ES384") => ecdsa(point, &ECDSA_P384_SHA384_FIXED),
            _ => false,
        }
    }
}

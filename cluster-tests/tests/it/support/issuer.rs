//! An issuer of identity tokens without a server. Nodes read its public key from a `jwks_file`.

use std::time::{SystemTime, UNIX_EPOCH};

use aws_lc_rs::{
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair},
};
use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD as BASE64_URL};
use serde_json::json;

pub const ISSUER: &str = "https://kubernetes.default.svc";

pub struct Issuer(EcdsaKeyPair);

impl Issuer {
    pub fn generate() -> Self {
        Self(EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).unwrap())
    }

    /// Returns the content of the `jwks_file`.
    pub fn keys(&self) -> String {
        let [x, y] = [1..33, 33..65].map(|part| BASE64_URL.encode(&self.0.public_key().as_ref()[part]));
        json!({"keys": [{"kty": "EC", "crv": "P-256", "kid": "1", "x": x, "y": y}]}).to_string()
    }

    /// Returns a token for a service account of the namespace `shop`.
    pub fn token(&self, account: &str, audience: &str) -> String {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
        let subject = format!("system:serviceaccount:shop:{account}");
        let claims = json!({"iss": ISSUER, "sub": subject, "aud": [audience], "exp": now + 3600});
        let signed =
            [json!({"alg": "ES256", "kid": "1"}), claims].map(|part| BASE64_URL.encode(part.to_string())).join(".");
        format!("{signed}.{}", BASE64_URL.encode(self.0.sign(&SystemRandom::new(), signed.as_bytes()).unwrap()))
    }
}

//! The certificate authority that clients trust when `http.tls` is `"internal"`.

use serde::{Deserialize, Serialize};

use crate::Encrypted;

/// The label with which the authority's key is encrypted. The same label is needed to decrypt it.
pub const HTTP_AUTHORITY_PURPOSE: &str = "http authority";

/// The authority that issues the nodes' HTTP certificates, created by the first node that needs it. Separate from the
/// authorities for node-to-node certificates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HttpAuthority {
    /// The authority's certificate, in DER.
    pub certificate: Vec<u8>,
    /// The encrypted PKCS#8 private key.
    pub key: Encrypted,
}

/// The authority that will replace the [`HttpAuthority`], once clients trust it too.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NextHttpAuthority {
    pub authority: HttpAuthority,
}

//! Reads the document in which an issuer names its endpoints (OpenID Connect Discovery 1.0).

use serde::Deserialize;
use serde_json::{Map, Value};
use url::Url;

use super::{
    config::{is_private, web_url},
    identity::printable,
};

/// An issuer's discovery document. An endpoint is checked only when it is used, because the issuers of workloads put
/// placeholders where they have none.
#[derive(Deserialize)]
pub(super) struct Endpoints {
    issuer: String,
    token_endpoint_auth_methods_supported: Option<Vec<String>>,
    #[serde(flatten)]
    others: Map<String, Value>,
}

impl Endpoints {
    pub(super) fn location(issuer: &str) -> String {
        format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'))
    }

    /// Parses the discovery document of `issuer`.
    ///
    /// # Errors
    /// Fails if the document is malformed or names another issuer.
    pub(super) fn parse(issuer: &str, document: &[u8]) -> Result<Self, String> {
        let document: Self = serde_json::from_slice(document)
            .map_err(|_| format!("{} is not a discovery document", Self::location(issuer)))?;
        if document.issuer != issuer {
            let named = printable(&document.issuer);
            return Err(format!("it calls itself '{named}', but the configured issuer is '{issuer}'"));
        }
        Ok(document)
    }

    /// Returns the URL in a member such as `token_endpoint`.
    ///
    /// # Errors
    /// Fails if there is none, or if it has no TLS.
    pub(super) fn url(&self, member: &str) -> Result<Url, String> {
        let text = self.others.get(member).and_then(Value::as_str).ok_or_else(|| format!("it has no {member}"))?;
        web_url(text).filter(is_private).ok_or_else(|| format!("its endpoint '{}' is not https", printable(text)))
    }

    pub(super) fn authenticates_by(&self, method: &str) -> bool {
        self.token_endpoint_auth_methods_supported.iter().flatten().any(|listed| listed == method)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_document_must_name_its_issuer_and_only_encrypted_endpoints() {
        let parse = |member: &str, value: &str| {
            let mut document = json!({"issuer": "https://a.example", "jwks_uri": "https://b.example/keys"});
            document[member] = value.into();
            Endpoints::parse("https://a.example", document.to_string().as_bytes())
                .and_then(|it| it.url(member))
                .err()
                .unwrap_or_default()
        };
        assert_eq!(parse("token_endpoint", "https://b.example/token"), "");
        assert!(parse("issuer", "https://a.example/").contains("calls itself 'https://a.example/'"));
        assert!(parse("token_endpoint", "http://a.example/token").contains("is not https"));
        assert!(parse("authorization_endpoint", "javascript:alert(1)").contains("is not https"));
        assert!(Endpoints::parse("https://a.example", b"<html>").is_err());
    }
}

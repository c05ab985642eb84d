//! Reads the document in which an issuer names its endpoints (OpenID Connect Discovery 1.0).

use serde::Deserialize;
use url::Url;

use super::{
    config::{is_private, web_url},
    identity::printable,
};

pub(super) struct Endpoints {
    pub(super) keys: Url,
    /// The issuers of workloads' tokens, such as Kubernetes, have no authorization and token endpoints.
    pub(super) authorization: Option<Url>,
    pub(super) token: Option<Url>,
    /// Whether the client's secret belongs into the form instead of the `Authorization` header.
    pub(super) wants_secret_in_form: bool,
}

#[derive(Deserialize)]
struct Document {
    issuer: String,
    jwks_uri: String,
    authorization_endpoint: Option<String>,
    token_endpoint: Option<String>,
    token_endpoint_auth_methods_supported: Option<Vec<String>>,
}

impl Endpoints {
    pub(super) fn location(issuer: &str) -> String {
        format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'))
    }

    /// Parses the discovery document of `issuer`.
    ///
    /// # Errors
    /// Fails if the document is malformed, names another issuer, or names an endpoint without TLS.
    pub(super) fn parse(issuer: &str, document: &[u8]) -> Result<Self, String> {
        let document: Document = serde_json::from_slice(document)
            .map_err(|_| format!("{} is not a discovery document", Self::location(issuer)))?;
        if document.issuer != issuer {
            let named = printable(&document.issuer);
            return Err(format!("it calls itself '{named}', but the configured issuer is '{issuer}'"));
        }
        let endpoint = |text: String| {
            web_url(&text).filter(is_private).ok_or_else(|| format!("its endpoint '{}' is not https", printable(&text)))
        };
        let methods = document.token_endpoint_auth_methods_supported.unwrap_or_default();
        let supports = |method: &str| methods.iter().any(|listed| listed == method);
        Ok(Self {
            keys: endpoint(document.jwks_uri)?,
            authorization: document.authorization_endpoint.map(endpoint).transpose()?,
            token: document.token_endpoint.map(endpoint).transpose()?,
            wants_secret_in_form: supports("client_secret_post") && !supports("client_secret_basic"),
        })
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
            Endpoints::parse("https://a.example", document.to_string().as_bytes()).err().unwrap_or_default()
        };
        assert_eq!(parse("token_endpoint", "https://b.example/token"), "");
        assert!(parse("issuer", "https://a.example/").contains("calls itself 'https://a.example/'"));
        assert!(parse("token_endpoint", "http://a.example/token").contains("is not https"));
        assert!(parse("authorization_endpoint", "javascript:alert(1)").contains("is not https"));
        assert!(Endpoints::parse("https://a.example", b"<html>").is_err());
    }
}

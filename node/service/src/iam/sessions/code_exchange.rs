//! Exchanges an authorization code for an ID token at the issuer's token endpoint (RFC 6749, section 4.1.3).

use base64::{Engine, prelude::BASE64_STANDARD};
use flotilla_base::{ByteLen, Secret, causes};
use serde::Deserialize;
use url::form_urlencoded::{Serializer, byte_serialize};

use super::{SignOnError, config, issuers::Issuer};

/// Maximum size of the endpoint's reply. Both the ID token and the access token may list all groups.
const REPLY_LIMIT: ByteLen = ByteLen::kib(512);

#[derive(Default, Deserialize)]
#[serde(default)]
struct Reply {
    id_token: Option<String>,
    error: Option<String>,
    error_description: Option<String>,
}

impl Issuer {
    /// Posts `grant` in the name of the client, and returns the ID token, which is not verified yet.
    pub(super) async fn exchange(&self, client_id: &str, grant: &[(&str, &str)]) -> Result<String, SignOnError> {
        let endpoints = self.endpoints().await.map_err(SignOnError::Provider)?;
        let url = endpoints.token.as_ref().ok_or_else(|| SignOnError::Provider("it has no token endpoint".into()))?;
        let secret = self.secret().await?;
        let (form, authorization) = match secret.as_ref().and_then(Secret::expose_str) {
            None => (form(grant, &[("client_id", client_id)]), None),
            Some(secret) if endpoints.wants_secret_in_form => {
                (form(grant, &[("client_id", client_id), ("client_secret", secret)]), None)
            }
            Some(secret) => (form(grant, &[]), basic(client_id, secret).parse().ok()),
        };
        let issuer = self.url().map_err(SignOnError::Provider)?;
        let answer = self.upstreams.ask_provider(&issuer, url, Some((form, authorization)), REPLY_LIMIT).await;
        let (status, reply) = answer.map_err(|error| SignOnError::Provider(causes(&error)))?;
        match (status, serde_json::from_slice::<Reply>(&reply).unwrap_or_default()) {
            (200, Reply { id_token: Some(token), .. }) => Ok(token),
            (..500, Reply { error: Some(code), error_description, .. }) => {
                Err(SignOnError::refused(&code, &error_description.unwrap_or_default()))
            }
            _ => Err(SignOnError::Provider(format!("its token endpoint answered {status} without an ID token"))),
        }
    }

    /// Reads the client's secret for each use, so that it can be replaced without a restart.
    async fn secret(&self) -> Result<Option<Secret>, SignOnError> {
        let Some(path) = self.config.client_secret_file.clone() else { return Ok(None) };
        let disk = self.host.disk.clone();
        self.host.blocking.run(move || config::read_secret(&*disk, &path)).await.map(Some).map_err(|error| {
            tracing::warn!(issuer = self.config.issuer, error, "failed to read the client secret of an OIDC issuer");
            SignOnError::Provider("this node cannot read its client_secret_file, and its log says why".into())
        })
    }
}

fn form(grant: &[(&str, &str)], client: &[(&str, &str)]) -> String {
    Serializer::new(String::new()).extend_pairs(grant).extend_pairs(client).finish()
}

/// Builds the `Authorization` header. OAuth 2.0 wants both parts form-encoded first.
fn basic(client_id: &str, secret: &str) -> String {
    let [user, password] = [client_id, secret].map(|text| String::from_iter(byte_serialize(text.as_bytes())));
    format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{password}")))
}

//! Sends requests to an issuer in the name of the client, such as the exchange of a code (RFC 6749, section 4.1.3).

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use flotilla_base::{ByteLen, Secret, causes};
use serde::Deserialize;
use url::form_urlencoded::{Serializer, byte_serialize};

use super::{SignOnError, config, issuers::Issuer};

/// Maximum size of the endpoint's reply. Both the ID token and the access token may list all groups.
pub(super) const REPLY_LIMIT: ByteLen = ByteLen::kib(512);

#[derive(Default, Deserialize)]
#[serde(default)]
struct Reply {
    id_token: Option<String>,
    access_token: Option<String>,
    error: Option<String>,
    error_description: Option<String>,
}

impl Issuer {
    /// Posts a form to the endpoint that `member` of the discovery document names, and returns any reply.
    pub(super) async fn post(
        &self,
        client_id: &str,
        member: &str,
        pairs: &[(&str, &str)],
    ) -> Result<(u16, Bytes), SignOnError> {
        let endpoints = self.endpoints().await.map_err(SignOnError::Provider)?;
        let url = endpoints.url(member).map_err(SignOnError::Provider)?;
        let issuer = self.url().map_err(SignOnError::Provider)?;
        let send = async |form, authorization| {
            let answer = self.upstreams.ask_provider(&issuer, &url, Some(form), authorization, REPLY_LIMIT).await;
            answer.map_err(|error| SignOnError::Provider(causes(&error)))
        };
        // Dex shows the client secret of a device request to whoever enters the code. So the node sends
        // the secret only after the provider has refused a request without it.
        let (send_as_public, begins_flow) =
            (|| send(form(pairs, &[("client_id", client_id)]), None), member == "device_authorization_endpoint");
        if begins_flow {
            let reply = send_as_public().await?;
            if !refuses_client(&reply) {
                return Ok(reply);
            }
        }
        // Google's device flow reads the client from the form.
        let is_code = pairs.contains(&("grant_type", "authorization_code"));
        let wants_header =
            endpoints.authenticates_by("client_secret_basic") || !endpoints.authenticates_by("client_secret_post");
        let (client, secret) = (("client_id", client_id), self.secret().await?);
        let (form, authorization) = match secret.as_ref().and_then(Secret::expose_str) {
            None => (form(pairs, &[client]), None),
            Some(secret) if is_code && wants_header => (form(pairs, &[]), basic(client_id, secret).parse().ok()),
            Some(secret) if endpoints.authenticates_by("client_secret_post") => {
                (form(pairs, &[client, ("client_secret", secret)]), None)
            }
            Some(secret) => (form(pairs, &[client]), basic(client_id, secret).parse().ok()),
        };
        let reply = send(form, authorization).await?;
        // Entra ID treats the client of a device flow as public, and refuses the secret that its other flows need.
        if refuses_client(&reply) && secret.is_some() && !is_code && !begins_flow {
            return Ok(send_as_public().await.ok().filter(|second| !refuses_client(second)).unwrap_or(reply));
        }
        Ok(reply)
    }

    /// Posts `grant`. Returns the ID token, which is not verified yet, and the access token.
    pub(super) async fn exchange(
        &self,
        client_id: &str,
        grant: &[(&str, &str)],
    ) -> Result<(String, Option<String>), SignOnError> {
        let (status, reply) = self.post(client_id, "token_endpoint", grant).await?;
        match (status, serde_json::from_slice::<Reply>(&reply).unwrap_or_default()) {
            (200, Reply { id_token: Some(token), access_token, .. }) => Ok((token, access_token)),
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

/// Returns whether a reply objects to the client. Dex answers a flow that is still pending with 401 too.
fn refuses_client((status, body): &(u16, Bytes)) -> bool {
    let error = serde_json::from_slice::<Reply>(body).unwrap_or_default().error;
    match error.as_deref() {
        Some("authorization_pending" | "slow_down") => false,
        error => *status == 401 || error.is_some_and(|code| code.ends_with("_client")),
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

//! One client at an identity provider. If it has a secret, its requests go through a node.

use bytes::Bytes;
use flotilla_aws::{
    flotilla::{RelaySignIn, RelaySignInInput, SignInProvider},
    secretsmanager::Sensitive,
};
use http::{Response, StatusCode};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;
use url::{Url, form_urlencoded::Serializer};

use super::provider_http::{ProviderHttp, is_loopback, secure_url};
use crate::{error::CliError, output::plain, session::Session};

pub(super) const DEVICE_ENDPOINT: &str = "device_authorization_endpoint";
/// Maximum characters shown of a text from the provider.
const MAX_SHOWN_CHARS: usize = 300;

pub(super) struct Provider<'a> {
    pub(super) client: &'a SignInProvider,
    pub(super) discovery: Value,
    http: &'a ProviderHttp<'a>,
    node: &'a Session,
    is_loopback: bool,
}

/// An answer of the token endpoint, or a refusal of any endpoint.
#[derive(Clone, Default, Deserialize)]
pub(super) struct Answer {
    pub(super) id_token: Option<Sensitive>,
    pub(super) access_token: Option<Sensitive>,
    pub(super) refresh_token: Option<Sensitive>,
    /// The seconds that Keycloak's refresh token lasts, or 0 for an offline one.
    #[serde(default)]
    pub(super) refresh_expires_in: Value,
    pub(super) error: Option<String>,
    error_description: Option<String>,
}

impl<'a> Provider<'a> {
    pub(super) async fn discover(
        client: &'a SignInProvider,
        http: &'a ProviderHttp<'a>,
        node: &'a Session,
    ) -> Result<Self, CliError> {
        let issuer = client.issuer.as_str();
        let address = format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
        let address = secure_url("issuer", &address, true)?;
        let mut discovery: Value = parse(&http.get(&address).await?, address.as_str())?;
        let named = discovery["issuer"].as_str().unwrap_or_default();
        if named != issuer {
            return Err(failure(format!("calls itself {}, but the node calls it {issuer}", shown(named))));
        }
        let is_gitlab =
            discovery["claims_supported"].as_array().is_some_and(|all| all.iter().any(|it| it == "groups_direct"));
        // GitLab has the device flow, but does not announce it.
        if is_gitlab && discovery[DEVICE_ENDPOINT].is_null() {
            discovery[DEVICE_ENDPOINT] = format!("{issuer}/oauth/authorize_device").into();
        }
        Ok(Self { client, discovery, http, node, is_loopback: is_loopback(&address) })
    }

    pub(super) fn url(&self, name: &'static str, text: &str) -> Result<Url, CliError> {
        secure_url(name, text, self.is_loopback)
    }

    /// Returns the URL in a member of the discovery document.
    pub(super) fn endpoint(&self, member: &'static str) -> Result<Url, CliError> {
        self.url(member, self.discovery[member].as_str().unwrap_or_default())
    }

    pub(super) async fn post(
        &self,
        endpoint: &'static str,
        form: &[(&str, &str)],
    ) -> Result<Response<Bytes>, CliError> {
        let SignInProvider { issuer, client_id, has_secret, .. } = self.client.clone();
        if !has_secret {
            return self
                .http
                .post(&self.endpoint(endpoint)?, &[&[("client_id", client_id.as_str())], form].concat())
                .await;
        }
        let form = Sensitive(Serializer::new(String::new()).extend_pairs(form).finish());
        let input = RelaySignInInput { issuer, client_id, endpoint: endpoint.to_owned(), form };
        let reply = self.node.call::<RelaySignIn>(&input).await?;
        Response::builder()
            .status(reply.status)
            .body(reply.body.0.clone().into())
            .map_err(|_| failure("sent no status".into()))
    }
}

impl Answer {
    pub(super) fn of(reply: &Response<Bytes>) -> Self {
        serde_json::from_slice(reply.body()).unwrap_or_default()
    }

    pub(super) fn refusal(&self) -> Option<String> {
        let code = self.error.as_ref()?;
        Some(shown(&self.error_description.as_ref().map_or_else(|| code.clone(), |text| format!("{code}: {text}"))))
    }
}

pub(super) fn parse<T: DeserializeOwned>(reply: &Response<Bytes>, request: &str) -> Result<T, CliError> {
    if reply.status() != StatusCode::OK {
        return Err(failure(format!("answered {} to {request}", reply.status())));
    }
    let invalid =
        |error: serde_json::Error| format!("sent an invalid answer to {request}: {}", shown(&error.to_string()));
    serde_json::from_slice(reply.body()).map_err(|error| failure(invalid(error)))
}

/// Makes a text from the provider one short line without control characters.
pub(super) fn shown(text: &str) -> String {
    plain(&text.chars().take(MAX_SHOWN_CHARS).collect::<String>())
}

pub(super) fn failure(text: String) -> CliError {
    CliError::Outcome(format!("the identity provider {text}"))
}

//! Gets an ID token by the OAuth device flow (RFC 8628). The node verifies the token, so this module does not.

use std::time::Duration;

use aws_lc_rs::{digest, rand};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use flotilla_aws::{flotilla::SignInProvider, secretsmanager::Sensitive};
use http::{Response, StatusCode};
use serde::{Deserialize, de::DeserializeOwned};
use tokio::time::{Instant, sleep};
use url::Url;

use super::provider_http::{ProviderHttp, is_loopback, secure_url};
use crate::{error::CliError, output::plain};

const GRANT_TYPE: &str = "urn:ietf:params:oauth:grant-type:device_code";
/// The default time between two polls, and its increase after `slow_down`.
const INTERVAL_STEP: Duration = Duration::from_secs(5);
/// Maximum seconds for which a code is polled, whatever the provider allows.
const MAX_WAIT_SECONDS: u64 = 30 * 60;
/// Maximum number of polls in a row that may get no usable answer.
const MAX_FAILED_POLLS: u32 = 3;
/// Maximum characters shown of a text from the provider.
const MAX_SHOWN_CHARS: usize = 300;

#[derive(Deserialize)]
struct Discovery {
    issuer: String,
    device_authorization_endpoint: Option<String>,
    token_endpoint: String,
}

#[derive(Deserialize)]
struct Authorization {
    device_code: Sensitive,
    user_code: String,
    verification_uri: Option<String>,
    /// Google's name for `verification_uri`.
    verification_url: Option<String>,
    verification_uri_complete: Option<String>,
    expires_in: u64,
    interval: Option<u64>,
}

/// An answer of the token endpoint, or a refusal of any endpoint.
#[derive(Default, Deserialize)]
struct Answer {
    id_token: Option<Sensitive>,
    error: Option<String>,
    error_description: Option<String>,
}

/// A code that waits for the person's approval.
pub(super) struct DeviceFlow {
    client_id: String,
    token_endpoint: Url,
    link: Url,
    verifier: Sensitive,
    authorization: Authorization,
}

impl DeviceFlow {
    /// Asks the provider for a code.
    pub(super) async fn start(client: &SignInProvider, http: &ProviderHttp<'_>) -> Result<Self, CliError> {
        let issuer = client.issuer.as_str();
        let address = format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
        let address = secure_url("issuer", &address, true)?;
        let url = |name, text: &str| secure_url(name, text, is_loopback(&address));
        let discovery: Discovery = parse(&http.get(&address).await?, address.as_str())?;
        if discovery.issuer != issuer {
            return Err(failure(format!("calls itself {}, but the node calls it {issuer}", shown(&discovery.issuer))));
        }
        let device_endpoint = discovery.device_authorization_endpoint;
        let device_endpoint = device_endpoint.ok_or_else(|| failure("does not offer the device flow".into()))?;
        let device_endpoint = url("device_authorization_endpoint", &device_endpoint)?;
        let token_endpoint = url("token_endpoint", &discovery.token_endpoint)?;

        // Keycloak demands PKCE here too from a client that must use it. Other providers ignore these parameters.
        let verifier = new_verifier()?;
        let challenge = URL_SAFE_NO_PAD.encode(digest::digest(&digest::SHA256, verifier.0.as_bytes()));
        let (client_id, scope) = (client.client_id.clone(), client.scopes.join(" "));
        let form = [
            ("client_id", client_id.as_str()),
            ("scope", scope.as_str()),
            ("code_challenge", challenge.as_str()),
            ("code_challenge_method", "S256"),
        ];
        let reply = http.post(&device_endpoint, &form).await?;
        if let Some(refusal) = Answer::of(&reply).refusal() {
            let advice = "it must be allowed the device flow without a secret";
            return Err(failure(format!("refused the client {client_id} ({refusal}): {advice}")));
        }
        let authorization: Authorization = parse(&reply, "the request for a code")?;
        let Authorization { verification_uri_complete, verification_uri, verification_url, .. } = &authorization;
        let link = [verification_uri_complete, verification_uri, verification_url].into_iter().flatten().next();
        let link = url("verification_uri", link.map_or("", String::as_str))?;
        Ok(Self { client_id, token_endpoint, link, verifier, authorization })
    }

    pub(super) fn instructions(&self) -> String {
        let (link, code) = (&self.link, shown(&self.authorization.user_code));
        format!("Open this link in a browser, and confirm the code there.\n\n  link  {link}\n  code  {code}\n\n")
    }

    /// Waits until the person has approved the code, and returns their ID token.
    pub(super) async fn finish(&self, http: &ProviderHttp<'_>) -> Result<Sensitive, CliError> {
        let deadline = Instant::now() + Duration::from_secs(self.authorization.expires_in.min(MAX_WAIT_SECONDS));
        let form = [
            ("grant_type", GRANT_TYPE),
            ("client_id", self.client_id.as_str()),
            ("device_code", self.authorization.device_code.0.as_str()),
            ("code_verifier", self.verifier.0.as_str()),
        ];
        let mut polls = Polls::new(self.authorization.interval);
        while Instant::now() + polls.interval < deadline {
            sleep(polls.interval).await;
            if let Some(token) = polls.handle(http.post(&self.token_endpoint, &form).await)? {
                return Ok(token);
            }
        }
        Err(expired())
    }
}

/// The pace of the polls for a token.
struct Polls {
    interval: Duration,
    failures: u32,
}

impl Polls {
    fn new(seconds: Option<u64>) -> Self {
        let interval = seconds.map_or(INTERVAL_STEP, |seconds| Duration::from_secs(seconds.clamp(1, MAX_WAIT_SECONDS)));
        Self { interval, failures: 0 }
    }

    /// Returns the token, or `None` if another poll should follow.
    fn handle(&mut self, reply: Result<Response<Bytes>, CliError>) -> Result<Option<Sensitive>, CliError> {
        let reply = match reply {
            Ok(reply) => reply,
            Err(error) => return self.retry(error),
        };
        let (status, answer) = (reply.status(), Answer::of(&reply));
        let refused = || failure(format!("gave no token: {}", answer.refusal().unwrap_or_else(|| status.to_string())));
        match answer.error.as_deref() {
            Some("authorization_pending") => {}
            Some("slow_down") => self.interval += INTERVAL_STEP,
            Some("expired_token") => return Err(expired()),
            Some("access_denied") => {
                return Err(failure(format!("denied the sign-in: {}", answer.refusal().unwrap_or_default())));
            }
            _ if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS => return self.retry(refused()),
            None if status == StatusCode::OK => {
                let absent = || failure("gave no ID token: the client must be allowed the scope openid".into());
                return answer.id_token.clone().map(Some).ok_or_else(absent);
            }
            _ => return Err(refused()),
        }
        self.failures = 0;
        Ok(None)
    }

    fn retry(&mut self, error: CliError) -> Result<Option<Sensitive>, CliError> {
        self.failures += 1;
        self.interval += INTERVAL_STEP;
        if self.failures > MAX_FAILED_POLLS { Err(error) } else { Ok(None) }
    }
}

impl Answer {
    fn of(reply: &Response<Bytes>) -> Self {
        serde_json::from_slice(reply.body()).unwrap_or_default()
    }

    fn refusal(&self) -> Option<String> {
        let code = self.error.as_ref()?;
        Some(shown(&self.error_description.as_ref().map_or_else(|| code.clone(), |text| format!("{code}: {text}"))))
    }
}

fn parse<T: DeserializeOwned>(reply: &Response<Bytes>, request: &str) -> Result<T, CliError> {
    if reply.status() != StatusCode::OK {
        return Err(failure(format!("answered {} to {request}", reply.status())));
    }
    let invalid =
        |error: serde_json::Error| format!("sent an invalid answer to {request}: {}", shown(&error.to_string()));
    serde_json::from_slice(reply.body()).map_err(|error| failure(invalid(error)))
}

fn new_verifier() -> Result<Sensitive, CliError> {
    let mut bytes = [0; 32];
    rand::fill(&mut bytes).map_err(|_| CliError::Outcome("the system gave no random bytes".into()))?;
    Ok(Sensitive(URL_SAFE_NO_PAD.encode(bytes)))
}

/// Makes a text from the provider one short line without control characters.
fn shown(text: &str) -> String {
    plain(&text.chars().take(MAX_SHOWN_CHARS).collect::<String>())
}

fn failure(text: String) -> CliError {
    CliError::Outcome(format!("the identity provider {text}"))
}

fn expired() -> CliError {
    CliError::Outcome("the code expired before it was confirmed: run `flotilla login` again".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn handle(polls: &mut Polls, status: u16, body: &'static str) -> Result<Option<String>, String> {
        let reply = Response::builder().status(status).body(Bytes::from(body)).unwrap();
        polls.handle(Ok(reply)).map(|token| token.map(|token| token.0.clone())).map_err(|error| error.to_string())
    }

    #[test]
    fn polls_slow_down_when_asked_to_and_outlast_a_short_outage() {
        let mut polls = Polls::new(None);
        for (status, body, seconds) in [
            (400, r#"{"error": "authorization_pending"}"#, 5),
            (400, r#"{"error": "slow_down"}"#, 10),
            (502, "<html>", 15),
            (429, "", 20),
            (200, r#"{"error": "authorization_pending"}"#, 20),
            (500, r#"{"error": "server_error"}"#, 25),
            (503, "", 30),
            (503, "", 35),
        ] {
            assert_eq!((handle(&mut polls, status, body), polls.interval.as_secs()), (Ok(None), seconds), "{body}");
        }
        assert!(handle(&mut polls, 503, "").unwrap_err().ends_with("503 Service Unavailable"));
        assert_eq!(handle(&mut polls, 200, r#"{"id_token": "a.b.c"}"#), Ok(Some("a.b.c".into())));
        assert_eq!([Some(0), Some(u64::MAX)].map(|given| Polls::new(given).interval.as_secs()), [1, MAX_WAIT_SECONDS]);
    }

    #[test]
    fn a_final_refusal_names_its_cause_on_one_line() {
        for (status, body, cause) in [
            (400, r#"{"error": "expired_token"}"#, "the code expired"),
            (400, r#"{"error": "access_denied"}"#, "denied the sign-in"),
            (401, r#"{"error": "invalid_client", "error_description": "a\n\u001b[2J"}"#, "invalid_client: a"),
            (200, r#"{"access_token": "a"}"#, "no ID token"),
            (302, "", "302 Found"),
        ] {
            let error = handle(&mut Polls::new(None), status, body).unwrap_err();
            assert!(error.contains(cause) && !error.contains(char::is_control), "{error:?}");
        }
    }
}

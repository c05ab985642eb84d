//! Gets an ID token by the OAuth device flow (RFC 8628). The node verifies the token, so this module does not.

use std::time::Duration;

use aws_lc_rs::{digest, rand};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use flotilla_aws::secretsmanager::Sensitive;
use http::{Response, StatusCode};
use serde::Deserialize;
use serde_json::Value;
use tokio::time::{Instant, sleep};
use url::Url;

use super::provider::{Answer, DEVICE_ENDPOINT, Provider, failure, parse, shown};
use crate::error::CliError;

const GRANT_TYPE: &str = "urn:ietf:params:oauth:grant-type:device_code";
/// The default time between two polls, and its increase after `slow_down`.
const INTERVAL_STEP: Duration = Duration::from_secs(5);
/// Maximum seconds for which a code is polled, whatever the provider allows.
const MAX_WAIT_SECONDS: u64 = 30 * 60;
/// Maximum number of polls in a row that may get no usable answer.
const MAX_FAILED_POLLS: u32 = 3;
/// The scope without which most providers give no refresh token.
const OFFLINE_ACCESS: &str = "offline_access";

#[derive(Deserialize)]
struct Authorization {
    device_code: Sensitive,
    user_code: String,
    verification_uri: Option<String>,
    /// Google's name for `verification_uri`.
    verification_url: Option<String>,
    verification_uri_complete: Option<String>,
    expires_in: Option<Value>,
    interval: Option<Value>,
}

/// A code that waits for the person's approval.
pub(super) struct DeviceFlow<'a> {
    pub(super) provider: Provider<'a>,
    pub(super) scope: String,
    link: Url,
    verifier: Sensitive,
    authorization: Authorization,
}

impl<'a> DeviceFlow<'a> {
    /// Asks the provider for a code.
    pub(super) async fn start(provider: Provider<'a>) -> Result<Self, CliError> {
        if provider.discovery[DEVICE_ENDPOINT].is_null() {
            return Err(failure("does not offer the device flow".into()));
        }
        provider.endpoint("token_endpoint")?;
        // Keycloak demands PKCE here too from a client that must use it. Other providers ignore these parameters.
        let verifier = new_verifier()?;
        let challenge = URL_SAFE_NO_PAD.encode(digest::digest(&digest::SHA256, verifier.0.as_bytes()));
        let ask = async |scope: &str| {
            let form = [("scope", scope), ("code_challenge", &challenge), ("code_challenge_method", "S256")];
            provider.post(DEVICE_ENDPOINT, &form).await
        };
        let plain = provider.client.scopes.join(" ");
        let is_extended = !plain.contains(OFFLINE_ACCESS) && wants_offline_access(&provider.discovery);
        let mut scope = if is_extended { format!("{plain} {OFFLINE_ACCESS}") } else { plain.clone() };
        let mut reply = ask(&scope).await?;
        if is_extended && !reply.status().is_success() {
            (reply, scope) = (ask(&plain).await?, plain);
        }
        if let Some(refusal) = Answer::of(&reply).refusal() {
            let client_id = &provider.client.client_id;
            return Err(failure(format!(
                "refused the client {client_id} ({refusal}): it must be allowed the device flow"
            )));
        }
        let authorization: Authorization = parse(&reply, "the request for a code")?;
        let Authorization { verification_uri_complete, verification_uri, verification_url, .. } = &authorization;
        let link = [verification_uri_complete, verification_uri, verification_url].into_iter().flatten().next();
        let link = provider.url("verification_uri", link.map_or("", String::as_str))?;
        Ok(Self { provider, scope, link, verifier, authorization })
    }

    pub(super) fn instructions(&self) -> String {
        let (link, code) = (&self.link, shown(&self.authorization.user_code));
        format!("Open this link in a browser, and confirm the code there.\n\n  link  {link}\n  code  {code}\n\n")
    }

    /// Waits until the person has approved the code, and returns their tokens.
    pub(super) async fn finish(&self) -> Result<Answer, CliError> {
        // Entra ID's first version sends these numbers as texts.
        let seconds = |value: Option<&Value>| value?.as_u64().or_else(|| value?.as_str()?.parse().ok());
        let lifetime = seconds(self.authorization.expires_in.as_ref()).unwrap_or(MAX_WAIT_SECONDS);
        let deadline = Instant::now() + Duration::from_secs(lifetime.min(MAX_WAIT_SECONDS));
        let mut form = vec![
            ("grant_type", GRANT_TYPE),
            ("device_code", self.authorization.device_code.0.as_str()),
            ("code_verifier", self.verifier.0.as_str()),
        ];
        // That version also reads the device code from another parameter.
        if self.authorization.expires_in.as_ref().is_some_and(Value::is_string) && !self.provider.client.has_secret {
            form.push(("code", &self.authorization.device_code.0));
        }
        let mut polls = Polls::new(seconds(self.authorization.interval.as_ref()));
        while Instant::now() + polls.interval < deadline {
            sleep(polls.interval).await;
            if let Some(token) = polls.handle(self.provider.post("token_endpoint", &form).await)? {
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
    fn handle(&mut self, reply: Result<Response<Bytes>, CliError>) -> Result<Option<Answer>, CliError> {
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
            Some("access_denied" | "authorization_declined") => {
                return Err(failure(format!("denied the sign-in: {}", answer.refusal().unwrap_or_default())));
            }
            _ if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS => return self.retry(refused()),
            None if status == StatusCode::OK => {
                let absent = || failure("gave no ID token: the client must be allowed the scope openid".into());
                return answer.id_token.as_ref().map(|_| Some(answer.clone())).ok_or_else(absent);
            }
            _ => return Err(refused()),
        }
        self.failures = 0;
        Ok(None)
    }

    fn retry(&mut self, error: CliError) -> Result<Option<Answer>, CliError> {
        self.failures += 1;
        self.interval += INTERVAL_STEP;
        if self.failures > MAX_FAILED_POLLS { Err(error) } else { Ok(None) }
    }
}

/// Returns whether a renewal needs [`OFFLINE_ACCESS`]. Keycloak refuses it only after the person has signed in, so
/// there the operator decides.
fn wants_offline_access(discovery: &Value) -> bool {
    let is_keycloak = discovery["token_endpoint"].as_str().is_some_and(|url| url.contains("/protocol/openid-connect/"));
    !is_keycloak
        && discovery["scopes_supported"].as_array().is_some_and(|all| all.iter().any(|it| it == OFFLINE_ACCESS))
}

fn new_verifier() -> Result<Sensitive, CliError> {
    let mut bytes = [0; 32];
    rand::fill(&mut bytes).map_err(|_| CliError::Outcome("the system gave no random bytes".into()))?;
    Ok(Sensitive(URL_SAFE_NO_PAD.encode(bytes)))
}

fn expired() -> CliError {
    CliError::Outcome("the code expired before it was confirmed: run `flotilla login` again".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn handle(polls: &mut Polls, status: u16, body: &'static str) -> Result<Option<String>, String> {
        let reply = Response::builder().status(status).body(Bytes::from(body)).unwrap();
        polls
            .handle(Ok(reply))
            .map(|token| token.map(|answer| answer.id_token.unwrap().0.clone()))
            .map_err(|error| error.to_string())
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

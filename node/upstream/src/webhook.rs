//! Delivers an event to a webhook as an authenticated POST. The URL comes from an API caller, who may not be the node's
//! operator. Private addresses are therefore refused unless the operator has allowed them, and redirects are not
//! followed.

use std::{sync::Arc, time::Duration};

use aws_lc_rs::hmac;
use bytes::Bytes;
use flotilla_base::Secret;
use http::{HeaderMap, HeaderName, HeaderValue, Method, header};
use url::Url;

use crate::{
    HttpError,
    net::{
        destinations::NamedBy,
        http_client::{ClientProfile, OutgoingRequest},
        origin::UrlOrigin,
    },
    session::SharedState,
};

/// The header that carries a delivery's signature, as `t=<Unix seconds>,v1=<hex HMAC-SHA256>`. The signed text is
/// `<Unix seconds>.<body>`.
const SIGNATURE: &str = "flotilla-signature";
const EVENT_ID: &str = "flotilla-event-id";

/// Time limit for connecting, sending the event and receiving the response headers. A receiver that needs longer to
/// process an event should respond first.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(15);

/// A client for webhook receivers. Clones share connections.
#[derive(Clone)]
pub struct Webhooks {
    shared: Arc<SharedState>,
    profile: ClientProfile,
}

/// How a delivery proves its origin to the receiver.
pub enum WebhookAuth {
    None,
    /// The delivery is signed with this key.
    Signature(Secret),
    /// The delivery has a header with this name and value.
    Header(String, Secret),
}

/// A failed webhook delivery. Errors show only the host of the receiver's URL, because the rest may be secret.
#[derive(Clone, Debug, thiserror::Error)]
pub enum WebhookError {
    #[error("a receiver's URL must begin with https:// and have no user, password or fragment")]
    Url,
    #[error("http:// is only allowed for hosts listed in upstream.allow_hosts")]
    Plain,
    #[error("the credential cannot be sent as a header")]
    Header,
    #[error("the receiver was not reached")]
    Http(#[source] HttpError),
    #[error("the receiver did not answer within {} s", .0.as_secs())]
    TimedOut(Duration),
    #[error("the receiver answered {0}")]
    Status(u16),
}

impl Webhooks {
    pub(crate) fn new(shared: Arc<SharedState>, profile: ClientProfile) -> Self {
        Self { shared, profile }
    }

    /// Checks that `url` is allowed as a receiver, without contacting it.
    ///
    /// # Errors
    /// - `Url` if the URL is invalid, or has a user, password or fragment.
    /// - `Plain` if it uses `http://` and its host is not in `upstream.allow_hosts`.
    pub fn check(&self, url: &str) -> Result<(), WebhookError> {
        self.receiver(url).map(|_| ())
    }

    /// Makes one delivery attempt, and succeeds if the receiver answers 2xx. Cancel safe, but a cancelled attempt may
    /// still have been delivered.
    ///
    /// # Errors
    /// Fails if the receiver is not reached in time or answers any other status, including a redirect.
    pub async fn post(&self, url: &str, auth: &WebhookAuth, id: &str, event: Bytes) -> Result<(), WebhookError> {
        let (url, origin) = self.receiver(url)?;
        let mut headers = HeaderMap::new();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        if let Ok(id) = HeaderValue::from_str(id) {
            headers.insert(EVENT_ID, id);
        }
        match auth {
            WebhookAuth::None => {}
            WebhookAuth::Signature(secret) => {
                let signature = signature(secret, self.shared.clock.now().0 / 1000, &event);
                headers.insert(SIGNATURE, HeaderValue::try_from(signature).map_err(|_| WebhookError::Header)?);
            }
            WebhookAuth::Header(name, value) => {
                let mut value = HeaderValue::from_bytes(value.expose()).map_err(|_| WebhookError::Header)?;
                value.set_sensitive(true);
                headers.insert(HeaderName::try_from(name).map_err(|_| WebhookError::Header)?, value);
            }
        }
        let outgoing =
            OutgoingRequest { method: Method::POST, url: &url, origin: &origin, named_by: NamedBy::Caller, headers };
        let sent = tokio::time::timeout(DELIVERY_TIMEOUT, self.shared.http.send(&self.profile, outgoing, event)).await;
        let answer = sent.map_err(|_| WebhookError::TimedOut(DELIVERY_TIMEOUT))?.map_err(WebhookError::Http)?;
        answer.body.discard().await;
        match answer.status {
            status if status.is_success() => Ok(()),
            status => Err(WebhookError::Status(status.as_u16())),
        }
    }

    fn receiver(&self, url: &str) -> Result<(Url, UrlOrigin), WebhookError> {
        let url = Url::parse(url).map_err(|_| WebhookError::Url)?;
        let origin = UrlOrigin::of(&url).ok_or(WebhookError::Url)?;
        if !url.username().is_empty() || url.password().is_some() || url.fragment().is_some() {
            return Err(WebhookError::Url);
        }
        if !origin.https && !self.shared.http.lists(&origin) {
            return Err(WebhookError::Plain);
        }
        Ok((url, origin))
    }
}

fn signature(secret: &Secret, seconds: u64, event: &[u8]) -> String {
    let mut signed = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, secret.expose()));
    signed.update(format!("{seconds}.").as_bytes());
    signed.update(event);
    format!("t={seconds},v1={}", hex::encode(signed.sign()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signature_matches_the_documented_hmac() {
        // The expected value comes from `printf '1795373910.{"a":1}' | openssl dgst -sha256 -hmac hush`.
        let signed = signature(&Secret::from("hush".to_owned()), 1_795_373_910, br#"{"a":1}"#);
        assert_eq!(signed, "t=1795373910,v1=b47b5cd952132576cf8cd7f4ba418ef88c5db310ee46952f2dec0590b20f5dee");
    }
}

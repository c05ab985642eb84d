//! Calls an external key service that speaks the API of AWS KMS.

use std::{sync::Arc, time::Duration};

use flotilla_aws::{
    ErrorBody, Operation, json,
    sigv4::{Credentials, sign},
};
use flotilla_base::{Secret, causes};
use http::{Method, Request, StatusCode, header};
use url::Url;

use crate::{
    AwsError, AwsIdentity,
    aws::{quote, rejects_keys},
    net::{
        destinations::NamedBy,
        http_client::{ClientProfile, OutgoingRequest},
        origin::UrlOrigin,
    },
    session::SharedState,
};

/// Time limit for one call, including its reply.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a reply. An encrypted data key has at most 6 KiB.
const REPLY_LIMIT_BYTES: usize = 16 << 10;

/// The error codes for a key that its owner has disabled, or scheduled for deletion.
const CLOSURES: [&str; 2] = ["DisabledException", "KMSInvalidStateException"];
/// The other error codes that say that the key must not be used. Any other failure says nothing about the key.
const REFUSALS: [&str; 5] = [
    "AccessDeniedException",
    "IncorrectKeyException",
    "InvalidCiphertextException",
    "InvalidKeyUsageException",
    "NotFoundException",
];

/// A client for one key service.
pub struct KeyService {
    shared: Arc<SharedState>,
    profile: ClientProfile,
    url: Url,
    origin: UrlOrigin,
    region: String,
    identity: AwsIdentity,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyServiceError {
    /// The key's owner has closed it for everybody, and can open it again.
    #[error("the key service refuses it: {0}")]
    Closed(String),
    /// The key is deleted, or forbidden to this node.
    #[error("the key service refuses it: {0}")]
    Refused(String),
    /// The node has no AWS credentials, or they are rejected. This says nothing about the key.
    #[error("the node cannot sign in to the key service: {0}")]
    Credentials(String),
    #[error("the key service is unreachable: {0}")]
    Unreachable(String),
}

impl KeyService {
    pub(crate) fn new(
        shared: Arc<SharedState>,
        profile: ClientProfile,
        endpoint: &str,
        region: &str,
        identity: AwsIdentity,
    ) -> Result<Self, &'static str> {
        let url = Url::parse(endpoint).map_err(|_| "is not a URL")?;
        let origin = UrlOrigin::of(&url).ok_or("must begin with https://")?;
        if !origin.https && !shared.http.lists(&origin) {
            return Err("may use http:// only for a host in upstream.allow_hosts, because the replies contain keys");
        }
        Ok(Self { shared, profile, url, origin, region: region.to_owned(), identity })
    }

    /// Makes one call. Cancel safe.
    ///
    /// # Errors
    /// Fails if the service refuses the call, or does not answer it properly in time.
    pub async fn call<O: Operation>(&self, input: &O::Input) -> Result<O::Output, KeyServiceError> {
        let keys = &self.identity.keys().await.map_err(|error| match error {
            AwsError::Unavailable(_) | AwsError::Busy(_) => KeyServiceError::Unreachable(error.to_string()),
            AwsError::Unusable(_) | AwsError::Rejected(_) => KeyServiceError::Credentials(error.to_string()),
        })?;
        let unreachable = |why: String| KeyServiceError::Unreachable(format!("{}: {why}", self.origin.authority()));
        let sent = tokio::time::timeout(CALL_TIMEOUT, self.send(keys, O::target(), json::encode(input))).await;
        let timed_out = |_| Err(format!("no answer within {} s", CALL_TIMEOUT.as_secs()));
        let (status, reply) = sent.unwrap_or_else(timed_out).map_err(unreachable)?;
        if status == StatusCode::OK {
            // The decoder's message could quote a key.
            return json::decode(reply.expose()).map_err(|_| unreachable("its reply is malformed".to_owned()));
        }
        // Some services send both spellings of the message, which `ErrorBody` would reject as a duplicate.
        let body: serde_json::Value = serde_json::from_slice(reply.expose()).unwrap_or_default();
        let member = |name: &str| body[name].as_str().map(str::to_owned);
        let (code, message) = (member("__type"), member("message").or_else(|| member("Message")));
        let error = ErrorBody { code: code.unwrap_or_default(), message: message.unwrap_or_default() };
        let text = quote(error.bare_code(), &error.message, keys.session_token.as_ref());
        Err(match (status.is_client_error(), error.bare_code()) {
            (true, code) if CLOSURES.contains(&code) => KeyServiceError::Closed(text),
            (true, code) if REFUSALS.contains(&code) => KeyServiceError::Refused(text),
            (true, code) if rejects_keys(code) => {
                self.identity.renew_soon();
                KeyServiceError::Credentials(AwsError::Rejected(text).to_string())
            }
            _ => unreachable(format!("it answered {} {text}", status.as_u16())),
        })
    }

    async fn send(&self, keys: &Credentials, target: String, body: Vec<u8>) -> Result<(StatusCode, Secret), String> {
        let request = Request::post(self.url.as_str())
            .header(header::CONTENT_TYPE, "application/x-amz-json-1.1")
            .header(header::HOST, self.origin.authority())
            .header("x-amz-target", target);
        let (mut head, ()) = request.body(()).map_err(|error| causes(&error))?.into_parts();
        sign(&mut head, &body, keys, &self.region, "kms", self.shared.clock.now()).map_err(|error| causes(&error))?;
        let (url, origin, headers) = (&self.url, &self.origin, head.headers);
        let outgoing = OutgoingRequest { method: Method::POST, url, origin, named_by: NamedBy::Operator, headers };
        let sent = self.shared.http.send(&self.profile, outgoing, body.into()).await;
        let (mut response, mut reply) = (sent.map_err(|error| causes(&error))?, Vec::new());
        while let Some(chunk) = response.body.chunk().await {
            reply.extend(chunk.map_err(|error| causes(&error))?);
            if reply.len() > REPLY_LIMIT_BYTES {
                return Err("its reply is too long".to_owned());
            }
        }
        Ok((response.status, Secret::new(reply)))
    }
}

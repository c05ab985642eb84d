//! Amazon ECR as an upstream. A signed `GetAuthorizationToken` call returns the registry password, which is cached like
//! any token. Concurrent requests share one call. The password is used for 80 % of its lifetime, and dropped when it is
//! rejected.

use bytes::Bytes;
use flotilla_aws::{
    ErrorBody, Operation,
    ecr::{GetAuthorizationToken, GetAuthorizationTokenInput, GetAuthorizationTokenOutput},
    json,
    sigv4::sign,
};
use flotilla_base::{ByteLen, Timestamp};
use flotilla_registry::upstream::EcrHost;
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, header};
use url::Url;

use crate::{
    AuthFailure, AwsError, AwsIdentity, HttpError, UpstreamError,
    auth::tokens::{GrantedToken, Token, TokenKey},
    aws::rejects_keys,
    net::{
        destinations::NamedBy,
        http_client::{OutgoingRequest, UpstreamResponse},
        origin::UrlOrigin,
    },
    requests::headers,
    session::UpstreamSession,
};

/// Maximum size of the reply. A password is a few KiB.
const REPLY_LIMIT: ByteLen = ByteLen::kib(64);
/// The AWS region used in request signatures when the upstream's host name does not name one. This is the case for a
/// host outside AWS with a configured `ecr_endpoint`.
const DEFAULT_REGION: &str = "us-east-1";

/// The ECR API endpoint that issues a registry's passwords.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EcrEndpoint {
    pub(crate) url: Url,
    pub(crate) origin: UrlOrigin,
    pub(crate) region: String,
}

impl EcrEndpoint {
    /// Returns the ECR API endpoint for the registry `host`. A `configured` URL always wins. Otherwise `host` must be
    /// an [`EcrHost`], or the result is `None`.
    pub(crate) fn of(host: &str, configured: Option<&Url>) -> Option<Self> {
        let ecr = EcrHost::parse(host);
        let url = match (configured, &ecr) {
            (Some(url), _) => url.clone(),
            (None, Some(ecr)) => Url::parse(&format!("https://{}/", ecr.api_host)).ok()?,
            (None, None) => return None,
        };
        let origin = UrlOrigin::of(&url)?;
        Some(Self { url, origin, region: ecr.map_or(DEFAULT_REGION, |ecr| ecr.region).to_owned() })
    }
}

impl UpstreamSession {
    /// Returns the registry's password as an `Authorization` header value, from the cache or from ECR.
    pub(crate) async fn ecr_password(&self, identity: &AwsIdentity) -> Result<(TokenKey, GrantedToken), UpstreamError> {
        let endpoint = self.ecr_endpoint()?;
        let service = Some(GetAuthorizationToken::SERVICE.signing_name().to_owned());
        let key =
            TokenKey { account: self.number(), anonymous: false, realm: endpoint.url.clone(), service, scope: None };
        let granted = self.with_token_timeout(
            &endpoint.origin,
            self.shared.tokens.get(&key, || Box::pin(self.fetch_ecr_password(identity))),
        );
        granted.await.map(|granted| (key.clone(), granted))
    }

    async fn fetch_ecr_password(&self, identity: &AwsIdentity) -> Result<Token, UpstreamError> {
        let (now, input) = (self.shared.clock.now(), json::encode(&GetAuthorizationTokenInput::default()));
        let (status, headers, reply) =
            self.send_to_ecr(identity, &GetAuthorizationToken::target(), input.into(), REPLY_LIMIT).await?;
        if status == StatusCode::OK {
            self.set_credential_accepted(true);
            let (host, reason) = (self.site.name.clone(), "its GetAuthorizationToken reply has no password");
            return password(&reply, now).ok_or(UpstreamError::Malformed { host, reason });
        }
        identity.renew_soon();
        Err(self.ecr_error(&reply, &headers))
    }

    fn ecr_endpoint(&self) -> Result<&EcrEndpoint, UpstreamError> {
        let refused = || UpstreamError::Unauthorized { host: self.site.name.clone(), reason: AuthFailure::NotEcr };
        self.site.ecr.as_ref().ok_or_else(refused)
    }

    /// Sends one signed call to ECR's API, and returns the reply unless its status is 5xx.
    pub(crate) async fn send_to_ecr(
        &self,
        identity: &AwsIdentity,
        target: &str,
        body: Bytes,
        limit: ByteLen,
    ) -> Result<(StatusCode, HeaderMap, Bytes), UpstreamError> {
        let endpoint = self.ecr_endpoint()?;
        let keys = &identity.keys().await.map_err(|error| self.role_error(&error))?;
        let host = || self.site.name.clone();
        let unusable = || self.failed(HttpError::Url { target: endpoint.origin.to_string().into() });
        let target = HeaderValue::try_from(target).map_err(|_| unusable())?;
        let authority = HeaderValue::try_from(endpoint.origin.authority()).map_err(|_| unusable())?;
        let request = Request::post(endpoint.url.as_str())
            .header(header::CONTENT_TYPE, "application/x-amz-json-1.1")
            .header(header::HOST, authority)
            .header("x-amz-target", target)
            .body(());
        let (mut head, ()) = request.map_err(|_| unusable())?.into_parts();
        let service = GetAuthorizationToken::SERVICE.signing_name();
        let now = self.shared.clock.now();
        sign(&mut head, &body, keys, &endpoint.region, service, now)
            .map_err(|_| UpstreamError::Unauthorized { host: host(), reason: AuthFailure::AwsKeys })?;
        let outgoing = OutgoingRequest {
            method: Method::POST,
            url: &endpoint.url,
            origin: &endpoint.origin,
            // Treat the endpoint as chosen by the operator, so that it may have a private address. The operator either
            // configured it directly, or configured the upstream host from which it is derived.
            named_by: NamedBy::Operator,
            headers: head.headers,
        };
        let UpstreamResponse { status, headers, mut body, .. } = self.send_body(outgoing, body).await?;
        if status.is_server_error() {
            let source = HttpError::Status { target: body.target().clone(), status: status.as_u16() };
            return Err(self.failed(source));
        }
        Ok((status, headers, self.read_body(&mut body, limit).await?))
    }

    /// Converts a failure to assume the rule's role. Its text stays in the log, because it describes the node's own
    /// identity.
    fn role_error(&self, error: &AwsError) -> UpstreamError {
        let reason = match error {
            AwsError::Unavailable(_) | AwsError::Busy(_) => return self.failed(HttpError::AwsRole),
            AwsError::Unusable(_) => AuthFailure::NoAwsIdentity,
            AwsError::Rejected(_) => AuthFailure::RoleDenied,
        };
        self.set_credential_accepted(false);
        UpstreamError::Unauthorized { host: self.site.name.clone(), reason }
    }

    pub(crate) fn ecr_error(&self, reply: &[u8], headers: &HeaderMap) -> UpstreamError {
        let host = self.site.name.clone();
        let error = error_body(reply);
        let reason = match error.bare_code() {
            code if is_throttling(code) => {
                let retry_after = headers::retry_after(headers, self.shared.clock.now());
                return UpstreamError::Throttled { host, retry_after };
            }
            "AccessDeniedException" => AuthFailure::AwsDenied,
            "ExpiredTokenException" => AuthFailure::AwsExpired,
            code if rejects_keys(code) => AuthFailure::AwsKeys,
            _ => {
                let reason = "its GetAuthorizationToken call failed with an unknown error";
                return UpstreamError::Malformed { host, reason };
            }
        };
        self.set_credential_accepted(false);
        UpstreamError::Unauthorized { host, reason }
    }
}

/// Reads an error of ECR's API. Some emulators send both spellings of the message, which `ErrorBody` cannot decode.
pub(crate) fn error_body(reply: &[u8]) -> ErrorBody {
    let body: serde_json::Value = serde_json::from_slice(reply).unwrap_or_default();
    let text = |member: &str| body[member].as_str().map(str::to_owned);
    let message = text("message").or_else(|| text("Message"));
    ErrorBody { code: text("__type").unwrap_or_default(), message: message.unwrap_or_default() }
}

pub(crate) fn is_throttling(code: &str) -> bool {
    matches!(code, "ThrottlingException" | "TooManyRequestsException" | "RequestLimitExceeded")
}

/// Extracts the registry login from ECR's reply to `GetAuthorizationToken`. The token in the reply is already encoded
/// for Basic authentication, so it is used as it is.
fn password(reply: &[u8], now: Timestamp) -> Option<Token> {
    let output: GetAuthorizationTokenOutput = json::decode(reply).ok()?;
    let data = output.authorization_data.into_iter().next()?;
    let token = Some(data.authorization_token).filter(|token| !token.is_empty())?;
    Token::basic(&token, data.expires_at - now.seconds())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_endpoint_follows_from_the_host_or_the_configuration() {
        let of = |host: &str| EcrEndpoint::of(host, None).map(|endpoint| (endpoint.url.to_string(), endpoint.region));
        let frankfurt = ("https://api.ecr.eu-central-1.amazonaws.com/".to_owned(), "eu-central-1".to_owned());
        assert_eq!(of("123456789012.dkr.ecr.eu-central-1.amazonaws.com"), Some(frankfurt));
        for other in [
            "quay.io",
            "12345678901.dkr.ecr.eu-central-1.amazonaws.com",
            "123456789012.dkr.ecr.eu-central-1.amazonaws.com.evil.example",
            "123456789012.dkr.ecr.a.b.amazonaws.com",
            "123456789012.dkr.ecr.evil.example/.amazonaws.com",
            "123456789012.dkr.ecr.amazonaws.com",
        ] {
            assert_eq!(of(other), None, "{other}");
        }
        let own = Url::parse("http://127.0.0.1:5000").unwrap();
        let endpoint = EcrEndpoint::of("ecr.example", Some(&own)).unwrap();
        assert_eq!((endpoint.url.as_str(), endpoint.region.as_str()), ("http://127.0.0.1:5000/", "us-east-1"));
    }
}

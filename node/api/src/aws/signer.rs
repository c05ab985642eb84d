//! Authenticates AWS calls by their SigV4 signature.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_aws::{ErrorCode, sigv4};
use flotilla_base::Secret;
use flotilla_registry::access::PrincipalArn;
use flotilla_server::{AppState, RequestContext};
use flotilla_service::{Caller, RetryKey, ServiceError, SignInError, SignInFailure, SignedIn};
use flotilla_state::IdempotencyKey;
use http::{HeaderMap, request};

use super::{AwsError, Row};

/// Maximum length of the `amz-sdk-invocation-id` header. SDKs send a UUID.
const MAX_INVOCATION_BYTES: usize = 64;

/// The owner of the access key that a request names. Not authenticated until [`Signer::verify`] succeeds.
pub(super) struct Signer {
    claim: sigv4::Claim,
    principal: PrincipalArn,
    secret: Secret,
    session: Option<Arc<SignedIn>>,
}

impl Signer {
    /// Looks up the access key or session that the request names.
    ///
    /// # Errors
    /// Fails if the request is not properly signed, or if the key is unknown or expired.
    pub(super) async fn find(app: &AppState, head: &request::Parts) -> Result<Self, AwsError> {
        let claim = sigv4::claim(head).map_err(|error| signature_error(&error))?;
        let invalid =
            || AwsError::new(ErrorCode::UNRECOGNIZED_CLIENT, "The security token included in the request is invalid.");
        let service_error = |error: &ServiceError| AwsError::from_service(error, &app.account_id());
        let access = &app.services.access;
        let Some(token) = &claim.session_token else {
            let key = access.signing_key(&claim.access_key_id).await.map_err(|error| service_error(&error))?;
            let (principal, secret) = key.ok_or_else(invalid)?;
            return Ok(Self { claim, principal, secret, session: None });
        };
        let session = access.session_key(&claim.access_key_id, token).await.map_err(|failure| match failure {
            SignInFailure::Refused(SignInError::Expired) => {
                AwsError::new(ErrorCode::EXPIRED_TOKEN, "The security token included in the request is expired")
            }
            SignInFailure::Refused(_) => invalid(),
            SignInFailure::Service(error) => service_error(&error),
        })?;
        let (session, secret) = session;
        Ok(Self { claim, principal: session.principal.clone(), secret, session: Some(session) })
    }

    /// Verifies the request's signature and returns the authenticated caller.
    ///
    /// # Errors
    /// Fails if the signature is invalid or scoped to another service.
    pub(super) fn verify(
        self,
        app: &AppState,
        context: &RequestContext,
        head: &request::Parts,
        body: &Bytes,
        row: &Row,
    ) -> Result<Caller, AwsError> {
        let Self { claim, principal, secret, session } = self;
        let expected = row.service.signing_name();
        if claim.scope.service != expected {
            let text = format!("Credential should be scoped to correct service: '{expected}'.");
            return Err(AwsError::new(ErrorCode::INVALID_SIGNATURE, text));
        }
        let now = app.host.clock.now();
        claim.verify(head, body, &secret, now).map_err(|error| signature_error(&error))?;
        if session.is_none() {
            app.services.key_uses.note(&claim.access_key_id, expected, &claim.scope.region, now);
        }
        Ok(Caller {
            access_key: Some(claim.access_key_id),
            session_policy: session.as_ref().and_then(|session| session.session_policy()),
            region: Some(claim.scope.region),
            idempotency: idempotency_key(&head.headers, row.name, body).map(RetryKey::new),
            session,
            ..context.caller(principal)
        })
    }
}

fn signature_error(error: &sigv4::SignatureError) -> AwsError {
    AwsError::new(error.code(), error.to_string())
}

/// Returns a key that is the same for every attempt of one SDK call. If the reply to a create call is lost, the retry
/// is recognised by this key, and succeeds instead of failing with "already exists".
fn idempotency_key(headers: &HeaderMap, operation: &str, body: &[u8]) -> Option<IdempotencyKey> {
    let invocation = headers.get("amz-sdk-invocation-id")?.to_str().ok()?;
    (1..=MAX_INVOCATION_BYTES).contains(&invocation.len()).then(|| IdempotencyKey {
        invocation: invocation.to_owned(),
        operation: operation.to_owned(),
        body: *blake3::hash(body).as_bytes(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_idempotency_key_depends_on_invocation_id_operation_and_body() {
        let key = |invocation: &str, operation, body: &[u8]| {
            let headers = HeaderMap::from_iter([(
                http::HeaderName::from_static("amz-sdk-invocation-id"),
                invocation.parse().unwrap(),
            )]);
            idempotency_key(&headers, operation, body)
        };
        let first = key("a", "CreateRepository", b"{}").unwrap();
        assert_eq!(key("a", "CreateRepository", b"{}").unwrap(), first);
        for other in [key("b", "CreateRepository", b"{}"), key("a", "X", b"{}"), key("a", "CreateRepository", b"{ }")] {
            assert_ne!(other.unwrap(), first);
        }
        assert_eq!(key(&"a".repeat(65), "X", b""), None);
        assert_eq!(key("", "X", b""), None);
        assert_eq!(idempotency_key(&HeaderMap::new(), "X", b""), None);
    }
}

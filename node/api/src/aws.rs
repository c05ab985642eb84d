//! The AWS API: looks up the operation in `table`, verifies the request's signature and runs the handler. The same code
//! path serves JSON (ECR, Secrets Manager and Flotilla's own operations) and Query with XML (IAM, STS).
//!
//! Checks run in this order: signature, input constraints, permission, existence of the resource, state of the
//! resource.

mod account;
mod authorization;
mod cache_rules;
mod error;
mod explain;
mod flotilla;
mod handle;
mod iam;
mod image_name;
mod images;
mod layers;
mod lifecycle;
mod page;
mod payload;
mod policies;
mod protocol;
mod quotas;
mod replication;
mod repositories;
mod rule_options;
mod scanning;
mod secrets;
mod shapes;
mod signer;
mod signing;
mod sts;
mod table;
mod tags;
mod templates;
mod usage;

use flotilla_aws::{ErrorCode, sigv4};
use flotilla_registry::access::PrincipalArn;
use http::{Request, Response, header, request};
use hyper::body::Incoming;

use self::{
    error::AwsError,
    handle::{Call, Failure, Handle, OpenTo, calls, repository, repository_resource},
    payload::Payload,
    protocol::Protocol,
    signer::Signer,
    table::Row,
};
use crate::{
    Door,
    http::{
        Arrival, Body, Entrance,
        request_body::{CollectError, collect, discard},
    },
};

/// Maximum body size of an unsigned request: enough for a percent-encoded identity token and session policy.
const UNSIGNED_LIMIT_BYTES: usize = 32 << 10;

pub(crate) async fn serve(door: &Door, arrival: &Arrival, request: Request<Incoming>) -> Response<Body> {
    arrival.record.note(|facts| facts.api = "aws");
    let protocol = Protocol::of(request.headers());
    match answer(door, arrival, protocol, request).await {
        Ok(reply) => protocol.success(reply),
        Err(error) => {
            arrival.record.note(|facts| facts.error = Some(error.logged()));
            protocol.failure(&error, arrival.request)
        }
    }
}

/// Lists the service, name and required permission of every operation, for tests that exercise all of them.
#[cfg(test)]
pub(crate) fn operations()
-> impl Iterator<Item = (flotilla_aws::Service, &'static str, flotilla_registry::access::Action)> {
    table::TABLE.iter().map(|row| (row.service, row.name, row.action))
}

async fn answer(
    door: &Door,
    arrival: &Arrival,
    protocol: Protocol,
    request: Request<Incoming>,
) -> Result<Vec<u8>, AwsError> {
    let (head, body) = request.into_parts();
    if head.headers.contains_key(header::AUTHORIZATION) && door.refuses_credentials(arrival) {
        discard(body).await;
        let text = "Credentials are not accepted over plain HTTP; use TLS, or set http.allow_plaintext.";
        return Err(AwsError::new(ErrorCode::ACCESS_DENIED, text));
    }
    if arrival.entrance == Entrance::Socket {
        return by_socket(door, arrival, protocol, &head, body).await;
    }
    if protocol == Protocol::Query && !head.headers.contains_key(header::AUTHORIZATION) {
        return Box::pin(unsigned(door, arrival, &head, body)).await;
    }
    // Look up the key first, so that no body is buffered for a caller with an unknown key.
    let signer = match Signer::find(door, &head).await {
        Ok(signer) => signer,
        Err(error) => {
            note_wrong_key(door, arrival, &head, &error);
            discard(body).await;
            return Err(error);
        }
    };
    // The body limit comes from the unverified operation header. A caller that signed for a different operation is
    // rejected when the signature is verified.
    let limit_bytes = protocol.body_limit_bytes(&head.headers);
    let room = if limit_bytes > handle::BODY_LIMIT_BYTES { &door.parts } else { &door.calls };
    let body = collect(body, limit_bytes, room).await.map_err(|error| not_collected(&error))?;
    let (row, payload) = protocol.read(&head, &body)?;
    arrival.record.note(|facts| facts.operation = Some(row.action.0));
    let caller = signer.verify(door, arrival, &head, &body, row);
    let caller = caller.inspect_err(|error| note_wrong_key(door, arrival, &head, error))?;
    arrival.record.note(|facts| facts.principal = Some(caller.principal.to_string()));
    (row.run)(door, arrival, &caller, payload).await
}

/// Records an audit event if `error` means an unknown access key or a wrong signature.
fn note_wrong_key(door: &Door, arrival: &Arrival, head: &request::Parts, error: &AwsError) {
    if [ErrorCode::UNRECOGNIZED_CLIENT, ErrorCode::INVALID_SIGNATURE].contains(&error.code()) {
        let claim = sigv4::claim(head).ok();
        let key = claim.as_ref().map(|claim| claim.access_key_id.as_str());
        door.services.audit.wrong_key(key, arrival.client, arrival.request);
    }
}

/// Serves an unsigned form. Only `AssumeRoleWithWebIdentity` accepts one, because a token in the form authenticates the
/// caller.
async fn unsigned(door: &Door, arrival: &Arrival, head: &request::Parts, body: Incoming) -> Result<Vec<u8>, AwsError> {
    let body = collect(body, UNSIGNED_LIMIT_BYTES, &door.forms).await.map_err(|error| not_collected(&error))?;
    let read = Protocol::Query.read(head, &body).ok().filter(|(row, _)| row.open_to == OpenTo::Anybody);
    let Some((row, payload)) = read else {
        let missing = sigv4::SignatureError::Missing;
        return Err(AwsError::new(missing.code(), missing.to_string()));
    };
    if door.refuses_credentials(arrival) {
        let text = "Tokens are not accepted over plain HTTP; use TLS, or set http.allow_plaintext.";
        return Err(AwsError::new(ErrorCode::ACCESS_DENIED, text));
    }
    arrival.record.note(|facts| facts.operation = Some(row.action.0));
    (row.run)(door, arrival, &arrival.caller(PrincipalArn::anonymous()), payload).await
}

/// Serves a call on the node's Unix socket. Any process that can open the socket acts as root; signatures are ignored.
async fn by_socket(
    door: &Door,
    arrival: &Arrival,
    protocol: Protocol,
    head: &request::Parts,
    body: Incoming,
) -> Result<Vec<u8>, AwsError> {
    let limit_bytes = protocol.body_limit_bytes(&head.headers);
    let room = if limit_bytes > handle::BODY_LIMIT_BYTES { &door.parts } else { &door.calls };
    let body = collect(body, limit_bytes, room).await.map_err(|error| not_collected(&error))?;
    let (row, payload) = protocol.read(head, &body)?;
    let caller = arrival.caller(PrincipalArn::root(&door.account_id()));
    arrival.record.note(|facts| {
        facts.operation = Some(row.action.0);
        facts.principal = Some(caller.principal.to_string());
    });
    (row.run)(door, arrival, &caller, payload).await
}

fn not_collected(error: &CollectError) -> AwsError {
    let code = match error {
        CollectError::TooLong(_) => error::TOO_LARGE,
        CollectError::Busy => ErrorCode::THROTTLING,
        CollectError::Slow | CollectError::Cut => ErrorCode::SERIALIZATION,
    };
    AwsError::new(code, error.to_string())
}

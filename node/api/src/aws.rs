//! The AWS API. For each request, it looks up the operation in `table`, verifies the signature and runs the handler.
//!
//! The same code serves three wire protocols:
//! - JSON, for ECR, CloudWatch, EventBridge, KMS, Secrets Manager and Flotilla's own operations.
//! - AWS Query with XML responses, for IAM, STS and CloudWatch.
//! - REST-JSON, for Signer.
//!
//! Checks run in this order: signature, input constraints, permission, unknown members, existence of the resource,
//! state of the resource.

mod cloudwatch;
mod dispatch;
mod ecr;
mod error;
mod events;
mod failed_pulls;
mod flotilla;
mod handle;
mod iam;
mod image_name;
mod kms;
mod page;
mod payload;
mod policy_review;
mod protocol;
mod secrets;
mod shapes;
mod signer;
mod signing_profiles;
mod simulation;
mod source_settings;
mod sts;
mod table;

use bytes::Bytes;
use flotilla_aws::{ErrorCode, Service, sigv4};
use flotilla_registry::access::{Action, PrincipalArn};
use flotilla_server::{AppState, Body, CollectError, ListenerKind, RequestContext, collect, discard};
use flotilla_service::Caller;
use http::{Request, Response, header, request};
use hyper::body::Incoming;

pub(crate) use self::{dispatch::Row, error::AwsError, source_settings::lend_to_migrations, table::TABLE};
use self::{
    handle::{Call, Failure, Handle, OpenTo, Reply, calls, calls_on, demand_of, repository, repository_resource},
    payload::Payload,
    protocol::Protocol,
    signer::Signer,
};

/// Maximum body size of a request without an AWS signature. It fits an identity token and a session policy, both
/// percent-encoded.
const UNSIGNED_LIMIT_BYTES: usize = 112 << 10;

pub(crate) async fn serve(app: &AppState, context: &RequestContext, request: Request<Incoming>) -> Response<Body> {
    context.log.update(|fields| fields.api = "aws");
    let protocol = Protocol::of(request.headers());
    match dispatch(app, context, protocol, request).await {
        Ok(reply) => protocol.success(reply),
        Err(error) => {
            context.log.update(|fields| fields.error = Some(error.log_text()));
            protocol.failure(&error, context.request_id)
        }
    }
}

/// Runs an operation for a caller who was authenticated without a signature, and returns its output as JSON.
pub(crate) async fn call(
    app: &AppState,
    context: &RequestContext,
    caller: &Caller,
    service: Service,
    name: &str,
    input: &[u8],
) -> Result<Vec<u8>, AwsError> {
    let row = Row::find(service, name);
    let row = row.ok_or_else(|| AwsError::new(ErrorCode::UNKNOWN_OPERATION, format!("{name} is not served here")))?;
    context.log.update(|fields| fields.operation = Some(row.action.0));
    Ok(row.run(app, context, caller, Payload::Json(Bytes::copy_from_slice(input))).await?.output)
}

/// Returns the permission that an operation needs.
pub(crate) fn action(service: Service, name: &str) -> Option<Action> {
    Row::find(service, name).map(|row| row.action)
}

/// Lists the service, name and required permission of every operation, for tests that exercise all of them.
#[cfg(test)]
pub(crate) fn operations() -> impl Iterator<Item = (Service, &'static str, Action)> {
    TABLE.iter().map(|row| (row.service, row.name, row.action))
}

async fn dispatch(
    app: &AppState,
    context: &RequestContext,
    protocol: Protocol,
    request: Request<Incoming>,
) -> Result<Reply, AwsError> {
    let (head, body) = request.into_parts();
    if head.headers.contains_key(header::AUTHORIZATION) && app.refuses_credentials(context) {
        discard(body).await;
        let text = "Credentials are not accepted over plain HTTP; use TLS, or set http.allow_plaintext.";
        return Err(AwsError::new(ErrorCode::ACCESS_DENIED, text));
    }
    if context.listener_kind == ListenerKind::Socket {
        return serve_socket(app, context, protocol, &head, body).await;
    }
    if !head.headers.contains_key(header::AUTHORIZATION) && protocol.may_be_unsigned(&head.headers) {
        return Box::pin(serve_unsigned(app, context, protocol, &head, body)).await;
    }
    // Look up the key first, so that no body is buffered for a caller with an unknown key.
    let signer = match Signer::find(app, &head).await {
        Ok(signer) => signer,
        Err(error) => {
            audit_wrong_key(app, context, &head, &error);
            discard(body).await;
            return Err(error);
        }
    };
    // Choose the body size limit from the operation named in a header. The signature is not verified yet, so the caller
    // could alter that header to get a higher limit. That gains nothing, because the signature check below would then
    // fail.
    let limit_bytes = protocol.body_limit_bytes(&head.headers);
    let budget = if limit_bytes > handle::BODY_LIMIT_BYTES { &app.part_budget } else { &app.call_budget };
    let body = collect(body, limit_bytes, budget).await.map_err(|error| body_error(&error))?;
    let (row, payload) = protocol.read(&head, &body)?;
    context.log.update(|fields| fields.operation = Some(row.action.0));
    let identify = async {
        let caught_up = row.catch_up(app).await;
        let signer = if matches!(caught_up, Ok(true)) { Signer::find(app, &head).await? } else { signer };
        let caller = signer.verify(app, context, &head, &body, row)?;
        caught_up.map(|_| caller).map_err(|error| AwsError::from_service(&error, &app.account_id()))
    };
    let caller = identify.await.inspect_err(|error| audit_wrong_key(app, context, &head, error))?;
    context.log.update(|fields| fields.principal = Some(caller.principal.to_string()));
    let reply = row.run(app, context, &caller, payload).await;
    reply.inspect_err(|error| failed_pulls::record_call(app, &caller, row, &body, error))
}

/// Records an audit event if `error` means an unknown access key or a wrong signature.
fn audit_wrong_key(app: &AppState, context: &RequestContext, head: &request::Parts, error: &AwsError) {
    if [ErrorCode::UNRECOGNIZED_CLIENT, ErrorCode::INVALID_SIGNATURE].contains(&error.code()) {
        let claim = sigv4::claim(head).ok();
        let key = claim.as_ref().map(|claim| claim.access_key_id.as_str());
        app.services.audit.record_wrong_key(key, context.client, context.request_id);
    }
}

/// Serves a request that has no AWS signature. Only the operations that sign a caller in may be called this way.
async fn serve_unsigned(
    app: &AppState,
    context: &RequestContext,
    protocol: Protocol,
    head: &request::Parts,
    body: Incoming,
) -> Result<Reply, AwsError> {
    let body = collect(body, UNSIGNED_LIMIT_BYTES, &app.form_budget).await.map_err(|error| body_error(&error))?;
    let read = protocol.read(head, &body).ok().filter(|(row, _)| row.open_to == OpenTo::Unsigned);
    let Some((row, payload)) = read else {
        let missing = sigv4::SignatureError::Missing;
        return Err(AwsError::new(missing.code(), missing.to_string()));
    };
    if app.refuses_credentials(context) {
        let text = "Tokens are not accepted over plain HTTP; use TLS, or set http.allow_plaintext.";
        return Err(AwsError::new(ErrorCode::ACCESS_DENIED, text));
    }
    context.log.update(|fields| fields.operation = Some(row.action.0));
    row.catch_up(app).await.map_err(|error| AwsError::from_service(&error, &app.account_id()))?;
    row.run(app, context, &context.caller(PrincipalArn::anonymous()), payload).await
}

/// Serves a call on the node's Unix socket. Any process that can open the socket acts as root; signatures are ignored.
async fn serve_socket(
    app: &AppState,
    context: &RequestContext,
    protocol: Protocol,
    head: &request::Parts,
    body: Incoming,
) -> Result<Reply, AwsError> {
    let limit_bytes = protocol.body_limit_bytes(&head.headers);
    let budget = if limit_bytes > handle::BODY_LIMIT_BYTES { &app.part_budget } else { &app.call_budget };
    let body = collect(body, limit_bytes, budget).await.map_err(|error| body_error(&error))?;
    let (row, payload) = protocol.read(head, &body)?;
    let caller = context.caller(PrincipalArn::root(&app.account_id()));
    context.log.update(|fields| {
        fields.operation = Some(row.action.0);
        fields.principal = Some(caller.principal.to_string());
    });
    let reply = row.run(app, context, &caller, payload).await;
    reply.inspect_err(|error| failed_pulls::record_call(app, &caller, row, &body, error))
}

pub(crate) fn body_error(error: &CollectError) -> AwsError {
    let code = match error {
        CollectError::TooLong(_) => error::TOO_LARGE,
        CollectError::Busy => ErrorCode::THROTTLING,
        CollectError::Slow | CollectError::Truncated => ErrorCode::SERIALIZATION,
    };
    AwsError::new(code, error.to_string())
}

//! The steps that every operation goes through: decode, validate, authorize, handle and encode.
//!
//! Keep these steps non-generic where possible. Generic code would be compiled again for each of the more than 300
//! operations.

use flotilla_aws::{AnyInput, Data, ErrorCode, InputOf, Service, json, query, validate::InvalidParameter};
use flotilla_registry::access::Action;
use flotilla_runtime::BoxFuture;
use flotilla_server::{AppState, ListenerKind, RequestContext};
use flotilla_service::{Caller, Demand, Permit, ServiceError};
use parking_lot::Mutex;

use super::{
    AwsError, Call, Failure, Handle, OpenTo, Payload, Reply, cloudwatch, demand_of, events, kms, secrets,
    signing_profiles,
};

/// The beginnings of the names of operations that change nothing, or only an unfinished upload.
const READS: &[&str] = &[
    "BatchCheck",
    "BatchGet",
    "Check",
    "Describe",
    "Explain",
    "Find",
    "Get",
    "List",
    "Preview",
    "Read",
    "Relay",
    "Resolve",
    "Review",
    "Search",
    "Simulate",
    "UploadLayerPart",
    "Validate",
];
/// The beginnings of the names of operations that act or hand something out, and must work without a majority.
const LOCAL_OPERATIONS: &[&str] = &[
    "AbortPromotion",
    "AssumeRole",
    "CreateBackup",
    "CreateConsoleLink",
    "EvictCache",
    "Export",
    "PromoteNode",
    "RefreshImage",
    "StartScrub",
    "Test",
    "WarmImage",
];

/// The beginnings of the names of the other operations that must work while the recovery regions are unreachable. A
/// promotion may undo them.
const UNSYNCED_OPERATIONS: &[&str] = &[
    "CancelWarming",
    "DeleteImageReporter",
    "DrainNode",
    "FinalizeUpgrade",
    "FinishBackup",
    "HoldBackupTurn",
    "InitiateLayerUpload",
    "PutRecoverySettings",
    "RemoveNode",
    "Report",
    "ReweightNode",
    "RunLifecycle",
    "Scan",
    "SetMaintenance",
    "Start",
];

/// The operations that do not begin while the recovery regions are unreachable, like their counterparts in the OCI API.
/// A revocation does begin, so that it holds at least on this side.
const IMAGE_CHANGES: &[&str] = &["BatchDeleteImage", "DeleteRepository", "PutImage"];

type Replying<'a> = BoxFuture<'a, Result<Reply, AwsError>>;

/// One entry of the operation table: the operation's wire name, required permission and handler.
pub(crate) struct Row {
    pub(super) service: Service,
    pub(super) name: &'static str,
    pub(super) action: Action,
    pub(super) open_to: OpenTo,
    pub(super) body_limit_bytes: usize,
    default_input: fn() -> Box<dyn Input>,
}

/// The steps that depend on the operation's types.
trait Input: AnyInput {
    fn demand(&self) -> Result<Demand, InvalidParameter>;
    fn handle(self: Box<Self>, call: Call<'_>) -> BoxFuture<'_, Result<Box<dyn Data>, Failure>>;
}

impl<O: Handle> Input for InputOf<O> {
    fn demand(&self) -> Result<Demand, InvalidParameter> {
        demand_of::<O>(&self.0)
    }

    fn handle(self: Box<Self>, call: Call<'_>) -> BoxFuture<'_, Result<Box<dyn Data>, Failure>> {
        Box::pin(async move {
            match O::handle(call, self.0).await {
                Ok(output) => Ok(Box::new(output) as _),
                Err(failure) => Err(failure),
            }
        })
    }
}

/// One call of an operation, before it is authorized.
#[derive(Clone, Copy)]
struct Invocation<'a> {
    row: &'a Row,
    app: &'a AppState,
    context: &'a RequestContext,
    caller: &'a Caller,
}

pub(super) const fn row<O: Handle>() -> Row {
    Row {
        service: O::SERVICE,
        name: O::NAME,
        action: O::ACTION,
        open_to: O::OPEN_TO,
        body_limit_bytes: O::BODY_LIMIT_BYTES,
        default_input: || Box::new(InputOf::<O>(Default::default())),
    }
}

impl Row {
    /// Runs the operation and returns its reply.
    pub(super) fn run<'a>(
        &'a self,
        app: &'a AppState,
        context: &'a RequestContext,
        caller: &'a Caller,
        payload: Payload,
    ) -> Replying<'a> {
        let reply = Box::pin(run(Invocation { row: self, app, context, caller }, payload));
        let rename_error = match self.service {
            Service::CloudWatch => cloudwatch::rename_error,
            Service::Events => events::rename_error,
            Service::Kms => kms::rename_error,
            Service::Signer if self.name.ends_with("Resource") => signing_profiles::rename_tag_error,
            Service::Signer => signing_profiles::rename_error,
            _ => return reply,
        };
        Box::pin(async move { reply.await.map_err(rename_error) })
    }

    /// Catches up as far as the operation needs, and returns whether its caller must be identified again. An operation
    /// counts as a change of the replicated state unless it is listed.
    ///
    /// # Errors
    /// `Unavailable` for such a change, if the node reaches no majority.
    pub(crate) async fn catch_up(&self, app: &AppState) -> Result<bool, ServiceError> {
        if self.is_among(READS) {
            return Ok(false);
        }
        match self.is_among(LOCAL_OPERATIONS) {
            true => app.services.access.catch_up().await,
            false => app.services.access.catch_up_for_change().await?,
        }
        Ok(true)
    }

    fn is_among(&self, beginnings: &[&str]) -> bool {
        beginnings.iter().any(|beginning| self.name.starts_with(beginning))
    }

    /// Returns the demand of an input in JSON, which need not be complete.
    pub(super) fn demand_for(&self, body: &[u8]) -> Option<Demand> {
        let mut input = (self.default_input)();
        let _checked = json::read_input(body, &mut *input).ok()?;
        input.demand().ok()
    }

    fn malformed(&self, error: &dyn ToString) -> AwsError {
        match self.service {
            // The decoder's message quotes the offending value, which may be a secret for these services.
            Service::Events | Service::SecretsManager | Service::Sts => {
                AwsError::new(ErrorCode::SERIALIZATION, "a member of the body has the wrong type")
            }
            _ => AwsError::new(ErrorCode::SERIALIZATION, error.to_string()),
        }
    }
}

async fn run(invocation: Invocation<'_>, payload: Payload) -> Result<Reply, AwsError> {
    let Invocation { row, app, context, .. } = invocation;
    let is_form = matches!(payload, Payload::Query(_));
    let mut input = (row.default_input)();
    let mut known = Ok(());
    let checked = match payload {
        Payload::Json(body) => {
            let checked = json::read_input(&body, &mut *input).map_err(|error| row.malformed(&error))?;
            known = json::refuse_unknown_members(&body, &mut *input);
            checked
        }
        Payload::Query(form) if query::is_spoken_by(row.service) => {
            form.read_input(&mut *input).map_err(|error| row.malformed(&error))?
        }
        Payload::Query(_) => return Err(row.malformed(&"this service does not speak the Query protocol")),
    };
    // A misspelt member is the likely cause of a missing one.
    checked.map_err(|violation| known.clone().err().unwrap_or(violation))?;
    let mut demand = input.demand()?;
    let permit = invocation.authorize(&mut demand).await?;
    known?;
    if IMAGE_CHANGES.contains(&row.name) {
        app.services.access.confirm_change().await.map_err(|error| invocation.error(error.into()))?;
    }
    let stream = Mutex::new(None);
    let call = Call { app, context, permit, stream: &stream };
    let outcome = input.handle(call).await.map(|output| match is_form {
        true => query::reply(row.service, row.name, &*output, &context.request_id.to_string()).into_bytes(),
        false => json::encode_any(&*output),
    });
    // A client also takes "not found" or "already exists" to mean that its earlier attempt has worked.
    let is_verdict =
        !matches!(outcome, Err(Failure::Service(ServiceError::Apart(_) | ServiceError::Unavailable { .. })));
    if is_verdict && ![READS, LOCAL_OPERATIONS, UNSYNCED_OPERATIONS].iter().any(|names| row.is_among(names)) {
        app.services.access.confirm_change().await.map_err(|error| invocation.error(error.into()))?;
    }
    let output = outcome.map_err(|failure| invocation.error(failure))?;
    Ok(Reply { output, stream: stream.into_inner().filter(|_| !is_form) })
}

impl<'a> Invocation<'a> {
    fn authorize(self, demand: &'a mut Demand) -> BoxFuture<'a, Result<Permit<'a>, AwsError>> {
        let Self { row, app, context, caller } = self;
        let access = &app.services.access;
        Box::pin(async move {
            access.check_other_account(caller, row.name, row.action).map_err(|error| self.service_error(&error))?;
            access.resolve(caller, demand).await.map_err(|error| self.service_error(&error))?;
            // Policies do not apply on the Unix socket, so that operators who locked themselves out can recover.
            let is_local = context.listener_kind == ListenerKind::Socket;
            if is_local || matches!(row.open_to, OpenTo::Signers | OpenTo::Unsigned) {
                return Ok(access.waive(caller, demand));
            }
            access.authorize(caller, demand).map_err(|error| self.service_error(&error))
        })
    }

    fn error(self, failure: Failure) -> AwsError {
        match failure {
            Failure::Service(error) if self.row.service == Service::SecretsManager => {
                secrets::error(&error, &self.app.account_id())
            }
            Failure::Service(error) => self.service_error(&error),
            Failure::Aws(error) => error,
        }
    }

    fn service_error(self, error: &ServiceError) -> AwsError {
        AwsError::from_denied(error, self.caller, &self.app.account_id(), &self.app.admin.account.home_region())
    }
}

//! Serves the web console. The pages are in their own crate, to which this module lends the sessions and the operations
//! of the AWS API.

mod sign_on;

use flotilla_aws::{ErrorCode, Service};
use flotilla_base::Timestamp;
use flotilla_console::{ApiError, Backend, Call, ConsoleSession, Credential, PageRequest, ROOT, Scope, SignOn, Turn};
use flotilla_registry::access::{PrincipalArn, Resource};
use flotilla_runtime::BoxFuture;
use flotilla_server::{AppState, Body, ListenerKind, RequestContext, collect};
use flotilla_service::{Caller, ConsoleSignInError, ServiceError};
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use hyper::body::Incoming;

use crate::aws::{self, AwsError, Row};

/// Maximum size of a form from a visitor who is not signed in. It fits an access key, a link or a role's ticket.
const SIGN_IN_LIMIT_BYTES: usize = 8 << 10;
/// Maximum size of other forms. It fits a template with both policies, percent-encoded.
const FORM_LIMIT_BYTES: usize = 512 << 10;

/// Returns whether the request is for the console, or is a browser's request for `/`.
pub(crate) fn wants<B>(app: &AppState, context: &RequestContext, request: &Request<B>) -> bool {
    let (path, headers) = (request.uri().path(), request.headers());
    let is_below_root = path.strip_prefix(ROOT).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
    let is_browser = || headers.get(header::ACCEPT).is_some_and(|types| types.as_bytes().starts_with(b"text/html"));
    let matches = match *request.method() {
        Method::GET | Method::HEAD => is_below_root || (path == "/" && is_browser()),
        // The endpoint of an AWS client may have any path.
        Method::POST => is_below_root && !headers.contains_key("x-amz-date"),
        _ => false,
    };
    matches && app.has_console && context.listener_kind == ListenerKind::Registry
}

pub(crate) async fn serve(app: &AppState, context: &RequestContext, request: Request<Incoming>) -> Response<Body> {
    context.log.update(|fields| fields.api = "console");
    let (head, body) = request.into_parts();
    if head.uri.path() == "/" {
        let mut response = Response::new(Body::Empty);
        *response.status_mut() = StatusCode::FOUND;
        response.headers_mut().insert(header::LOCATION, HeaderValue::from_static(ROOT));
        return response;
    }
    let visitor = context.caller(PrincipalArn::anonymous());
    // `http.allow_plaintext` does not apply, because an eavesdropper could use the cookie to act as the user for hours.
    let token = flotilla_console::session_token(&head.headers).filter(|_| context.private);
    let user = match token {
        // This fails only for a key that this node does not know and cannot ask about, so the session is of no use.
        Some(token) => app.services.console.resume(&visitor, token).await.ok().flatten(),
        None => None,
    };
    let principal = user.as_ref().map(|user| user.principal.to_string());
    context.log.update(|fields| fields.principal.clone_from(&principal));
    let body = match user {
        Some(_) => collect(body, FORM_LIMIT_BYTES, &app.call_budget).await,
        None => collect(body, SIGN_IN_LIMIT_BYTES, &app.form_budget).await,
    };
    let request = PageRequest {
        principal,
        is_private: context.private,
        scheme: context.public_url.scheme,
        host: context.public_url.authority.clone(),
        node_name: app.admin.local.node().name.clone(),
        home_region: app.admin.account.home_region(),
        account_id: app.account_id(),
        is_isolated: app.services.pull.is_isolated(),
        now: app.host.clock.now(),
        nonce: app.host.entropy.u128(),
    };
    let node = Node { app, context, visitor, token, user };
    let body = body.map_err(|error| node.error(&aws::body_error(&error)));
    flotilla_console::serve(&node, &request, &head, body).await.map(Body::Full)
}

/// This node, as one request to the console sees it.
struct Node<'a> {
    app: &'a AppState,
    context: &'a RequestContext,
    visitor: Caller,
    token: Option<&'a str>,
    user: Option<Caller>,
}

impl Node<'_> {
    /// Returns the user, if their session still holds once the node has caught up for `call`.
    async fn user_for(&self, call: &Call) -> Result<Option<Caller>, ServiceError> {
        match (Row::find(call.service, call.operation), self.token) {
            (Some(row), Some(token)) if self.user.is_some() && row.catch_up(self.app).await? => {
                self.app.services.console.resume(&self.visitor, token).await
            }
            _ => Ok(self.user.clone()),
        }
    }

    fn error(&self, error: &AwsError) -> ApiError {
        // Pages ask for things that need not exist, such as a policy, so that is no error of the request.
        if !error.code().0.ends_with("NotFoundException") {
            self.context.log.update(|fields| fields.error = Some(error.log_text()));
        }
        ApiError { is_temporary: error.retry_after().is_some(), ..ApiError::new(error.code(), error.message()) }
    }

    fn service_error(&self, error: &ServiceError) -> ApiError {
        self.error(&AwsError::from_service(error, &self.app.account_id()))
    }

    fn sign_in_error(&self, error: &ConsoleSignInError) -> ApiError {
        let (code, text) = match error {
            ConsoleSignInError::Wrong => (ErrorCode::ACCESS_DENIED, "The access key or its secret is wrong.".into()),
            ConsoleSignInError::InvalidLink => {
                (ErrorCode::ACCESS_DENIED, "This link has already been used, or has expired.".into())
            }
            ConsoleSignInError::TooManyAttempts { retry_after } => {
                let seconds = retry_after.as_secs() + 1;
                (
                    ErrorCode::THROTTLING,
                    format!("Too many attempts have failed. Try again in {}.", flotilla_base::count(seconds, "second")),
                )
            }
            ConsoleSignInError::Service(error) if self.app.services.pull.is_isolated() => {
                let message = "Without a majority of the cluster, this node accepts only access keys that it knows.";
                return ApiError { message: message.to_owned(), ..self.service_error(error) };
            }
            ConsoleSignInError::Service(error) => return self.service_error(error),
        };
        self.error(&AwsError::new(code, text))
    }
}

impl Backend for Node<'_> {
    fn sign_in<'a>(&'a self, credential: Credential<'a>) -> BoxFuture<'a, Result<ConsoleSession, ApiError>> {
        let sessions = &self.app.services.console;
        Box::pin(async move {
            let issued = match credential {
                Credential::Key { id, secret } => sessions.sign_in(&self.visitor, id, secret).await,
                Credential::Link { token } => sessions.redeem_link(&self.visitor, token).await,
            };
            let issued = issued.map_err(|error| self.sign_in_error(&error))?;
            Ok(ConsoleSession { token: issued.token, expires_at: issued.expires_at })
        })
    }

    fn sign_on(&self) -> &dyn SignOn {
        self
    }

    fn sign_out<'a>(&'a self, token: &'a str) -> BoxFuture<'a, Result<bool, ApiError>> {
        let sessions = &self.app.services.console;
        Box::pin(
            async move { sessions.sign_out(&self.visitor, token).await.map_err(|error| self.service_error(&error)) },
        )
    }

    fn admit(&self, area: String, token: (u128, Timestamp)) -> BoxFuture<'_, Result<Option<Turn<'_>>, ApiError>> {
        Box::pin(async move {
            let user = self.user.as_ref().ok_or_else(|| ApiError::new(ErrorCode::ACCESS_DENIED, "Sign in first."))?;
            let turn = self.app.services.console_forms.admit(user, &area, token).await;
            Ok(turn.map_err(|error| self.service_error(&error))?.map(|turn| Box::new(turn) as Turn<'_>))
        })
    }

    fn call<'a>(&'a self, call: &'a Call) -> BoxFuture<'a, Result<Vec<u8>, ApiError>> {
        Box::pin(async move {
            let user = self.user_for(call).await.map_err(|error| self.service_error(&error))?;
            let user = user.ok_or_else(|| ApiError::new(ErrorCode::ACCESS_DENIED, "Sign in first."))?;
            let caller = Caller { region: call.region.map(str::to_owned).or(user.region), ..user };
            let output = aws::call(self.app, self.context, &caller, call.service, call.operation, &call.input).await;
            output.map_err(|error| self.error(&error))
        })
    }

    fn allows(&self, service: Service, operation: &str, scope: Scope<'_>) -> bool {
        let resource = match scope {
            Scope::Cluster => Some(Resource::Cluster),
            Scope::Registry => Some(Resource::Registry),
            Scope::Secret(name) => Some(Resource::Secret(name.to_owned())),
            Scope::SigningProfile(name) => Some(Resource::SigningProfile(name.to_owned())),
            Scope::Repository(name) => name.parse().ok().map(Resource::Repository),
        };
        let (Some(user), Some(action), Some(resource)) = (&self.user, aws::action(service, operation), resource) else {
            return false;
        };
        self.app.services.access.would_allow(user, action, &resource)
    }
}

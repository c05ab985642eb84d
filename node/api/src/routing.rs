//! Passes each request outside `/v2` to the AWS API, the console, or health and metrics.

use std::sync::Arc;

use flotilla_aws::signer::rest;
use flotilla_runtime::BoxFuture;
use flotilla_server::{AppState, Body, ListenerKind, OtherRoutes, RequestContext, operations};
use http::{HeaderValue, Method, Request, Response, header};
use hyper::body::Incoming;
use tokio::sync::oneshot;

use crate::{aws, console};

/// The routes through which a registry is managed.
pub struct ManagementRoutes;

impl OtherRoutes for ManagementRoutes {
    fn attach(&self, app: &Arc<AppState>) {
        aws::lend_to_migrations(app);
    }

    fn serve<'a>(
        &self,
        app: &'a Arc<AppState>,
        context: RequestContext,
        request: Request<Incoming>,
    ) -> BoxFuture<'a, Response<Body>> {
        Box::pin(route(app, context, request))
    }
}

async fn route(app: &Arc<AppState>, context: RequestContext, request: Request<Incoming>) -> Response<Body> {
    let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
    let is_for_signer = rest::is_spoken(request.headers());
    if !is_for_signer && console::wants(app, &context, &request) {
        return match is_read {
            true => Box::pin(console::serve(app, &context, request)).await,
            false => submit_form(app, context, request).await,
        };
    }
    // The mirror and admin listeners do not serve the AWS API.
    if matches!(context.listener_kind, ListenerKind::Mirror | ListenerKind::Admin) && (is_for_signer || !is_read) {
        return operations::not_found(&context);
    }
    // Accept any path, because AWS clients post to the path of their configured endpoint URL.
    if is_for_signer || request.method() == Method::POST {
        return Box::pin(aws::serve(app, &context, request)).await;
    }
    match *request.method() {
        Method::GET | Method::HEAD => operations::serve(app, &context, &request),
        _ => {
            context.log.update(|fields| fields.api = "http");
            let mut response = Response::new(Body::from("only GET, HEAD and POST are supported here\n"));
            *response.status_mut() = http::StatusCode::METHOD_NOT_ALLOWED;
            response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET, HEAD, POST"));
            response
        }
    }
}

/// Serves a form of the console in a task of its own. A browser drops its request at a second click, and that must
/// not stop a save between two of its steps.
async fn submit_form(app: &Arc<AppState>, context: RequestContext, request: Request<Incoming>) -> Response<Body> {
    let (task_app, (sender, receiver)) = (app.clone(), oneshot::channel());
    app.host.tasks.spawn_for_request("console form", async move {
        // The browser may have gone.
        let _ = sender.send(Box::pin(console::serve(&task_app, &context, request)).await);
    });
    receiver.await.unwrap_or_else(|_| {
        let mut response = Response::new(Body::from("the form ended without an answer\n"));
        *response.status_mut() = http::StatusCode::INTERNAL_SERVER_ERROR;
        response
    })
}

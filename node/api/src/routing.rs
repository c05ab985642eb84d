//! Passes each request to the API that serves it: OCI, AWS, the console, or health and metrics.

use std::sync::{Arc, atomic::Ordering};

use flotilla_aws::signer::rest;
use flotilla_runtime::BoxFuture;
use http::{HeaderValue, Method, Request, Response, header};
use hyper::body::Incoming;
use tokio::sync::oneshot;

use crate::{
    AppState, aws, console,
    http::{Body, BoundListeners, ListenerKind, RequestContext, RequestHandler, Server},
    oci, operations,
};

impl BoundListeners {
    /// Starts accepting connections. If `http.tls` is `"internal"`, first tries to issue a certificate.
    pub fn serve(self, mut app: AppState) -> BoxFuture<'static, Server> {
        app.browser_url = self.browser_url();
        app.forwarded_url = self.forwarded_url();
        // Boxed, so that the server and the APIs are compiled in this crate and not again in the calling crate.
        Box::pin(async move {
            let (host, observer) = (app.host.clone(), app.observer.clone());
            let certified = self.with_internal_certificate(&app.admin.authorities, &host).await;
            let app = Arc::new(app);
            aws::lend_to_migrations(&app);
            Server::start(certified, app, host, observer)
        })
    }
}

impl RequestHandler for AppState {
    async fn handle(self: &Arc<Self>, context: RequestContext, request: Request<Incoming>) -> Response<Body> {
        match self.trail(request.headers()) {
            Some(trail) => Box::pin(trail.scope(self.route(context, request))).await,
            None => oci::refuse_loop(&context),
        }
    }

    fn drain(&self) {
        self.draining.store(true, Ordering::Relaxed);
    }
}

impl AppState {
    async fn route(self: &Arc<Self>, mut context: RequestContext, request: Request<Incoming>) -> Response<Body> {
        // No client can pull through the socket, so replies name an address that clients can use.
        if context.listener_kind == ListenerKind::Socket
            && context.public_url.is_loopback()
            && let Some(url) = &self.browser_url
        {
            context.public_url = url.clone();
        }
        let path = request.uri().path();
        let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
        let is_registry = !matches!(context.listener_kind, ListenerKind::Admin | ListenerKind::Socket);
        if (path == "/v2" || path.starts_with("/v2/")) && is_registry {
            return oci::serve(self, &context, request).await;
        }
        let is_for_signer = rest::is_spoken(request.headers());
        if !is_for_signer && console::wants(self, &context, &request) {
            return match is_read {
                true => Box::pin(console::serve(self, &context, request)).await,
                false => self.submit_form(context, request).await,
            };
        }
        // The mirror and admin listeners do not serve the AWS API.
        if matches!(context.listener_kind, ListenerKind::Mirror | ListenerKind::Admin) && (is_for_signer || !is_read) {
            return operations::not_found(&context);
        }
        // Accept any path, because AWS clients post to the path of their configured endpoint URL.
        if is_for_signer || request.method() == Method::POST {
            return Box::pin(aws::serve(self, &context, request)).await;
        }
        match *request.method() {
            Method::GET | Method::HEAD => operations::serve(self, &context, &request),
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
    async fn submit_form(self: &Arc<Self>, context: RequestContext, request: Request<Incoming>) -> Response<Body> {
        let (app, (sender, receiver)) = (self.clone(), oneshot::channel());
        self.host.tasks.spawn_for_request("console form", async move {
            // The browser may have gone.
            let _ = sender.send(Box::pin(console::serve(&app, &context, request)).await);
        });
        receiver.await.unwrap_or_else(|_| {
            let mut response = Response::new(Body::from("the form ended without an answer\n"));
            *response.status_mut() = http::StatusCode::INTERNAL_SERVER_ERROR;
            response
        })
    }
}

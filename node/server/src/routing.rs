//! Passes each request to the OCI API or to the other routes.

use std::sync::{Arc, atomic::Ordering};

use flotilla_runtime::BoxFuture;
use http::{HeaderValue, Request, Response};
use hyper::body::Incoming;

use crate::{
    AppState,
    http::{Body, BoundListeners, ListenerKind, RequestContext, RequestHandler, Server},
    oci,
};

/// Serves the paths outside `/v2`. The crate `api` implements this.
pub trait OtherRoutes: Sync {
    /// Runs once, before the first request.
    fn attach(&self, app: &Arc<AppState>);

    fn serve<'a>(
        &self,
        app: &'a Arc<AppState>,
        context: RequestContext,
        request: Request<Incoming>,
    ) -> BoxFuture<'a, Response<Body>>;
}

struct Router {
    app: Arc<AppState>,
    others: &'static dyn OtherRoutes,
}

impl BoundListeners {
    /// Starts accepting connections. If `http.tls` is `"internal"`, first tries to issue a certificate.
    pub fn serve(self, mut app: AppState, others: &'static dyn OtherRoutes) -> BoxFuture<'static, Server> {
        app.browser_url = self.browser_url();
        app.forwarded_url = self.forwarded_url();
        // Boxed, so that the server is compiled in this crate and not again in the calling crate.
        Box::pin(async move {
            let (host, observer) = (app.host.clone(), app.observer.clone());
            let certified = self.with_internal_certificate(&app.admin.authorities, &host).await;
            let app = Arc::new(app);
            others.attach(&app);
            Server::start(certified, Arc::new(Router { app, others }), host, observer)
        })
    }
}

impl RequestHandler for Router {
    async fn handle(self: &Arc<Self>, context: RequestContext, request: Request<Incoming>) -> Response<Body> {
        let mut response = match self.app.trail(request.headers()) {
            Some(trail) => Box::pin(trail.scope(self.route(context, request))).await,
            None => oci::refuse_loop(&context),
        };
        if self.app.services.pull.is_isolated() {
            response.headers_mut().insert("x-flotilla-isolated", HeaderValue::from_static("true"));
        }
        response
    }

    fn drain(&self) {
        self.app.draining.store(true, Ordering::Relaxed);
    }
}

impl Router {
    async fn route(&self, mut context: RequestContext, request: Request<Incoming>) -> Response<Body> {
        // No client can pull through the socket, so replies name an address that clients can use.
        if context.listener_kind == ListenerKind::Socket
            && context.public_url.is_loopback()
            && let Some(url) = &self.app.browser_url
        {
            context.public_url = url.clone();
        }
        let path = request.uri().path();
        let is_registry = !matches!(context.listener_kind, ListenerKind::Admin | ListenerKind::Socket);
        if (path == "/v2" || path.starts_with("/v2/")) && is_registry {
            return oci::serve(&self.app, &context, request).await;
        }
        self.others.serve(&self.app, context, request).await
    }
}

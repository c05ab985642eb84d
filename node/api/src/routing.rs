//! Passes each request to the API that serves it: OCI, AWS or operations.

use std::sync::{Arc, atomic::Ordering};

use http::{HeaderValue, Method, Request, Response, header};
use hyper::body::Incoming;

use crate::{
    Door, aws,
    http::{Answer, Arrival, Body, Bound, Entrance, Server},
    oci, operations,
};

impl Bound {
    /// Starts accepting connections. If `http.tls` is `"internal"`, first tries to issue a certificate.
    pub async fn serve(self, door: Door) -> Server {
        let (host, observer) = (door.host.clone(), door.observer.clone());
        // Boxed, because few nodes need this future and it would enlarge the future of every caller.
        let certified = Box::pin(self.certified_by(&door.admin.authorities, &host)).await;
        Server::start(certified, Arc::new(door), host, observer)
    }
}

impl Answer for Door {
    async fn answer(&self, arrival: Arrival, request: Request<Incoming>) -> Response<Body> {
        match self.trail(request.headers()) {
            Some(trail) => Box::pin(trail.scope(self.route(arrival, request))).await,
            None => oci::refuse_loop(&arrival),
        }
    }

    fn drain(&self) {
        self.draining.store(true, Ordering::Relaxed);
    }
}

impl Door {
    async fn route(&self, arrival: Arrival, request: Request<Incoming>) -> Response<Body> {
        let path = request.uri().path();
        let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
        let is_registry = !matches!(arrival.entrance, Entrance::Admin | Entrance::Socket);
        if (path == "/v2" || path.starts_with("/v2/")) && is_registry {
            return oci::serve(self, &arrival, request).await;
        }
        // The mirror and admin listeners do not serve the AWS API.
        if matches!(arrival.entrance, Entrance::Mirror | Entrance::Admin) && !is_read {
            return operations::not_found(&arrival);
        }
        match *request.method() {
            // Accept any path, because AWS clients post to the path of their configured endpoint URL.
            Method::POST => Box::pin(aws::serve(self, &arrival, request)).await,
            Method::GET | Method::HEAD => operations::serve(self, &arrival, &request),
            _ => {
                arrival.record.note(|facts| facts.api = "http");
                let mut response = Response::new(Body::from("only GET, HEAD and POST are supported here\n"));
                *response.status_mut() = http::StatusCode::METHOD_NOT_ALLOWED;
                response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET, HEAD, POST"));
                response
            }
        }
    }
}

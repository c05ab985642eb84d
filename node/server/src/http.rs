//! The HTTP server below the APIs: listeners, TLS, connections, bodies, limits, and one log line per request.

mod bind_error;
pub(crate) mod body;
mod client_limit;
mod config;
mod connection;
mod joining;
mod listener;
mod ns;
pub(crate) mod observe;
mod proxy;
mod public_url;
mod reloadable;
pub(crate) mod request_body;
mod respond;
mod serve_connection;
mod server;
mod shared;
mod socket;
#[cfg(any(test, feature = "test-support"))]
pub mod test_client;
#[cfg(test)]
mod tests;
mod tls;

use std::net::IpAddr;

pub use bind_error::BindError;
pub(crate) use body::Body;
pub use config::{AdminConfig, HttpConfig, ListenersConfig, MirrorConfig};
use flotilla_base::RequestId;
pub use listener::BoundListeners;
pub(crate) use ns::Ns;
pub use public_url::{InvalidHost, PublicUrl};
pub use server::Server;
pub(crate) use shared::RequestHandler;
pub use tls::config::{TlsConfig, TlsFiles};

/// The kind of listener on which a request arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListenerKind {
    /// The main listener. It serves this cluster's repositories and the AWS API, and also metrics unless `[admin]` has
    /// its own listener.
    Registry,
    /// A listener that acts as a mirror of one upstream registry. Image names in requests are those of that registry.
    Mirror,
    /// Health checks and metrics for operators.
    Admin,
    /// The Unix socket in the node's folder. Any process that can open it acts as root.
    Socket,
}

/// Everything that is known about a request before authentication.
pub struct RequestContext {
    pub listener_kind: ListenerKind,
    /// Whether `mirror.hosts` is set. It lists host names under which this node acts as a mirror of another registry,
    /// without needing a separate port.
    pub has_mirror_hosts: bool,
    /// The registry that the client believes it is talking to (`?ns=`).
    pub(crate) ns: Ns,
    pub client: IpAddr,
    /// Whether the connection is safe from eavesdropping: TLS or loopback.
    pub private: bool,
    pub request_id: RequestId,
    /// The scheme and authority to use when a reply to this client contains a URL of this node.
    pub public_url: PublicUrl,
    pub ecr_hosts: public_url::EcrHosts,
    pub log: observe::RequestLog,
}

impl RequestContext {
    /// Creates the context for the calls of a background job. Policies apply to them, and no client sees the URLs in
    /// their replies.
    pub fn in_process(client: IpAddr, private: bool, request_id: RequestId) -> Self {
        Self {
            listener_kind: ListenerKind::Registry,
            has_mirror_hosts: false,
            ns: Ns::Absent,
            client,
            private,
            request_id,
            public_url: PublicUrl { scheme: "http", authority: "localhost".to_owned() },
            ecr_hosts: public_url::EcrHosts::default(),
            log: observe::RequestLog::default(),
        }
    }
}

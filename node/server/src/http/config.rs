use std::{
    net::SocketAddr,
    num::{NonZeroU32, NonZeroU64},
    time::Duration,
};

use ipnet::IpNet;
use serde::Deserialize;
use tokio::sync::Semaphore;

use super::TlsConfig;

/// The `[http]` section of the configuration.
///
/// A value of 0 never means "unlimited". Settings that cannot work with 0 reject it.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct HttpConfig {
    /// Addresses to listen on, each with a port (IPv6 in brackets). Port 0 picks a free port. Default:
    /// `["127.0.0.1:5000"]`.
    pub listen: Vec<SocketAddr>,
    /// Serves TLS on every address of `listen`. Default: plain HTTP.
    pub tls: Option<TlsConfig>,
    /// The URL at which clients reach this node, `https://registry.example.com[:port]`. Replies use it wherever they
    /// refer to this node: in the token realm, `proxyEndpoint` and `repositoryUri`.
    ///
    /// If it is not set, replies use the request's Host header, provided that it is a configured name, a loopback
    /// name or an IP address. Otherwise they use the node's local address.
    pub public_url: Option<String>,
    /// The URLs at which clients can reach this node. Other nodes pass them on to clients and operators. Default:
    /// derived from `listen`.
    pub advertise: Vec<String>,
    /// Additional host names by which clients may address this node, as `name` or `name:port`. A listener on a loopback
    /// address rejects requests whose Host header has an unknown name. Default: none.
    pub allowed_hosts: Vec<String>,
    /// Amazon ECR host names whose traffic is sent to this cluster instead of AWS. Each has the form
    /// `<account>.dkr.ecr.<region>.amazonaws.com`. Default: none.
    ///
    /// Clients may send these names in the Host header. Replies also use them, in `repositoryUri` and `proxyEndpoint`.
    /// A reply uses the name for the caller's region, or the first name if none matches.
    pub ecr_hosts: Vec<String>,
    /// Maximum concurrent connections; further ones wait in the listen queue. Must exceed the number of addresses in
    /// `listen`. Default: 4096.
    pub max_connections: NonZeroU32,
    /// Maximum size of a request's headers, in bytes. Default: 32 KiB.
    pub max_header_bytes: usize,
    /// Maximum number of headers in a request. Default: 100.
    pub max_headers: usize,
    /// Timeout for receiving a request's headers, counted from the first byte. It also limits the TLS handshake.
    /// Default: 10.
    pub header_read_timeout_seconds: NonZeroU64,
    /// Time after which a connection without requests is closed. Default: 60.
    pub idle_timeout_seconds: NonZeroU64,
    /// Time after which a connection is closed if the client reads nothing of a response. Default: 60.
    pub write_stall_timeout_seconds: NonZeroU64,
    /// Maximum concurrent connections per client address (per /64 for IPv6); further ones are closed. Loopback and
    /// `trusted_proxies` are exempt. Default: 1024.
    pub max_connections_per_client: NonZeroU32,
    /// Maximum length of a request's path and query, in bytes. Default: 8 KiB.
    pub max_uri_bytes: usize,
    /// Networks of the proxies whose `Forwarded`, `X-Forwarded-For`, `X-Forwarded-Proto` and PROXY protocol headers are
    /// trusted. Default: none.
    pub trusted_proxies: Vec<IpNet>,
    /// Whether connections to `listen` and `mirror.listen` must come from `trusted_proxies` and begin with a version 2
    /// PROXY header. Other connections are closed. Default: false.
    pub proxy_protocol: bool,
    /// Whether to accept credentials over plain HTTP on non-loopback addresses. Default: false.
    pub allow_plaintext: bool,
    /// Whether to serve the web console at `/console`. Default: true.
    pub console: bool,
    /// How long a stopping node keeps accepting connections after `/readyz` starts failing, so that load balancers can
    /// stop routing to it. Default: 5.
    pub drain_delay_seconds: u64,
    /// How long a stopping node waits for responses in flight before it aborts them. Default: 30.
    pub drain_timeout_seconds: u64,
}

/// The `[mirror]` section: serves one upstream registry under its plain image names, as docker's `registry-mirrors`
/// expects. The node's own repositories are not visible there.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct MirrorConfig {
    /// Addresses on which the node acts only as a mirror of `upstream`. `http.tls` applies to them too. Default: none.
    pub listen: Vec<SocketAddr>,
    /// Host names that select the mirror, as `name` or `name:port`. If a request to `http.listen` is addressed to one
    /// of them, the node answers as a mirror of `upstream`. Default: none.
    pub hosts: Vec<String>,
    /// The registry that is mirrored. Default: `docker.io`.
    pub upstream: String,
}

/// The `[admin]` section: a separate listener for health checks and metrics.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AdminConfig {
    /// Addresses that serve `/metrics`, `/healthz` and `/readyz?verbose`, without TLS and without the registry. If any
    /// is set, other listeners stop serving metrics and readiness details. Default: none.
    pub listen: Vec<SocketAddr>,
}

/// The configuration of all HTTP listeners.
#[derive(Clone, Debug, Default)]
pub struct ListenersConfig {
    pub http: HttpConfig,
    pub mirror: MirrorConfig,
    pub admin: AdminConfig,
}

const MAX_CONNECTIONS: NonZeroU32 = NonZeroU32::new(4096).expect("the default is not zero");
/// Default connection limit per client address. It is high, because many machines can share one address through NAT,
/// and each opens a few connections.
const MAX_CONNECTIONS_PER_CLIENT: NonZeroU32 = NonZeroU32::new(1024).expect("the default is not zero");
const WRITE_STALL_TIMEOUT: NonZeroU64 = NonZeroU64::new(60).expect("the default is not zero");
const HEADER_READ_TIMEOUT: NonZeroU64 = NonZeroU64::new(10).expect("the default is not zero");
const IDLE_TIMEOUT: NonZeroU64 = NonZeroU64::new(60).expect("the default is not zero");

impl Default for HttpConfig {
    fn default() -> Self {
        Self {
            listen: vec![SocketAddr::from(([127, 0, 0, 1], 5000))],
            tls: None,
            public_url: None,
            advertise: Vec::new(),
            allowed_hosts: Vec::new(),
            ecr_hosts: Vec::new(),
            max_connections: MAX_CONNECTIONS,
            max_header_bytes: 32 << 10,
            max_headers: 100,
            header_read_timeout_seconds: HEADER_READ_TIMEOUT,
            idle_timeout_seconds: IDLE_TIMEOUT,
            write_stall_timeout_seconds: WRITE_STALL_TIMEOUT,
            max_connections_per_client: MAX_CONNECTIONS_PER_CLIENT,
            max_uri_bytes: 8 << 10,
            trusted_proxies: Vec::new(),
            proxy_protocol: false,
            allow_plaintext: false,
            console: true,
            drain_delay_seconds: 5,
            drain_timeout_seconds: 30,
        }
    }
}

impl Default for MirrorConfig {
    fn default() -> Self {
        Self { listen: Vec::new(), hosts: Vec::new(), upstream: "docker.io".to_owned() }
    }
}

impl HttpConfig {
    pub(crate) fn max_connections(&self) -> usize {
        usize::try_from(self.max_connections.get()).unwrap_or(usize::MAX).min(Semaphore::MAX_PERMITS)
    }

    pub(crate) fn drain_delay(&self) -> Duration {
        Duration::from_secs(self.drain_delay_seconds)
    }

    pub(crate) fn drain_timeout(&self) -> Duration {
        Duration::from_secs(self.drain_timeout_seconds)
    }
}

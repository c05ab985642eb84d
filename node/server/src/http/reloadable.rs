//! Settings that can be reloaded while the server runs. A connection or request reads them only once, so it never sees
//! a mix of old and new values.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use ipnet::IpNet;

use super::{
    ListenersConfig,
    public_url::{HostPolicy, InvalidHost},
};

pub(super) struct ReloadableSettings {
    pub(super) hosts: HostPolicy,
    /// The host names and addresses that clients may use for this node. Its certificate must cover all of them.
    pub(super) names: BTreeSet<String>,
    trusted_proxies: Vec<IpNet>,
    pub(super) max_uri_bytes: usize,
    pub(super) max_connections_per_client: u32,
    pub(super) timeouts: Timeouts,
}

/// The timeouts of a connection.
#[derive(Clone, Copy)]
pub(super) struct Timeouts {
    /// Maximum time without a request.
    pub(super) idle: Duration,
    /// Maximum time between the first and the last byte of a request's head.
    pub(super) head: Duration,
    /// Maximum time for which the client reads nothing of a response.
    pub(super) stall: Duration,
}

impl ReloadableSettings {
    pub(super) fn new(config: &ListenersConfig) -> Result<Self, InvalidHost> {
        let http = &config.http;
        let hosts = HostPolicy::new(http, &config.mirror)?;
        let listen = http.listen.iter().chain(&config.mirror.listen).map(SocketAddr::ip);
        Ok(Self {
            names: hosts.names(listen),
            hosts,
            trusted_proxies: http.trusted_proxies.clone(),
            max_uri_bytes: http.max_uri_bytes,
            max_connections_per_client: http.max_connections_per_client.get(),
            timeouts: Timeouts {
                idle: Duration::from_secs(http.idle_timeout_seconds.get()),
                head: Duration::from_secs(http.header_read_timeout_seconds.get()),
                stall: Duration::from_secs(http.write_stall_timeout_seconds.get()),
            },
        })
    }

    /// Returns whether the canonical `address` is a trusted proxy, which may report its client's address.
    pub(super) fn trusts(&self, address: IpAddr) -> bool {
        self.trusted_proxies.iter().any(|network| network.contains(&address))
    }
}

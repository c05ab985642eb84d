//! Decides which addresses this node may connect to. All such rules are in this module. They are checked against the IP
//! address, after the host name has been resolved.

use std::net::{IpAddr, SocketAddr, UdpSocket};

use ipnet::IpNet;

use crate::{
    BlockReason, UpstreamConfig, UpstreamConfigError,
    net::{
        address::kind,
        blocked::AddressKind,
        origin::{HostEntry, UrlOrigin},
    },
};

/// Who chose a host name that this node connects to. By default, a host may have a private IP address only if the
/// operator chose it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NamedBy {
    /// The operator, in a cache rule or in the configuration.
    Operator,
    /// The address came from an upstream, in a redirect or as the URL of its token service.
    ///
    /// `from_loopback` is set if that upstream runs on this machine, as in tests and development. Such an upstream may
    /// direct the node to other loopback addresses.
    Upstream { from_loopback: bool },
    /// The address came from a webhook URL that an API caller set. Callers are trusted less than the operator.
    Caller,
    /// The address of a service that issues this machine's credentials. It counts as the operator's choice, and is
    /// never reached through a proxy, which would get its own machine's credentials or see ours.
    CredentialSource,
}

pub(crate) struct Destinations {
    hosts: Vec<HostEntry>,
    networks: Vec<IpNet>,
    /// This node's own listeners.
    own: Vec<SocketAddr>,
    is_drill: bool,
}

impl Destinations {
    pub(crate) fn new(config: &UpstreamConfig) -> Result<Self, UpstreamConfigError> {
        let listed = |host: &String| {
            HostEntry::parse(host).ok_or_else(|| UpstreamConfigError::Listed { key: "allow_hosts", host: host.clone() })
        };
        Ok(Self {
            hosts: config.allow_hosts.iter().map(listed).collect::<Result<_, _>>()?,
            networks: config.allow_networks.clone(),
            own: config.own_addresses.clone(),
            is_drill: config.is_drill,
        })
    }

    pub(crate) fn lists(&self, origin: &UrlOrigin) -> bool {
        self.hosts.iter().any(|host| host.matches(origin))
    }

    /// Checks that connections are allowed at all. Call this before resolving a name, because a DNS query is outgoing
    /// traffic too.
    pub(crate) fn may_connect(&self) -> Result<(), BlockReason> {
        if self.is_drill { Err(BlockReason::Drill) } else { Ok(()) }
    }

    /// Checks whether this node may connect to `address`, to which the host name in `origin` has resolved. `named_by`
    /// says who supplied that host name: the operator, an upstream or an API caller.
    pub(crate) fn check_address(
        &self,
        named_by: NamedBy,
        origin: &UrlOrigin,
        address: SocketAddr,
    ) -> Result<(), BlockReason> {
        if self.is_own(address) {
            return Err(BlockReason::Own);
        }
        let (ip, canonical) = (address.ip(), address.ip().to_canonical());
        let Some(kind) = kind(ip) else { return Ok(()) };
        if self.networks.iter().any(|network| network.contains(&canonical)) {
            return Ok(());
        }
        let listed = matches!(named_by, NamedBy::Operator | NamedBy::CredentialSource) || self.lists(origin);
        // An address of a cloud metadata service is allowed only if the operator wrote that IP address. A host name is
        // not enough, because whoever controls its DNS could point it there.
        if listed && (kind != AddressKind::Metadata || origin.address().is_some()) {
            return Ok(());
        }
        if listed {
            return Err(BlockReason::Metadata { address: ip });
        }
        let is_local_redirect = named_by == NamedBy::Upstream { from_loopback: true } && canonical.is_loopback();
        if is_local_redirect { Ok(()) } else { Err(BlockReason::Address { address: ip, kind }) }
    }

    /// Returns whether `address` is one of this node's own listeners, so that a request to it would loop.
    ///
    /// This cannot detect a request that comes back through a load balancer. The `flotilla-hop` header detects that.
    fn is_own(&self, address: SocketAddr) -> bool {
        let ip = address.ip().to_canonical();
        self.own.iter().filter(|own| own.port() == address.port()).any(|own| match own.ip().to_canonical() {
            own if own.is_unspecified() => is_local_address(ip),
            // Linux treats connections to 0.0.0.0 and :: as loopback.
            own => own == ip || (own.is_loopback() && ip.is_unspecified()),
        })
    }
}

/// Returns whether `ip` belongs to this machine, by trying to bind it. This sends no packet.
///
/// The check is rarely needed: it runs only if the destination's port is one of this node's own ports.
fn is_local_address(ip: IpAddr) -> bool {
    ip.is_unspecified() || ip.is_loopback() || UdpSocket::bind((ip, 0)).is_ok()
}

#[cfg(test)]
mod tests {
    use url::Url;

    use super::*;

    fn destinations(hosts: &[&str], networks: &[&str], own: &[&str]) -> Destinations {
        Destinations::new(&UpstreamConfig {
            allow_hosts: hosts.iter().map(|&host| host.to_owned()).collect(),
            allow_networks: networks.iter().map(|network| network.parse().unwrap()).collect(),
            own_addresses: own.iter().map(|address| address.parse().unwrap()).collect(),
            ..UpstreamConfig::default()
        })
        .unwrap()
    }

    fn origin(url: &str) -> UrlOrigin {
        UrlOrigin::of(&Url::parse(url).unwrap()).unwrap()
    }

    fn check_address(at: &Destinations, named_by: NamedBy, url: &str, ip: &str) -> Result<(), &'static str> {
        let origin = origin(url);
        let address = SocketAddr::new(ip.parse().unwrap(), origin.port);
        at.check_address(named_by, &origin, address).map_err(BlockReason::label)
    }

    const FOREIGN: NamedBy = NamedBy::Upstream { from_loopback: false };
    const NEAR: NamedBy = NamedBy::Upstream { from_loopback: true };

    #[test]
    fn an_upstream_cannot_direct_requests_to_internal_addresses() {
        let none = destinations(&[], &[], &[]);
        for ip in ["127.0.0.1", "10.0.0.1", "169.254.1.1", "fd00::1", "::ffff:10.0.0.1", "64:ff9b::a00:1", "0.0.0.0"] {
            assert!(check_address(&none, FOREIGN, "https://cdn.example/", ip).is_err(), "{ip}");
            assert_eq!(check_address(&none, NamedBy::Operator, "https://r.example/", ip), Ok(()), "{ip}");
        }
        assert_eq!(check_address(&none, FOREIGN, "https://cdn.example/", "1.1.1.1"), Ok(()));
    }

    #[test]
    fn a_loopback_upstream_may_name_loopback_but_no_other_internal_address() {
        let none = destinations(&[], &[], &[]);
        for ip in ["127.0.0.1", "::1", "::ffff:127.0.0.1"] {
            assert_eq!(check_address(&none, NEAR, "http://x.example/", ip), Ok(()), "{ip}");
        }
        for ip in ["0.0.0.0", "10.0.0.1", "169.254.169.254", "2002:7f00:1::"] {
            assert!(check_address(&none, NEAR, "http://x.example/", ip).is_err(), "{ip}");
        }
    }

    #[test]
    fn allow_lists_permit_only_the_listed_hosts_and_networks() {
        let at = destinations(&["cdn.internal:443", "10.1.1.1:9000"], &["10.2.0.0/16", "fd12::/16"], &[]);
        assert_eq!(check_address(&at, FOREIGN, "https://cdn.internal/", "10.9.9.9"), Ok(()));
        assert_eq!(check_address(&at, FOREIGN, "http://10.1.1.1:9000/", "10.1.1.1"), Ok(()));
        assert_eq!(check_address(&at, FOREIGN, "https://any.example/", "10.2.3.4"), Ok(()));
        assert_eq!(check_address(&at, FOREIGN, "https://any.example/", "::ffff:10.2.3.4"), Ok(()));
        assert_eq!(check_address(&at, FOREIGN, "https://any.example/", "fd12::1"), Ok(()));
        for (url, ip) in [
            ("https://cdn.internal:8443/", "10.9.9.9"),
            ("https://xcdn.internal/", "10.9.9.9"),
            ("http://10.1.1.1:9001/", "10.1.1.1"),
            ("https://any.example/", "10.3.0.1"),
        ] {
            assert_eq!(check_address(&at, FOREIGN, url, ip), Err("private"), "{url}");
        }
    }

    #[test]
    fn a_host_name_that_resolves_to_a_metadata_service_is_blocked() {
        let at = destinations(&["cdn.internal"], &[], &[]);
        for ip in ["169.254.169.254", "fd00:ec2::254", "100.100.100.200", "168.63.129.16", "::ffff:169.254.169.254"] {
            assert_eq!(check_address(&at, NamedBy::Operator, "https://r.example/", ip), Err("metadata"), "{ip}");
            assert_eq!(check_address(&at, FOREIGN, "https://cdn.internal/", ip), Err("metadata"), "{ip}");
            assert_eq!(check_address(&at, FOREIGN, "https://cdn.example/", ip), Err("metadata"), "{ip}");
        }
        assert_eq!(check_address(&at, NamedBy::Operator, "http://169.254.169.254/", "169.254.169.254"), Ok(()));
        assert_eq!(check_address(&at, FOREIGN, "http://169.254.169.254/", "169.254.169.254"), Err("metadata"));
        let opened = destinations(&[], &["169.254.169.254/32"], &[]);
        assert_eq!(check_address(&opened, NamedBy::Operator, "https://r.example/", "169.254.169.254"), Ok(()));
    }

    #[test]
    fn the_nodes_own_listeners_are_blocked() {
        let own = Err("own");
        let at = destinations(&[], &["127.0.0.0/8"], &["127.0.0.1:5000", "[::]:5001"]);
        for named_by in [NamedBy::Operator, FOREIGN, NEAR] {
            assert_eq!(check_address(&at, named_by, "http://127.0.0.1:5000/", "127.0.0.1"), own);
            assert_eq!(check_address(&at, named_by, "http://me.example:5000/", "::ffff:127.0.0.1"), own);
            assert_eq!(check_address(&at, named_by, "http://me.example:5000/", "0.0.0.0"), own);
            assert_eq!(check_address(&at, named_by, "http://me.example:5001/", "127.0.0.1"), own);
            assert_eq!(check_address(&at, named_by, "http://me.example:5001/", "::1"), own);
        }
        assert_eq!(check_address(&at, NamedBy::Operator, "http://me.example:5002/", "127.0.0.1"), Ok(()));
        assert_eq!(check_address(&at, NamedBy::Operator, "http://me.example:5000/", "127.0.0.2"), Ok(()));
        // The same port on another machine is allowed.
        assert_eq!(check_address(&at, NamedBy::Operator, "http://r.example:5001/", "192.0.2.7"), Ok(()));
    }
}

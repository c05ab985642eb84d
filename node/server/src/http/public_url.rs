//! Validates the `Host` header, and chooses the host name for URLs that point back to this node. Replies contain such
//! URLs, for example the address of the token service. The client controls `Host`, so it cannot simply be copied into
//! them.

use std::{
    collections::BTreeSet,
    fmt,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use flotilla_registry::upstream;
use http::{HeaderMap, Uri, header, uri::Authority};
use url::Url;

use super::{HttpConfig, ListenerKind, MirrorConfig};

/// Scheme and authority of this node, as a client reaches it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublicUrl {
    pub scheme: &'static str,
    /// The host, with its port if one was given.
    pub authority: String,
}

impl PublicUrl {
    pub fn is_loopback(&self) -> bool {
        parse_authority(&self.authority).is_some_and(|host| match address(&host) {
            Some(ip) => ip.to_canonical().is_loopback(),
            None => bare_name(&host).rsplit('.').next().is_some_and(|last| last.eq_ignore_ascii_case("localhost")),
        })
    }
}

impl fmt::Display for PublicUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", self.scheme, self.authority)
    }
}

/// An invalid host name or URL in the configuration.
#[derive(Debug, thiserror::Error)]
pub enum InvalidHost {
    #[error("public_url '{0}' must be http:// or https:// followed by a host, without a path")]
    PublicUrl(String),
    #[error("'{0}' in mirror.hosts is not a host with an optional port")]
    Mirror(String),
    #[error("mirror.upstream '{0}' is not a host with an optional port")]
    MirrorUpstream(String),
    #[error("'{0}' in allowed_hosts is not a host with an optional port")]
    Allowed(String),
    #[error("'{0}' in ecr_hosts is not a host with an optional port")]
    Ecr(String),
}

/// Why a request's Host is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HostRefused {
    /// Host is missing, repeated or invalid. Answered with 400.
    Malformed,
    /// The request reached a loopback listener, but its `Host` does not name this node. Answered with 421.
    ///
    /// This prevents DNS rebinding. Otherwise a web page could point its own host name at 127.0.0.1, and so reach a
    /// registry that is meant for local use only.
    Foreign,
}

#[derive(Clone, Debug)]
pub(crate) struct HostPolicy {
    public: Option<PublicUrl>,
    allowed: Vec<Authority>,
    /// The host names under which this node acts as a mirror of another registry (`mirror.hosts`).
    mirror: Vec<Authority>,
    pub(super) ecr_hosts: EcrHosts,
}

/// The Amazon ECR host names under which clients can reach this cluster (`http.ecr_hosts`). They also appear in the
/// image URIs that the API returns.
#[derive(Clone, Debug, Default)]
pub struct EcrHosts(Arc<[Authority]>);

impl EcrHosts {
    pub fn contains(&self, host: &str) -> bool {
        self.0.iter().any(|listed| listed.as_str().eq_ignore_ascii_case(host))
    }

    /// Returns the configured ECR host for `region`, such as `<account>.dkr.ecr.<region>.amazonaws.com`. If no host
    /// name contains that region, returns the first host.
    pub fn of_region(&self, region: &str) -> Option<PublicUrl> {
        let has_region = |host: &&Authority| host.host().split('.').any(|label| label.eq_ignore_ascii_case(region));
        let host = self.0.iter().find(has_region).or(self.0.first())?;
        Some(PublicUrl { scheme: "https", authority: host.to_string() })
    }
}

impl HostPolicy {
    pub(crate) fn new(config: &HttpConfig, mirror: &MirrorConfig) -> Result<Self, InvalidHost> {
        if upstream::parse_host(&mirror.upstream).is_none() {
            return Err(InvalidHost::MirrorUpstream(mirror.upstream.clone()));
        }
        let public = config.public_url.as_deref().map(parse_public_url).transpose()?;
        let mut allowed = authorities(&config.allowed_hosts, InvalidHost::Allowed)?;
        // Also allow this node's advertised URLs, because other nodes give them to clients.
        let advertised = config.advertise.iter().filter_map(|url| parse_public_url(url).ok());
        allowed.extend(advertised.filter_map(|own| parse_authority(&own.authority)));
        allowed.extend(public.as_ref().and_then(|public| parse_authority(&public.authority)));
        let ecr = authorities(&config.ecr_hosts, InvalidHost::Ecr)?;
        let ecr_hosts = EcrHosts(ecr.as_slice().into());
        allowed.extend(ecr);
        Ok(Self { public, allowed, mirror: authorities(&mirror.hosts, InvalidHost::Mirror)?, ecr_hosts })
    }

    /// Returns the host that the request is addressed to.
    pub(crate) fn host(uri: &Uri, headers: &HeaderMap) -> Result<Authority, HostRefused> {
        let mut named = headers.get_all(header::HOST).iter();
        let first = named.next();
        if named.next().is_some() {
            return Err(HostRefused::Malformed);
        }
        // If the request's URI includes a host, that host overrides the Host header (RFC 9112, 3.2.2). In HTTP/2 the
        // host is always in the URI.
        if let Some(authority) = uri.authority() {
            return parse_authority(authority.as_str()).ok_or(HostRefused::Malformed);
        }
        first.and_then(|host| host.to_str().ok()).and_then(parse_authority).ok_or(HostRefused::Malformed)
    }

    pub(crate) fn admit(&self, host: &Authority, local: SocketAddr) -> Result<(), HostRefused> {
        if local.ip().to_canonical().is_loopback() && !self.is_acceptable_host(host) {
            return Err(HostRefused::Foreign);
        }
        Ok(())
    }

    /// Decides whether a request is meant for the registry or for the registry mirror. This normally depends on the
    /// `listener` that received it. A request to the main listener is also a mirror request if its `Host` header is
    /// listed in `mirror.hosts`.
    pub(crate) fn listener_kind(&self, host: &Authority, listener: ListenerKind) -> ListenerKind {
        match listener {
            ListenerKind::Registry if contains_host(&self.mirror, host) => ListenerKind::Mirror,
            other => other,
        }
    }

    pub(crate) fn has_mirror(&self) -> bool {
        !self.mirror.is_empty()
    }

    /// Returns the scheme, host and port for URLs that point back to this node.
    ///
    /// The setting `public_url` is ignored for clients that use this node as a registry mirror. The node acts as a
    /// mirror only on certain ports and host names, so those clients must stay on the address that they used.
    pub(crate) fn public_url(
        &self,
        host: Option<&Authority>,
        local: SocketAddr,
        tls: bool,
        listener_kind: ListenerKind,
    ) -> PublicUrl {
        if let Some(public) = self.public.as_ref().filter(|_| listener_kind == ListenerKind::Registry) {
            return public.clone();
        }
        let scheme = if tls { "https" } else { "http" };
        // Any address is accepted: behind NAT, the node cannot know the one that clients use. An unknown name is not,
        // because its owner could point it elsewhere.
        let authority = match host.filter(|host| self.is_acceptable_host(host)) {
            Some(host) => host.as_str().to_owned(),
            None => local.to_string(),
        };
        PublicUrl { scheme, authority }
    }

    /// Returns all host names and addresses of this node, without ports, given the addresses on which it listens.
    pub(super) fn names(&self, listen: impl Iterator<Item = IpAddr>) -> BTreeSet<String> {
        let listed = self.allowed.iter().chain(&self.mirror).filter_map(|host| match address(host) {
            Some(ip) => Some(ip.to_canonical().to_string()),
            None => Some(bare_name(host).to_ascii_lowercase()).filter(|name| is_dns_name(name)),
        });
        let bound = listen.filter(|ip| !ip.is_unspecified()).map(|ip| ip.to_canonical().to_string());
        let loopback = ["localhost", "127.0.0.1", "::1"].map(str::to_owned);
        listed.chain(bound).chain(loopback).collect()
    }

    /// Returns whether the host name `name` refers to this node. It does in any of these cases:
    /// - It is one of the node's configured names.
    /// - It equals `host`, the request's Host header.
    /// - It is a loopback name or address, with the port of the listener `local`.
    pub(super) fn is_own_name(&self, name: &Authority, host: &Authority, local: SocketAddr) -> bool {
        let is_host = bare_name(name).eq_ignore_ascii_case(bare_name(host)) && name.port_u16() == host.port_u16();
        let is_loopback = bare_name(name).eq_ignore_ascii_case("localhost")
            || address(name).is_some_and(|ip| ip.to_canonical().is_loopback());
        contains_host(&self.allowed, name) || is_host || (is_loopback && name.port_u16() == Some(local.port()))
    }

    /// Returns whether a request may have `host` in its Host header. Loopback names, configured names and IP addresses
    /// are accepted.
    ///
    /// The check prevents DNS rebinding attacks. These need a domain name, so any IP address is safe.
    fn is_acceptable_host(&self, host: &Authority) -> bool {
        let name = bare_name(host);
        let is_localhost = || name.rsplit('.').next().is_some_and(|last| last.eq_ignore_ascii_case("localhost"));
        parse_address(name).is_some() || self.is_listed(host) || is_localhost()
    }

    fn is_listed(&self, host: &Authority) -> bool {
        contains_host(&self.allowed, host) || contains_host(&self.mirror, host)
    }
}

fn authorities(names: &[String], invalid: fn(String) -> InvalidHost) -> Result<Vec<Authority>, InvalidHost> {
    names.iter().map(|name| parse_authority(name).ok_or_else(|| invalid(name.clone()))).collect()
}

fn contains_host(listed: &[Authority], host: &Authority) -> bool {
    listed.iter().any(|listed| {
        bare_name(host).eq_ignore_ascii_case(listed.host())
            && listed.port_u16().is_none_or(|port| host.port_u16() == Some(port))
    })
}

fn bare_name(host: &Authority) -> &str {
    let name = host.host();
    name.strip_suffix('.').unwrap_or(name)
}

fn address(host: &Authority) -> Option<IpAddr> {
    parse_address(bare_name(host))
}

fn parse_address(name: &str) -> Option<IpAddr> {
    name.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(name).parse().ok()
}

/// Returns whether `name` is a plain DNS name, and so may go into the node's TLS certificate. URLs allow more
/// characters, but one malformed name can make a client reject the entire certificate.
fn is_dns_name(name: &str) -> bool {
    name.split('.')
        .all(|label| !label.is_empty() && label.bytes().all(|c| c.is_ascii_alphanumeric() || b"-_".contains(&c)))
}

pub(super) fn parse_public_url(text: &str) -> Result<PublicUrl, InvalidHost> {
    let invalid = || InvalidHost::PublicUrl(text.to_owned());
    let url = Url::parse(text).map_err(|_| invalid())?;
    let scheme = match url.scheme() {
        "http" => "http",
        "https" => "https",
        _ => return Err(invalid()),
    };
    let bare =
        url.username().is_empty() && url.password().is_none() && url.query().is_none() && url.fragment().is_none();
    if !bare || url.path() != "/" {
        return Err(invalid());
    }
    let host = url.host_str().ok_or_else(invalid)?;
    let authority = url.port().map_or_else(|| host.to_owned(), |port| format!("{host}:{port}"));
    Ok(PublicUrl { scheme, authority })
}

fn parse_authority(text: &str) -> Option<Authority> {
    let authority: Authority = text.parse().ok()?;
    // The parser also accepts `user@host` and `host:`, which must be rejected.
    let host = authority.host();
    let is_port = |port: &str| port.parse::<u16>().is_ok() && (port == "0" || !port.starts_with(['0', '+']));
    let is_exact =
        text.strip_prefix(host).is_some_and(|rest| rest.is_empty() || rest.strip_prefix(':').is_some_and(is_port));
    (is_exact && !host.is_empty() && !text.contains('@')).then_some(authority)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOOPBACK: &str = "127.0.0.1:5000";

    fn try_policy(public_url: Option<&str>, allowed: &[&str]) -> Result<HostPolicy, InvalidHost> {
        let allowed_hosts = allowed.iter().map(|&host| host.to_owned()).collect();
        let http = HttpConfig { public_url: public_url.map(str::to_owned), allowed_hosts, ..HttpConfig::default() };
        HostPolicy::new(&http, &MirrorConfig { hosts: vec!["mirror.example".into()], ..MirrorConfig::default() })
    }

    fn policy(public_url: Option<&str>, allowed: &[&str]) -> HostPolicy {
        try_policy(public_url, allowed).unwrap()
    }

    #[test]
    fn on_loopback_only_our_names_are_admitted() {
        let policy = policy(Some("https://registry.example"), &["node1", "node2:5000"]);
        for (host, admitted) in [
            ("127.0.0.1:5000", true),
            ("[::1]:5000", true),
            ("localhost", true),
            ("LOCALHOST:5000", true),
            ("localhost.", true),
            ("x.localhost:1", true),
            ("10.1.2.3", true),
            ("node1:99", true),
            ("node2:5000", true),
            ("registry.example", true),
            ("node2:5001", false),
            ("node2", false),
            ("evil.example:5000", false),
            ("localhost.evil.example", false),
            ("127.0.0.1.evil.example", false),
        ] {
            let authority = parse_authority(host).unwrap();
            let admit = policy.admit(&authority, LOOPBACK.parse().unwrap());
            assert_eq!(admit.is_ok(), admitted, "{host}");
            for local in ["[::1]:5000", "[::ffff:127.0.0.1]:5000", "127.9.9.9:5000"] {
                assert_eq!(policy.admit(&authority, local.parse().unwrap()).is_ok(), admitted, "{host} at {local}");
            }
            assert_eq!(policy.admit(&authority, "10.0.0.1:5000".parse().unwrap()), Ok(()), "{host}");
        }
    }

    /// On Debian, a machine's host name resolves to a loopback address, so a local operator also connects with that
    /// name.
    #[test]
    fn advertised_hosts_are_admitted_on_loopback() {
        let http = HttpConfig { advertise: vec!["https://n1.example:5000".into()], ..HttpConfig::default() };
        let policy = HostPolicy::new(&http, &MirrorConfig::default()).unwrap();
        let admit = |host: &str| policy.admit(&parse_authority(host).unwrap(), "127.0.1.1:5000".parse().unwrap());
        assert_eq!(admit("n1.example:5000"), Ok(()));
        assert_eq!(admit("n2.example:5000"), Err(HostRefused::Foreign));
    }

    #[test]
    fn an_address_is_echoed_but_a_foreign_name_is_not() {
        let local = "10.0.0.1:5000".parse().unwrap();
        let url = |policy: &HostPolicy, host: &str| url_of(policy, host, local, ListenerKind::Registry).to_string();
        let plain = policy(None, &["node1"]);
        assert_eq!(url(&plain, "node1:5000"), "http://node1:5000");
        assert_eq!(url(&plain, "evil.example"), "http://10.0.0.1:5000");
        assert_eq!(url(&plain, "10.0.0.1:80"), "http://10.0.0.1:80");
        for translated in ["203.0.113.9:30500", "127.0.0.1:5000", "[2001:db8::1]:5000"] {
            assert_eq!(url(&plain, translated), format!("http://{translated}"));
        }
        assert_eq!(url(&policy(None, &["192.0.2.1"]), "192.0.2.1:5000"), "http://192.0.2.1:5000");
        let loopback = url_of(&plain, "127.0.0.2", LOOPBACK.parse().unwrap(), ListenerKind::Registry);
        assert_eq!(loopback.to_string(), "http://127.0.0.2");
        assert_eq!(
            plain.public_url(None, "[::1]:5000".parse().unwrap(), true, ListenerKind::Registry).to_string(),
            "https://[::1]:5000"
        );
        assert_eq!(url(&policy(Some("https://r.example:8443/"), &[]), "node1"), "https://r.example:8443");
    }

    fn url_of(policy: &HostPolicy, host: &str, local: SocketAddr, listener_kind: ListenerKind) -> PublicUrl {
        policy.public_url(parse_authority(host).as_ref(), local, false, listener_kind)
    }

    #[test]
    fn mirror_requests_are_detected_by_listener_or_host_and_keep_their_url() {
        let policy = policy(Some("https://registry.example"), &[]);
        let local = "10.0.0.1:5000".parse().unwrap();
        for (host, listener, listener_kind, url) in [
            ("mirror.example", ListenerKind::Registry, ListenerKind::Mirror, "http://mirror.example"),
            ("MIRROR.example.:5000", ListenerKind::Registry, ListenerKind::Mirror, "http://MIRROR.example.:5000"),
            ("registry.example", ListenerKind::Registry, ListenerKind::Registry, "https://registry.example"),
            ("10.0.0.1:5000", ListenerKind::Mirror, ListenerKind::Mirror, "http://10.0.0.1:5000"),
            ("mirror.example", ListenerKind::Admin, ListenerKind::Admin, "http://mirror.example"),
        ] {
            let found = policy.listener_kind(&parse_authority(host).unwrap(), listener);
            assert_eq!(found, listener_kind, "{host}");
            assert_eq!(url_of(&policy, host, local, found).to_string(), url);
        }
        assert!(policy.admit(&parse_authority("mirror.example").unwrap(), LOOPBACK.parse().unwrap()).is_ok());
    }

    #[test]
    fn exactly_one_well_formed_host_header_is_required() {
        let host = |values: &[&str]| {
            let mut headers = HeaderMap::new();
            for value in values {
                headers.append(header::HOST, value.parse().unwrap());
            }
            HostPolicy::host(&Uri::from_static("/v2/"), &headers)
        };
        assert!(host(&["localhost:5000"]).is_ok());
        for bad in [&[][..], &["a", "b"], &["user@localhost"], &["a/b"], &[""], &["localhost:"], &["a:99999"]] {
            assert_eq!(host(bad), Err(HostRefused::Malformed), "{bad:?}");
        }
    }

    #[test]
    fn names_in_the_configuration_are_checked() {
        for bad in ["registry", "ftp://a", "https://a/b", "https://u@a", "https://a?x", "https://"] {
            assert!(try_policy(Some(bad), &[]).is_err(), "{bad}");
        }
        assert!(try_policy(None, &["a/b"]).is_err());
        assert!(policy_with_ecr_hosts(&["a/b"]).is_err());
    }

    #[test]
    fn certificate_names_cover_every_host_without_ports() {
        let hosts = |hosts: &[&str]| hosts.iter().map(|&host| host.to_owned()).collect();
        let http = HttpConfig {
            public_url: Some("https://Registry.example:8443".into()),
            advertise: vec!["https://n1.example:5000".into(), "https://[2001:db8::1]:5000".into()],
            allowed_hosts: hosts(&["n1:5000", "n1", "*.example", "a..b"]),
            ecr_hosts: hosts(&["1.dkr.ecr.eu-west-1.amazonaws.com"]),
            ..HttpConfig::default()
        };
        let mirror = MirrorConfig { hosts: hosts(&["mirror.example"]), ..MirrorConfig::default() };
        let listen = ["0.0.0.0", "::", "10.0.0.7"].map(|ip| ip.parse().unwrap());
        let names = HostPolicy::new(&http, &mirror).unwrap().names(listen.into_iter());
        let expected = [
            "1.dkr.ecr.eu-west-1.amazonaws.com",
            "10.0.0.7",
            "127.0.0.1",
            "2001:db8::1",
            "::1",
            "localhost",
            "mirror.example",
            "n1",
            "n1.example",
            "registry.example",
        ];
        assert_eq!(names.iter().map(String::as_str).collect::<Vec<_>>(), expected);
    }

    fn policy_with_ecr_hosts(hosts: &[&str]) -> Result<HostPolicy, InvalidHost> {
        let ecr_hosts = hosts.iter().map(|&host| host.to_owned()).collect();
        HostPolicy::new(&HttpConfig { ecr_hosts, ..HttpConfig::default() }, &MirrorConfig::default())
    }

    #[test]
    fn ecr_hosts_are_admitted_and_selected_by_region() {
        let [first, second] = ["1.dkr.ecr.eu-west-1.amazonaws.com", "1.dkr.ecr.us-east-1.amazonaws.com"];
        let policy = policy_with_ecr_hosts(&[first, second]).unwrap();
        let (local, node) = (LOOPBACK.parse().unwrap(), parse_authority(LOOPBACK).unwrap());
        for name in [first, second] {
            let host = parse_authority(name).unwrap();
            assert!(policy.admit(&host, local).is_ok() && policy.is_own_name(&host, &node, local), "{name}");
            let url = policy.public_url(Some(&host), local, true, ListenerKind::Registry);
            assert_eq!(url.authority, name, "the URL must keep the host that the client used");
        }
        for (region, host) in [("eu-west-1", first), ("us-east-1", second), ("us-east", first), ("", first)] {
            assert_eq!(policy.ecr_hosts.of_region(region).unwrap().to_string(), format!("https://{host}"), "{region}");
        }
        assert_eq!(policy_with_ecr_hosts(&[]).unwrap().ecr_hosts.of_region("eu-west-1"), None);
    }
}

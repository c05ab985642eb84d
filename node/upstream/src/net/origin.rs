use std::{fmt, net::IpAddr, sync::Arc};

use url::Url;

/// A scheme, host and port: the target of a connection, and the scope of a credential.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct UrlOrigin {
    pub(crate) https: bool,
    /// The host in lowercase; an IPv6 address has no brackets.
    pub(crate) host: Arc<str>,
    pub(crate) port: u16,
}

impl UrlOrigin {
    /// Returns the origin of an http or https URL, and `None` for any other.
    pub(crate) fn of(url: &Url) -> Option<Self> {
        let https = match url.scheme() {
            "https" => true,
            "http" => false,
            _ => return None,
        };
        let host = match url.host()? {
            url::Host::Domain(name) => name.into(),
            url::Host::Ipv4(address) => address.to_string().into(),
            url::Host::Ipv6(address) => address.to_string().into(),
        };
        Some(Self { https, host, port: url.port_or_known_default()? })
    }

    pub(crate) fn address(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }

    pub(crate) fn is_loopback(&self) -> bool {
        &*self.host == "localhost" || self.address().is_some_and(|address| address.to_canonical().is_loopback())
    }

    fn has_non_default_port(&self) -> bool {
        self.port != if self.https { 443 } else { 80 }
    }

    /// Returns whether this origin matches `host` or `host:port`. Without a port, the scheme's default port is meant.
    pub(crate) fn matches_authority(&self, authority: &str) -> bool {
        HostEntry::parse(authority).is_some_and(|listed| listed.matches(self))
    }

    /// Formats `host:port` for a proxy's CONNECT request, including the port even if it is the default.
    pub(crate) fn host_and_port(&self) -> String {
        if self.host.contains(':') {
            format!("[{}]:{}", self.host, self.port)
        } else {
            format!("{}:{}", self.host, self.port)
        }
    }

    /// Returns the value for a `Host` header.
    pub(crate) fn authority(&self) -> String {
        self.to_string()
    }
}

/// A `host` or `host:port` entry in a configured list. Without a port, the scheme's default port is meant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HostEntry {
    host: Box<str>,
    port: Option<u16>,
}

impl HostEntry {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        // Parse the text as both an https and an http URL. `Url` drops a port that equals the scheme's default, so an
        // explicit 443 or 80 survives in only one of the two.
        let url = Url::parse(&format!("https://{}/", authority(text)?)).ok()?;
        let plain = Url::parse(&format!("http://{text}/")).ok()?;
        let host = UrlOrigin::of(&url)?.host.as_ref().into();
        Some(Self { host, port: url.port().or(plain.port()) })
    }

    pub(crate) fn matches(&self, origin: &UrlOrigin) -> bool {
        let default_port = if origin.https { 443 } else { 80 };
        *self.host == *origin.host && origin.port == self.port.unwrap_or(default_port)
    }
}

/// Returns `host` if it is only a host name or an address, with an optional port.
pub(crate) fn authority(host: &str) -> Option<&str> {
    let plain = host.bytes().all(|c| c.is_ascii_alphanumeric() || b".-_:[]".contains(&c));
    let parsed = Url::parse(&format!("https://{host}/")).ok()?;
    (plain && parsed.path() == "/" && parsed.host().is_some()).then_some(host)
}

impl fmt::Display for UrlOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]", self.host)?;
        } else {
            f.write_str(&self.host)?;
        }
        if self.has_non_default_port() { write!(f, ":{}", self.port) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use super::*;

    fn origin(url: &str) -> Option<UrlOrigin> {
        UrlOrigin::of(&Url::parse(url).unwrap())
    }

    #[test]
    fn an_origin_is_scheme_host_and_port() {
        assert_eq!(origin("https://A.example/x?y"), origin("https://a.example:443/"));
        assert_ne!(origin("https://a.example/"), origin("http://a.example/"));
        assert_ne!(origin("https://a.example/"), origin("https://a.example:444/"));
        assert_eq!(origin("http://[::1]:5000/").unwrap().to_string(), "[::1]:5000");
        assert_eq!(origin("http://[::1]:5000/").unwrap().address(), Some(Ipv6Addr::LOCALHOST.into()));
        assert_eq!(origin("ftp://a.example/"), None);
    }

    #[test]
    fn a_listed_host_without_a_port_matches_the_default_port() {
        for (listed, url, same) in [
            ("a.example", "https://a.example/", true),
            ("a.example", "http://a.example/", true),
            ("A.example", "https://a.example:443/", true),
            ("a.example:443", "https://a.example/", true),
            ("a.example:80", "http://a.example/", true),
            ("a.example:443", "http://a.example:443/", true),
            ("[::1]:5000", "http://[::1]:5000/", true),
            ("[::1]", "https://[::1]/", true),
            ("10.0.0.1:5000", "http://10.0.0.1:5000/", true),
            ("a.example", "https://a.example:8443/", false),
            ("a.example:80", "https://a.example/", false),
            ("a.example", "https://b.a.example/", false),
        ] {
            assert_eq!(HostEntry::parse(listed).unwrap().matches(&origin(url).unwrap()), same, "{listed} {url}");
        }
        for bad in ["", "https://x", "a/b", "user@a", "a b"] {
            assert_eq!(HostEntry::parse(bad), None, "{bad}");
        }
    }
}

//! Decides which requests go through a proxy, and through which one.
//!
//! Invariant: a proxy's credential is only sent to that proxy, and never appears in a message.

use std::{net::IpAddr, sync::Arc};

use base64::{Engine, prelude::BASE64_STANDARD};
use flotilla_base::Secret;
use http::HeaderValue;
use ipnet::IpNet;
use percent_encoding::percent_decode_str;
use url::Url;

use crate::{UpstreamConfig, UpstreamConfigError, net::origin::UrlOrigin};

#[derive(Default)]
pub(crate) struct Proxies {
    https: Option<Arc<Proxy>>,
    http: Option<Arc<Proxy>>,
    direct: Vec<NoProxyEntry>,
}

pub(crate) struct Proxy {
    pub(crate) origin: UrlOrigin,
    /// The value of `Proxy-Authorization`.
    pub(crate) authorization: Option<HeaderValue>,
}

/// An entry of `no_proxy`.
#[derive(Debug, PartialEq, Eq)]
enum NoProxyEntry {
    All,
    Network(IpNet),
    /// A host and its subdomains. The name is in lowercase, without a leading `.` or `*.`.
    Host {
        name: String,
        port: Option<u16>,
    },
}

impl Proxies {
    pub(crate) fn new(config: &UpstreamConfig) -> Result<Self, UpstreamConfigError> {
        let direct = |entry: &String| {
            NoProxyEntry::parse(entry)
                .ok_or_else(|| UpstreamConfigError::Listed { key: "no_proxy", host: entry.clone() })
        };
        Ok(Self {
            https: Proxy::read("https_proxy", config.https_proxy.as_ref())?,
            http: Proxy::read("http_proxy", config.http_proxy.as_ref())?,
            direct: config.no_proxy.iter().flatten().map(direct).collect::<Result<_, _>>()?,
        })
    }

    /// Returns the proxy for `origin`, or `None` for a direct connection. Loopback hosts are always direct, because a
    /// proxy would connect to its own machine instead.
    pub(crate) fn of(&self, origin: &UrlOrigin) -> Option<&Arc<Proxy>> {
        let proxy = if origin.https { self.https.as_ref() } else { self.http.as_ref() }?;
        let is_local = origin.is_loopback() || origin.host.ends_with(".localhost");
        let direct = is_local || self.direct.iter().any(|direct| direct.matches(origin));
        (!direct).then_some(proxy)
    }
}

impl Proxy {
    /// Parses a configured proxy URL. An empty string means no proxy, even if an environment variable names one. A bare
    /// `host:port` means `http://`, as in other tools.
    fn read(key: &'static str, text: Option<&Secret>) -> Result<Option<Arc<Self>>, UpstreamConfigError> {
        let wrong = |reason| UpstreamConfigError::Proxy { key, reason };
        let Some(text) = text else { return Ok(None) };
        let text = text.expose_str().ok_or(wrong("is not text"))?.trim();
        if text.is_empty() {
            return Ok(None);
        }
        let url = if text.contains("://") { Url::parse(text) } else { Url::parse(&format!("http://{text}")) };
        let url = url.map_err(|_| wrong("is not a URL"))?;
        let origin = UrlOrigin::of(&url).ok_or(wrong("must begin with http:// or https:// and name a host"))?;
        if !matches!(url.path(), "" | "/") || url.query().is_some() || url.fragment().is_some() {
            return Err(wrong("must have nothing after its host and port"));
        }
        let authorization = match (url.username(), url.password()) {
            ("", None) => None,
            (user, password) => Some(basic(user, password.unwrap_or_default())),
        };
        Ok(Some(Arc::new(Self { origin, authorization })))
    }
}

impl NoProxyEntry {
    fn parse(text: &str) -> Option<Self> {
        let text = text.trim().to_ascii_lowercase();
        if text == "*" {
            return Some(Self::All);
        }
        if text.contains('/') {
            return text.parse().ok().map(Self::Network);
        }
        if let Ok(address) = text.trim_matches(['[', ']']).parse::<IpAddr>() {
            return Some(Self::Network(address.into()));
        }
        let name = text.strip_prefix("*.").or(text.strip_prefix('.')).unwrap_or(&text);
        let (name, port) = match name.rsplit_once(':') {
            Some((name, port)) => (name, Some(port.parse().ok()?)),
            None => (name, None),
        };
        // An IPv6 address with a port is written in brackets.
        let name = name.trim_matches(['[', ']']);
        let plain = !name.is_empty() && name.bytes().all(|c| c.is_ascii_alphanumeric() || b".-_:".contains(&c));
        plain.then(|| Self::Host { name: name.to_owned(), port })
    }

    fn matches(&self, origin: &UrlOrigin) -> bool {
        match self {
            Self::All => true,
            Self::Network(network) => origin.address().is_some_and(|address| network.contains(&address.to_canonical())),
            Self::Host { name, port } => {
                let below =
                    origin.host.strip_suffix(name.as_str()).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'));
                below && port.is_none_or(|port| port == origin.port)
            }
        }
    }
}

fn basic(user: &str, password: &str) -> HeaderValue {
    let pair: Vec<u8> = percent_decode_str(user).chain(*b":").chain(percent_decode_str(password)).collect();
    let mut header = HeaderValue::try_from(format!("Basic {}", BASE64_STANDARD.encode(pair)))
        .expect("base64 is always a legal header value");
    header.set_sensitive(true);
    header
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(text: &str) -> Option<Secret> {
        Some(Secret::from(text.to_owned()))
    }

    fn proxies(no_proxy: &[&str]) -> Proxies {
        Proxies::new(&UpstreamConfig {
            https_proxy: secret("http://proxy.example:3128"),
            http_proxy: secret("proxy.example:3129"),
            no_proxy: Some(no_proxy.iter().map(|&entry| entry.to_owned()).collect()),
            ..UpstreamConfig::default()
        })
        .unwrap()
    }

    fn via(proxies: &Proxies, url: &str) -> Option<u16> {
        proxies.of(&UrlOrigin::of(&Url::parse(url).unwrap()).unwrap()).map(|proxy| proxy.origin.port)
    }

    #[test]
    fn each_scheme_uses_its_proxy_and_loopback_uses_none() {
        let proxies = proxies(&[]);
        assert_eq!(via(&proxies, "https://a.example/"), Some(3128));
        assert_eq!(via(&proxies, "http://a.example/"), Some(3129));
        for is_local in ["http://localhost:5000/", "https://127.0.0.1/", "http://[::1]:5000/", "http://x.localhost/"] {
            assert_eq!(via(&proxies, is_local), None, "{is_local}");
        }
        assert_eq!(via(&Proxies::default(), "https://a.example/"), None);
    }

    #[test]
    fn no_proxy_knows_names_suffixes_ports_addresses_and_networks() {
        for (entry, direct, proxied) in [
            ("*", &["https://a.example/"][..], &[][..]),
            (
                "a.example",
                &["https://a.example/", "https://b.A.example:8443/"],
                &["https://xa.example/", "https://a.example.org/"],
            ),
            (".a.example", &["https://b.a.example/", "https://a.example/"], &["https://ba.example/"]),
            ("*.a.example", &["https://b.a.example/"], &["https://b.example/"]),
            ("a.example:8443", &["https://a.example:8443/"], &["https://a.example/"]),
            ("10.0.0.0/8", &["http://10.1.2.3:5000/"], &["http://11.0.0.1/", "http://ten.example/"]),
            ("10.0.0.1", &["http://10.0.0.1/"], &["http://10.0.0.2/"]),
            ("10.0.0.1:5000", &["http://10.0.0.1:5000/"], &["http://10.0.0.1/"]),
            ("fd00::/8", &["http://[fd00::1]/"], &["http://[fe00::1]/"]),
            ("[fd00::1]", &["http://[fd00::1]/"], &["http://[fd00::2]/"]),
            ("[fd00::1]:81", &["http://[fd00::1]:81/"], &["http://[fd00::1]/"]),
        ] {
            let proxies = proxies(&[entry]);
            for url in direct {
                assert_eq!(via(&proxies, url), None, "{entry} {url}");
            }
            for url in proxied {
                assert!(via(&proxies, url).is_some(), "{entry} {url}");
            }
        }
        for bad in ["", "10.0.0.0/33", "a/b", "a:port", "a b", ":80"] {
            assert_eq!(NoProxyEntry::parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn a_credential_is_taken_from_the_url_and_shown_nowhere() {
        let proxy =
            Proxy::read("http_proxy", secret("https://us%40er:p%3Ass@proxy.example").as_ref()).unwrap().unwrap();
        let authorization = proxy.authorization.as_ref().unwrap();
        assert_eq!(*authorization, format!("Basic {}", BASE64_STANDARD.encode("us@er:p:ss")));
        assert!(authorization.is_sensitive());
        assert_eq!((proxy.origin.port, proxy.origin.https), (443, true));
        for bad in [
            "socks5://user:hunter2@x:1080",
            "http://user:hunter2@",
            "http://user:hunter2@x/path",
            "http://user:hunter2@x y",
        ] {
            let error = Proxy::read("http_proxy", secret(bad).as_ref()).err().unwrap().to_string();
            assert!(error.contains("http_proxy") && !error.contains("hunter2"), "{error}");
        }
        assert!(Proxy::read("http_proxy", secret(" ").as_ref()).unwrap().is_none());
        assert_eq!(basic("a%4g%%41%4", ""), format!("Basic {}", BASE64_STANDARD.encode("a%4g%A%4:")));
    }
}

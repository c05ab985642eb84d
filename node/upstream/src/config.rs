use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf, time::Duration};

use flotilla_base::Secret;
use ipnet::IpNet;
use serde::{Deserialize, Deserializer, de};
use url::Url;

use crate::{
    AwsConfig, Resolver,
    net::{
        destinations::Destinations,
        origin::{UrlOrigin, authority},
        proxy::Proxies,
    },
};

/// Maximum value of any timeout. A longer one is probably given in the wrong unit.
const MAX_TIMEOUT: Duration = Duration::from_secs(3600);

/// The `[upstream]` table of `flotilla.toml`: how the node reaches upstream registries. Times are in seconds, may be
/// fractional, and must be above 0 and at most 3600.
#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct UpstreamConfig {
    /// Settings for individual upstreams, by host (with a port unless it is the scheme's default).
    pub hosts: BTreeMap<String, HostConfig>,
    /// `connect_timeout_seconds`: time limit for name resolution, connecting and the TLS handshake together. Default 5.
    #[serde(rename = "connect_timeout_seconds", deserialize_with = "seconds")]
    pub connect_timeout: Duration,
    /// `head_timeout_seconds`: time limit from sending a request to receiving its response headers. Default 10.
    ///
    /// For manifest requests, the same value sets two more limits:
    /// - A request waits at most this long for its turn under the `concurrency` limit.
    /// - A failed request is no longer retried once this much time has passed since the first attempt.
    #[serde(rename = "head_timeout_seconds", deserialize_with = "seconds")]
    pub head_timeout: Duration,
    /// `progress_timeout_seconds`: how long a body may deliver no bytes before it is aborted and resumed. Default 10.
    #[serde(rename = "progress_timeout_seconds", deserialize_with = "seconds")]
    pub progress_timeout: Duration,
    /// `queue_timeout_seconds`: how long a blob download waits when the upstream's `concurrency` is exhausted. Default
    /// 300.
    #[serde(rename = "queue_timeout_seconds", deserialize_with = "seconds")]
    pub queue_timeout: Duration,
    /// Maximum requests and downloads in flight per upstream host. Blob downloads may use only three quarters of it, so
    /// that manifests can still be fetched. At least 1. Default 32.
    pub concurrency: usize,
    /// Hosts (`host` or `host:port`) that any upstream may name as its token service. The token services of well-known
    /// registries need not be listed.
    pub realm_allow: Vec<String>,
    /// Hosts (`host` or `host:port`) that may be contacted although their addresses are private, local or otherwise not
    /// public. This applies when an upstream redirects to such a host, or names it as its token service.
    pub allow_hosts: Vec<String>,
    /// Like `allow_hosts`, for entire networks.
    pub allow_networks: Vec<IpNet>,
    /// PEM file with certificate authorities that are trusted for all upstreams, token services, redirects and proxies,
    /// in addition to the system's.
    pub ca_file: Option<PathBuf>,
    /// URL of the proxy for https requests (`http://` or `https://`), with a user and password if it needs them. If
    /// `None`, the node uses the proxy from its environment variables. An empty string means no proxy.
    #[serde(deserialize_with = "secret")]
    pub https_proxy: Option<Secret>,
    /// Like `https_proxy`, for http origins.
    #[serde(deserialize_with = "secret")]
    pub http_proxy: Option<Secret>,
    /// Destinations that are reached without a proxy: names (including subdomains), `host:port`, addresses, networks,
    /// or `*`.
    pub no_proxy: Option<Vec<String>>,
    /// The `User-Agent` header. Default `flotilla/` and the version.
    pub user_agent: String,
    /// The cluster's id, sent in the `flotilla-hop` header so that chained caches can detect a loop. No header is sent
    /// if it is empty. The node sets this at startup; it is not read from the file.
    #[serde(skip)]
    pub hop_header_id: String,
    /// The addresses of this node's own listeners, to which no connection is allowed. The node sets this and the
    /// following fields at startup; they are not read from the file.
    #[serde(skip)]
    pub own_addresses: Vec<SocketAddr>,
    /// Whether the node runs a restore drill, a trial restore of a backup. It then makes no connections, so that no
    /// upstream or webhook receiver notices the drill.
    #[serde(skip)]
    pub is_drill: bool,
    #[serde(skip)]
    pub resolver: Resolver,
    /// The `[aws]` section, and the variables that go with it.
    #[serde(skip)]
    pub aws: AwsConfig,
}

/// Settings for one upstream host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HostConfig {
    /// The URL to connect to instead of `https://HOST`. It may start with `http://`. If it has a path, that path goes
    /// before `/v2/`. The upstream is still known by the name `HOST`.
    #[serde(deserialize_with = "url")]
    pub base_url: Option<Url>,
    /// PEM file with certificate authorities that are trusted for this upstream, in addition to the system's.
    pub ca_file: Option<PathBuf>,
    /// The API endpoint that issues Amazon ECR passwords, instead of the one that follows from the host. If it is
    /// set, AWS keys work as this upstream's credential even if its host name is not an ECR one.
    #[serde(deserialize_with = "url")]
    pub ecr_endpoint: Option<Url>,
    /// Replaces `concurrency` for this host.
    pub concurrency: Option<usize>,
}

#[derive(Debug, thiserror::Error)]
pub enum UpstreamConfigError {
    #[error("hosts: '{host}' is not a host name with an optional port")]
    Host { host: String },
    #[error("hosts: '{host}' is listed twice, with different spellings")]
    Duplicate { host: String },
    #[error("hosts.{host}.{key}: '{url}' {reason}")]
    Url { host: String, key: &'static str, url: String, reason: &'static str },
    #[error("{key}: must be at least 1")]
    Concurrency { key: String },
    #[error("{key}: must be more than 0 seconds and at most 3600")]
    Timeout { key: &'static str },
    #[error("{key}: '{host}' is not a host name with an optional port")]
    Listed { key: &'static str, host: String },
    #[error("{key}: {reason}")]
    Proxy { key: &'static str, reason: &'static str },
    #[error("{key}: not a legal value of an HTTP header")]
    Header { key: &'static str },
    #[error("{key}: cannot read {path}")]
    ReadCa {
        key: String,
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("{key}: {path} holds no PEM certificate that can be used")]
    ParseCa { key: String, path: PathBuf },
    #[error("cannot set up TLS")]
    Tls(#[source] rustls::Error),
}

impl Default for UpstreamConfig {
    fn default() -> Self {
        Self {
            hosts: BTreeMap::new(),
            connect_timeout: Duration::from_secs(5),
            head_timeout: Duration::from_secs(10),
            progress_timeout: Duration::from_secs(10),
            queue_timeout: Duration::from_secs(300),
            concurrency: 32,
            realm_allow: Vec::new(),
            allow_hosts: Vec::new(),
            allow_networks: Vec::new(),
            ca_file: None,
            https_proxy: None,
            http_proxy: None,
            no_proxy: None,
            user_agent: concat!("flotilla/", env!("CARGO_PKG_VERSION")).to_owned(),
            hop_header_id: String::new(),
            own_addresses: Vec::new(),
            is_drill: false,
            resolver: Resolver::System,
            aws: AwsConfig::default(),
        }
    }
}

impl UpstreamConfig {
    /// Validates the configuration, without reading the CA files.
    ///
    /// # Errors
    /// The error names the offending key.
    pub fn check(&self) -> Result<(), UpstreamConfigError> {
        self.clone().checked().map(drop)
    }

    /// Validates the configuration and returns it with canonical host names.
    pub(crate) fn checked(mut self) -> Result<Self, UpstreamConfigError> {
        for (key, timeout) in [
            ("connect_timeout_seconds", self.connect_timeout),
            ("head_timeout_seconds", self.head_timeout),
            ("progress_timeout_seconds", self.progress_timeout),
            ("queue_timeout_seconds", self.queue_timeout),
        ] {
            if timeout.is_zero() || timeout > MAX_TIMEOUT {
                return Err(UpstreamConfigError::Timeout { key });
            }
        }
        if self.concurrency == 0 {
            return Err(UpstreamConfigError::Concurrency { key: "concurrency".to_owned() });
        }
        if let Some(host) = self.realm_allow.iter().find(|host| authority(host).is_none()) {
            return Err(UpstreamConfigError::Listed { key: "realm_allow", host: host.clone() });
        }
        Destinations::new(&self)?;
        Proxies::new(&self)?;
        let mut hosts = BTreeMap::new();
        for (name, host) in std::mem::take(&mut self.hosts) {
            if authority(&name).is_none() {
                return Err(UpstreamConfigError::Host { host: name });
            }
            host.check(&name)?;
            if hosts.insert(canonical(&name), host).is_some() {
                return Err(UpstreamConfigError::Duplicate { host: name });
            }
        }
        self.hosts = hosts;
        Ok(self)
    }
}

impl HostConfig {
    fn check(&self, name: &str) -> Result<(), UpstreamConfigError> {
        if self.concurrency == Some(0) {
            return Err(UpstreamConfigError::Concurrency { key: format!("hosts.{name}.concurrency") });
        }
        for (key, url) in [("base_url", &self.base_url), ("ecr_endpoint", &self.ecr_endpoint)] {
            if let Some(url) = url {
                check_url(name, key, url)?;
            }
        }
        Ok(())
    }
}

fn check_url(name: &str, key: &'static str, url: &Url) -> Result<(), UpstreamConfigError> {
    let reason = if UrlOrigin::of(url).is_none() {
        "must begin with https:// or http:// and name a host"
    } else if !url.username().is_empty() || url.password().is_some() {
        "must not contain a credential: set that on the cache rule"
    } else if url.query().is_some() || url.fragment().is_some() {
        "must not have a query or a fragment"
    } else {
        return Ok(());
    };
    // Remove the credentials and the query before putting the URL into the error.
    let mut shown = url.clone();
    let _ = (shown.set_username(""), shown.set_password(None));
    shown.set_query(None);
    Err(UpstreamConfigError::Url { host: name.to_owned(), key, url: shown.to_string(), reason })
}

/// Returns the canonical spelling of a host: lowercase, with Docker Hub's aliases mapped to one name.
pub(crate) fn canonical(host: &str) -> String {
    match host.to_ascii_lowercase() {
        hub if hub == "docker.io" || hub == "index.docker.io" => "registry-1.docker.io".to_owned(),
        host => host,
    }
}

fn seconds<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    let seconds = f64::deserialize(deserializer)?;
    if seconds > 0.0 && seconds <= MAX_TIMEOUT.as_secs_f64() {
        Ok(Duration::from_secs_f64(seconds))
    } else {
        Err(de::Error::custom("must be more than 0 seconds and at most 3600"))
    }
}

fn secret<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Secret>, D::Error> {
    String::deserialize(deserializer).map(|text| Some(Secret::from(text)))
}

fn url<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Url>, D::Error> {
    let text = String::deserialize(deserializer)?;
    Url::parse(&text).map(Some).map_err(|error| de::Error::custom(format_args!("'{text}' is not a URL: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<UpstreamConfig, String> {
        let config: UpstreamConfig = toml::from_str(text).map_err(|error| error.to_string())?;
        config.checked().map_err(|error| error.to_string())
    }

    #[test]
    fn a_configuration_is_read_and_its_hosts_are_canonical() {
        let config = read(
            r#"
            connect_timeout_seconds = 2
            progress_timeout_seconds = 0.5
            realm_allow = ["auth.example:8443"]
            hosts."Docker.io" = { base_url = "http://127.0.0.1:15000", concurrency = 4 }
            hosts."registry.example:5000" = { ca_file = "/etc/ca.pem" }
            "#,
        )
        .unwrap();
        assert_eq!(
            (config.connect_timeout, config.progress_timeout),
            (Duration::from_secs(2), Duration::from_millis(500))
        );
        assert_eq!((config.head_timeout, config.concurrency), (Duration::from_secs(10), 32));
        assert_eq!(config.hosts["registry-1.docker.io"].concurrency, Some(4));
        assert!(config.hosts.contains_key("registry.example:5000"));
    }

    #[test]
    fn a_configuration_error_names_the_offending_key() {
        for (text, key) in [
            ("concurency = 1", "concurency"),
            ("hop_header_id = 'x'", "hop_header_id"),
            ("concurrency = 0", "concurrency"),
            ("connect_timeout_seconds = 0", "more than 0"),
            ("head_timeout_seconds = 3601", "at most 3600"),
            ("head_timeout_seconds = nan", "at most 3600"),
            ("realm_allow = ['https://x/']", "realm_allow"),
            ("own_addresses = []", "own_addresses"),
            ("allow_networks = ['10.0.0.0/33']", "allow_networks"),
            ("allow_hosts = ['https://x/']", "allow_hosts"),
            ("no_proxy = ['a b']", "no_proxy"),
            ("https_proxy = 'socks5://x:1080'", "https_proxy"),
            ("hosts.'a b' = {}", "a b"),
            ("hosts.'a/b' = {}", "a/b"),
            ("hosts.'user@a' = {}", "user@a"),
            ("hosts.a = { base_url = 'ftp://x' }", "hosts.a.base_url"),
            ("hosts.a = { base_url = 'x' }", "'x'"),
            ("hosts.a = { base_url = 'https://x/?y' }", "hosts.a.base_url"),
            ("hosts.a = { concurrency = 0 }", "hosts.a.concurrency"),
            ("hosts.a = { port = 1 }", "port"),
            ("hosts.'docker.io' = {}\nhosts.'index.docker.io' = {}", "docker.io"),
        ] {
            let error = read(text).unwrap_err();
            assert!(error.contains(key), "{text}: {error}");
        }
        let error = read("hosts.a = { base_url = 'https://user:hunter2@x/' }").unwrap_err();
        assert!(!error.contains("hunter2"), "{error}");
    }
}

//! Validates the constraints of a configuration that its types do not express.

use std::net::SocketAddr;

use flotilla_base::ByteLen;
use flotilla_cli::check_path;
use flotilla_registry::upstream;
use flotilla_service::OidcIssuer;
use flotilla_state::MIN_BLOB_GRACE;
use flotilla_upstream::{BucketUrl, EnvironmentProxies};
use tokio::sync::Semaphore;

use super::{Config, ConfigError, PeerSection, StorageConfig};

/// Maximum value of `collection.grace_seconds`, the time for which unreferenced blobs are kept.
const MAX_GRACE_SECONDS: u64 = 30 * 24 * 3600;

/// Minimum value of `audit.max_bytes`. A smaller audit log would be useless.
const MIN_AUDIT_BYTES: ByteLen = ByteLen::mib(1);

/// The values of `pull_log.max_bytes` besides zero. A larger log would have more files than rotation keeps.
const PULL_LOG_BYTES: std::ops::RangeInclusive<ByteLen> = ByteLen::mib(1)..=ByteLen::gib(16);

/// Minimum value of `replication.bandwidth`. At a lower rate, a layer of a few hundred MiB would take hours.
const MIN_BANDWIDTH: ByteLen = ByteLen::kib(64);

/// Maximum number of seeds, all of which each empty node probes at once.
const MAX_SEEDS: usize = 32;

impl Config {
    /// Validates the settings for joining a cluster.
    ///
    /// # Errors
    /// Fails if a join address is malformed, or if `peer.listen` is missing.
    pub fn check_joining(&self) -> Result<(), String> {
        for address in &self.cluster.join {
            check_peer_address(address)?;
        }
        if !self.cluster.join.is_empty() && self.peer.listen.is_empty() {
            return Err("joining requires peer.listen".to_owned());
        }
        Ok(())
    }

    fn check_seeds(&self) -> Result<(), String> {
        let seeds = &self.cluster.seeds;
        seeds.iter().try_for_each(|address| check_peer_address(address))?;
        match seeds.len() {
            0 => Ok(()),
            count if count > MAX_SEEDS => Err(format!("may list at most {MAX_SEEDS} nodes; the others just join")),
            _ if self.cluster.bootstrap_secret_file.is_none() => Err("requires cluster.bootstrap_secret_file".into()),
            _ if self.peer.listen.is_empty() => Err("requires peer.listen".to_owned()),
            _ => Ok(()),
        }
    }

    /// Returns what an operator should know about a configuration that can be used.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut warnings = self.variable_warnings.clone();
        for entry in &self.rules.allowed_upstreams {
            if upstream::parse_url(entry).is_ok_and(|url| url.prefix.is_some()) {
                warnings.push(format!("'{entry}' in rules.allowed_upstreams allows the whole host, whatever its path"));
            }
        }
        for host in self.http.allowed_hosts.iter().filter(|host| host.contains('*')) {
            warnings.push(format!("'{host}' in http.allowed_hosts matches no host: list each name"));
        }
        if self.http.proxy_protocol && self.http.trusted_proxies.is_empty() {
            warnings.push("http.proxy_protocol refuses every client until http.trusted_proxies is set".to_owned());
        }
        warnings.extend(self.plain_mirror_warning());
        warnings.extend(EnvironmentProxies::from_env().warnings(&self.upstream));
        warnings
    }

    /// Returns a warning if the mirror endpoint is reachable from other machines without TLS. docker sends its Docker
    /// Hub login to a registry mirror, so the login would be exposed.
    pub(super) fn plain_mirror_warning(&self) -> Option<String> {
        // A trusted proxy is expected to terminate TLS.
        if self.http.tls.is_some() || !self.http.trusted_proxies.is_empty() {
            return None;
        }
        let by_host = self.http.listen.iter().filter(|_| !self.mirror.hosts.is_empty());
        let address = self.mirror.listen.iter().chain(by_host).find(|address| !address.ip().is_loopback())?;
        Some(format!(
            "the mirror serves plain HTTP on {address}, and docker sends its Docker Hub login to a mirror: set http.tls"
        ))
    }

    fn check_peer(&self) -> Result<(), String> {
        let PeerSection { listen, advertise, .. } = &self.peer;
        for address in advertise {
            check_peer_address(address)?;
        }
        if let Some(address) = listen.iter().find(|address| address.ip().is_unspecified())
            && advertise.is_empty()
        {
            return Err(format!(
                "listen: other nodes cannot dial {address}: set advertise to an address that reaches this node"
            ));
        }
        check_distinct(listen)?;
        self.peer.transport().validate()
    }

    pub(super) fn check(&self) -> Result<(), ConfigError> {
        let value = |key, reason: &str| Err(ConfigError::Value { key, reason: reason.to_owned() });
        for (key, path) in self.paths() {
            check_path(path).or_else(|reason| value(key, &reason))?;
        }
        if self.node.data_dir.as_os_str().is_empty() {
            return value("node.data_dir", "must not be empty");
        }
        if let Err(error) = self.upstream_with_plain_hosts().check() {
            return value("upstream", &error.to_string());
        }
        let StorageConfig { high_watermark, low_watermark, .. } = self.storage;
        if low_watermark == 0 || low_watermark > high_watermark || high_watermark > 100 {
            return value(
                "storage.low_watermark",
                "must be between 1 and storage.high_watermark, which must be at most 100",
            );
        }
        if self.repair.bytes_per_second.0 == 0 || self.repair.every_seconds == 0 {
            return value("repair", "bytes_per_second and every_seconds must be at least 1");
        }
        if !(1..=64).contains(&self.repair.concurrent) {
            return value("repair.concurrent", "must be 1 to 64");
        }
        if self.replication.bandwidth.is_some_and(|bandwidth| bandwidth < MIN_BANDWIDTH) {
            return value("replication.bandwidth", "must be at least 65536; omit it for no limit");
        }
        if !(1..=64).contains(&self.replication.concurrent) {
            return value("replication.concurrent", "must be 1 to 64");
        }
        if self.node.keyring_passphrase_file.is_some() && !self.node.keyring_passphrase_command.is_empty() {
            return value(
                "node.keyring_passphrase_command",
                "cannot be combined with node.keyring_passphrase_file: set only one of them",
            );
        }
        let grace = MIN_BLOB_GRACE.as_secs()..=MAX_GRACE_SECONDS;
        if !grace.contains(&self.collection.grace_seconds) {
            return value("collection.grace_seconds", "must be 10 to 2592000");
        }
        // A running backup needs the time to write its keep list.
        if self.collection.object_grace_seconds < self.collection.grace_seconds.min(3600) {
            return value("collection.object_grace_seconds", "must be at least 3600, or collection.grace_seconds");
        }
        if self.collection.metadata_retention_seconds < 3600 {
            return value("collection.metadata_retention_seconds", "must be at least 3600");
        }
        if self.collection.every_seconds == 0 {
            return value("collection.every_seconds", "must be at least 1");
        }
        if self.audit.max_bytes < MIN_AUDIT_BYTES {
            return value("audit.max_bytes", "must be at least 1048576");
        }
        if self.pull_log.max_bytes.0 != 0 && !PULL_LOG_BYTES.contains(&self.pull_log.max_bytes) {
            return value("pull_log.max_bytes", "must be from 1 MiB to 16 GiB, or 0 to keep no pull log");
        }
        if self.events.file_bytes.0 == 0 || self.events.all_files_bytes < self.events.file_bytes {
            return value("events.all_files_bytes", "must be at least events.file_bytes, and neither may be 0");
        }
        if let Err(reason) = self.scanning.validate() {
            return value("scanning", &reason);
        }
        if let Err(reason) = self.kms.validate() {
            return value("kms", reason);
        }
        if let Err(reason) = self.aws.check() {
            return value("aws", &reason);
        }
        if let Some(Err(reason)) = self.bucket.url.as_ref().map(|url| url.parse::<BucketUrl>()) {
            return value("bucket.url", &reason);
        }
        for (section, url, access) in
            [("bucket", &self.bucket.url, self.bucket.access()), ("backup", &self.backup.to, self.backup_access())]
        {
            let url = url.as_ref().and_then(|url| url.parse().ok());
            access.check(url.as_ref()).or_else(|reason| value(section, &reason))?;
        }
        if let Err((key, reason)) = self.backup.check() {
            return value(key, &reason);
        }
        let account = &self.cluster.account_id;
        if account.len() != 12 || !account.bytes().all(|c| c.is_ascii_digit()) {
            return value("cluster.account_id", "must be 12 digits");
        }
        for (key, text) in
            [("node.name", &self.node.name), ("node.region", &self.node.region), ("node.zone", &self.node.zone)]
        {
            let fits = (1..=64).contains(&text.len())
                && text.bytes().all(|c| c.is_ascii_alphanumeric() || b"-._".contains(&c));
            if !fits {
                return value(key, "must be 1 to 64 letters, digits, '-', '.' or '_'");
            }
        }
        for text in &self.http.advertise {
            let url = url::Url::parse(text).ok().filter(|url| ["http", "https"].contains(&url.scheme()));
            if url.is_none_or(|url| !url.has_host() || url.path() != "/") {
                return value("http.advertise", &format!("'{text}' is not a URL such as https://n1.example.com:5000"));
            }
        }
        for entry in &self.rules.allowed_upstreams {
            if upstream::parse_url(entry).is_err() {
                return value("rules.allowed_upstreams", &format!("'{entry}' is not a registry host"));
            }
        }
        if upstream::parse_host(&self.mirror.upstream).is_none() {
            return value("mirror.upstream", "is not a registry host");
        }
        if let Err(error) = self.api_config().check() {
            return value("http", &error.to_string());
        }
        if let Err(reason) = check_distinct(&self.tcp_addresses()) {
            return value("http.listen, mirror.listen and admin.listen", &reason);
        }
        if let Err(reason) = self.check_joining() {
            return value("cluster.join", &reason);
        }
        if let Err(reason) = self.check_seeds() {
            return value("cluster.seeds", &reason);
        }
        if let Err(reason) = self.check_peer() {
            return value("peer", &reason);
        }
        if let Some(Err(reason)) = self.access.oidc.iter().map(OidcIssuer::check).find(Result::is_err) {
            return value("access.oidc", &reason);
        }
        if self.raft.max_pending > Semaphore::MAX_PERMITS {
            return value("raft.max_pending", "is too large");
        }
        if self.storage.verify_interval_seconds == 0 {
            return value("storage.verify_interval_seconds", "must be at least 1");
        }
        crate::process::telemetry::check(&self.log)
    }
}

/// Checks that all `addresses` can be bound at once.
fn check_distinct(addresses: &[SocketAddr]) -> Result<(), String> {
    for (index, one) in addresses.iter().enumerate() {
        let overlaps = |other: &&SocketAddr| {
            let has_wildcard = one.ip().is_unspecified() || other.ip().is_unspecified();
            let shares_ip = one.ip() == other.ip() || (has_wildcard && one.is_ipv4() == other.is_ipv4());
            shares_ip && one.port() == other.port() && one.port() != 0
        };
        if let Some(other) = addresses[..index].iter().find(overlaps) {
            return Err(format!("{other} and {one} need the same port"));
        }
    }
    Ok(())
}

/// Checks that `text` has the form `host:port`.
///
/// # Errors
/// Returns a message for the operator if it does not.
fn check_peer_address(text: &str) -> Result<(), String> {
    let fits = text.rsplit_once(':').is_some_and(|(host, port)| {
        let host_fits = match host.strip_prefix('[').map(|rest| rest.strip_suffix(']')) {
            Some(inner) => inner.is_some_and(|inner| inner.parse::<std::net::Ipv6Addr>().is_ok()),
            None => !host.is_empty() && !host.contains(|c: char| !c.is_ascii_alphanumeric() && !"-._".contains(c)),
        };
        host_fits && port.parse::<u16>().is_ok_and(|port| port > 0)
    });
    if fits { Ok(()) } else { Err(format!("'{text}' is not a host and a port, such as n1.example.com:5100")) }
}

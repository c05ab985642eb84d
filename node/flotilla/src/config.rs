//! The configuration, from `flotilla.toml` and the environment. Most sections are defined by the crate that uses them,
//! and this module combines them. Unknown keys in the file are errors.

mod check;
mod load;
mod paths;
pub(crate) mod reload;
pub(crate) mod toml_error;
mod values;
pub(crate) mod variables;

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use flotilla_base::{ByteLen, readable_size};
use flotilla_consensus::ConsensusConfig;
use flotilla_jobs::{CollectionConfig, EventsConfig, RepairConfig, ReplicationConfig};
use flotilla_peer::PeerConfig;
use flotilla_recovery::{BackupConfig, BackupSettings};
use flotilla_registry::upstream::parse_url;
use flotilla_scanner::ScanningConfig;
use flotilla_server::{AdminConfig, HttpConfig, ListenersConfig, MirrorConfig};
use flotilla_service::{
    AccessConfig, AuditConfig, KmsConfig, LimitsConfig, PullConfig, PullLogConfig, Rate, RulesConfig,
};
use flotilla_storage::Watermarks;
use flotilla_upstream::{
    AwsConfig, BucketAccess, BucketUrl, JOB_PATIENCE, ServerSideEncryption, UpstreamConfig, Upstreams,
};
use serde::{Deserialize, Deserializer};

/// The file that `flotilla config default` prints. A test compares it with the defaults in the code.
pub const DEFAULT_FILE: &str = include_str!("default.toml");

/// Returns [`DEFAULT_FILE`] with its optional keys uncommented, so that it has every key.
fn default_file_with_examples() -> String {
    DEFAULT_FILE.replace("\n#: ", "\n")
}

/// Maximum size of a configuration file.
const FILE_LIMIT: ByteLen = ByteLen::mib(1);

/// A node's configuration. `default.toml` describes every key.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    pub node: NodeConfig,
    #[serde(default)]
    pub cluster: ClusterConfig,
    #[serde(default)]
    pub peer: PeerSection,
    #[serde(default)]
    pub http: HttpConfig,
    #[serde(default)]
    pub mirror: MirrorConfig,
    #[serde(default)]
    pub admin: AdminConfig,
    #[serde(default)]
    pub storage: StorageConfig,
    #[serde(default)]
    pub raft: ConsensusConfig,
    #[serde(default)]
    pub repair: RepairConfig,
    #[serde(default)]
    pub replication: ReplicationConfig,
    #[serde(default)]
    pub collection: CollectionConfig,
    #[serde(default)]
    pub upstream: UpstreamConfig,
    #[serde(default)]
    pub rules: RulesConfig,
    #[serde(default)]
    pub pull: PullConfig,
    #[serde(default)]
    pub limits: LimitsConfig,
    #[serde(default)]
    pub access: AccessConfig,
    #[serde(default)]
    pub audit: AuditConfig,
    #[serde(default)]
    pub pull_log: PullLogConfig,
    #[serde(default)]
    pub events: EventsConfig,
    #[serde(default)]
    pub scanning: ScanningConfig,
    #[serde(default)]
    pub kms: KmsConfig,
    #[serde(default)]
    pub bucket: BucketConfig,
    #[serde(default)]
    pub backup: BackupConfig,
    #[serde(default)]
    pub aws: AwsConfig,
    #[serde(default)]
    pub log: LogConfig,
    /// Warnings about the environment's variables.
    #[serde(skip)]
    pub variable_warnings: Vec<String>,
}

/// `[node]`: this node's identity and data folder.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeConfig {
    /// The folder for all of this node's data.
    pub data_dir: PathBuf,
    /// The node's human-readable name. Default `n1`.
    #[serde(default = "default_name")]
    pub name: String,
    /// The node's region. Default `us-east-1`.
    #[serde(default = "default_region")]
    pub region: String,
    /// The node's failure domain, such as a rack or a data centre. Default `a`.
    #[serde(default = "default_zone")]
    pub zone: String,
    /// Whether the node's region is for disaster recovery. This takes effect only if all nodes of the region set it,
    /// and is read when the node joins. Default `false`.
    #[serde(default)]
    pub dr: bool,
    /// Whether to allow core dumps, which would contain every secret in plaintext. Default `false`.
    #[serde(default)]
    pub core_dumps: bool,
    /// The file with the keyring's passphrase. Without a passphrase, only file permissions protect the keyring.
    #[serde(default)]
    pub keyring_passphrase_file: Option<PathBuf>,
    /// A program and its arguments that print the passphrase, as an alternative to the file.
    #[serde(default)]
    pub keyring_passphrase_command: Vec<String>,
}

/// `[cluster]`: how to create or join a cluster.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ClusterConfig {
    /// The 12-digit account id that appears in ARNs. Only the founding node's value is used.
    pub account_id: String,
    /// Peer addresses (`host:port`) of the cluster to join, tried in order.
    pub join: Vec<String>,
    /// The file with the join token. It is read only while the data folder is empty.
    pub join_token_file: Option<PathBuf>,
    /// The file with the secret that admits nodes without a token. Members read it too, at each join request.
    pub bootstrap_secret_file: Option<PathBuf>,
    /// Peer addresses of the nodes that create the cluster together, each naming one node.
    pub seeds: Vec<String>,
    /// The file with root's keys, as `serve --credentials`.
    pub root_credentials_file: Option<PathBuf>,
}

/// `[peer]`: how nodes reach each other.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct PeerSection {
    /// The UDP addresses to listen on. If there are none, the node is standalone and cannot be joined.
    pub listen: Vec<SocketAddr>,
    /// The addresses (`host:port`) that other nodes dial, in order of preference. Defaults to `listen`, which must then
    /// have no wildcard address.
    pub advertise: Vec<String>,
    /// Maximum UDP payload to send, in bytes. By default, the node finds the largest size that works, up to 1452. If it
    /// listens only on loopback addresses, it tries up to 6500.
    pub mtu: Option<u16>,
    /// See [`PeerConfig::loss_tolerance`].
    pub loss_tolerance: f64,
}

impl PeerSection {
    pub(crate) fn transport(&self) -> PeerConfig {
        PeerConfig { listen: self.listen.clone(), mtu: self.mtu, loss_tolerance: self.loss_tolerance }
    }
}

/// `[storage]`: limits on the disk space for blobs.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct StorageConfig {
    /// Maximum total size of blobs. Defaults to 80 % of the space that was free at the node's first start,
    /// and of what the disk has grown by since.
    #[serde(deserialize_with = "optional_size")]
    pub max_bytes: Option<ByteLen>,
    /// Free disk space that blobs must leave for metadata. Defaults to 5 % of the disk, but at least 4 GiB.
    #[serde(deserialize_with = "optional_size")]
    pub reserve: Option<ByteLen>,
    /// Seconds after which a read checks a piece of a blob against its BLAKE3 hash again. In between, reads only check
    /// a cheaper checksum.
    pub verify_interval_seconds: u64,
    /// Pulls of a blob within this many seconds count as one use. This matters for eviction: a blob that was used twice
    /// is protected from being pushed out by blobs that were used only once.
    pub reuse_after_seconds: u64,
    /// Usage, in percent of the capacity, above which cached blobs are evicted in the background. 100 disables
    /// background eviction.
    pub high_watermark: u8,
    /// Usage, in percent of the capacity, at which background eviction stops.
    pub low_watermark: u8,
}

/// `[bucket]`: the object storage that holds durable blobs. Its other keys are valid without `url`, because `[backup]`
/// and the commands use them too.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct BucketConfig {
    /// `s3://bucket/path`, `az://container/path` or `gs://bucket/path`. Default: none, so that only disks hold blobs.
    pub url: Option<String>,
    /// The URL of the bucket's server, if it is not the cloud's own.
    pub endpoint: Option<String>,
    pub region: Option<String>,
    /// The file with the bucket's credentials. Default: the node's own.
    pub credentials_file: Option<PathBuf>,
    /// The server-side encryption that writes to S3 ask for. Default: none, so that the bucket's default applies.
    pub sse: Option<String>,
    pub sse_kms_key_id: Option<String>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LogConfig {
    pub format: LogFormat,
    /// `error`, `warn`, `info`, `debug`, `trace`, or directives such as `info,flotilla_upstream=debug`.
    pub level: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    Text,
    Json,
}

#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("no configuration is given: name a file, or set FLOTILLA_CONFIG or FLOTILLA_NODE_DATA_DIR")]
    NotGiven,
    #[error("cannot read {}", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    #[error("{}: {reason}", path.display())]
    Parse { path: PathBuf, reason: String },
    #[error("{name}: {reason}")]
    Environment { name: String, reason: String },
    #[error("{key}: {reason}")]
    Value { key: &'static str, reason: String },
}

fn default_name() -> String {
    "n1".to_owned()
}

fn default_region() -> String {
    "us-east-1".to_owned()
}

fn default_zone() -> String {
    "a".to_owned()
}

impl Default for ClusterConfig {
    fn default() -> Self {
        Self {
            account_id: "000000000000".to_owned(),
            join: vec![],
            join_token_file: None,
            bootstrap_secret_file: None,
            seeds: vec![],
            root_credentials_file: None,
        }
    }
}

impl Default for StorageConfig {
    fn default() -> Self {
        let Watermarks { high_percent, low_percent } = Watermarks::default();
        Self {
            max_bytes: None,
            reserve: None,
            verify_interval_seconds: 24 * 3600,
            reuse_after_seconds: 60,
            high_watermark: high_percent,
            low_watermark: low_percent,
        }
    }
}

impl Default for LogConfig {
    fn default() -> Self {
        Self { format: LogFormat::Text, level: "info".to_owned() }
    }
}

impl BucketConfig {
    /// Returns `url` in normal form, so that nodes agree on it however they spell it. `Config::check` refuses an
    /// invalid one.
    pub(crate) fn normal_url(&self) -> Option<String> {
        self.url.as_ref().map(|text| text.parse::<BucketUrl>().map_or_else(|_| text.clone(), |url| url.to_string()))
    }

    pub(crate) fn access(&self) -> BucketAccess {
        let Self { endpoint, region, credentials_file, sse, sse_kms_key_id, .. } = self.clone();
        let sse = ServerSideEncryption { method: sse, kms_key_id: sse_kms_key_id };
        BucketAccess { endpoint, region, credentials_file, sse, patience: Duration::ZERO }
    }
}

impl StorageConfig {
    pub fn verify_interval(&self) -> Duration {
        Duration::from_secs(self.verify_interval_seconds)
    }

    pub fn reuse_after(&self) -> Duration {
        Duration::from_secs(self.reuse_after_seconds)
    }

    pub fn watermarks(&self) -> Watermarks {
        Watermarks { high_percent: self.high_watermark, low_percent: self.low_watermark }
    }
}

impl Config {
    /// Returns the default configuration for a node in `data_dir`.
    pub fn for_folder(data_dir: PathBuf) -> Self {
        Self {
            node: NodeConfig {
                data_dir,
                name: default_name(),
                region: default_region(),
                zone: default_zone(),
                dr: false,
                core_dumps: false,
                keyring_passphrase_file: None,
                keyring_passphrase_command: vec![],
            },
            cluster: ClusterConfig::default(),
            peer: PeerSection::default(),
            http: HttpConfig::default(),
            mirror: MirrorConfig::default(),
            admin: AdminConfig::default(),
            storage: StorageConfig::default(),
            raft: ConsensusConfig::default(),
            repair: RepairConfig::default(),
            replication: ReplicationConfig::default(),
            collection: CollectionConfig::default(),
            upstream: UpstreamConfig::default(),
            rules: RulesConfig::default(),
            pull: PullConfig::default(),
            limits: LimitsConfig::default(),
            access: AccessConfig::default(),
            audit: AuditConfig::default(),
            pull_log: PullLogConfig::default(),
            events: EventsConfig::default(),
            scanning: ScanningConfig::default(),
            kms: KmsConfig::default(),
            bucket: BucketConfig::default(),
            backup: BackupConfig::default(),
            aws: AwsConfig::default(),
            log: LogConfig::default(),
            variable_warnings: vec![],
        }
    }

    pub fn api_config(&self) -> ListenersConfig {
        ListenersConfig { http: self.http.clone(), mirror: self.mirror.clone(), admin: self.admin.clone() }
    }

    /// Returns how to reach the bucket of `backup.to`. Each key of `[backup]` defaults to the same one of `[bucket]`.
    pub(crate) fn backup_access(&self) -> BucketAccess {
        let (own, default) = (self.backup.clone(), self.bucket.access());
        let sse = ServerSideEncryption { method: own.sse, kms_key_id: own.sse_kms_key_id };
        BucketAccess {
            endpoint: own.endpoint.or(default.endpoint),
            region: own.region.or(default.region),
            credentials_file: own.credentials_file.or(default.credentials_file),
            sse: if sse == ServerSideEncryption::default() { default.sse } else { sse },
            // Once the next backup is due, a failure that `status` shows is worth more than further waiting.
            patience: JOB_PATIENCE.min(Duration::from_secs(own.every_seconds)),
        }
    }

    pub(crate) fn backup_settings(&self, upstreams: &Upstreams) -> BackupSettings {
        BackupSettings { config: self.backup.clone(), buckets: upstreams.buckets(self.backup_access()) }
    }

    /// Returns the rate limits. `access.anonymous.misses_per_minute`, if set, overrides `[limits.anonymous]`.
    pub(crate) fn rate_limits(&self) -> LimitsConfig {
        let mut limits = self.limits.clone();
        if let Some(misses) = self.access.anonymous.misses_per_minute {
            limits.anonymous.misses_per_minute = Rate::PerMinute(misses.into());
        }
        limits
    }

    pub(crate) fn tcp_addresses(&self) -> Vec<SocketAddr> {
        [&self.http.listen[..], &self.mirror.listen, &self.admin.listen].concat()
    }

    /// Returns the `[upstream]` section, with `[aws]` and an entry for each plain-HTTP host in
    /// `rules.allowed_upstreams`.
    pub(crate) fn upstream_with_plain_hosts(&self) -> UpstreamConfig {
        let mut upstream = UpstreamConfig { aws: self.aws.clone(), ..self.upstream.clone() };
        let allowed = self.rules.allowed_upstreams.iter().filter_map(|entry| parse_url(entry).ok());
        for url in allowed.filter(|url| url.plain) {
            let plain = url::Url::parse(&format!("http://{}", url.host)).ok();
            let host = upstream.hosts.entry(url.host).or_default();
            host.base_url = host.base_url.take().or(plain.filter(|_| host.ca_file.is_none()));
        }
        upstream
    }
}

fn optional_size<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<ByteLen>, D::Error> {
    readable_size(deserializer).map(Some)
}

#[cfg(test)]
mod tests {
    use flotilla_server::TlsConfig;

    use super::*;

    fn parsed(text: &str) -> Result<Config, String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("flotilla.toml");
        std::fs::write(&path, text).unwrap();
        Config::read(Some(&path)).map_err(|error| error.to_string())
    }

    #[test]
    fn files_saved_on_windows_parse_the_same() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("flotilla.toml");
        let text = DEFAULT_FILE.replace('\n', "\r\n");
        let utf16: Vec<u8> = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [utf16, [b"# f\xfcr alle\r\n", text.as_bytes()].concat()] {
            std::fs::write(&path, bytes).unwrap();
            assert_eq!(
                format!("{:?}", Config::read(Some(&path)).unwrap()),
                format!("{:?}", parsed(DEFAULT_FILE).unwrap())
            );
        }
    }

    #[test]
    fn the_printed_file_holds_the_defaults_and_every_key() {
        let printed = parsed(DEFAULT_FILE).unwrap();
        let default = Config::for_folder(printed.node.data_dir.clone());
        assert_eq!(format!("{printed:?}"), format!("{default:?}"));

        // The file must also parse with its optional keys uncommented, which proves that those keys exist.
        parsed(&default_file_with_examples()).unwrap();
    }

    #[test]
    fn every_key_that_takes_a_path_refuses_a_url() {
        let text = default_file_with_examples();
        let paths: Vec<_> = text.match_indices(" = \"/").map(|(at, _)| at + 4).collect();
        assert!(paths.len() >= 12, "{paths:?}");
        for at in paths {
            let changed = format!("{}s3:/{}", &text[..at], &text[at..]);
            assert!(parsed(&changed).is_err_and(|error| error.contains("not a URL")), "{}", &text[at - 30..at + 10]);
        }
    }

    #[test]
    fn sizes_may_have_units() {
        let is_size = |key: &str| key.contains("bytes") || ["bandwidth", "compact_after"].contains(&key);
        let with_unit = |line: &str| match line.split_once(" = ") {
            Some((key, _)) if is_size(key) && !["max_header_bytes", "max_uri_bytes"].contains(&key) => {
                format!("{key} = \"1 GiB\"\n")
            }
            _ => format!("{line}\n"),
        };
        let config = parsed(&default_file_with_examples().lines().map(with_unit).collect::<String>()).unwrap();
        assert_eq!(config.replication.bandwidth, Some(ByteLen::mib(1024)));
    }

    #[test]
    fn a_bucket_url_is_normalised_and_backups_inherit_its_access() {
        let bucket = "[bucket]\nurl = 's3://images/a/'\nendpoint = 'http://minio:9000'\nregion = 'one'";
        let config = parsed(&format!("[node]\ndata_dir = '/x'\n{bucket}\n[backup]\nregion = 'two'")).unwrap();
        assert_eq!(config.bucket.normal_url().unwrap(), "s3://images/a");
        let BucketAccess { endpoint, region, .. } = config.backup_access();
        assert_eq!((endpoint.as_deref(), region.as_deref()), (Some("http://minio:9000"), Some("two")));
        for (own, key) in [("", Some("a")), ("sse = 'default'", None)] {
            let tables = format!("[bucket]\nsse = 'aws:kms'\nsse_kms_key_id = 'a'\n[backup]\n{own}");
            let config = parsed(&format!("[node]\ndata_dir = '/x'\n{tables}")).unwrap();
            assert_eq!(config.backup_access().sse.kms_key_id.as_deref(), key);
        }
    }

    #[test]
    fn tls_is_off_internal_or_from_files() {
        let tls = |text: &str| parsed(&format!("[node]\ndata_dir = \"/x\"\n[http]\n{text}\n")).unwrap().http.tls;
        assert!(tls("").is_none());
        assert!(matches!(tls("tls = \"internal\""), Some(TlsConfig::Internal)));
        assert!(matches!(tls("tls = { cert_file = \"c\", key_file = \"k\" }"), Some(TlsConfig::Files(_))));
    }

    #[test]
    fn a_mirror_that_other_machines_reach_without_tls_is_warned_of() {
        let warns =
            |text: &str| parsed(&format!("[node]\ndata_dir = '/x'\n{text}")).unwrap().plain_mirror_warning().is_some();
        assert!(warns("[mirror]\nlisten = ['0.0.0.0:5001']"));
        assert!(warns("[mirror]\nhosts = ['hub.example']\n[http]\nlisten = ['10.0.0.7:5000']"));
        assert!(!warns("[http]\nlisten = ['10.0.0.7:5000']"));
        assert!(!warns("[mirror]\nlisten = ['127.0.0.1:5001']"));
        assert!(!warns("[mirror]\nlisten = ['0.0.0.0:5001']\n[http]\ntls = 'internal'"));
    }

    #[test]
    fn a_plain_host_stays_plain_when_it_has_settings_of_its_own() {
        let text = "node.data_dir = '/x'\nrules.allowed_upstreams = ['http://a:1', 'http://b:1']\n\
                    [upstream.hosts]\n'a:1'.concurrency = 2\n'b:1'.base_url = 'https://c'";
        let hosts = parsed(text).unwrap().upstream_with_plain_hosts().hosts;
        let urls = ["a:1", "b:1"].map(|host| hosts[host].base_url.as_ref().map(url::Url::as_str));
        assert_eq!(urls, [Some("http://a:1/"), Some("https://c/")]);
    }

    #[test]
    fn a_value_that_cannot_work_as_written_is_warned_of() {
        for (key, value) in [
            ("rules.allowed_upstreams", "['a.example/base']"),
            ("http.allowed_hosts", "['*.example.com']"),
            ("http.proxy_protocol", "true"),
        ] {
            let warnings = parsed(&format!("node.data_dir = '/x'\n{key} = {value}")).unwrap().warnings();
            assert!(warnings.iter().any(|warning| warning.contains(key)), "{key}: {warnings:?}");
        }
    }

    #[test]
    fn errors_name_the_invalid_key_or_value() {
        let node = "[node]\ndata_dir = \"/x\"\n";
        for (text, named) in [
            ("", "node"),
            ("[node]\ndata_dir = \"/x\"\nnom = 1\n", "nom"),
            (&format!("{node}[cluster]\naccount_id = \"12\"\n"), "cluster.account_id"),
            (&format!("{node}[storage]\nmax_bytes = \"much\"\n"), "much"),
            (&format!("{node}[storage]\nhigh_watermark = 70\n"), "storage.low_watermark"),
            (&format!("{node}[log]\nlevel = \"loud,,=\"\n"), "log.level"),
            (&format!("{node}[audit]\nmax_bytes = 1\n"), "audit.max_bytes"),
            (&format!("{node}[pull_log]\nmax_bytes = 1\n"), "pull_log.max_bytes"),
            (&format!("{node}[events]\nall_files_bytes = 1\n"), "events.all_files_bytes"),
            (&format!("{node}[collection]\ngrace_seconds = 9\n"), "collection.grace_seconds"),
            (&format!("{node}[collection]\nobject_grace_seconds = 7\n"), "collection.object_grace_seconds"),
            (&format!("{node}[replication]\nbandwidth = 65535\n"), "replication.bandwidth"),
            (
                &format!("{node}keyring_passphrase_file = \"/p\"\nkeyring_passphrase_command = [\"p\"]\n"),
                "node.keyring_passphrase_command",
            ),
            (&format!("{node}[rules]\nallowed_upstreams = [\"a b\"]\n"), "a b"),
            (&format!("{node}[mirror]\nupstream = \"a b\"\n"), "mirror.upstream"),
            (&format!("{node}[upstream]\nhttp_proxy = \"ftp://x\"\n"), "http_proxy"),
            (&format!("{node}[upstream]\nrealm_allow = [\"https://x/\"]\n"), "realm_allow"),
            (&format!("{node}[bucket]\nurl = \"/mnt/bucket\"\n"), "bucket.url"),
            (&format!("{node}[bucket]\nendpoint = \"minio\"\n"), "bucket: endpoint"),
            (&format!("{node}[bucket]\nsse = 'kms'\n"), "bucket: sse: must be"),
            (&format!("{node}[bucket]\nsse = 'AES256'\nsse_kms_key_id = 'a'\n"), "bucket: sse_kms_key_id"),
            (&format!("{node}[bucket]\nsse = 'AES256'\n[backup]\nto = 'az://images'\n"), "backup: sse: applies only"),
            (&format!("{node}[backup]\nregion = \"a b\"\n"), "backup: region"),
            (&format!("{node}[backup]\nkeep = 0\n"), "backup.keep"),
            (&format!("{node}[aws]\nallowed_roles = [\"*\"]\n"), "aws: allowed_roles"),
            (&format!("{node}[kms]\nendpoint = \"https://kms.example\"\n"), "region"),
            (&format!("{node}[nonsense]\n"), "nonsense"),
            (&format!("{node}[cluster]\njoin = [\"n1\"]\n"), "'n1' is not a host and a port"),
            (&format!("{node}[cluster]\njoin = [\"n1:5100\"]\n"), "peer.listen"),
            (&format!("{node}[cluster]\nseeds = [\"n1\"]\n"), "cluster.seeds: 'n1' is not a host and a port"),
            (&format!("{node}[cluster]\nseeds = [\"n1:5100\"]\n"), "cluster.bootstrap_secret_file"),
            (&format!("{node}[cluster]\nseeds = [\"n1:5100\"]\nbootstrap_secret_file = 's'"), "peer.listen"),
            (&format!("{node}[peer]\nlisten = [\"0.0.0.0:5100\"]\n"), "advertise"),
            (&format!("{node}[peer]\nadvertise = [\"[::1:5100\"]\n"), "[::1:5100"),
            (&format!("{node}[peer]\nmtu = 100\n"), "mtu"),
            (&format!("{node}[peer]\nloss_tolerance = 5\n"), "5 % is 0.05"),
            (&format!("{node}[peer]\nloss_tolerance = nan\n"), "loss_tolerance"),
            (&format!("{node}[[access.oidc]]\nissuer = \"https://a.example\"\n"), "access.oidc"),
            (&format!("{node}[http]\nadvertise = [\"n1:5000\"]\n"), "http.advertise"),
            (&format!("{node}[http]\ntls = \"external\"\n"), "expected \"internal\""),
            (&format!("{node}[http]\ntls = {{ cert_file = \"c\", key_file = \"k\", ca = \"a\" }}\n"), "`ca`"),
        ] {
            let error = parsed(text).unwrap_err();
            assert!(error.contains(named) && error.contains("flotilla.toml"), "{text}: {error}");
        }
    }
}

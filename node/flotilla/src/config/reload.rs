//! Reloads the configuration on SIGHUP, or when Kubernetes replaces its file.
//!
//! A reload first does all that can fail, and then applies every live key. A file that it refuses changes nothing.
//! Whatever it leaves unapplied is a warning of the cluster until a later reload or a restart.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use flotilla_admin::Admin;
use flotilla_base::causes;
use flotilla_recovery::BackupSettings;
use flotilla_runtime::{Host, Publisher};
use flotilla_server::{ListenersConfig, Server};
use flotilla_service::Services;
use flotilla_state::ClusterNode;
use flotilla_upstream::{Hosts, Upstreams};
use tokio::{
    runtime::Handle,
    time::{Instant, sleep, timeout},
};

use super::{Config, values::ConfigValues, variables::Variables};
use crate::{member, process::telemetry::LogLevel};

/// The keys and whole tables that a reload applies.
pub const LIVE_KEYS: [&str; 19] = [
    "access.anonymous.misses_per_minute",
    "access.oidc",
    "backup",
    "http.allowed_hosts",
    "http.ecr_hosts",
    "http.header_read_timeout_seconds",
    "http.idle_timeout_seconds",
    "http.max_connections_per_client",
    "http.max_uri_bytes",
    "http.public_url",
    "http.tls.cert_file",
    "http.tls.key_file",
    "http.trusted_proxies",
    "http.write_stall_timeout_seconds",
    "limits",
    "log.level",
    "mirror.hosts",
    "rules.allowed_upstreams",
    "upstream.hosts",
];

/// The keys that the cluster records when a node joins, so that not even a restart changes them.
const FIXED_KEYS: [&str; 4] = ["node.dr", "node.name", "node.region", "node.zone"];

/// Time limit for reading the files, during which the node handles no other signal.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// The time after which a refused ConfigMap is tried again. A Secret that it names may arrive later.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum length of the reason for a refusal, in characters.
const MAX_REASON_CHARS: usize = 1000;

/// The parts of a running node that a reload changes.
pub(crate) struct LiveParts<'a> {
    pub host: &'a Host,
    pub server: &'a Server,
    pub level: &'a LogLevel,
    pub services: &'a Services,
    pub admin: &'a Admin,
    pub upstreams: &'a Upstreams,
    pub backup: Publisher<BackupSettings>,
    /// The cluster's record of the node.
    pub record: Option<ClusterNode>,
}

/// A valid configuration, parsed and as it was written.
struct Loaded {
    config: Config,
    values: ConfigValues,
    /// The problems that did not refuse a reload, because the former configuration has them too.
    problems: Vec<String>,
}

#[derive(Clone)]
pub struct Reloader {
    path: Option<PathBuf>,
    /// The environment's variables as they were at the start. They still override the file.
    variables: Arc<Variables>,
    started: Arc<Loaded>,
    /// The last configuration that was not refused. The node has its live keys, and the others of `started`.
    accepted: Arc<Loaded>,
    /// The [`volume_version`] at the last reading.
    version: Option<PathBuf>,
    retry_at: Option<Instant>,
}

impl Reloader {
    /// Reads the configuration with which a node starts.
    pub(crate) fn load(path: Option<PathBuf>, variables: Variables) -> Result<(Config, Self), super::ConfigError> {
        let version = volume_version(path.as_deref());
        let (config, values) = Config::load(path.as_deref(), &variables)?;
        let (started, variables) =
            (Arc::new(Loaded { config: config.clone(), values, problems: Vec::new() }), Arc::new(variables));
        Ok((config, Self { path, variables, accepted: started.clone(), started, version, retry_at: None }))
    }

    /// Waits until Kubernetes has replaced the file. Other files are not watched, because a half-written one may be
    /// valid. Cancel safe.
    pub(crate) async fn until_replaced(&mut self, host: &Host) {
        while self.version.is_some() {
            sleep(WATCH_INTERVAL).await;
            let path = self.path.clone();
            let Some(version) = host.blocking.run(move || volume_version(path.as_deref())).await else { continue };
            let before = self.version.replace(version);
            if before != self.version || self.retry_at.is_some_and(|at| at <= Instant::now()) {
                return;
            }
        }
        std::future::pending::<()>().await;
    }

    /// Reads and applies the file, and reports the outcome in the log and the cluster's status.
    pub(crate) async fn reload(&mut self, node: &LiveParts<'_>) {
        let outcome = self.apply(node).await;
        self.retry_at = outcome.is_err().then(|| Instant::now() + RETRY_INTERVAL);
        let warnings = match &outcome {
            Ok(_) => self.unapplied(node.record.as_ref()),
            Err(reason) => vec![format!("cannot use its new configuration, so nothing was changed: {}", shown(reason))],
        };
        report_warnings(node.admin, warnings);
        if let Ok(applied) = outcome {
            tracing::info!(?applied, "reloaded the configuration");
        }
    }

    /// Returns the keys that have changed in the node.
    async fn apply(&mut self, node: &LiveParts<'_>) -> Result<Vec<String>, String> {
        let (reloader, upstreams, runtime) = (self.clone(), node.upstreams.clone(), Handle::current());
        let prepare = async {
            let (new, listeners, hosts) = node.host.blocking.run(move || reloader.read(&upstreams, &runtime)).await?;
            // The listeners change first, because they alone can still refuse.
            node.server.reload(&listeners).await.map_err(|error| format!("http: {}", causes(&error)))?;
            Ok::<_, String>((new, hosts))
        };
        let too_slow = |_| format!("its files could not be read within {} s", READ_TIMEOUT.as_secs());
        let (new, hosts) = timeout(READ_TIMEOUT, prepare).await.map_err(too_slow)??;
        let (config, old) = (&new.config, std::mem::replace(&mut self.accepted, new.clone()));
        if let Err(error) = node.level.set(&config.log.level) {
            tracing::warn!(%error, "failed to change the log level");
        }
        node.upstreams.set_hosts(hosts);
        node.services.reconfigure(config.rules.clone(), &config.rate_limits());
        node.services.sessions.set_issuers(config.access.oidc.clone());
        // `[backup]` takes its defaults from the new `[bucket]`, so that no backup goes to a mixture of two files.
        if old.values.changed(&new.values).iter().any(|key| key.starts_with("backup.") || key.starts_with("bucket.")) {
            node.backup.publish(config.backup_settings(node.upstreams));
        }
        Ok(self.running_with(&old).changed(&self.running_with(&new)))
    }

    /// Reads and checks the configuration and the files that it names. Blocks.
    fn read(&self, upstreams: &Upstreams, runtime: &Handle) -> Result<(Arc<Loaded>, ListenersConfig, Hosts), String> {
        // A pipe would now be empty, which with variables is a valid configuration.
        if let Some(path) = self.path.as_ref().filter(|path| fs::metadata(path).is_ok_and(|found| !found.is_file())) {
            return Err(format!("{} is not a regular file, so it cannot be read again", path.display()));
        }
        let (config, values) = Config::load(self.path.as_deref(), &self.variables).map_err(|error| causes(&error))?;
        let problems_of =
            |config: &Config| Vec::from_iter(runtime.block_on(config.problems()).into_iter().map(|it| it.text));
        let problems = problems_of(&config);
        if !problems.is_empty() {
            // A problem that the node already lives with must not hold up an urgent change of another key.
            let known = problems_of(&self.accepted.config);
            let new = Vec::from_iter(problems.iter().filter(|problem| !known.contains(problem)).cloned());
            if !new.is_empty() {
                return Err(new.join("; "));
            }
        }
        let hosts = upstreams.load_hosts(config.upstream_with_plain_hosts());
        let hosts = hosts.map_err(|error| format!("upstream: {}", causes(&error)))?;
        let new = Arc::new(Loaded { config, values, problems });
        let listeners = self.running_with(&new).parse()?.api_config();
        listeners.check().map_err(|error| format!("these changes of [http] need a restart: {}", causes(&error)))?;
        Ok((new, listeners, hosts))
    }

    fn running_with(&self, file: &Loaded) -> ConfigValues {
        self.started.values.with_live_keys_of(&file.values)
    }

    /// Returns the warnings about the keys in which the node differs from the accepted configuration.
    fn unapplied(&self, record: Option<&ClusterNode>) -> Vec<String> {
        let mut later = self.running_with(&self.accepted).changed(&self.accepted.values);
        later.retain(|key| !FIXED_KEYS.contains(&key.as_str()));
        let (old, new) = (&self.started.config, &self.accepted.config);
        if !old.peer.listen.is_empty() && new.http.advertise.is_empty() && old.http.public_url != new.http.public_url {
            later.push("http.public_url as the default of http.advertise".to_owned());
        }
        let mut warnings = record.map(|record| member::drift_warnings(record, &new.node)).unwrap_or_default();
        if !later.is_empty() {
            warnings.push(format!("needs a restart to apply {}", later.join(", ")));
        }
        for name in self.accepted.values.hiding_variables(&self.started.values) {
            warnings.push(format!("ignores a change of its file, because the variable {name} overrides that key"));
        }
        warnings
            .extend(self.accepted.problems.iter().map(|text| format!("cannot use all its settings: {}", shown(text))));
        warnings
    }
}

/// Replaces this node's warnings in the cluster's status, and logs them.
pub(crate) fn report_warnings(admin: &Admin, warnings: Vec<String>) {
    admin.reports.set_config_warnings(warnings.clone());
    for warning in warnings {
        tracing::warn!("this node {warning}");
    }
}

/// Returns the version of the Kubernetes volume that holds `file`, if one does. kubelet writes each version of a
/// ConfigMap or a Secret to a new folder, and then points the link `..data` at it.
fn volume_version(file: Option<&Path>) -> Option<PathBuf> {
    fs::read_link(file?.with_file_name("..data")).ok()
}

/// Shortens a reason, and removes the login from any address that it quotes.
fn shown(reason: &str) -> String {
    let without_login = |part: &str| part.rsplit_once('@').map_or(part.to_owned(), |(_, host)| format!("…@{host}"));
    let words = Vec::from_iter(reason.split_whitespace().map(without_login));
    words.join(" ").chars().take(MAX_REASON_CHARS).collect()
}

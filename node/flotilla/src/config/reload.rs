//! Reloads the configuration file on SIGHUP, and applies the settings that can change while the node runs. An invalid
//! file changes nothing.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use flotilla_api::{BindError, Server};
use flotilla_base::causes;
use flotilla_runtime::Host;
use toml::{Table, Value};

use crate::{
    Config, ConfigError,
    config::{DEFAULT_FILE, variables::Variables},
    process::telemetry::{InvalidLogLevel, LogLevel},
};

/// The keys that a reload applies. All others need a restart.
pub const LIVE_KEYS: [&str; 13] = [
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
    "log.level",
    "mirror.hosts",
];

#[derive(Debug, thiserror::Error)]
enum ReloadError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("[http]")]
    Http(#[from] BindError),
    #[error("log.level")]
    Level(#[from] InvalidLogLevel),
}

/// Maps each configuration key, such as `log.level`, to its value. Keys that the file omits have their default value.
#[derive(Clone, Debug, PartialEq)]
pub struct ConfigValues(BTreeMap<String, Value>);

impl ConfigValues {
    /// Flattens a valid configuration, on top of the defaults.
    pub(super) fn of(table: Table) -> Self {
        let mut keys = BTreeMap::new();
        flatten(&mut keys, "", DEFAULT_FILE.parse().expect("a test parses the default file"));
        flatten(&mut keys, "", table);
        Self(keys)
    }

    /// Returns the sorted names of the keys whose values differ.
    fn changed(&self, other: &Self) -> Vec<String> {
        let mut names: Vec<&String> = self.0.keys().chain(other.0.keys()).collect();
        names.sort_unstable();
        names.dedup();
        names.into_iter().filter(|name| self.0.get(*name) != other.0.get(*name)).cloned().collect()
    }
}

fn flatten(keys: &mut BTreeMap<String, Value>, prefix: &str, table: Table) {
    for (name, value) in table {
        let name = if prefix.is_empty() { name } else { format!("{prefix}.{name}") };
        match value {
            Value::Table(table) => flatten(keys, &name, table),
            value => {
                keys.insert(name, value);
            }
        }
    }
}

/// Reloads the configuration file while the node runs. It remembers the values in use, so that it can tell which ones
/// have changed.
pub struct Reloader {
    path: Option<PathBuf>,
    /// The environment's variables as they were at the start. They still override the file.
    variables: Arc<Variables>,
    running: ConfigValues,
}

/// The changed keys of a reload, split by whether they were applied.
#[derive(Debug, PartialEq, Eq)]
struct Outcome {
    applied: Vec<String>,
    needs_restart: Vec<String>,
}

impl Reloader {
    pub fn new(path: Option<PathBuf>, variables: Variables, running: ConfigValues) -> Self {
        Self { path, variables: Arc::new(variables), running }
    }

    /// Reads and applies the file, and logs the outcome.
    pub async fn reload(&mut self, host: &Host, server: &Server, level: &LogLevel) {
        match self.apply(host, server, level).await {
            Ok(Outcome { applied, needs_restart }) => {
                tracing::info!(applied = ?applied, "reloaded the configuration");
                if !needs_restart.is_empty() {
                    tracing::warn!(keys = ?needs_restart, "needs a restart: the node keeps the old values until then");
                }
            }
            Err(error) => {
                tracing::warn!(error = causes(&error), "configuration cannot be used: nothing was changed");
            }
        }
    }

    async fn apply(&mut self, host: &Host, server: &Server, level: &LogLevel) -> Result<Outcome, ReloadError> {
        let (path, variables) = (self.path.clone(), self.variables.clone());
        let (config, keys) = host.blocking.run(move || Config::load(path.as_deref(), &variables)).await?;
        server.reload(&config.api_config()).await?;
        level.set(&config.log.level)?;
        Ok(self.record_applied(keys))
    }

    fn record_applied(&mut self, new: ConfigValues) -> Outcome {
        let (applied, needs_restart) =
            self.running.changed(&new).into_iter().partition(|key| LIVE_KEYS.contains(&key.as_str()));
        let ConfigValues(mut new) = new;
        for name in &applied {
            let name: &String = name;
            match new.remove(name) {
                Some(value) => self.running.0.insert(name.clone(), value),
                None => self.running.0.remove(name),
            };
        }
        Outcome { applied, needs_restart }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: &str = "[node]\ndata_dir = \"/x\"\n";

    fn keys(more: &str) -> ConfigValues {
        ConfigValues::of(format!("{NODE}{more}").parse().unwrap())
    }

    #[test]
    fn every_reloadable_key_exists_and_is_documented() {
        let all = ConfigValues::of(crate::config::default_file_with_examples().parse().unwrap());
        let document = include_str!("../../../../docs/configuration.md");
        for key in LIVE_KEYS {
            assert!(all.0.contains_key(key), "{key}");
            assert!(document.contains(&format!("`{key}`")), "{key} is not in the document");
        }
    }

    #[test]
    fn changes_are_applied_or_reported_as_needing_a_restart_until_reverted() {
        let mut reloader = Reloader::new(None, Variables::default(), keys("[http]\nallowed_hosts = [\"a\"]\n"));
        let outcome = |applied: &[&str], needs_restart: &[&str]| Outcome {
            applied: applied.iter().map(|&key| key.to_owned()).collect(),
            needs_restart: needs_restart.iter().map(|&key| key.to_owned()).collect(),
        };
        let both = "[http]\nallowed_hosts = [\"b\"]\nmax_headers = 7\ntls = { cert_file = \"c\", key_file = \"k\" }\n";
        let live = ["http.allowed_hosts", "http.tls.cert_file", "http.tls.key_file"];
        assert_eq!(reloader.record_applied(keys(both)), outcome(&live, &["http.max_headers"]));
        assert_eq!(
            reloader.record_applied(keys(both)),
            outcome(&[], &["http.max_headers"]),
            "a key that needs a restart must be reported at every reload"
        );
        // Writing a default value explicitly does not count as a change.
        let back = "[http]\nmax_headers = 100\n[log]\nlevel = \"debug\"\n[upstream.hosts.\"r:5\"]\nconcurrency = 3\n";
        let live = ["http.allowed_hosts", "http.tls.cert_file", "http.tls.key_file", "log.level"];
        assert_eq!(reloader.record_applied(keys(back)), outcome(&live, &["upstream.hosts.r:5.concurrency"]));
    }
}

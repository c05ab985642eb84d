//! Combines the configuration file with the environment's variables, and attributes each error to its source.

use std::{fs, path::Path};

use flotilla_base::text;
use flotilla_cli::check_path;
use toml::Table;

use super::{Config, ConfigError, FILE_LIMIT, toml_error, values::ConfigValues, variables::Variables};

/// The file in which Linux shows this machine's host name.
const HOST_NAME_FILE: &str = "/proc/sys/kernel/hostname";

impl Config {
    /// Reads and validates the configuration, without binding ports or touching the data folder. The environment's
    /// variables override the file.
    ///
    /// # Errors
    /// A [`ConfigError`] that names the file or the variable, the key and the reason.
    pub fn read(file: Option<&Path>) -> Result<Self, ConfigError> {
        Self::load(file, &Variables::from_env()?).map(|(config, _)| config)
    }

    /// Like [`Config::read`], but also returns the written values, which a reload compares to find changes.
    pub(crate) fn load(file: Option<&Path>, variables: &Variables) -> Result<(Self, ConfigValues), ConfigError> {
        if file.is_none() && variables.set.is_empty() {
            return Err(ConfigError::NotGiven);
        }
        file.map_or(Ok(()), check_path)
            .map_err(|reason| ConfigError::Value { key: "the configuration file", reason })?;
        let read = |path: &Path| {
            let text = fs::File::open(path).and_then(|file| text::read(file, FILE_LIMIT));
            text.map_err(|source| ConfigError::Read { path: path.to_owned(), source })
        };
        let text = file.map(read).transpose()?.unwrap_or_default();
        let invalid = |reason: String| match file {
            Some(path) => ConfigError::Parse { path: path.to_owned(), reason },
            None => ConfigError::Environment { name: "the environment".to_owned(), reason },
        };
        let mut table: Table = text.parse().map_err(|error| invalid(toml_error::explain(&text, &error)))?;
        let overridden = variables.set.iter().filter_map(|it| Some((it.name.clone(), it.apply(&mut table)?))).collect();
        let has_key = |section: &str, key: &str| table.get(section).and_then(|keys| keys.get(key)).is_some();
        let mut config: Self = table.clone().try_into().map_err(|error| {
            // Only the file's own text yields errors with line numbers.
            let in_file = toml::from_str::<Self>(&text).err().filter(|own| own.message() == error.message());
            blame_variable(variables).unwrap_or_else(|| match in_file {
                _ if toml_error::is_missing_key(&error) && !has_key("node", "data_dir") => invalid(
                    "node.data_dir is not set: set it in the --config file, or as FLOTILLA_NODE_DATA_DIR".into(),
                ),
                Some(error) => invalid(toml_error::explain(&text, &error)),
                None => invalid(toml_error::explain("", &error)),
            })
        })?;
        config.variable_warnings = variables.warnings(&overridden);
        config.aws.variables = variables.aws.clone();
        if config.cluster.bootstrap_secret_file.is_some() {
            config.default_to_host_name(has_key("node", "name"));
        }
        config.check().map_err(|error| match &error {
            ConfigError::Value { key, .. } if let Some(name) = variables.name_for(key) => {
                ConfigError::Environment { name: name.to_owned(), reason: error.to_string() }
            }
            _ => invalid(error.to_string()),
        })?;
        Ok((config, ConfigValues { table, overridden }))
    }

    /// Derives the node's name and peer address from the host name, so that all nodes can share one configuration.
    fn default_to_host_name(&mut self, has_name: bool) {
        let Ok(host) = fs::read_to_string(HOST_NAME_FILE) else { return };
        let host = host.trim();
        if !has_name {
            self.node.name = host.split('.').next().unwrap_or(host).to_owned();
        }
        let wildcard = self.peer.listen.iter().find(|address| address.ip().is_unspecified());
        if let Some(address) = wildcard.filter(|_| self.peer.advertise.is_empty()) {
            self.peer.advertise = vec![format!("{host}:{}", address.port())];
        }
    }
}

/// Returns the error of the first variable whose value is invalid on its own.
fn blame_variable(variables: &Variables) -> Option<ConfigError> {
    variables.set.iter().find_map(|variable| {
        let mut alone = Table::new();
        variable.apply(&mut alone);
        let error = alone.try_into::<Config>().err().filter(|error| !toml_error::is_missing_key(error))?;
        Some(ConfigError::Environment { name: variable.name.clone(), reason: toml_error::explain("", &error) })
    })
}

//! Reads configuration keys from environment variables, such as `node.data_dir` from `FLOTILLA_NODE_DATA_DIR`.
//!
//! The keys and their types come from the default file, so a new key has a variable at once. No message quotes a
//! proxy's URL, which may contain a password.

use std::{collections::BTreeMap, ffi::OsString, fs::File, path::PathBuf};

use flotilla_base::text;
use flotilla_cli::check_path;
use flotilla_upstream::{AwsVariables, BUCKET_KEY_VARIABLES};
use toml::{Table, Value};

use super::{ConfigError, FILE_LIMIT, default_file_with_examples};

const PREFIX: &str = "FLOTILLA_";
/// A variable with this suffix names a file that holds the value.
const FILE_SUFFIX: &str = "_FILE";
/// The one table whose keys the operator chooses. Its variable therefore holds the whole table.
const OPEN_TABLE: [&str; 2] = ["upstream", "hosts"];

/// The configuration keys that the environment sets.
#[derive(Debug, Default)]
pub struct Variables {
    pub(super) set: Vec<Variable>,
    /// Variables that begin like those of a section, but name no key.
    unknown: Vec<String>,
    /// The variables of the AWS tools, which set no key.
    pub(super) aws: AwsVariables,
}

#[derive(Debug)]
pub(super) struct Variable {
    pub(super) name: String,
    path: Vec<String>,
    value: Value,
}

impl Variables {
    /// Reads this process's environment, and the files that it names. Does blocking I/O.
    ///
    /// # Errors
    /// Fails if a variable is not UTF-8, names an unreadable file, or is given both directly and as a file.
    pub fn from_env() -> Result<Self, ConfigError> {
        Self::read(std::env::vars_os())
    }

    pub(super) fn read(environment: impl Iterator<Item = (OsString, OsString)>) -> Result<Self, ConfigError> {
        let defaults: Table = default_file_with_examples().parse().expect("a test parses the default file");
        let mut keys = BTreeMap::new();
        list_keys(&mut keys, &[], &defaults);
        let environment: Vec<_> = environment.collect();
        let mut variables = Self { aws: environment.iter().cloned().collect(), ..Self::default() };
        let ours = environment.into_iter().filter_map(|(name, value)| Some((name.into_string().ok()?, value)));
        // Sorting puts a table before its own keys, so that those override it.
        let ours: BTreeMap<_, _> = ours.filter(|(name, value)| name.starts_with(PREFIX) && !value.is_empty()).collect();
        for (name, value) in &ours {
            let invalid = |reason: String| ConfigError::Environment { name: name.clone(), reason };
            let key_of_file = name.strip_suffix(FILE_SUFFIX).and_then(|direct| keys.get_key_value(direct));
            let ((path, example), text) = match (keys.get(name), key_of_file) {
                (Some(key), _) => (key, value.to_str().ok_or_else(|| invalid("is not UTF-8".to_owned()))?.to_owned()),
                (None, Some((direct, _))) if ours.contains_key(direct) => {
                    return Err(invalid(format!("cannot be combined with {direct}: set only one of them")));
                }
                (None, Some((_, key))) => {
                    check_path(value.as_ref()).map_err(invalid)?;
                    let text = File::open(value).and_then(|file| text::read(file, FILE_LIMIT));
                    let unreadable = |error| invalid(format!("cannot read {}: {error}", value.display()));
                    (key, text.map_err(unreadable)?.trim().to_owned())
                }
                (None, None) => {
                    let is_in = |section: &String| name.starts_with(&format!("{PREFIX}{}_", section.to_uppercase()));
                    if defaults.keys().any(is_in) && !BUCKET_KEY_VARIABLES.contains(&name.as_str()) {
                        variables.unknown.push(name.clone());
                    }
                    continue;
                }
            };
            if text.is_empty() {
                continue;
            }
            variables.set.push(Variable { name: name.clone(), path: path.clone(), value: typed(&text, example) });
        }
        Ok(variables)
    }

    /// Names the variables without a key, and those whose `overridden` value in the file decides who gets in.
    pub(super) fn warnings(&self, overridden: &BTreeMap<String, Value>) -> Vec<String> {
        let ignored = self.unknown.iter().map(|name| format!("{name} names no configuration key, and is ignored"));
        let of_access = overridden.keys().filter(|name| name.starts_with("FLOTILLA_ACCESS_"));
        ignored.chain(of_access.map(|name| format!("{name} overrides another value in the file"))).collect()
    }

    /// Returns the name of the variable that sets `key`, such as `node.name`.
    pub(super) fn name_for(&self, key: &str) -> Option<&str> {
        self.set.iter().find(|variable| variable.path.join(".") == key).map(|variable| variable.name.as_str())
    }
}

/// Returns the configuration file: `given` on the command line, or else the one that `FLOTILLA_CONFIG` names. clap's
/// own support for variables would refuse an empty one.
pub(crate) fn config_file(given: Option<PathBuf>) -> Option<PathBuf> {
    given.or_else(|| std::env::var_os("FLOTILLA_CONFIG").filter(|file| !file.is_empty()).map(PathBuf::from))
}

impl Variable {
    /// Sets this variable's key in `table`. The whole old value is replaced, also if it is a list or a table.
    /// Returns that value if it was a different one.
    pub(super) fn apply(&self, mut table: &mut Table) -> Option<Value> {
        let (key, parents) = self.path.split_last()?;
        for parent in parents {
            if !table.get(parent).is_some_and(Value::is_table) {
                table.insert(parent.clone(), Table::new().into());
            }
            table = table.get_mut(parent).and_then(Value::as_table_mut).expect("the table was just inserted");
        }
        table.insert(key.clone(), self.value.clone()).filter(|old| *old != self.value)
    }
}

/// Maps the name of each variable to its key's path and an example of its value.
fn list_keys<'a>(keys: &mut BTreeMap<String, (Vec<String>, &'a Value)>, parents: &[String], table: &'a Table) {
    for (key, example) in table {
        let path = [parents, std::slice::from_ref(key)].concat();
        if let Some(table) = example.as_table().filter(|_| path != OPEN_TABLE) {
            list_keys(keys, &path, table);
        }
        if !parents.is_empty() {
            keys.insert(format!("{PREFIX}{}", path.join("_").to_uppercase()), (path, example));
        }
    }
}

/// Converts a variable's text to the type of `example`. Text that is not TOML stays text, so that a size or a word such
/// as `internal` needs no quotes.
fn typed(text: &str, example: &Value) -> Value {
    match (example, text.trim().parse::<Value>()) {
        (Value::String(_), _) => text.into(),
        (Value::Array(_), Ok(list @ Value::Array(_))) => list,
        (Value::Array(_), _) => {
            let items = text.split([',', '\n']).map(str::trim).filter(|item| !item.is_empty());
            items.collect::<Vec<_>>().into()
        }
        (_, Ok(value)) => value,
        (_, Err(_)) => text.into(),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use flotilla_base::ByteLen;
    use flotilla_server::TlsConfig;

    use super::*;
    use crate::Config;

    fn load(file: Option<&str>, environment: &[(&str, &str)]) -> Result<Config, String> {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("flotilla.toml");
        fs::write(&path, file.unwrap_or_default()).unwrap();
        let variables = Variables::read(environment.iter().map(|(name, value)| (name.into(), value.into())));
        let loaded = variables.and_then(|variables| Config::load(file.map(|_| path.as_path()), &variables));
        loaded.map(|(config, _)| config).map_err(|error| error.to_string())
    }

    const NODE: &str = "[node]\ndata_dir = '/x'\n";

    #[test]
    fn every_key_has_a_variable_that_gives_the_same_configuration_as_the_file() {
        let text = default_file_with_examples();
        let table: Table = text.parse().unwrap();
        let mut keys = BTreeMap::new();
        list_keys(&mut keys, &[], &table);
        let leaves = keys.iter().filter(|(_, (path, value))| !value.is_table() || *path == OPEN_TABLE);
        let plain = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let environment: Vec<_> = leaves.map(|(name, (_, value))| (name.as_str(), plain(value))).collect();
        assert!(environment.len() > 100);
        let environment: Vec<_> = environment.iter().map(|(name, value)| (*name, value.as_str())).collect();
        let from_variables = load(None, &environment).unwrap();
        assert_eq!(format!("{from_variables:?}"), format!("{:?}", load(Some(&text), &[]).unwrap()));
    }

    #[test]
    fn a_variable_that_undoes_the_files_access_setting_is_warned_of() {
        let file = format!("{NODE}[access.anonymous]\npull = false");
        let warnings =
            |value| load(Some(&file), &[("FLOTILLA_ACCESS_ANONYMOUS_PULL", value)]).unwrap().variable_warnings;
        assert_eq!([warnings("true").len(), warnings("false").len()], [1, 0]);
    }

    #[test]
    fn variables_override_the_file_and_need_no_quotes() {
        let file = "[node]\nname = 'a'\nzone = 'z'\n[http]\ntls = { cert_file = 'c', key_file = 'k' }\n";
        let environment = [
            ("FLOTILLA_NODE_DATA_DIR", "/y"),
            ("FLOTILLA_NODE_NAME", "007"),
            ("FLOTILLA_NODE_ZONE", ""),
            ("FLOTILLA_CLUSTER_ACCOUNT_ID", "123456789012"),
            ("FLOTILLA_HTTP_LISTEN", "[::1]:1, 127.0.0.1:2"),
            ("FLOTILLA_HTTP_TLS", "internal"),
            ("FLOTILLA_AUDIT_MAX_BYTES", "2 GiB"),
            ("FLOTILLA_STORAGE_MAX_BYTES", "1000000"),
            ("FLOTILLA_UPSTREAM_HEAD_TIMEOUT_SECONDS", "7"),
            ("FLOTILLA_HTTP_LISTENS", "x"),
            ("FLOTILLA_ENDPOINT", "x"),
            ("FLOTILLA_BUCKET_ACCESS_KEY_ID", "x"),
        ];
        let config = load(Some(file), &environment).unwrap();
        assert_eq!([&config.node.name, &config.node.zone, &config.cluster.account_id], ["007", "z", "123456789012"]);
        assert_eq!(config.http.listen, ["[::1]:1".parse().unwrap(), "127.0.0.1:2".parse().unwrap()]);
        assert!(matches!(config.http.tls, Some(TlsConfig::Internal)));
        assert_eq!((config.audit.max_bytes, config.storage.max_bytes), (ByteLen::mib(2048), Some(ByteLen(1_000_000))));
        assert_eq!(config.warnings(), ["FLOTILLA_HTTP_LISTENS names no configuration key, and is ignored"]);
    }

    #[test]
    fn a_value_can_come_from_a_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), "\u{feff}http://me:hunter2@proxy:1\r\n").unwrap();
        let from_file = ("FLOTILLA_UPSTREAM_HTTPS_PROXY_FILE", file.path().to_str().unwrap());
        let proxy = load(Some(NODE), &[from_file]).unwrap().upstream.https_proxy.unwrap();
        assert_eq!(proxy.expose_str(), Some("http://me:hunter2@proxy:1"));
        let both = load(Some(NODE), &[from_file, ("FLOTILLA_UPSTREAM_HTTPS_PROXY", "http://a:1")]).unwrap_err();
        assert!(both.contains("set only one"), "{both}");
        fs::write(file.path(), "\n").unwrap();
        assert!(load(Some(NODE), &[from_file]).unwrap().upstream.https_proxy.is_none());
    }

    #[test]
    fn errors_name_the_variable_or_the_line_but_not_the_value() {
        let name = ("FLOTILLA_NODE_NAME", "n");
        for (file, variable, named) in [
            (None, name, "FLOTILLA_NODE_DATA_DIR"),
            (Some(NODE), ("FLOTILLA_HTTP_CONSOLE", "hunter2"), "FLOTILLA_HTTP_CONSOLE: invalid type, expected a bool"),
            (Some(NODE), ("FLOTILLA_HTTP_LISTEN", "hunter2"), "FLOTILLA_HTTP_LISTEN: "),
            (Some(NODE), ("FLOTILLA_UPSTREAM_HOSTS", "{ hunter2"), "FLOTILLA_UPSTREAM_HOSTS: "),
            (Some(NODE), ("FLOTILLA_HTTP_TLS_CERT_FILE", "c"), "key_file"),
            (Some(NODE), ("FLOTILLA_NODE_NAME_FILE", "/nowhere"), "FLOTILLA_NODE_NAME_FILE: cannot read /nowhere"),
            (Some(NODE), ("FLOTILLA_REPAIR_CONCURRENT", "0"), "FLOTILLA_REPAIR_CONCURRENT: repair.concurrent: must"),
            (Some("[node]\ndata_dir = '/x'\ndr = 'hunter2'"), name, "flotilla.toml: line 3"),
            (Some("[node\nhunter2"), name, "flotilla.toml: line 1"),
        ] {
            let error = load(file, &[variable]).unwrap_err();
            assert!(error.contains(named) && !error.contains("hunter2"), "{variable:?}: {error}");
        }
    }

    #[test]
    fn identical_nodes_are_named_after_their_host() {
        let host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
        let bootstrap = [("FLOTILLA_CLUSTER_BOOTSTRAP_SECRET_FILE", "/s"), ("FLOTILLA_PEER_LISTEN", "0.0.0.0:51")];
        let config = load(Some(NODE), &bootstrap).unwrap();
        assert_eq!(Some(config.node.name.as_str()), host.trim().split('.').next());
        assert_eq!(config.peer.advertise, [format!("{}:51", host.trim())]);
        let named = load(Some(&format!("{NODE}name = 'n1'\n[peer]\nadvertise = ['a:1']")), &bootstrap).unwrap();
        assert_eq!((named.node.name.as_str(), named.peer.advertise[0].as_str()), ("n1", "a:1"));
    }
}

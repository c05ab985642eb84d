//! Compares whole configurations key by key. A key needs a restart unless this module says otherwise.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_base::readable_size;
use toml::{Table, Value};

use super::{Config, DEFAULT_FILE, reload::LIVE_KEYS, toml_error};

/// The keys with which an empty node finds its cluster. They are no reason to restart a member.
const JOINING_KEYS: [&str; 5] =
    ["cluster.account_id", "cluster.join", "cluster.join_token_file", "cluster.root_credentials_file", "cluster.seeds"];

/// The keys and values of a valid configuration, as its file and variables spell them.
#[derive(Clone)]
pub struct ConfigValues {
    pub(super) table: Table,
    /// The file's values that variables have replaced, by the variable's name.
    pub(super) overridden: BTreeMap<String, Value>,
}

impl ConfigValues {
    fn of(table: Table) -> Self {
        Self { table, overridden: BTreeMap::new() }
    }

    /// Returns the variables that hide an edit which the file has had since `earlier`.
    pub(super) fn hiding_variables(&self, earlier: &Self) -> Vec<&String> {
        self.overridden.keys().filter(|name| earlier.overridden.get(*name) != self.overridden.get(*name)).collect()
    }

    /// Returns these values with the live keys of `new`.
    pub(super) fn with_live_keys_of(&self, new: &Self) -> Self {
        // Listeners can change their certificate's files, but not whether they use such files.
        let has_tls_files = |values: &Self| values.flat().contains_key("http.tls.cert_file");
        let keeps_tls_files = has_tls_files(self) && has_tls_files(new);
        let mut table = self.table.clone();
        for key in LIVE_KEYS.iter().filter(|key| keeps_tls_files || !key.starts_with("http.tls.")) {
            copy(key, Some(&new.table), &mut table);
        }
        Self::of(table)
    }

    pub(super) fn parse(&self) -> Result<Config, String> {
        self.table.clone().try_into().map_err(|error| toml_error::explain("", &error))
    }

    /// Returns the sorted keys, such as `log.level`, whose difference matters to a member.
    pub(super) fn changed(&self, other: &Self) -> Vec<String> {
        let (own, other) = (self.flat(), other.flat());
        let differs = |key: &&String| !own.get(*key).zip(other.get(*key)).is_some_and(|(a, b)| is_same(a, b));
        let keys = BTreeSet::from_iter(own.keys().chain(other.keys()));
        keys.into_iter().filter(differs).filter(|key| !JOINING_KEYS.contains(&key.as_str())).cloned().collect()
    }

    /// Returns each key's value, or else its default.
    fn flat(&self) -> BTreeMap<String, Value> {
        let mut keys = BTreeMap::new();
        flatten(&mut keys, "", DEFAULT_FILE.parse().expect("a test parses the default file"));
        flatten(&mut keys, "", self.table.clone());
        keys
    }
}

/// Gives the dotted `key` in `to` the value that it has in `from`, or removes it.
fn copy(key: &str, from: Option<&Table>, to: &mut Table) {
    if let Some((section, rest)) = key.split_once('.') {
        if let Value::Table(to) = to.entry(section).or_insert_with(|| Table::new().into()) {
            copy(rest, from.and_then(|from| from.get(section)?.as_table()), to);
        }
    } else if let Some(value) = from.and_then(|from| from.get(key)) {
        to.insert(key.to_owned(), value.clone());
    } else {
        to.remove(key);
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

/// Returns whether two values are equal, or one spells the other's whole number as a fraction or a size.
fn is_same(a: &Value, b: &Value) -> bool {
    let spells = |number: &Value, other: &Value| match (number, other) {
        (Value::Integer(whole), Value::Float(fraction)) => *whole as f64 == *fraction,
        (Value::Integer(bytes), Value::String(_)) => {
            readable_size(other.clone()).is_ok_and(|size| u64::try_from(*bytes) == Ok(size.0))
        }
        _ => false,
    };
    a == b || spells(a, b) || spells(b, a)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::default_file_with_examples;

    /// Returns the keys that a reload applies, and those that it does not.
    fn reload(old: &str, new: &str) -> [String; 2] {
        let [old, new] =
            [old, new].map(|text| ConfigValues::of(format!("node.data_dir = '/x'\n{text}").parse().unwrap()));
        let running = old.with_live_keys_of(&new);
        running.parse().unwrap();
        [old.changed(&running).join(" "), running.changed(&new).join(" ")]
    }

    #[test]
    fn every_reloadable_key_exists() {
        let all = ConfigValues::of(default_file_with_examples().parse().unwrap()).flat();
        for key in LIVE_KEYS {
            let is_table = all.keys().any(|known| known.starts_with(&format!("{key}.")));
            assert!(is_table || all.contains_key(key), "{key}");
        }
    }

    #[test]
    fn each_change_is_either_applied_or_left_for_a_restart() {
        let files = "http.tls = { cert_file = 'c', key_file = 'k' }";
        for (old, new, expected) in [
            ("", "http = { allowed_hosts = ['b'], max_headers = 7 }", ["http.allowed_hosts", "http.max_headers"]),
            ("backup.to = '/b'", "bucket.region = 'r'", ["backup.to", "bucket.region"]),
            ("", "upstream.hosts.'r.io:5'.concurrency = 3", ["upstream.hosts.r.io:5.concurrency", ""]),
            ("", "upstream.user_agent = 'no default in the file'", ["", "upstream.user_agent"]),
            (files, "http.tls = { cert_file = 'd', key_file = 'k' }", ["http.tls.cert_file", ""]),
            (files, "", ["", "http.tls.cert_file http.tls.key_file"]),
            ("", "http.tls = 'internal'", ["", "http.tls"]),
            ("", "http.max_headers = 100\naudit.max_bytes = '128 MiB'\nupstream.head_timeout_seconds = 10", ["", ""]),
            ("cluster.seeds = ['a:1']", "cluster.bootstrap_secret_file = 's'", ["", "cluster.bootstrap_secret_file"]),
        ] {
            assert_eq!(reload(old, new), expected, "{new}");
            assert_eq!(reload(new, old), expected, "{new}, reverted");
        }
    }
}

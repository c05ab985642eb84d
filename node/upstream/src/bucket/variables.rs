//! Environment variables as a value, so that tests can supply their own.

use std::{collections::BTreeMap, fs::File};

use flotilla_base::text;

/// Empty variables count as unset. There is no `Debug`, because many hold secrets.
#[derive(Clone, Default)]
pub(crate) struct Variables(BTreeMap<String, String>);

impl Variables {
    pub(super) fn of_process() -> Self {
        let text =
            std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        text.collect()
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Returns the text of a configuration key's variable. As on a node, `NAME_FILE` may name a file that holds it.
    pub(super) fn setting(&self, name: &str) -> Result<Option<String>, String> {
        let Some(path) = self.get(&format!("{name}_FILE")) else { return Ok(self.get(name).map(str::to_owned)) };
        let text = File::open(path).and_then(|file| text::read(file, super::CREDENTIALS_FILE_LIMIT));
        text.map(|text| Some(text.trim().to_owned()))
            .map_err(|error| format!("{name}_FILE: cannot read {path}: {error}"))
    }

    /// Returns the hosts in a setting, which is a TOML array or a list with commas.
    pub(super) fn list(&self, name: &str) -> Result<Option<Vec<String>>, String> {
        let Some(text) = self.setting(name)? else { return Ok(None) };
        let items = match text.contains(['"', '\'']) || text == "[]" {
            true => Vec::from_iter(text.split(['"', '\'']).skip(1).step_by(2)),
            false => text.split([',', '\n']).collect(),
        };
        Ok(Some(items.into_iter().map(str::trim).filter(|item| !item.is_empty()).map(str::to_owned).collect()))
    }

    /// Returns the name and value of the first of `names` that is set.
    pub(super) fn first<'a>(&self, names: &[&'a str]) -> Option<(&'a str, &str)> {
        names.iter().find_map(|name| Some((*name, self.get(name)?)))
    }
}

impl<N: AsRef<str>, V: AsRef<str>> FromIterator<(N, V)> for Variables {
    fn from_iter<I: IntoIterator<Item = (N, V)>>(pairs: I) -> Self {
        // A value that was made from a file often ends with a line break.
        let trimmed = |(name, value): (N, V)| (name.as_ref().trim().to_owned(), value.as_ref().trim().to_owned());
        Self(pairs.into_iter().map(trimmed).filter(|(_, value)| !value.is_empty()).collect())
    }
}

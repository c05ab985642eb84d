//! Environment variables as a value, so that tests can supply their own.

use std::collections::BTreeMap;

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

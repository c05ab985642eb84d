use std::{fmt, str::FromStr};

use flotilla_oci::Name;
use serde::{Deserialize, Serialize};

/// The repositories that a cache rule or a template covers: all of them, or those below a name. The trailing `/` is
/// implied and not stored, so `dh` and `dh/` are the same prefix.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Prefix {
    Root,
    Below(Name),
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("'{0}' is neither a repository prefix nor ROOT")]
pub struct InvalidPrefix(pub String);

impl Prefix {
    /// Returns the part of `name` after the prefix, or `None` if the prefix does not cover it. `prod` covers `prod/x`.
    /// It does not cover `prod` itself or `production/x`.
    pub fn rest<'a>(&self, name: &'a Name) -> Option<&'a str> {
        match self {
            Self::Root => Some(name.as_str()),
            Self::Below(prefix) => name.as_str().strip_prefix(prefix.as_str())?.strip_prefix('/'),
        }
    }

    /// Returns the prefixes that cover `name`, beginning with `ROOT`.
    pub fn above(name: &Name) -> Vec<Self> {
        let mut prefixes: Vec<Self> = name.parents().map(Self::Below).chain([Self::Root]).collect();
        prefixes.reverse();
        prefixes
    }

    /// Returns the text with which all covered names begin, such as `prod/`.
    pub fn beginning(&self) -> String {
        match self {
            Self::Root => String::new(),
            Self::Below(prefix) => format!("{prefix}/"),
        }
    }

    /// Returns `ROOT`, or the prefix with its slash, which tells it from a repository.
    pub fn label(&self) -> String {
        if *self == Self::Root { self.to_string() } else { self.beginning() }
    }

    /// Returns the prefix's rank among matching prefixes: longer ones win, and `ROOT` comes last.
    pub fn precedence(&self) -> usize {
        match self {
            Self::Root => 0,
            Self::Below(prefix) => prefix.as_str().len(),
        }
    }

    pub fn as_str(&self) -> &str {
        match self {
            Self::Root => "ROOT",
            Self::Below(prefix) => prefix.as_str(),
        }
    }
}

impl FromStr for Prefix {
    type Err = InvalidPrefix;

    fn from_str(text: &str) -> Result<Self, InvalidPrefix> {
        if text == "ROOT" {
            return Ok(Self::Root);
        }
        let name = text.strip_suffix('/').unwrap_or(text);
        name.parse().map(Self::Below).map_err(|_| InvalidPrefix(text.to_owned()))
    }
}

impl fmt::Display for Prefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_covers_only_the_names_below_it() {
        let prefix: Prefix = "prod/".parse().unwrap();
        assert_eq!(prefix, "prod".parse().unwrap());
        for (name, rest) in [("prod/x", Some("x")), ("prod/x/y", Some("x/y")), ("prod", None), ("production/x", None)] {
            assert_eq!(prefix.rest(&name.parse().unwrap()), rest, "{name}");
        }
        assert_eq!(Prefix::Root.rest(&"a/b".parse().unwrap()), Some("a/b"));
    }
}

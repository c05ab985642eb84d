//! The settings and the environment variables that decide where AWS keys come from.

use std::{collections::BTreeMap, ffi::OsString, fmt, path::PathBuf};

use flotilla_base::{Glob, Secret};
use serde::Deserialize;

/// The `[aws]` section of the configuration.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AwsConfig {
    /// A file in the format of `~/.aws/credentials`. If it is set, no other source is tried.
    pub credentials_file: Option<PathBuf>,
    /// The profile to use. If it is set, no other source is tried.
    pub profile: Option<String>,
    /// Whether the machine's instance role may be used, if no other source has keys.
    pub instance_role: bool,
    /// Patterns of the role ARNs that cache rules may assume.
    pub allowed_roles: Vec<Glob>,
    /// The process's variables. They are not read from the file, and the default has none.
    #[serde(skip)]
    pub variables: AwsVariables,
}

impl AwsConfig {
    /// Validates the section, without reading a file.
    ///
    /// # Errors
    /// Returns which key is wrong, and why.
    pub fn check(&self) -> Result<(), String> {
        if self.profile.as_ref().is_some_and(|profile| profile.trim().is_empty()) {
            return Err("profile must not be empty".to_owned());
        }
        match self.allowed_roles.iter().find(|pattern| !names_roles_of_one_account(&pattern.0)) {
            Some(Glob(pattern)) => Err(format!(
                "allowed_roles: '{pattern}' is not a role's ARN such as arn:aws:iam::111122223333:role/cache-*; only \
                 the part after role/ may contain *"
            )),
            None => Ok(()),
        }
    }

    /// Returns the profile whose settings apply.
    pub(crate) fn profile_name(&self) -> &str {
        let named = self.variables.get("AWS_PROFILE").or(self.variables.get("AWS_DEFAULT_PROFILE"));
        self.profile.as_deref().or(named).unwrap_or("default")
    }

    /// Returns whether a pattern matches `arn`. A `*` never matches a slash, or `role/cache-*` would allow any role's
    /// name after the path `cache-/`.
    pub(crate) fn allows_role(&self, arn: &str) -> bool {
        let slashes = |text: &str| text.matches('/').count();
        self.allowed_roles.iter().any(|pattern| pattern.matches(arn) && slashes(&pattern.0) == slashes(arn))
    }
}

/// Returns whether `pattern` spells out its account. With a wildcard there, anybody's role of that name would match.
fn names_roles_of_one_account(pattern: &str) -> bool {
    let ["arn", partition, "iam", "", account, resource] = pattern.splitn(6, ':').collect::<Vec<_>>()[..] else {
        return false;
    };
    let is_account = account.len() == 12 && account.bytes().all(|c| c.is_ascii_digit());
    let has_name = resource.strip_prefix("role/").is_some_and(|name| !name.is_empty() && !name.contains(' '));
    partition.starts_with("aws") && !partition.contains('*') && is_account && has_name
}

/// `HOME` and the environment variables that begin with `AWS_`.
#[derive(Clone, Default)]
pub struct AwsVariables(BTreeMap<String, Secret>);

impl AwsVariables {
    /// Reads this process's environment.
    pub fn from_env() -> Self {
        std::env::vars_os().collect()
    }

    /// Returns the value of a variable. An empty one counts as not set.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name)?.expose_str()
    }
}

impl<N: Into<OsString>, V: Into<OsString>> FromIterator<(N, V)> for AwsVariables {
    fn from_iter<I: IntoIterator<Item = (N, V)>>(variables: I) -> Self {
        let kept = variables.into_iter().filter_map(|(name, value)| {
            let name = name.into().into_string().ok().filter(|name| name == "HOME" || name.starts_with("AWS_"))?;
            // A value from a file or a Kubernetes secret often ends with a line break.
            let value = value.into().to_string_lossy().trim().to_owned();
            (!value.is_empty()).then(|| (name, value.into()))
        });
        Self(kept.collect())
    }
}

impl fmt::Debug for AwsVariables {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AwsVariables(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allowing(pattern: &str) -> AwsConfig {
        AwsConfig { allowed_roles: vec![Glob(pattern.to_owned())], ..AwsConfig::default() }
    }

    #[test]
    fn only_listed_roles_are_allowed_and_a_pattern_names_its_account() {
        let config = allowing("arn:aws:iam::111122223333:role/cache-*");
        assert_eq!(config.check(), Ok(()));
        assert!(config.allows_role("arn:aws:iam::111122223333:role/cache-eu"));
        for other in ["111122223333:role/admin", "111122223333:role/cache-/admin", "444455556666:role/cache-eu"] {
            let other = &format!("arn:aws:iam::{other}");
            assert!(!config.allows_role(other) && !AwsConfig::default().allows_role(other), "{other}");
        }
        for pattern in ["*", "cache", "arn:aws:iam::*:role/cache", "arn:aws:iam::111122223333:user/a"] {
            assert!(allowing(pattern).check().is_err_and(|error| error.contains(pattern)), "{pattern}");
        }
    }
}

//! Finds the node's endpoint and the access keys. Like the AWS SDKs, it tries options first, then environment
//! variables, then files.

mod credentials;
mod endpoint;
pub(crate) mod ini;
pub(crate) mod login;

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
};

pub use credentials::{CredentialsError, read as read_credentials};
pub(crate) use credentials::{
    CredentialsSource, find as find_credentials, of_session as session_credentials, variable_with_keys,
};
pub(crate) use endpoint::{
    EndpointError, find as find_endpoint, find_for_login as find_login_endpoint, find_local as find_local_endpoint,
    parse_option as parse_endpoint_option, read_file as read_endpoint_file,
};

/// The default data folder of `flotilla dev`.
pub(crate) const DATA_FOLDER: &str = "flotilla-data";
/// The default region for signatures. Nodes accept any region, but a signature must name one.
const DEFAULT_REGION: &str = "us-east-1";

/// The environment variables and the working directory of a process.
#[derive(Clone, Debug, Default)]
pub struct Environment {
    pub variables: BTreeMap<String, String>,
    pub working_directory: PathBuf,
}

impl Environment {
    /// Captures the environment of this process. Variables that are not valid Unicode are omitted, since no setting can
    /// have such a value.
    ///
    /// # Errors
    /// Fails if the working directory no longer exists.
    pub fn from_process() -> io::Result<Self> {
        let variables = std::env::vars_os()
            .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
            .collect();
        Ok(Self { variables, working_directory: std::env::current_dir()? })
    }

    /// Returns the value of a variable. As in the AWS tools, an empty variable counts as unset.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.variables.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    pub(crate) fn path(&self, path: impl AsRef<Path>) -> PathBuf {
        self.working_directory.join(path)
    }

    pub(crate) fn in_home(&self, path: &str) -> Option<PathBuf> {
        Some(self.path(self.get("HOME")?).join(path))
    }

    /// Returns the path in `variable`, or else `default` in the home folder. Expands a leading `~/`, as the AWS tools
    /// do: the path often comes from an environment file, where no shell has expanded it.
    pub(crate) fn file(&self, variable: &str, default: &str) -> Option<PathBuf> {
        let Some(named) = self.get(variable) else { return self.in_home(default) };
        Some(named.strip_prefix("~/").and_then(|rest| self.in_home(rest)).unwrap_or_else(|| self.path(named)))
    }

    /// Finds a program on `PATH`.
    pub(crate) fn program(&self, name: &str) -> Option<PathBuf> {
        std::env::split_paths(self.get("PATH")?).map(|folder| self.path(folder).join(name)).find(|path| path.is_file())
    }

    pub(crate) fn region(&self, option: Option<&str>) -> String {
        option
            .or_else(|| self.get("AWS_REGION"))
            .or_else(|| self.get("AWS_DEFAULT_REGION"))
            .unwrap_or(DEFAULT_REGION)
            .to_owned()
    }

    pub(crate) fn ca_file(&self, option: Option<&Path>) -> Option<PathBuf> {
        option
            .map(Path::to_path_buf)
            .or_else(|| self.get("AWS_CA_BUNDLE").map(PathBuf::from))
            .map(|path| self.path(path))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn environment(folder: &Path, variables: &[(&str, &str)]) -> Environment {
        Environment {
            variables: variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect(),
            working_directory: folder.to_path_buf(),
        }
    }

    #[test]
    fn regions_come_from_option_variables_then_default() {
        let both = environment(Path::new("/"), &[("AWS_REGION", "eu-west-1"), ("AWS_DEFAULT_REGION", "eu-west-2")]);
        assert_eq!(both.region(Some("local-1")), "local-1");
        assert_eq!(both.region(None), "eu-west-1");
        let old = environment(Path::new("/"), &[("AWS_REGION", ""), ("AWS_DEFAULT_REGION", "eu-west-2")]);
        assert_eq!(old.region(None), "eu-west-2");
        assert_eq!(Environment::default().region(None), "us-east-1");
    }
}

use std::{
    io,
    path::{Path, PathBuf},
};

use super::{CredentialsError, DATA_FOLDER, Environment, login::Login, variable_with_keys};
use crate::{
    client::transport::{Endpoint, InvalidEndpoint},
    files::input,
};

/// The default endpoint of `flotilla dev`.
const DEFAULT: &str = "http://127.0.0.1:5000";

#[derive(Debug, thiserror::Error)]
pub enum EndpointError {
    #[error("the endpoint from {from} cannot be used")]
    Invalid { from: String, source: InvalidEndpoint },
    #[error("cannot read {}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Login(#[from] CredentialsError),
}

/// Finds the endpoint. Tries `--endpoint`, the environment variables from most to least specific, the file that
/// `flotilla dev` writes, the latest login, and finally the default.
///
/// The login is skipped if a variable names keys, so that keys for something else never go to its endpoint unasked.
pub(crate) fn find(option: Option<&str>, environment: &Environment) -> Result<Endpoint, EndpointError> {
    search(option, environment, || variable_with_keys(environment).is_none())
}

/// Finds the endpoint like [`find`], for a command that uses no keys but those of a login.
pub(crate) fn find_for_login(option: Option<&str>, environment: &Environment) -> Result<Endpoint, EndpointError> {
    search(option, environment, || true)
}

/// Finds the endpoint like [`find`], but ignores logins. A health check must not ask a node on another machine unasked.
pub(crate) fn find_local(option: Option<&str>, environment: &Environment) -> Result<Endpoint, EndpointError> {
    search(option, environment, || false)
}

fn search(
    option: Option<&str>,
    environment: &Environment,
    uses_login: impl FnOnce() -> bool,
) -> Result<Endpoint, EndpointError> {
    if let Some(text) = option {
        return parse_option(text);
    }
    for name in ["FLOTILLA_ENDPOINT", "AWS_ENDPOINT_URL_ECR", "AWS_ENDPOINT_URL"] {
        if let Some(text) = environment.get(name) {
            return parse(text, name);
        }
    }
    if let Some(endpoint) = read_file(&environment.path(DATA_FOLDER))? {
        return Ok(endpoint);
    }
    match Login::latest(environment).transpose().filter(|_| uses_login()) {
        Some(login) => Ok(login?.endpoint),
        None => parse(DEFAULT, "the default"),
    }
}

pub(crate) fn parse_option(text: &str) -> Result<Endpoint, EndpointError> {
    parse(text, "--endpoint")
}

/// Reads the endpoint that a node wrote into its data folder. Returns `None` if the file does not exist yet.
pub(crate) fn read_file(data_folder: &Path) -> Result<Option<Endpoint>, EndpointError> {
    let path = data_folder.join("endpoint");
    match input::file(&path, input::DOCUMENT_LIMIT) {
        Ok(text) => parse(&text, &path.display().to_string()).map(Some),
        Err(source) if source.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(EndpointError::Read { path, source }),
    }
}

fn parse(text: &str, from: &str) -> Result<Endpoint, EndpointError> {
    text.parse().map_err(|source| EndpointError::Invalid { from: from.to_owned(), source })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::settings::tests::environment;

    #[test]
    fn endpoints_are_found_from_specific_to_general() {
        let folder = std::env::temp_dir().join(format!("flotilla-cli-endpoint-{}", std::process::id()));
        fs::create_dir_all(folder.join(DATA_FOLDER)).unwrap();
        let found = |option: Option<&str>, variables: &[(&str, &str)]| {
            find(option, &environment(&folder, variables)).map(|endpoint| endpoint.to_string())
        };
        let mut variables = vec![];
        assert_eq!(found(None, &variables).unwrap(), "http://127.0.0.1:5000");
        fs::write(folder.join(DATA_FOLDER).join("endpoint"), "http://127.0.0.1:5001\n").unwrap();
        assert_eq!(found(None, &variables).unwrap(), "http://127.0.0.1:5001");
        for (name, url) in
            [("AWS_ENDPOINT_URL", "http://a"), ("AWS_ENDPOINT_URL_ECR", "http://b"), ("FLOTILLA_ENDPOINT", "http://c")]
        {
            variables.push((name, url));
            assert_eq!(found(None, &variables).unwrap(), url);
        }
        assert_eq!(found(Some("https://d"), &variables).unwrap(), "https://d");
        let error = found(None, &[("FLOTILLA_ENDPOINT", "node:5000")]).unwrap_err();
        assert_eq!(error.to_string(), "the endpoint from FLOTILLA_ENDPOINT cannot be used");
        fs::remove_dir_all(folder).unwrap();
    }
}

//! Makes Flotilla docker's credential helper for one host, and undoes that.

use std::{fs, io, path::PathBuf};

use serde_json::{Map, Value};

use crate::{
    error::CliError,
    files::{atomic_file, input},
    session::json,
    settings::Environment,
};

const HELPERS: &str = "credHelpers";
const HELPER: &str = "flotilla";

/// The state of the credential helper after a login.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Helper {
    Added,
    Present,
    /// The helper is not installed, or docker has another way to sign in to the host.
    Unused,
}

pub(super) fn add(host: &str, environment: &Environment) -> Result<Helper, CliError> {
    // With a helper that it cannot find, docker could not sign in to the host at all.
    if environment.program("docker-credential-flotilla").is_none() {
        return Ok(Helper::Unused);
    }
    let mut config = Config::read(environment)?;
    if let Some(helper) = config.members.get(HELPERS).and_then(|helpers| helpers.get(host)) {
        return Ok(if helper == HELPER { Helper::Present } else { Helper::Unused });
    }
    let logins = config.members.get("auths").and_then(Value::as_object);
    if logins.is_some_and(|logins| logins.keys().any(|server| server.split('/').any(|part| part == host))) {
        return Ok(Helper::Unused);
    }
    config.helpers()?.insert(host.to_owned(), HELPER.into());
    config.write().map(|()| Helper::Added)
}

/// Removes the helper, which would otherwise discard the login of a later `docker login`.
pub(super) fn remove(host: &str, environment: &Environment) -> Result<(), CliError> {
    let mut config = Config::read(environment)?;
    let helpers = config.helpers()?;
    if helpers.remove(host).is_none_or(|helper| helper != HELPER) {
        return Ok(());
    }
    if helpers.is_empty() {
        config.members.remove(HELPERS);
    }
    config.write()
}

struct Config {
    path: PathBuf,
    members: Map<String, Value>,
}

impl Config {
    fn read(environment: &Environment) -> Result<Self, CliError> {
        let folder = environment.file("DOCKER_CONFIG", ".docker").ok_or(CliError::Usage("HOME is not set".into()))?;
        let path = atomic_file::resolve_links(folder.join("config.json"));
        atomic_file::check_replaceable(&path)?;
        let text = if path.exists() { input::read(&path, input::DOCUMENT_LIMIT)? } else { String::new() };
        // The parser's message is left out, because it may quote a password.
        let members = if text.trim().is_empty() { Ok(Map::new()) } else { serde_json::from_str(&text) };
        let members = members.map_err(|_| input::failed(&path, io::Error::other("it is not a JSON object")))?;
        Ok(Self { path, members })
    }

    fn helpers(&mut self) -> Result<&mut Map<String, Value>, CliError> {
        let helpers = self.members.entry(HELPERS).or_insert_with(|| Value::Object(Map::new())).as_object_mut();
        helpers.ok_or_else(|| input::failed(&self.path, io::Error::other("credHelpers is not an object")))
    }

    fn write(&self) -> Result<(), CliError> {
        let created = self.path.parent().map_or(Ok(()), fs::create_dir_all);
        created.map_err(|source| CliError::WriteFile { path: self.path.clone(), source })?;
        atomic_file::put(&self.path, &json(&self.members), atomic_file::mode(&self.path).unwrap_or(0o600))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::settings::login::tests::home;

    #[test]
    fn the_helper_is_added_only_where_docker_has_no_login_and_is_removed_without_a_trace() {
        let folder = tempfile::tempdir().unwrap();
        let environment = home(folder.path(), &[("PATH", folder.path().to_str().unwrap()), ("DOCKER_CONFIG", "~/")]);
        let (link, path) = (folder.path().join("config.json"), folder.path().join("linked.json"));
        let own = json!({"auths": {"https://robot.example/v2/": {}}, "credHelpers": {"b.example": "pass"}, "x": [1]});
        fs::write(&path, own.to_string()).unwrap();
        std::os::unix::fs::symlink(&path, &link).unwrap();
        let stored = || serde_json::from_slice::<Value>(&fs::read(&path).unwrap()).unwrap();
        assert_eq!(add("a.example", &environment).unwrap(), Helper::Unused, "the helper is not installed");

        fs::write(folder.path().join("docker-credential-flotilla"), "").unwrap();
        let added =
            ["robot.example", "b.example", "a.example", "a.example"].map(|host| add(host, &environment).unwrap());
        assert_eq!(added, [Helper::Unused, Helper::Unused, Helper::Added, Helper::Present]);
        assert_eq!(stored()[HELPERS], json!({"a.example": "flotilla", "b.example": "pass"}));
        for host in ["a.example", "b.example"] {
            remove(host, &environment).unwrap();
        }
        assert_eq!(stored(), own);
        assert!(link.is_symlink());

        fs::write(&path, "{ // mine").unwrap();
        assert!(add("a.example", &environment).is_err());
        assert_eq!(fs::read_to_string(&path).unwrap(), "{ // mine");
    }
}

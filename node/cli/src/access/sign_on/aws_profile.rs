//! Adds the profile through which the AWS tools use a login. The profile holds no keys: the tools get them from
//! `flotilla credential-provider --aws`. Text is only ever appended, so the person's own settings stay as they are.

use std::{
    fs::{self, OpenOptions},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use flotilla_base::shell_quote;

use crate::{
    error::CliError,
    files::input,
    settings::{Environment, ini, login::Login},
};

const ARGUMENTS: &str = "credential-provider --aws";

/// Makes sure that a profile uses `login`, and returns its name.
pub(super) fn add(login: &Login, region: &str, environment: &Environment) -> Result<String, CliError> {
    let file = |variable, default| environment.file(variable, default).ok_or(CliError::Usage("HOME is not set".into()));
    let path = file("AWS_CONFIG_FILE", ".aws/config")?;
    let config = read(&path)?;
    let keys = read(&file("AWS_SHARED_CREDENTIALS_FILE", ".aws/credentials")?).unwrap_or_default();
    let endpoint = login.endpoint.to_string();
    let host = login.endpoint.authority().replace(|c: char| !c.is_ascii_alphanumeric() && c != '.', "-");
    let names = ["flotilla".to_owned(), format!("flotilla-{host}")];
    // Keys under the same name would take precedence over the profile's command.
    let mut usable = names.iter().filter(|name| ini::section(&keys, name).is_none());
    let uses_login = |section: Vec<(&str, &str)>| {
        ini::value(&section, "endpoint_url") == Some(endpoint.as_str())
            && ini::value(&section, "credential_process").is_some_and(|command| command.contains(ARGUMENTS))
    };
    if let Some(name) = usable.clone().find(|name| section(&config, name).is_some_and(uses_login)) {
        return Ok(name.clone());
    }
    let taken = || CliError::Usage(format!("the profiles {} and {} are in use", names[0], names[1]));
    let name = usable.find(|name| section(&config, name).is_none()).ok_or_else(taken)?;

    let program = shell_quote(&program(environment).to_string_lossy());
    let mut lines = vec![
        format!("[profile {name}]"),
        format!("region = {region}"),
        format!("endpoint_url = {endpoint}"),
        format!("credential_process = {program} {ARGUMENTS} --endpoint {}", shell_quote(&endpoint)),
    ];
    let ca_file = login.ca_file.as_ref().filter(|_| login.endpoint.is_tls());
    lines.extend(ca_file.map(|file| format!("ca_bundle = {}", file.display())));
    if lines.iter().any(|line| line.contains(char::is_control)) {
        return Err(CliError::Usage("the region or a path contains a control character".into()));
    }
    let end = if config.contains("\r\n") { "\r\n" } else { "\n" };
    let text = [if config.is_empty() { "" } else { end }, &lines.join(end), end].concat();
    append(&path, &text).map_err(|source| CliError::WriteFile { path, source })?;
    Ok(name.clone())
}

/// Returns a profile of the configuration file. The AWS tools also accept its name in quotes.
fn section<'a>(config: &'a str, name: &str) -> Option<Vec<(&'a str, &'a str)>> {
    ["", "\"", "'"].into_iter().find_map(|quote| ini::section(config, &format!("profile {quote}{name}{quote}")))
}

/// Reads a file to which UTF-8 can be appended. A missing file is empty.
fn read(path: &Path) -> Result<String, CliError> {
    if !path.exists() {
        return Ok(String::new());
    }
    let invalid = |why| input::failed(path, io::Error::other(why));
    if !path.is_file() {
        return Err(invalid("it is not a regular file"));
    }
    let text = String::from_utf8(input::bytes(path, input::DOCUMENT_LIMIT)?).ok().filter(|text| !text.contains('\0'));
    Ok(text.ok_or_else(|| invalid("it is not in UTF-8"))?.trim_start_matches('\u{feff}').to_owned())
}

fn append(path: &Path, text: &str) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    OpenOptions::new().append(true).create(true).mode(0o600).open(path)?.write_all(text.as_bytes())
}

/// Returns the path of this program. A link to it on `PATH` is preferred, because an upgrade may move the file itself.
fn program(environment: &Environment) -> PathBuf {
    let own = std::env::current_exe().ok();
    let link = environment.program("flotilla").filter(|link| fs::canonicalize(link).ok() == own);
    link.or(own).unwrap_or_else(|| "flotilla".into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::login::tests::{home, login};

    #[test]
    fn a_profile_is_appended_once_and_takes_no_name_that_is_in_use() {
        let folder = tempfile::tempdir().unwrap();
        let (environment, path) = (home(folder.path(), &[]), folder.path().join(".aws/config"));
        let profile = |endpoint| add(&login(endpoint), "eu-west-1", &environment);
        let own = "# mine\r\n[default]\r\nregion = x";
        append(&path, own).unwrap();
        assert_eq!(profile("https://a.example").unwrap(), "flotilla");
        assert_eq!(profile("http://[::1]:5000").unwrap(), "flotilla----1--5000");
        let written = fs::read_to_string(&path).unwrap();
        assert!(written.starts_with(&format!("{own}\r\n[profile flotilla]\r\nregion = eu-west-1\r\n")), "{written}");
        assert_eq!(profile("https://a.example").unwrap(), "flotilla");
        assert_eq!(profile("http://[::1]:5000").unwrap(), "flotilla----1--5000");
        assert_eq!(fs::read_to_string(&path).unwrap(), written);

        fs::write(folder.path().join(".aws/credentials"), "[flotilla]\naws_access_key_id = A\n").unwrap();
        assert_eq!(profile("https://a.example").unwrap(), "flotilla-a.example");
    }

    #[test]
    fn a_file_in_another_encoding_is_left_alone() {
        let folder = tempfile::tempdir().unwrap();
        let utf16: Vec<u8> = "[default]\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        fs::write(folder.path().join("config"), &utf16).unwrap();
        let error = add(&login("https://a.example"), "x", &home(folder.path(), &[("AWS_CONFIG_FILE", "~/config")]));
        assert!(error.unwrap_err().chain().ends_with("it is not in UTF-8"));
        assert_eq!(fs::read(folder.path().join("config")).unwrap(), utf16);
    }
}

use std::{
    fmt, io,
    path::{Path, PathBuf},
};

use flotilla_aws::{sigv4::Credentials, sts};
use flotilla_base::Secret;

use super::{DATA_FOLDER, Environment, ini};
use crate::files::input;

const KEY: &str = "AWS_ACCESS_KEY_ID";
const SECRET: &str = "AWS_SECRET_ACCESS_KEY";
const FILE: &str = "AWS_SHARED_CREDENTIALS_FILE";
const HOME_FILE: &str = ".aws/credentials";
const PROFILES: [&str; 2] = ["AWS_PROFILE", "AWS_DEFAULT_PROFILE"];

/// Access keys, and where they were found. Error messages mention that place, because a common reason for rejected keys
/// is that the wrong file was read.
#[derive(Clone, Debug)]
pub(crate) struct FoundCredentials {
    pub(crate) credentials: Credentials,
    pub(crate) source: CredentialsSource,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CredentialsSource {
    Variables,
    File {
        path: PathBuf,
        profile: String,
    },
    /// The credentials file in the data folder of `flotilla dev`. The AWS tools do not read this file by default.
    Data(PathBuf),
    /// No keys are used: any process that can open a node's admin socket acts as root.
    Socket(PathBuf),
    /// The session that `flotilla login` stored, with the command that renews it.
    Login {
        renewal: String,
    },
    /// The calls carry an identity token, or are signed with a session for one.
    Token,
}

impl fmt::Display for CredentialsSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Variables => f.write_str("AWS_ACCESS_KEY_ID"),
            Self::File { path, profile } => write!(f, "profile '{profile}' of {}", path.display()),
            Self::Data(path) | Self::Socket(path) => path.display().fmt(f),
            Self::Login { .. } => f.write_str("your login"),
            Self::Token => f.write_str("an identity token"),
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    #[error("{given} is set, but {missing} is not")]
    Incomplete { given: &'static str, missing: &'static str },
    #[error("cannot read {}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("{} has no profile '{profile}' (AWS_PROFILE)", path.display())]
    NoProfile { path: PathBuf, profile: String },
    #[error("profile '{profile}' of {} lacks {key}", path.display())]
    NoKey { path: PathBuf, profile: String, key: &'static str },
    #[error("your login has expired: run `{renewal}`")]
    ExpiredLogin { renewal: String },
    #[error("you are not signed in: run `{command}`")]
    NoLogin { command: String },
    #[error("{} is damaged: delete it, and run `flotilla login`", .0.display())]
    DamagedLogin(PathBuf),
    #[error(
        "no keys found: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or run `eval \"$(flotilla env)\"` beside a \
         node that `flotilla dev` started; `flotilla serve --init` writes root's to the file `credentials` in its data \
         folder, for AWS_SHARED_CREDENTIALS_FILE; with single sign-on, run `flotilla login`"
    )]
    None,
}

/// Finds the access keys: first in environment variables, then in the AWS shared credentials file, then in
/// `./flotilla-data/credentials`.
pub(crate) fn find(environment: &Environment) -> Result<FoundCredentials, CredentialsError> {
    match (environment.get(KEY), environment.get(SECRET)) {
        (Some(key), Some(secret)) => {
            let credentials = credentials(key, secret, environment.get("AWS_SESSION_TOKEN"));
            return Ok(FoundCredentials { credentials, source: CredentialsSource::Variables });
        }
        (Some(_), None) => return Err(CredentialsError::Incomplete { given: KEY, missing: SECRET }),
        (None, Some(_)) => return Err(CredentialsError::Incomplete { given: SECRET, missing: KEY }),
        (None, None) => {}
    }
    let explicit_profile = PROFILES.iter().find_map(|name| environment.get(name));
    let profile = explicit_profile.unwrap_or("default");
    let explicit_file = environment.get(FILE);
    if let Some(path) = environment.file(FILE, HOME_FILE) {
        let source = CredentialsSource::File { path: path.clone(), profile: profile.to_owned() };
        match read(&path, profile) {
            Ok(Some(credentials)) => return Ok(FoundCredentials { credentials, source }),
            // A profile or file that was named explicitly must exist, whereas the defaults may be missing.
            Ok(None) if explicit_profile.is_some() => {
                return Err(CredentialsError::NoProfile { path, profile: profile.to_owned() });
            }
            Err(CredentialsError::Read { source, .. })
                if source.kind() == io::ErrorKind::NotFound
                    && explicit_file.is_none()
                    && explicit_profile.is_none() => {}
            Ok(None) => {}
            Err(error) => return Err(error),
        }
    }
    let path = environment.path(DATA_FOLDER).join("credentials");
    match read(&path, "default") {
        Ok(Some(credentials)) => Ok(FoundCredentials { credentials, source: CredentialsSource::Data(path) }),
        Ok(None) => Err(CredentialsError::None),
        Err(CredentialsError::Read { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
            Err(CredentialsError::None)
        }
        Err(error) => Err(error),
    }
}

/// Returns the variable with which the caller has asked for particular keys. Such keys take precedence over a login.
/// A profile without keys, such as one for AWS's own single sign-on, does not count.
pub(crate) fn variable_with_keys(environment: &Environment) -> Option<&'static str> {
    let first_set = |names: &[&'static str]| names.iter().copied().find(|name| environment.get(name).is_some());
    if let Some(name) = first_set(&[KEY, SECRET]) {
        return Some(name);
    }
    let name = first_set(&PROFILES).or_else(|| first_set(&[FILE]))?;
    let profile = PROFILES.iter().find_map(|name| environment.get(name)).unwrap_or("default");
    match read(&environment.file(FILE, HOME_FILE)?, profile) {
        Ok(keys) => keys.map(|_| name),
        Err(CredentialsError::Read { source, .. }) if source.kind() == io::ErrorKind::NotFound => first_set(&[FILE]),
        Err(_) => Some(name),
    }
}

pub(crate) fn of_session(keys: &sts::Credentials) -> Credentials {
    credentials(&keys.access_key_id, &keys.secret_access_key.0, Some(&keys.session_token.0))
}

/// Reads the keys of a profile from an AWS shared credentials file. Returns `None` if the file has no such profile.
///
/// # Errors
/// Fails if the file cannot be read or the profile lacks a key.
pub fn read(path: &Path, profile: &str) -> Result<Option<Credentials>, CredentialsError> {
    let text = input::file(path, input::DOCUMENT_LIMIT)
        .map_err(|source| CredentialsError::Read { path: path.to_path_buf(), source })?;
    let Some(section) = ini::section(&text, profile) else { return Ok(None) };
    let need = |key: &'static str| {
        ini::value(&section, key).ok_or_else(|| CredentialsError::NoKey {
            path: path.to_path_buf(),
            profile: profile.to_owned(),
            key,
        })
    };
    let (key, secret) = (need("aws_access_key_id")?, need("aws_secret_access_key")?);
    Ok(Some(credentials(key, secret, ini::value(&section, "aws_session_token"))))
}

fn credentials(key: &str, secret: &str, token: Option<&str>) -> Credentials {
    Credentials {
        access_key_id: key.to_owned(),
        secret_access_key: Secret::from(secret.to_owned()),
        session_token: token.map(|token| Secret::from(token.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::settings::tests::environment;

    struct Folder(PathBuf);

    impl Folder {
        fn new(name: &str) -> Self {
            let path = std::env::temp_dir().join(format!("flotilla-cli-{name}-{}", std::process::id()));
            fs::create_dir_all(path.join("home/.aws")).unwrap();
            fs::create_dir_all(path.join(DATA_FOLDER)).unwrap();
            Self(path)
        }

        fn write(&self, file: &str, key: &str) {
            let text = format!(
                "[default]\naws_access_key_id = {key}\naws_secret_access_key = s\n[half]\naws_access_key_id = h\n"
            );
            fs::write(self.0.join(file), text).unwrap();
        }

        fn key(&self, variables: &[(&str, &str)]) -> Result<(String, String), CredentialsError> {
            find(&environment(&self.0, variables))
                .map(|found| (found.credentials.access_key_id, found.source.to_string()))
        }
    }

    impl Drop for Folder {
        fn drop(&mut self) {
            fs::remove_dir_all(&self.0).unwrap();
        }
    }

    #[test]
    fn keys_are_found_in_the_order_of_the_sdks() {
        let folder = Folder::new("order");
        let home = folder.0.join("home");
        let home = home.to_str().unwrap();
        assert!(matches!(folder.key(&[("HOME", home)]), Err(CredentialsError::None)));
        folder.write("flotilla-data/credentials", "DATA");
        assert_eq!(folder.key(&[("HOME", home)]).unwrap().0, "DATA");
        assert_eq!(folder.key(&[]).unwrap().0, "DATA");
        folder.write("home/.aws/credentials", "HOME");
        let (key, source) = folder.key(&[("HOME", home)]).unwrap();
        assert_eq!((key.as_str(), source), ("HOME", format!("profile 'default' of {home}/.aws/credentials")));
        folder.write("shared", "SHARED");
        assert_eq!(folder.key(&[("HOME", home), ("AWS_SHARED_CREDENTIALS_FILE", "shared")]).unwrap().0, "SHARED");
        let in_home = [("HOME", home), ("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials")];
        assert_eq!(folder.key(&in_home).unwrap().0, "HOME");
        let all = [("AWS_ACCESS_KEY_ID", "VAR"), ("AWS_SECRET_ACCESS_KEY", "s"), ("HOME", home)];
        assert_eq!(folder.key(&all).unwrap(), ("VAR".to_owned(), "AWS_ACCESS_KEY_ID".to_owned()));
        let empty = [("AWS_ACCESS_KEY_ID", ""), ("AWS_SECRET_ACCESS_KEY", ""), ("HOME", home)];
        assert_eq!(folder.key(&empty).unwrap().0, "HOME");
    }

    #[test]
    fn explicitly_configured_credentials_must_exist() {
        let folder = Folder::new("named");
        folder.write("shared", "SHARED");
        folder.write("flotilla-data/credentials", "DATA");
        let half = folder.key(&[("AWS_ACCESS_KEY_ID", "VAR")]);
        assert!(matches!(half, Err(CredentialsError::Incomplete { missing: "AWS_SECRET_ACCESS_KEY", .. })));
        let gone = folder.key(&[("AWS_SHARED_CREDENTIALS_FILE", "gone")]);
        assert!(matches!(gone, Err(CredentialsError::Read { .. })));
        let shared = ("AWS_SHARED_CREDENTIALS_FILE", "shared");
        let profile = folder.key(&[shared, ("AWS_PROFILE", "other")]);
        assert!(matches!(profile, Err(CredentialsError::NoProfile { .. })));
        let key = folder.key(&[shared, ("AWS_PROFILE", "half")]);
        assert!(matches!(key, Err(CredentialsError::NoKey { key: "aws_secret_access_key", .. })));
    }

    #[test]
    fn a_file_that_powershell_wrote_is_read() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("credentials");
        let text = "\u{feff}[default]\r\nAWS_ACCESS_KEY_ID = A\r\naws_secret_access_key: b=c\r\n";
        fs::write(&path, text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>()).unwrap();
        let keys = read(&path, "default").unwrap().unwrap();
        assert_eq!((keys.access_key_id.as_str(), keys.secret_access_key.expose()), ("A", &b"b=c"[..]));
    }
}

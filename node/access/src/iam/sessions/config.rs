//! The `[[access.oidc]]` entries of the configuration.

use std::{
    io,
    path::{Path, PathBuf},
};

use flotilla_base::{ByteLen, Secret, text};
use flotilla_runtime::{Disk, Host, read_file};
use serde::Deserialize;
use url::Url;

use super::keys::KeySet;

/// Maximum size of a key set. An issuer has only a few keys.
pub(super) const KEYS_LIMIT: ByteLen = ByteLen::kib(256);
const SECRET_LIMIT: ByteLen = ByteLen::kib(8);

/// An issuer whose identity tokens can be used to assume roles. The tokens name people if the entry has a client id,
/// and workloads otherwise.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OidcIssuer {
    /// The issuer's URL as in the `iss` claim, such as `https://token.actions.githubusercontent.com`.
    pub issuer: String,
    /// The value that the `aud` claim of a workload's token must contain.
    pub audience: Option<String>,
    /// The URL of the issuer's key set. Without this and `jwks_file`, the issuer's discovery document names it.
    pub jwks_url: Option<String>,
    /// A file that contains the issuer's key set.
    pub jwks_file: Option<PathBuf>,
    /// The id under which the registry is registered at the issuer. It is the audience of people's tokens.
    pub client_id: Option<String>,
    pub client_secret_file: Option<PathBuf>,
    pub claims: Option<Vec<String>>,
    pub scopes: Option<Vec<String>>,
}

impl OidcIssuer {
    pub(super) fn audience(&self) -> &str {
        self.client_id.as_deref().or(self.audience.as_deref()).unwrap_or_default()
    }

    /// Returns the issuer's URL without its scheme, which is how policies refer to the issuer.
    pub fn name(&self) -> &str {
        self.issuer.split_once("://").map_or(&*self.issuer, |(_, rest)| rest).trim_end_matches('/')
    }

    /// Returns the principal that names the issuer in a trust policy.
    pub fn arn(&self, account_id: &str) -> String {
        format!("arn:aws:iam::{account_id}:oidc-provider/{}", self.name())
    }

    /// Returns the claims that trust policies can test. A workload has none by default, so that its token cannot
    /// satisfy a condition that was written for people.
    pub fn claims(&self) -> Vec<String> {
        self.claims.clone().unwrap_or_else(|| self.client_id.iter().map(|_| "groups".to_owned()).collect())
    }

    /// Returns the scopes that a sign-in asks for.
    pub fn scopes(&self) -> Vec<String> {
        let listed = self.scopes.clone().unwrap_or_else(|| vec!["profile".to_owned(), "email".to_owned()]);
        ["openid".to_owned()].into_iter().chain(listed.into_iter().filter(|scope| scope != "openid")).collect()
    }

    /// Validates this configuration entry.
    ///
    /// # Errors
    /// A description of the problem.
    pub fn check(&self) -> Result<(), String> {
        let issuer = web_url(&self.issuer).ok_or_else(|| format!("issuer: '{}' is not a URL", self.issuer))?;
        match (&self.jwks_url, &self.jwks_file) {
            (Some(_), Some(_)) => return Err("only one of jwks_url and jwks_file may be set".to_owned()),
            (Some(url), None) if web_url(url).is_none() => return Err(format!("jwks_url: '{url}' is not a URL")),
            _ => {}
        }
        if self.client_id.is_some() || (self.jwks_url.is_none() && self.jwks_file.is_none()) {
            check_discoverable(&issuer).map_err(|why| format!("issuer: '{}' {why}", self.issuer))?;
        }
        self.check_client().map_err(str::to_owned)?;
        let is_word = |text: &&String| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic());
        for (key, list) in [("claims", &self.claims), ("scopes", &self.scopes)] {
            if let Some(bad) = list.iter().flatten().find(|text| !is_word(text)) {
                return Err(format!("{key}: {bad:?} is not one name without spaces"));
            }
        }
        match self.claims().iter().find(|claim| ["sub", "aud"].iter().any(|own| claim.eq_ignore_ascii_case(own))) {
            Some(claim) => Err(format!("claims: leave out '{claim}', which trust policies can always test")),
            None => Ok(()),
        }
    }

    fn check_client(&self) -> Result<(), &'static str> {
        match (&self.client_id, &self.audience) {
            (None, None) => Err("set client_id for people, or audience for the tokens of pods and CI jobs"),
            (None, Some(audience)) if audience.is_empty() => Err("audience: must not be empty"),
            (None, _) if self.client_secret_file.is_some() => Err("client_secret_file: needs client_id"),
            (None, _) if self.scopes.is_some() => Err("scopes: needs client_id"),
            (Some(id), _) if id.is_empty() => Err("client_id: must not be empty"),
            (Some(id), Some(audience)) if id != audience => {
                Err("audience: people's tokens have the audience client_id; give another audience its own entry")
            }
            _ => Ok(()),
        }
    }

    /// Checks that `jwks_file`, if it is set, can be used. A running node reads the file only when the first token
    /// arrives, so a mistake would otherwise show up late.
    ///
    /// # Errors
    /// Fails if the file cannot be read or is not a JSON Web Key Set.
    pub fn check_keys_file(&self, host: &Host) -> Result<(), String> {
        self.jwks_file.as_ref().map_or(Ok(()), |path| read_keys(&*host.disk, path).map(drop))
    }

    /// Checks that `client_secret_file`, if it is set, can be used.
    ///
    /// # Errors
    /// Fails if the file cannot be read or does not hold one line.
    pub fn check_secret_file(&self, host: &Host) -> Result<(), String> {
        self.client_secret_file.as_ref().map_or(Ok(()), |path| read_secret(&*host.disk, path).map(drop))
    }
}

pub(super) fn web_url(text: &str) -> Option<Url> {
    Url::parse(text).ok().filter(|url| ["http", "https"].contains(&url.scheme()))
}

/// Returns whether nobody on the network can read or change a request to `url`.
pub(super) fn is_private(url: &Url) -> bool {
    url.scheme() == "https"
        || match url.host() {
            Some(url::Host::Domain(name)) => name == "localhost",
            Some(url::Host::Ipv4(address)) => address.is_loopback(),
            Some(url::Host::Ipv6(address)) => address.is_loopback(),
            None => false,
        }
}

fn check_discoverable(issuer: &Url) -> Result<(), &'static str> {
    if !is_private(issuer) {
        return Err("must begin with https:// for discovery and sign-in");
    }
    if issuer.query().is_some() || issuer.fragment().is_some() || issuer.path().contains("/.well-known/") {
        return Err("must be the value of the `iss` claim, without a query or /.well-known/");
    }
    Ok(())
}

pub(super) fn read_keys(disk: &dyn Disk, path: &Path) -> Result<KeySet, String> {
    let document = read(disk, path, KEYS_LIMIT, text::decode)?;
    KeySet::parse(document.as_bytes()).ok_or_else(|| format!("{} is not a JSON Web Key Set", path.display()))
}

pub(super) fn read_secret(disk: &dyn Disk, path: &Path) -> Result<Secret, String> {
    match read(disk, path, SECRET_LIMIT, text::decode_secret)?.trim() {
        "" => Err(format!("{} is empty", path.display())),
        secret if secret.contains('\n') => Err(format!("{} must hold only the secret, on one line", path.display())),
        secret => Ok(secret.to_owned().into()),
    }
}

fn read(
    disk: &dyn Disk,
    path: &Path,
    limit: ByteLen,
    decode: fn(&[u8]) -> io::Result<String>,
) -> Result<String, String> {
    let text = read_file(disk, path, limit.0).and_then(|bytes| bytes.map(|bytes| decode(&bytes)).transpose());
    let text = text.map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    text.ok_or_else(|| format!("{} does not exist", path.display()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_entry_that_cannot_work_is_refused_with_its_key() {
        for (mut entry, named) in [
            (json!({"client_id": "a"}), ""),
            (json!({"audience": "a"}), ""),
            (json!({"client_id": "a", "audience": "a", "issuer": "http://127.0.0.1:1"}), ""),
            (json!({"audience": "a", "issuer": "http://a.example", "jwks_file": "keys"}), ""),
            (json!({}), "set client_id"),
            (json!({"client_id": ""}), "client_id:"),
            (json!({"client_id": "a", "audience": "b"}), "audience:"),
            (json!({"audience": "a", "client_secret_file": "secret"}), "client_secret_file:"),
            (json!({"client_id": "a", "scopes": ["openid groups"]}), "scopes:"),
            (json!({"client_id": "a", "claims": ["sub"]}), "claims:"),
            (json!({"client_id": "a", "issuer": "http://a.example"}), "https://"),
            (json!({"audience": "a", "issuer": "https://a.example/.well-known/openid-configuration"}), "`iss`"),
            (json!({"audience": "a", "jwks_file": "keys", "jwks_url": "https://a.example"}), "only one"),
        ] {
            entry.as_object_mut().unwrap().entry("issuer").or_insert("https://a.example".into());
            let error = OidcIssuer::deserialize(&entry).unwrap().check().err().unwrap_or_default();
            assert!(error.contains(named) && error.is_empty() == named.is_empty(), "{entry}: {error}");
        }
    }

    #[test]
    fn a_secret_is_read_as_editors_save_it() {
        let (folder, host) = (tempfile::tempdir().unwrap(), Host::system());
        let read = |bytes: &[u8]| {
            std::fs::write(folder.path().join("secret"), bytes).unwrap();
            read_secret(&*host.disk, &folder.path().join("secret")).map(|secret| secret.expose().to_vec())
        };
        for bytes in [&b"ab"[..], b"ab \n", b"\xef\xbb\xbfab\r\n", b"\xff\xfea\0b\0\r\0\n\0"] {
            assert_eq!(read(bytes), Ok(b"ab".to_vec()), "{bytes:?}");
        }
        assert!(read(b"\n").unwrap_err().ends_with("is empty"));
        assert!(read(b"id\nab\n").unwrap_err().ends_with("on one line"));
    }
}

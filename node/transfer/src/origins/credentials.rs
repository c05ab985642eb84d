//! Turns the secret or role of a cache rule, a migration or a remote into the credential for its host. A secret is
//! decrypted once per revision, not once per request.

use std::{collections::HashMap, sync::Arc};

use flotilla_base::Secret as Bytes;
use flotilla_registry::{
    cache_rule::CacheRule,
    document::Login,
    secret::{self, Secret, SecretId, SecretValue},
    upstream,
};
use flotilla_state::View;
use flotilla_storage::Keyring;
use flotilla_upstream::{Account, AwsKeys, Credential, Upstreams};
use parking_lot::Mutex;
use serde::Deserialize;

/// Maximum number of decrypted secrets in the cache. The state cannot hold more secrets than this.
const MAX_CACHED_SECRETS: usize = 1000;

/// The reason why a secret cannot be used as the credential for a rule's upstream. The messages never contain the
/// secret's value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CredentialError {
    #[error("secret '{0}' does not exist")]
    Missing(String),
    #[error("secret '{0}' is scheduled for deletion")]
    Deleted(String),
    #[error("secret '{0}' has no value yet")]
    NoValue(String),
    #[error("the value of secret '{0}' cannot be decrypted with this node's keyring")]
    Undecryptable(String),
    /// The secret is not tied to this upstream's host, so its value must not be sent there.
    #[error(
        "secret '{secret}' does not belong to upstream '{host}': it was recreated, or first used with \
         another upstream or for another purpose; use a secret of its own"
    )]
    NotPinned { secret: String, host: String },
    #[error("the value of secret '{secret}' {why}")]
    Syntax { secret: String, why: &'static str },
    #[error(
        "upstream '{0}' is an Amazon ECR registry, which does not allow anonymous access: use a \
         secret with AWS keys, or a role"
    )]
    Required(String),
    #[error("role '{0}' is not in this node's aws.allowed_roles: add it there, or use a secret with AWS keys")]
    RoleNotAllowed(String),
    #[error("roles are assumed only once the cluster's upgrade to level 13 is finished")]
    RoleTooEarly,
    #[error("the replicated state cannot be read")]
    State,
}

pub(crate) struct CredentialCache {
    keyring: Arc<Keyring>,
    decrypted: Mutex<HashMap<String, DecryptedSecret>>,
}

struct DecryptedSecret {
    suffix: String,
    revision: u64,
    account: Result<Account, CredentialError>,
}

impl CredentialCache {
    pub(crate) fn new(keyring: Arc<Keyring>) -> Self {
        Self { keyring, decrypted: Mutex::default() }
    }

    /// Returns the upstream host and the credential for `rule`.
    ///
    /// If the rule's secret has changed, this also discards the upstream client and the tokens that used the old value.
    pub(crate) fn account(
        &self,
        view: &View,
        rule: &CacheRule,
        upstreams: &Upstreams,
    ) -> Result<Account, CredentialError> {
        let host = &rule.upstream_host;
        self.pinned_account(view, (host, host), rule.role(), rule.credential_arn.as_deref(), upstreams)
    }

    /// Returns the account of a migration or a remote at `host`. A secret must be pinned to `pin`.
    pub(crate) fn login_account(
        &self,
        view: &View,
        (host, pin): (&str, &str),
        login: &Login,
        upstreams: &Upstreams,
    ) -> Result<Account, CredentialError> {
        let (role, secret) = match login {
            Login::Anonymous => (None, None),
            Login::Secret(arn) => (None, Some(arn.as_str())),
            Login::Role(arn) => (Some(arn.as_str()), None),
        };
        self.pinned_account(view, (host, pin), role, secret, upstreams)
    }

    fn pinned_account(
        &self,
        view: &View,
        (host, pin): (&str, &str),
        role: Option<&str>,
        secret_id: Option<&str>,
        upstreams: &Upstreams,
    ) -> Result<Account, CredentialError> {
        if let Some(arn) = role {
            let role = upstreams.aws_role(arn).ok_or_else(|| CredentialError::RoleNotAllowed(arn.to_owned()))?;
            return match view.meta.knows_buckets() {
                true => Ok(Account { host: host.to_owned(), credential: Some(Credential::Role(role)) }),
                false => Err(CredentialError::RoleTooEarly),
            };
        }
        let Some(id) = secret_id else {
            // Do not contact ECR anonymously. It would only answer that it needs a password.
            return if upstream::known(host).is_some_and(|known| known.id == "ecr") {
                Err(CredentialError::Required(host.to_owned()))
            } else {
                Ok(Account { host: host.to_owned(), credential: None })
            };
        };
        let found = view.tables().secret_by_id(id).map_err(|error| {
            tracing::error!(%error, "failed to read a secret");
            CredentialError::State
        })?;
        // Fail if the secret is missing, instead of contacting the upstream anonymously. The upstream may give
        // anonymous clients different content than the operator intended.
        let Some(secret) = found else {
            self.forget(id, upstreams);
            return Err(CredentialError::Missing(id.to_owned()));
        };
        if secret.pinned_host.as_deref() != Some(pin) {
            return Err(CredentialError::NotPinned { secret: secret.name, host: host.to_owned() });
        }
        let mut opened = self.decrypted.lock();
        if let Some(opened) = opened.get(&secret.name)
            && opened.suffix == secret.suffix
            && opened.revision == secret.revision
        {
            return opened.account.clone();
        }
        let account =
            self.decrypt(&secret).map(|credential| Account { host: host.to_owned(), credential: Some(credential) });
        if opened.len() >= MAX_CACHED_SECRETS {
            opened.clear();
        }
        let (suffix, revision) = (secret.suffix, secret.revision);
        let now = DecryptedSecret { suffix, revision, account: account.clone() };
        if let Some(DecryptedSecret { account: Ok(before), .. }) = opened.insert(secret.name, now)
            && !account.as_ref().is_ok_and(|account| account.is_same_as(&before))
        {
            upstreams.forget(&before);
        }
        account
    }

    /// Removes a deleted secret from the cache, and drops its account's client and tokens.
    fn forget(&self, id: &str, upstreams: &Upstreams) {
        let mut opened = self.decrypted.lock();
        for reading in SecretId::candidates(id) {
            if let Some(DecryptedSecret { account: Ok(account), .. }) = opened.remove(&reading.name) {
                upstreams.forget(&account);
            }
        }
    }

    pub(crate) fn decrypt(&self, secret: &Secret) -> Result<Credential, CredentialError> {
        let name = || secret.name.clone();
        if secret.is_deleted() {
            return Err(CredentialError::Deleted(name()));
        }
        let version = secret.current().ok_or_else(|| CredentialError::NoValue(name()))?;
        let opened = self.keyring.decrypt(secret::PURPOSE, &version.value);
        let value = opened.ok().and_then(|plaintext| SecretValue::from_plaintext(&plaintext));
        let value = value.ok_or_else(|| CredentialError::Undecryptable(name()))?;
        parse(value.bytes()).map_err(|why| CredentialError::Syntax { secret: name(), why })
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SecretFields {
    username: Option<String>,
    access_token: Option<String>,
    /// Accepted in place of `accessToken`, because users tend to write `password` if the upstream uses passwords.
    password: Option<String>,
    access_key_id: Option<String>,
    secret_access_key: Option<String>,
    session_token: Option<String>,
}

/// Parses a secret's value: either `{"username", "accessToken"}`, as AWS defines it, or AWS keys. The JSON parser's
/// errors are discarded, because they can quote the secret.
fn parse(value: &Bytes) -> Result<Credential, &'static str> {
    let fields: SecretFields = serde_json::from_slice(value.expose())
        .map_err(|_| "is not a JSON object with 'username' and 'accessToken' as strings")?;
    let non_empty = |member: Option<String>| member.filter(|text| !text.is_empty());
    if let Some(access_key_id) = non_empty(fields.access_key_id) {
        let secret_access_key = non_empty(fields.secret_access_key).ok_or("has no 'secretAccessKey'")?;
        return Ok(Credential::Aws(AwsKeys {
            access_key_id,
            secret_access_key: secret_access_key.into(),
            session_token: non_empty(fields.session_token).map(Bytes::from),
        }));
    }
    let username = non_empty(fields.username).ok_or("has no 'username'")?;
    let secret = non_empty(fields.access_token).or(non_empty(fields.password)).ok_or("has no 'accessToken'")?;
    if username.contains(':') || [&username, &secret].iter().any(|text| text.chars().any(char::is_control)) {
        return Err("has a colon in its 'username', or a control character");
    }
    Ok(Credential::Password { username, secret: secret.into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(value: &str) -> Result<String, &'static str> {
        parse(&Bytes::from(value.to_owned())).map(|credential| match credential {
            Credential::Password { username, secret } => format!("{username}:{}", secret.expose_str().unwrap()),
            Credential::Aws(keys) => format!("aws {} {}", keys.access_key_id, keys.session_token.is_some()),
            Credential::Role(_) => unreachable!("a secret never holds a role"),
        })
    }

    #[test]
    fn a_secret_parses_as_a_username_with_a_token_or_as_aws_keys() {
        for (value, credential) in [
            (r#"{"username": "u", "accessToken": "t"}"#, "u:t"),
            (r#"{"username": "u", "password": "p", "note": [1]}"#, "u:p"),
            (r#"{"accessKeyId": "AK", "secretAccessKey": "s"}"#, "aws AK false"),
            (r#"{"accessKeyId": "AK", "secretAccessKey": "s", "sessionToken": "x"}"#, "aws AK true"),
        ] {
            assert_eq!(parsed(value).as_deref(), Ok(credential), "{value}");
        }
        for (value, named) in [
            ("hunter2", "JSON"),
            ("[]", "JSON"),
            (r#"{"username": 5}"#, "JSON"),
            ("{}", "'username'"),
            (r#"{"username": "u"}"#, "'accessToken'"),
            (r#"{"username": "", "accessToken": "t"}"#, "'username'"),
            (r#"{"username": "u:x", "accessToken": "t"}"#, "colon"),
            (r#"{"username": "u", "accessToken": "t\n"}"#, "control"),
            (r#"{"accessKeyId": "AK"}"#, "'secretAccessKey'"),
        ] {
            let why = parsed(value).unwrap_err();
            assert!(why.contains(named) && !why.contains("hunter2"), "{value}: {why}");
        }
    }
}

//! Creates or loads root's access key, which is recorded when a cluster is founded.

use std::path::{Path, PathBuf};

use flotilla_base::{Secret, Timestamp, store::StoreError};
use flotilla_cli::{CredentialsError, read_credentials};
use flotilla_registry::access::{AccessKey, PrincipalArn};
use flotilla_runtime::Host;
use flotilla_service::ACCESS_KEY_PURPOSE;
use flotilla_state::Tables;
use flotilla_storage::{
    DecryptError, Keyring,
    data_folder::{FolderError, write_private},
};

/// Minimum length of root's secret key, so that a weak, hand-picked secret is refused.
const MIN_SECRET_LEN: usize = 32;
const MAX_KEY_LEN: usize = 128;
/// Number of access keys read from the state per page.
const PAGE: usize = 256;

#[derive(Debug, thiserror::Error)]
pub enum RootKeysError {
    #[error("cannot load root's keys")]
    Read(#[from] CredentialsError),
    #[error("{} has no profile 'default' with root's keys", .0.display())]
    None(PathBuf),
    #[error("{}: {key} must be {min_len} to {MAX_KEY_LEN} letters and digits{extra_chars}", path.display())]
    Invalid { path: PathBuf, key: &'static str, min_len: usize, extra_chars: &'static str },
    #[error(transparent)]
    Write(#[from] FolderError),
    #[error("the state has no enabled access key for root")]
    NoneInState,
    #[error("cannot decrypt root's key")]
    Decrypt(#[from] DecryptError),
    #[error("cannot read root's keys")]
    State(#[from] StoreError),
}

pub struct RootKeys {
    pub(crate) id: String,
    pub(crate) secret: Secret,
}

impl RootKeys {
    /// Converts the keys into the record that a new cluster stores, with the secret encrypted.
    pub fn into_record(self, account_id: &str, keyring: &Keyring, now: Timestamp) -> AccessKey {
        AccessKey {
            id: self.id,
            principal: PrincipalArn::root(account_id),
            secret: keyring.encrypt(ACCESS_KEY_PURPOSE, self.secret.expose()),
            generation: 1,
            enabled: true,
            created_at: now,
        }
    }
}

/// Loads root's keys from `file`, or generates them and writes them there if the file does not exist. An existing file
/// is never overwritten. It may come from an operator, or from an interrupted attempt to create the cluster.
///
/// Call this before creating the cluster, so that a crash cannot leave a cluster whose root keys nobody knows.
///
/// # Errors
/// Fails if the file cannot be read or written, or has no valid keys in its `default` profile.
pub fn load_or_generate(host: &Host, file: &Path) -> Result<RootKeys, RootKeysError> {
    match read_credentials(file, "default") {
        Ok(Some(given)) => {
            let keys = RootKeys { id: given.access_key_id, secret: given.secret_access_key };
            check(file, &keys)?;
            tracing::info!(file = %file.display(), "root's keys were read from the file");
            Ok(keys)
        }
        Ok(None) => Err(RootKeysError::None(file.to_owned())),
        Err(CredentialsError::Read { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {
            generate(host, file)
        }
        Err(error) => Err(error.into()),
    }
}

/// Returns one of root's enabled access keys from the state, decrypted with `keyring`.
///
/// # Errors
/// Fails if root has no enabled key, or if the key cannot be read or decrypted.
pub(crate) fn from_state(tables: Tables<'_>, keyring: &Keyring) -> Result<RootKeys, RootKeysError> {
    let root = PrincipalArn::root(&tables.settings()?.account_id);
    let mut after: Option<String> = None;
    loop {
        let page = tables.access_keys(after.as_deref(), PAGE)?;
        let Some(last) = page.last() else { return Err(RootKeysError::NoneInState) };
        after = Some(last.id.clone());
        if let Some(key) = page.iter().find(|key| key.enabled && key.principal == root) {
            return Ok(RootKeys { id: key.id.clone(), secret: keyring.decrypt(ACCESS_KEY_PURPOSE, &key.secret)? });
        }
    }
}

fn check(file: &Path, keys: &RootKeys) -> Result<(), RootKeysError> {
    let fits = |text: &str, min_len: usize, extra_chars: &str| {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || extra_chars.contains(c);
        (min_len..=MAX_KEY_LEN).contains(&text.len()) && text.chars().all(is_allowed)
    };
    let invalid =
        |key, min_len, extra_chars| Err(RootKeysError::Invalid { path: file.to_owned(), key, min_len, extra_chars });
    if !fits(&keys.id, 16, "") {
        return invalid("aws_access_key_id", 16, "");
    }
    if !keys.secret.expose_str().is_some_and(|secret| fits(secret, MIN_SECRET_LEN, "+/=")) {
        return invalid("aws_secret_access_key", MIN_SECRET_LEN, ", '+', '/' and '='");
    }
    Ok(())
}

fn generate(host: &Host, file: &Path) -> Result<RootKeys, RootKeysError> {
    let id = format!("AKIA{}", random_string(host, 16, b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567"));
    let alphabet = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let secret = random_string(host, 40, alphabet);
    write_private(host, file, &format!("[default]\naws_access_key_id = {id}\naws_secret_access_key = {secret}\n"))?;
    Ok(RootKeys { id, secret: Secret::from(secret) })
}

/// Returns `count` random characters from `alphabet`. The alphabet's length must divide 256, so that reducing a random
/// byte modulo that length has no bias.
fn random_string(host: &Host, count: usize, alphabet: &[u8]) -> String {
    let mut random = vec![0; count];
    host.entropy.fill(&mut random);
    random.iter().map(|byte| char::from(alphabet[usize::from(*byte) % alphabet.len()])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_keys_are_generated_once_and_an_invalid_file_is_rejected_but_not_overwritten() {
        let (host, dir) = (Host::system(), tempfile::tempdir().unwrap());
        let file = dir.path().join("credentials");
        let made = load_or_generate(&host, &file).unwrap();
        let again = load_or_generate(&host, &file).unwrap();
        assert_eq!(
            (&made.id, made.secret.expose()),
            (&again.id, again.secret.expose()),
            "a repeated founding must reuse the stored key"
        );

        let id = "aws_access_key_id = AKIAOFTHEOPERATOR\n";
        for (text, named) in [
            ("[other]\n", "no profile 'default'"),
            (&format!("[default]\n{id}"), "root's keys"),
            (&format!("[default]\n{id}aws_secret_access_key = password\n"), "aws_secret_access_key must be 32"),
            (&format!("[default]\naws_access_key_id = me\naws_secret_access_key = {}\n", "s".repeat(40)), "must be 16"),
        ] {
            std::fs::write(&file, text).unwrap();
            let error = load_or_generate(&host, &file).err().unwrap().to_string();
            assert!(error.contains(named), "{error}");
            assert_eq!(std::fs::read_to_string(&file).unwrap(), text);
        }
    }
}

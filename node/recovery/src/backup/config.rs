//! The `[backup]` section of a node's configuration.

use std::path::PathBuf;

use serde::Deserialize;

use super::location::Location;

/// Maximum value of `backup.every_seconds`: 30 days.
const MAX_EVERY_SECONDS: u64 = 30 * 24 * 3600;

/// The `[backup]` section of the configuration: the backups that the cluster makes by itself.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct BackupConfig {
    /// A bucket's URL or a folder's absolute path. Default: none, so that the node makes no backups.
    pub to: Option<String>,
    /// Seconds between two backups. Default: 3600.
    pub every_seconds: u64,
    /// Number of backups to keep. Default: 48.
    pub keep: u32,
    /// The file with the passphrase that encrypts the cluster's keys. Without it, backups have no keys.
    pub passphrase_file: Option<PathBuf>,
    /// The bucket's server. This and the next two default to those of `[bucket]`.
    pub endpoint: Option<String>,
    pub region: Option<String>,
    pub credentials_file: Option<PathBuf>,
    /// The server-side encryption that writes ask for. If neither key is set, both are those of `[bucket]`.
    pub sse: Option<String>,
    pub sse_kms_key_id: Option<String>,
}

impl Default for BackupConfig {
    fn default() -> Self {
        Self {
            to: None,
            every_seconds: 3_600,
            keep: 48,
            passphrase_file: None,
            endpoint: None,
            region: None,
            credentials_file: None,
            sse: None,
            sse_kms_key_id: None,
        }
    }
}

impl BackupConfig {
    /// Checks the values, without reading any file.
    ///
    /// # Errors
    /// Returns the key of an invalid value, and the reason.
    pub fn check(&self) -> Result<(), (&'static str, String)> {
        match self.to.as_ref().map(|to| Location::parse(to.as_ref())) {
            Some(Err(reason)) => return Err(("backup.to", reason)),
            Some(Ok(Location::Folder(path))) if path.is_relative() => {
                return Err(("backup.to", "must be an absolute path, or a URL such as s3://BUCKET/PATH".to_owned()));
            }
            _ => {}
        }
        if !(1..=MAX_EVERY_SECONDS).contains(&self.every_seconds) {
            return Err(("backup.every_seconds", format!("must be 1 to {MAX_EVERY_SECONDS}")));
        }
        if self.keep == 0 {
            return Err(("backup.keep", "must be at least 1".to_owned()));
        }
        Ok(())
    }

    /// Checks that the passphrase's file, if there is one, holds a valid passphrase.
    ///
    /// # Errors
    /// Returns the reason why it does not.
    pub fn check_passphrase(&self) -> Result<(), String> {
        super::arguments::new_passphrase(self.passphrase_file.as_deref()).map(drop).map_err(|error| error.chain())
    }
}

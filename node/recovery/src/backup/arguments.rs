use std::{
    ffi::OsString,
    fs::File,
    io::ErrorKind,
    path::{Path, PathBuf},
};

use clap::{Args, Subcommand, ValueEnum, ValueHint};
use flotilla_base::{ByteLen, Secret, text};
use flotilla_storage::Passphrase;
use serde::{Deserialize, Serialize};

use super::{
    BackupError,
    contents::{BackupState, StateBlob},
    order::EntryName,
};

/// Minimum length of a backup passphrase in characters, as the API requires.
const MIN_PASSPHRASE_CHARS: usize = 12;
const MAX_PASSPHRASE_CHARS: usize = 1024;
const PASSPHRASE_FILE_LIMIT: ByteLen = ByteLen::kib(64);

#[derive(Args)]
#[command(after_long_help = "Examples:\n  \
    flotilla backup create --wait   # to backup.to of the nodes' configuration\n  \
    flotilla backup list\n  \
    flotilla backup create --to /mnt/backup --passphrase-file /etc/flotilla/backup-passphrase\n  \
    flotilla backup create --to /mnt/backup --data /var/lib/flotilla --keep 14   # on the node, without keys\n  \
    flotilla backup create --to s3://my-bucket/flotilla --passphrase-file /etc/flotilla/backup-passphrase\n  \
    flotilla backup verify /mnt/backup\n\n\
    Without a passphrase the backup does not contain the cluster's keys, and a restore lacks access keys, tokens and \
    the values of secrets. Only blobs that are not in the destination yet are copied.\n\n\
    A bucket is reached with the usual AWS variables, such as AWS_ENDPOINT_URL_S3. After `flotilla env` those belong \
    to Flotilla: set FLOTILLA_BUCKET_ENDPOINT, FLOTILLA_BUCKET_REGION and FLOTILLA_BUCKET_CREDENTIALS_FILE then. For \
    regular backups, set backup.to in the nodes' configuration.")]
pub struct BackupArguments {
    #[command(subcommand)]
    pub(super) command: Option<BackupCommand>,
    #[command(flatten)]
    pub(super) destination: Destination,
    #[command(flatten)]
    pub(super) node: LocalNode,
}

#[derive(Args)]
pub(crate) struct Destination {
    /// Folder or bucket URL (s3://, az:// or gs://) for the backups of one cluster
    #[arg(long, value_name = "DIR|URL", value_hint = ValueHint::DirPath)]
    pub(super) to: Option<OsString>,
    /// Which blobs to back up: those that were pushed or have no upstream, all that the cluster holds, or none
    #[arg(long, value_enum, default_value = "pushed", requires = "to")]
    pub(super) blobs: BlobChoice,
    /// File with the passphrase that encrypts the cluster's keys
    #[arg(long, value_name = "FILE", requires = "to")]
    pub(super) passphrase_file: Option<PathBuf>,
    /// Confirm that this backup's passphrase replaces all earlier ones, so that their last backups may be deleted too
    #[arg(long, requires = "to")]
    pub(super) replace_passphrase: bool,
    /// Keep this many backups, including this one; delete older ones, with the blobs that only they need
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..), requires = "to")]
    pub(super) keep: Option<u32>,
}

#[derive(Args)]
pub(crate) struct LocalNode {
    /// Data folder of a node on this machine; connects through its admin socket, which acts as the root user and needs
    /// no access keys
    #[arg(long, value_name = "DIR")]
    pub(super) data: Option<PathBuf>,
}

#[derive(Subcommand)]
pub(crate) enum BackupCommand {
    /// Make a backup now; without --to, the cluster makes it, to backup.to of the nodes' configuration
    Create {
        #[command(flatten)]
        destination: Destination,
        #[command(flatten)]
        node: LocalNode,
        /// Wait until the cluster has made the backup, and exit with 1 if it failed; --to always waits
        #[arg(long)]
        wait: bool,
    },
    /// List the backups at backup.to of the nodes' configuration
    List {
        #[command(flatten)]
        node: LocalNode,
    },
    /// Check every byte of the backups in a folder or a bucket against its checksum, and say what a restore would lack
    Verify {
        /// Folder or bucket URL of the backups
        #[arg(value_name = "DIR|URL", value_hint = ValueHint::DirPath)]
        dir: OsString,
    },
}

#[derive(Args)]
#[command(after_long_help = "Example:\n  \
    flotilla restore --from /mnt/backup --passphrase-file /etc/flotilla/backup-passphrase \\\n    \
    --data /var/lib/flotilla --name n1 --region eu-central-1\n  \
    flotilla serve --config /etc/flotilla/flotilla.toml\n\n\
    No node has to be running. The new cluster has its own id and authority, so it does not accept nodes, certificates \
    and tokens of the old one. Other nodes join it as usual.")]
pub struct RestoreArguments {
    /// Folder or bucket URL of the backups, as in `backup --to` or backup.to
    #[arg(long, value_name = "DIR|URL", value_hint = ValueHint::DirPath)]
    pub(super) from: OsString,
    /// Restore this backup, as `flotilla backup verify` lists it; default: the newest backup
    #[arg(long, value_name = "ENTRY")]
    pub(super) at: Option<EntryName>,
    /// File with the passphrase that the backup was made with; if omitted, the root user gets new access keys
    #[arg(long, value_name = "FILE")]
    pub(super) passphrase_file: Option<PathBuf>,
    /// Empty folder that becomes the first node's data folder (node.data_dir)
    #[arg(long, value_name = "DIR")]
    pub(super) data: PathBuf,
    /// Succeed without doing anything if the data folder already holds a node, so that the command can run before every
    /// start
    #[arg(long)]
    pub(super) if_empty: bool,
    /// File with access keys that root gets in addition to the restored ones; if it does not exist, new keys are
    /// written to it
    #[arg(long, value_name = "FILE")]
    pub(super) credentials: Option<PathBuf>,
    /// The node's name, as in its configuration
    #[arg(long, default_value = "n1")]
    pub(super) name: String,
    /// The node's region, as in its configuration; default: the home region of the old cluster
    #[arg(long)]
    pub(super) region: Option<String>,
    /// The node's zone, as in its configuration
    #[arg(long, default_value = "a")]
    pub(super) zone: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum BlobChoice {
    #[default]
    Pushed,
    All,
    None,
}

impl BlobChoice {
    pub(super) fn includes(self, state: &BackupState, blob: &StateBlob) -> bool {
        match self {
            Self::Pushed => state.needs(blob),
            Self::All => blob.record.is_referenced(),
            Self::None => false,
        }
    }
}

/// Reads the passphrase for a new backup.
pub(super) fn new_passphrase(file: Option<&Path>) -> Result<Option<Secret>, BackupError> {
    let Some(path) = file else { return Ok(None) };
    let decoded = text::decode_secret(read(path)?.expose()).map_err(BackupError::io("read", path))?;
    let passphrase = Secret::from(decoded);
    if has_valid_length(&passphrase) {
        Ok(Some(passphrase))
    } else {
        Err(BackupError::InvalidPassphrase(path.to_owned()))
    }
}

/// Reads the passphrase of an existing backup.
pub(super) fn passphrase(file: Option<&Path>) -> Result<Option<Passphrase>, BackupError> {
    let Some(path) = file else { return Ok(None) };
    let passphrase = Passphrase::of(read(path)?.expose());
    // If the file starts with a byte order mark, the passphrase may or may not include it, because some releases
    // treated the mark as part of the passphrase. Accept the file if either form has a valid length.
    if !passphrase.forms().any(has_valid_length) {
        return Err(BackupError::InvalidPassphrase(path.to_owned()));
    }
    Ok(Some(passphrase))
}

fn read(path: &Path) -> Result<Secret, BackupError> {
    match File::open(path).and_then(|file| text::read_bytes(file, PASSPHRASE_FILE_LIMIT)) {
        Ok(bytes) => Ok(Secret::new(bytes)),
        Err(error) if error.kind() == ErrorKind::FileTooLarge => Err(BackupError::InvalidPassphrase(path.to_owned())),
        Err(error) => Err(BackupError::io("read", path)(error)),
    }
}

fn has_valid_length(passphrase: &Secret) -> bool {
    passphrase
        .expose_str()
        .is_some_and(|text| (MIN_PASSPHRASE_CHARS..=MAX_PASSPHRASE_CHARS).contains(&text.chars().count()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_passphrase_is_trimmed_and_its_length_is_checked() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("passphrase");
        let read = |text: &str| {
            std::fs::write(&file, text).unwrap();
            new_passphrase(Some(&file)).map(|text| text.unwrap().expose_str().unwrap().to_owned())
        };
        assert_eq!(read("correct horse battery\r\n").unwrap(), "correct horse battery");
        assert_eq!(read("\u{feff}correct horse battery\r\n \r\n").unwrap(), "correct horse battery");
        for unfit in ["", "\n", "horse\n", &"x".repeat(5000)] {
            assert!(matches!(read(unfit), Err(BackupError::InvalidPassphrase(_))), "{unfit}");
        }
        assert!(passphrase(None).unwrap().is_none());
    }
}

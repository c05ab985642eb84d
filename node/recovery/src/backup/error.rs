use std::{io, path::PathBuf, process::ExitCode};

use flotilla_base::{causes, store::StoreError};
use flotilla_cli::CliError;
use flotilla_consensus::{RefoundError, SnapshotError};
use flotilla_storage::{KeyringError, StorageError, data_folder::FolderError};

use super::order::EntryName;
use crate::{StartNodeError, root_keys::RootKeysError};

/// An error from creating, verifying or restoring a backup.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BackupError {
    #[error(transparent)]
    Node(Box<CliError>),
    #[error("{0}")]
    Usage(&'static str),
    #[error("cannot {operation} {}", path.display())]
    Io { operation: &'static str, path: PathBuf, source: io::Error },
    #[error("{} holds no backup", .0.display())]
    NoBackup(PathBuf),
    #[error("{} cannot be read: if a newer flotilla wrote it, run that one", path.display())]
    Index { path: PathBuf, source: serde_json::Error },
    #[error("{} is of format {found}, and this program knows {known}: run a newer flotilla", path.display())]
    Format { path: PathBuf, found: u32, known: u32 },
    #[error("{} holds backups of cluster {existing}, but this is cluster {requested}: use a separate folder", path.display())]
    OtherCluster { path: PathBuf, existing: String, requested: String },
    #[error("another backup is being made in {}", .0.display())]
    InUse(PathBuf),
    #[error("there is no backup of entry {0}; backup.json lists the available backups")]
    NoEntry(EntryName),
    #[error(
        "no backup was made: this node is in epoch {node}, but the folder's newest backup is of epoch {backup}. \
         Back up a node of the promoted cluster, or use a separate folder"
    )]
    EarlierEpoch { node: u64, backup: u64 },
    #[error(
        "no backup was made: this node reaches no majority, and its state (entry {node}) is older than the folder's \
         newest backup (entry {backup}). Back up another node, or use a separate folder"
    )]
    Behind { node: u64, backup: u64 },
    #[error("{} cannot be used", path.display())]
    State { path: PathBuf, source: SnapshotError },
    #[error("the node sent fewer bytes than it announced")]
    Truncated,
    #[error(
        "this backup was made without a passphrase and has no keys: omit --passphrase-file, and root gets \
         new keys"
    )]
    NoKeys,
    #[error("cannot decrypt {}: the passphrase is wrong, or the file is damaged", .0.display())]
    Passphrase(PathBuf),
    #[error("{} holds no valid passphrase: it must have 12 to 1,024 characters", .0.display())]
    InvalidPassphrase(PathBuf),
    #[error(transparent)]
    Folder(#[from] FolderError),
    #[error("cannot create the keyring")]
    Keyring(#[from] KeyringError),
    #[error(transparent)]
    RootKeys(#[from] RootKeysError),
    #[error("cannot write the blobs")]
    Blobs(#[from] StorageError),
    #[error("the state cannot be restored")]
    Refound(#[from] RefoundError),
    #[error("the restored node does not start")]
    Start(#[from] flotilla_consensus::StartError),
    #[error("the restored node cannot serve")]
    Serve(#[source] StartNodeError),
    #[error("the restored state cannot be read")]
    Restored(#[from] StoreError),
    #[error("cannot start the runtime")]
    Runtime(#[source] io::Error),
    #[error("cannot listen for signals")]
    Signals(#[source] io::Error),
    /// The command was stopped by the named signal.
    #[error("stopped by {0}")]
    Stopped(&'static str),
}

impl From<CliError> for BackupError {
    fn from(error: CliError) -> Self {
        Self::Node(Box::new(error))
    }
}

impl BackupError {
    pub(super) fn io(operation: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io { operation, path, source }
    }

    /// Returns the exit code, following the conventions of the other commands.
    pub(super) fn exit_code(&self) -> ExitCode {
        match self {
            Self::Node(error) => error.exit_code(),
            Self::Usage(_) | Self::InvalidPassphrase(_) | Self::NoBackup(_) | Self::NoEntry(_) => ExitCode::from(2),
            _ => ExitCode::FAILURE,
        }
    }

    /// Formats the error with its causes, without repeating any.
    pub(super) fn chain(&self) -> String {
        if let Self::Node(error) = self {
            return error.chain();
        }
        causes(self)
    }
}

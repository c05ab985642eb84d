use std::{io, path::PathBuf, process::ExitCode};

use flotilla_base::{causes, store::StoreError};
use flotilla_cli::CliError;
use flotilla_consensus::{RefoundError, SnapshotError};
use flotilla_storage::{KeyringError, StorageError, data_folder::FolderError};

use crate::{StartNodeError, root_keys::RootKeysError};

/// Why there is no backup, or nothing came of one.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BackupError {
    #[error(transparent)]
    Node(Box<CliError>),
    #[error("{0}")]
    Usage(&'static str),
    #[error("cannot {operation} {}", path.display())]
    Io { operation: &'static str, path: PathBuf, source: io::Error },
    #[error("{} holds no backup", .0.display())]
    None(PathBuf),
    #[error("{} cannot be read: if a newer flotilla wrote it, run that one", path.display())]
    Index { path: PathBuf, source: serde_json::Error },
    #[error("{} is of format {found}, and this program knows {known}: run a newer flotilla", path.display())]
    Format { path: PathBuf, found: u32, known: u32 },
    #[error("{} holds backups of the cluster {held}, and this is {asked}: give it a folder of its own", path.display())]
    OtherCluster { path: PathBuf, held: String, asked: String },
    #[error("another backup is being made in {}", .0.display())]
    InUse(PathBuf),
    #[error("there is no backup of entry {0}; backup.json names those that there are")]
    NoEntry(u64),
    #[error("{} cannot be used", path.display())]
    State { path: PathBuf, source: SnapshotError },
    #[error("the node sent less than it had announced")]
    Cut,
    #[error(
        "this backup was made without a passphrase, and has no keys: leave --passphrase-file out, and root gets new ones"
    )]
    NoKeys,
    #[error("{} does not open with this passphrase, or is damaged", .0.display())]
    Passphrase(PathBuf),
    #[error("{} holds no passphrase: one of 12 to 1,024 letters is needed", .0.display())]
    UnfitPassphrase(PathBuf),
    #[error(transparent)]
    Folder(#[from] FolderError),
    #[error("cannot make the keyring")]
    Keyring(#[from] KeyringError),
    #[error(transparent)]
    RootKeys(#[from] RootKeysError),
    #[error("cannot write the blobs")]
    Blobs(#[from] StorageError),
    #[error("the state cannot be restored")]
    Refound(#[from] RefoundError),
    #[error("what was restored does not start")]
    Start(#[from] flotilla_consensus::StartError),
    #[error("what was restored is not served")]
    Serve(#[source] StartNodeError),
    #[error("what was restored cannot be read")]
    Restored(#[from] StoreError),
    #[error("cannot start the runtime")]
    Runtime(#[source] io::Error),
    #[error("cannot listen for signals")]
    Signals(#[source] io::Error),
    /// The signal.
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

    /// Exit codes are those of the other commands.
    pub(super) fn exit_code(&self) -> ExitCode {
        match self {
            Self::Node(error) => error.exit_code(),
            Self::Usage(_) | Self::UnfitPassphrase(_) | Self::None(_) | Self::NoEntry(_) => ExitCode::from(2),
            _ => ExitCode::FAILURE,
        }
    }

    /// With its causes, each said once.
    pub(super) fn chain(&self) -> String {
        if let Self::Node(error) = self {
            return error.chain();
        }
        causes(self)
    }
}

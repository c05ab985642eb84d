use std::{io, path::PathBuf, process::ExitCode};

use flotilla_base::{causes, store::StoreError};
use flotilla_cli::CliError;
use flotilla_consensus::{RefoundError, SnapshotError};
use flotilla_runtime::BucketError;
use flotilla_storage::{KeyringError, StorageError, data_folder::FolderError};

use super::{location::Location, order::EntryName};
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
    #[error("{argument}: {reason}")]
    Argument { argument: &'static str, reason: String },
    /// The settings for a bucket are invalid.
    #[error("{0}")]
    Settings(String),
    #[error("cannot {operation} {at}")]
    Bucket { operation: &'static str, at: Location, source: BucketError },
    #[error("the bucket delivers none of the blobs in {0}: check its permissions, its key and its storage class")]
    NoBlobDelivered(Location),
    #[error("{0} is missing")]
    Missing(Location),
    #[error("{0} is damaged")]
    Damaged(Location),
    #[error("{0} was deleted meanwhile, probably with an older backup: run the command again")]
    Vanished(Location),
    #[error("the keep list {0} is missing, so a running cluster may delete blobs that the backup names")]
    Unprotected(Location),
    #[error(
        "this backup is a copy without its blobs, which the cluster deletes once the original has expired: make a \
         backup here with `flotilla backup create --to`"
    )]
    BorrowedKeepList,
    #[error("{0} is too large to be a file of a backup")]
    TooLarge(Location),
    #[error("{0} holds no backup")]
    NoBackup(Location),
    #[error(
        "{at} holds the backups of several clusters or commands, and none has everything of the others. Name \
         one of these locations, or give its entry to `restore --at`:{choices}"
    )]
    Ambiguous { at: Location, choices: String },
    #[error("{at} cannot be read: if a newer flotilla wrote it, run that one. If it is damaged, move it away")]
    Index { at: Location, source: serde_json::Error },
    #[error("{at} is of format {found}, and this program knows {known}: run a newer flotilla")]
    Format { at: Location, found: u32, known: u32 },
    #[error("{at} holds backups of cluster {existing}, but this is cluster {requested}: use a separate folder")]
    OtherCluster { at: Location, existing: String, requested: String },
    #[error(
        "{0} holds backups that were copied between a folder and a bucket, and can only be read: use a separate folder"
    )]
    OtherLayout(Location),
    #[error("{0} holds the backups of two clusters: move its folder `backups` and its folder `copies` elsewhere")]
    TwoLayouts(Location),
    #[error(
        "{at} has a backup's state but no backup.json, and may be newer than the other backups. Bring that file \
         back, or choose one of these with `restore --at`:{choices}"
    )]
    LostIndex { at: Location, choices: String },
    #[error(
        "the cluster grants no turn for this backup. One into a bucket needs a majority of the nodes, and a \
         cluster of a later release than 0.2.0; a command can back up to a folder without them"
    )]
    NoTurn(#[source] Box<CliError>),
    #[error("the cluster is still making another backup, and makes one at a time: try again later")]
    NoFreeTurn,
    #[error("this backup was stopped, because it stalled and the cluster gave its turn to another")]
    LostTurn,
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
        "no backup was made: two nodes were promoted separately, and the newest backup here is of the other one's \
         cluster. Keep one of the two clusters, and use a separate location for this one"
    )]
    OtherPromotion,
    #[error("no backup was made, because one that began later has ended first: try again")]
    Overtaken,
    #[error(
        "no backup was made: this node reaches no majority, and its state (entry {node}) is older than the folder's \
         newest backup (entry {backup}). Back up another node, or use a separate folder"
    )]
    Behind { node: u64, backup: u64 },
    #[error("{at} cannot be used")]
    State { at: Location, source: SnapshotError },
    #[error("the node sent fewer bytes than it announced")]
    Truncated,
    #[error(
        "this backup was made without a passphrase and has no keys: omit --passphrase-file, and root gets \
         new keys"
    )]
    NoKeys,
    #[error("cannot decrypt {0}: the passphrase is wrong, or the file is damaged")]
    Passphrase(Location),
    #[error("the passphrase does not open this backup, but that of {time}: restore that one with `--at {entry}`")]
    OtherPassphrase { entry: EntryName, time: String },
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

    pub(super) fn is_disk_full(&self) -> bool {
        let Self::Io { source, .. } = self else { return false };
        matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
    }

    /// Returns the exit code, following the conventions of the other commands.
    pub(super) fn exit_code(&self) -> ExitCode {
        match self {
            Self::Node(error) => error.exit_code(),
            Self::Usage(_)
            | Self::Argument { .. }
            | Self::Settings(_)
            | Self::Ambiguous { .. }
            | Self::LostIndex { .. }
            | Self::InvalidPassphrase(_)
            | Self::NoBackup(_)
            | Self::NoEntry(_) => ExitCode::from(2),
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

use std::{ffi::OsString, path::PathBuf};

use clap::{Args, ValueHint};

/// Options of `flotilla dr drill`. The `flotilla` crate implements the command, because it starts a temporary node.
#[derive(Args, Clone, Debug)]
pub struct DrillOptions {
    /// Folder or bucket URL of the backups. Without this option, a backup of a running node is made first, including
    /// all pushed blobs
    #[arg(long, value_name = "DIR|URL", value_hint = ValueHint::DirPath)]
    pub from: Option<OsString>,
    /// File with the passphrase that the backup was made with
    #[arg(long, value_name = "FILE", requires = "from", conflicts_with = "data")]
    pub passphrase_file: Option<PathBuf>,
    /// Folder for the drill's temporary files, which must have room for all restored data except the blobs that stay
    /// in a bucket; default: the system's temporary folder
    #[arg(long, value_name = "DIR")]
    pub scratch: Option<PathBuf>,
    /// Data folder of the local node to back up. Connects through its admin socket, so no access keys are needed.
    /// Cannot be used with --from
    #[arg(long, value_name = "DIR", conflicts_with = "from")]
    pub data: Option<PathBuf>,
}

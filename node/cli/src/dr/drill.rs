use std::path::PathBuf;

use clap::Args;

/// Options of `flotilla dr drill`. The `flotilla` crate implements the command, because it starts a temporary node.
#[derive(Args, Clone, Debug)]
pub struct DrillOptions {
    /// Folder of the backups; without it, a backup of a running node is made first, with all pushed blobs
    #[arg(long, value_name = "DIR")]
    pub from: Option<PathBuf>,
    /// File with the passphrase that the backup was made with
    #[arg(long, value_name = "FILE", requires = "from")]
    pub passphrase_file: Option<PathBuf>,
    /// Folder with enough room for everything; default: the system's temporary folder
    #[arg(long, value_name = "DIR")]
    pub scratch: Option<PathBuf>,
    /// Without --from: data folder of a node on this machine, to use its socket instead of keys
    #[arg(long, value_name = "DIR", conflicts_with = "from")]
    pub data: Option<PathBuf>,
}

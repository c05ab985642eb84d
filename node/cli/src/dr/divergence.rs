use std::path::PathBuf;

use clap::Args;

/// Options of `flotilla dr divergence`. The `flotilla` crate implements the command, because it reads a node's Raft
/// log.
#[derive(Args, Clone, Debug, Default)]
pub struct DivergenceOptions {
    /// Data folder of the node (node.data_dir); default: ./flotilla-data/n1, then /var/lib/flotilla
    #[arg(long, value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// Only changes after this entry of the log
    #[arg(long, value_name = "ENTRY")]
    pub after: Option<u64>,
    /// Push an image from the list again, into the cluster as it is now
    #[arg(long, value_name = "REPOSITORY:TAG|REPOSITORY@DIGEST")]
    pub replay: Option<String>,
    /// Give it this name instead of its own
    #[arg(long = "as", value_name = "REPOSITORY:TAG", requires = "replay")]
    pub to: Option<String>,
    /// Push it even if the tag names another image by now
    #[arg(long, requires = "replay")]
    pub force: bool,
}

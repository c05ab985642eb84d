use std::path::PathBuf;

use clap::Args;

/// Options of `flotilla dr divergence`. The `flotilla` crate implements the command, because it reads a node's Raft
/// log.
#[derive(Args, Clone, Debug, Default)]
pub struct DivergenceOptions {
    /// Data folder of the node; default: FLOTILLA_NODE_DATA_DIR, then ./flotilla-data/n1, then /var/lib/flotilla
    #[arg(long, value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// List only the changes after this entry of the Raft log
    #[arg(long, value_name = "ENTRY")]
    pub after: Option<u64>,
    /// Push one of the listed images again, into the current cluster
    #[arg(long, value_name = "REPOSITORY:TAG|REPOSITORY@DIGEST")]
    pub replay: Option<String>,
    /// Push the image under this name instead of its original one
    #[arg(long = "as", value_name = "REPOSITORY:TAG", requires = "replay")]
    pub to: Option<String>,
    /// Push the image even if the tag now points to another image
    #[arg(long, requires = "replay")]
    pub force: bool,
}

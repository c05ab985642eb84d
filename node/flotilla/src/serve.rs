//! `flotilla serve`, which runs a node from a configuration file, and `flotilla cluster init`, which only creates the
//! cluster.

use std::path::{Path, PathBuf};

use clap::Args;

use crate::{
    Config, ConfigError,
    config::reload::Reloader,
    node,
    node::{NodeError, ReadyNode, RunOptions},
};

#[derive(Args)]
pub struct ServeArguments {
    /// The configuration file; `flotilla config default` prints one
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
    /// Create a cluster if the data folder is empty; without this flag, a node with an empty folder must join a cluster
    #[arg(long)]
    pub init: bool,
    /// Join the cluster of the node at this peer address (host:port) if the data folder is empty; may be repeated, and
    /// adds to the addresses in the configuration file
    #[arg(long, value_name = "ADDR")]
    pub join: Vec<String>,
    /// File with the join token, instead of the one that the configuration names
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// File for root's keys when a cluster is created. If the file exists, the keys are read from it; otherwise new
    /// keys are written to it. Default: `credentials` in the data folder
    #[arg(long, value_name = "FILE")]
    pub credentials: Option<PathBuf>,
    /// Create the same default rules as `flotilla dev`
    #[arg(long, hide = true)]
    pub default_rules: bool,
    /// Let anyone who may pull from a cache rule also fetch images that are not cached yet, as `flotilla dev` does
    #[arg(long, hide = true)]
    pub import_by_rule: bool,
    /// Stop when standard input is closed, which happens when the parent process exits
    #[arg(long, hide = true)]
    pub until_stdin_ends: bool,
}

/// Runs `flotilla serve` until the node is stopped.
///
/// # Errors
/// Any [`NodeError`]. An invalid configuration is reported before any port is bound.
pub fn run(arguments: &ServeArguments, max_level: u16) -> Result<(), NodeError> {
    let (mut config, keys) = Config::read_with_keys(&arguments.config)?;
    for address in &arguments.join {
        config.cluster.join.push(address.clone());
    }
    if arguments.token_file.is_some() {
        config.cluster.join_token_file.clone_from(&arguments.token_file);
    }
    config.check_joining().map_err(|reason| ConfigError::Value { key: "--join", reason })?;
    let plan = RunOptions {
        credentials: arguments.credentials.clone().unwrap_or_else(|| config.node.data_dir.join("credentials")),
        init: arguments.init,
        reloader: Some(Reloader::new(&arguments.config, keys)),
        until_stdin_ends: arguments.until_stdin_ends,
        ..RunOptions::of(config, max_level)
    };
    node::run(plan, async |ready| {
        if arguments.import_by_rule {
            flotilla_dev::import_by_rule(&ready.local_node()).await?;
        }
        if arguments.default_rules {
            flotilla_dev::default_rules(&ready.local_node()).await?;
        }
        print_addresses(&ready);
        Ok(())
    })
}

/// Runs `flotilla cluster init`: creates a cluster in the configured data folder, without serving it.
///
/// # Errors
/// Fails if the node cannot start, or if the folder already belongs to a cluster.
pub fn init_cluster(file: &Path, credentials: Option<PathBuf>, max_level: u16) -> Result<(), NodeError> {
    let config = Config::read(file)?;
    let credentials = credentials.unwrap_or_else(|| config.node.data_dir.join("credentials"));
    let plan = RunOptions {
        credentials: credentials.clone(),
        init: true,
        init_only: true,
        ..RunOptions::of(config, max_level)
    };
    node::run(plan, async |_| Ok(()))?;
    #[expect(clippy::print_stdout, reason = "prints the command's output")]
    {
        println!("founded: root's keys are in {}", credentials.display());
    }
    Ok(())
}

#[expect(clippy::print_stdout, reason = "prints the lines that scripts wait for")]
fn print_addresses(ready: &ReadyNode<'_>) {
    for address in ready.mirror_addresses {
        println!("mirror {}", ready.url(*address));
    }
    for address in ready.admin_addresses {
        println!("admin http://{address}");
    }
    for address in ready.addresses {
        println!("ready {}", ready.url(*address));
    }
}

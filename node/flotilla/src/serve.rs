//! `flotilla serve`, which runs a node from its configuration, and `flotilla cluster init`, which only creates the
//! cluster.

use std::path::{Path, PathBuf};

use clap::Args;

use crate::{
    Config, ConfigError,
    config::{
        reload::Reloader,
        variables::{Variables, config_file},
    },
    node,
    node::{NodeError, ReadyNode, RunOptions},
};

#[derive(Args)]
pub struct ServeArguments {
    /// The configuration file; default: FLOTILLA_CONFIG. `flotilla config default` prints one. Variables such as
    /// FLOTILLA_NODE_DATA_DIR override its keys, or replace it
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Whether to ignore the configuration in the environment, which is not meant for the nodes of `flotilla dev`.
    #[arg(long, hide = true)]
    pub file_only: bool,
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
    /// keys are written to it. Default: cluster.root_credentials_file, or `credentials` in the data folder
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
    let variables = if arguments.file_only { Variables::default() } else { Variables::from_env()? };
    let file = config_file(arguments.config.clone());
    let (mut config, reloader) = Reloader::load(file, variables)?;
    for address in &arguments.join {
        config.cluster.join.push(address.clone());
    }
    if arguments.token_file.is_some() {
        config.cluster.join_token_file.clone_from(&arguments.token_file);
    }
    config.check_joining().map_err(|reason| ConfigError::Value { key: "--join", reason })?;
    let plan = RunOptions {
        reloader: Some(reloader),
        until_stdin_ends: arguments.until_stdin_ends,
        ..run_options(config, arguments.init, arguments.credentials.clone(), max_level)?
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
pub fn init_cluster(file: Option<&Path>, credentials: Option<PathBuf>, max_level: u16) -> Result<(), NodeError> {
    let plan = RunOptions { init_only: true, ..run_options(Config::read(file)?, true, credentials, max_level)? };
    let credentials = plan.credentials.clone();
    node::run(plan, async |_| Ok(()))?;
    #[expect(clippy::print_stdout, reason = "prints the command's output")]
    {
        println!("founded: root's keys are in {}", credentials.display());
    }
    Ok(())
}

fn run_options(
    mut config: Config,
    init: bool,
    credentials: Option<PathBuf>,
    max_level: u16,
) -> Result<RunOptions, NodeError> {
    if init && !config.cluster.seeds.is_empty() {
        let reason = "the seeds create the cluster themselves: run `flotilla serve` without --init".to_owned();
        return Err(ConfigError::Value { key: "cluster.seeds", reason }.into());
    }
    config.cluster.root_credentials_file = credentials.or(config.cluster.root_credentials_file);
    Ok(RunOptions { init, ..RunOptions::of(config, max_level) })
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

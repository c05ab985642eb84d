//! Parses the command line, dispatches to the commands, and maps their errors to exit codes.

#[cfg(test)]
mod tree_tests;

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand, ValueHint};
use clap_complete::Shell;
use flotilla_base::{causes, terminal::escape};
use flotilla_cli::{ArgumentNames, ClientCommand, ClientOptions, DrCommand, EXIT_CONFIG};
use flotilla_dev::{DevArguments, DevError};
use flotilla_recovery::{
    backup::{self, BackupArguments, RestoreArguments},
    divergence,
};
use flotilla_scanner::sandbox;
use flotilla_state::MAX_LEVEL;

use crate::{
    Config, ConfigError, StartError,
    agent::{self, AgentArguments},
    chart::{self, ChartCommand},
    config,
    config::{reload::LIVE_KEYS, variables::config_file},
    dev, help,
    node::{NodeError, start_for_drill},
    peer_check,
    process::telemetry,
    serve,
    serve::ServeArguments,
};

/// When invoked through a link with this name, the program acts as docker's credential helper `flotilla`.
const DOCKER_HELPER: &str = "docker-credential-flotilla";

/// The exit code that clap uses for a wrong command line.
const EXIT_USAGE: u8 = 2;

const ABOUT: &str = "A pull through cache for container images that behaves like Amazon ECR.\n\n\
    Start with `flotilla dev`, then follow what it prints.";

#[derive(Parser)]
#[command(name = "flotilla", version = version())]
#[command(about = "A pull through cache for container images", long_about = ABOUT)]
struct Arguments {
    #[command(flatten)]
    client: ClientOptions,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run a ready-to-use registry on 127.0.0.1 that caches the public registries
    ///
    /// It allows anonymous pulls, and keeps its data in ./flotilla-data.
    ///
    /// Until its welcome it logs only warnings and errors; FLOTILLA_LOG=info shows the rest. It ignores the variables
    /// of configuration keys and of AWS credentials. With --nodes, an existing single node becomes the cluster's first,
    /// and a node whose folder was deleted rejoins as a new node. To continue with `flotilla serve`, set node.data_dir
    /// to flotilla-data/n1.
    Dev(DevArguments),
    /// Run a node from a configuration file
    Serve(ServeArguments),
    /// Serve pulls on this machine, and exchange their blobs with the agents of other machines
    ///
    /// The agent is no member of the cluster and holds no keys. It passes each request to --endpoint, which may be
    /// repeated, with the caller's own credentials.
    Agent(AgentArguments),
    /// Create a cluster
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Test the connection to other nodes
    #[command(subcommand)]
    Peer(PeerCommand),
    /// Check a configuration file, or print one with every key and its default
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Back up the cluster's state, pushed blobs and keys to a folder or a bucket; a passphrase encrypts the keys
    Backup(BackupArguments),
    /// Create the first node of a new cluster from a backup
    Restore(RestoreArguments),
    /// Print a script that makes a shell complete commands and options
    #[command(after_help = "Examples:\n  \
        source <(flotilla completions bash)    # in ~/.bashrc\n  \
        source <(flotilla completions zsh)     # in ~/.zshrc, after compinit\n  \
        flotilla completions fish > ~/.config/fish/completions/flotilla.fish")]
    Completions {
        /// The shell that will read the script
        shell: Shell,
    },
    /// Write a manual page for every command
    #[command(after_help = "Example:\n  flotilla man-pages ~/.local/share/man/man1 && man flotilla-rule-create")]
    ManPages {
        /// Folder for the pages; it is created if necessary
        #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
        folder: PathBuf,
    },
    /// Run a step of the Helm chart
    #[command(subcommand, hide = true)]
    Chart(ChartCommand),
    #[command(flatten)]
    Client(ClientCommand),
}

#[derive(Subcommand)]
enum ClusterCommand {
    /// Create a cluster in an empty data folder, write root's keys, and exit; `flotilla serve` then runs its first node
    Init {
        /// The configuration file of the first node; default: FLOTILLA_CONFIG
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
        /// File for root's keys; default: `credentials` in the data folder. An existing file supplies the keys,
        /// otherwise new keys are written to it
        #[arg(long, value_name = "FILE")]
        credentials: Option<PathBuf>,
    },
}

#[derive(Subcommand)]
enum PeerCommand {
    /// Test the connection to another node's peer port: whether UDP gets through, which node answers, and the maximum
    /// packet size
    Check {
        /// `host:port`, as in peer.advertise of the other node
        address: String,
        /// Configuration file of the local node, whose certificate the test then uses; without this option, only test
        /// whether a node answers
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
    },
}

#[derive(Subcommand)]
enum ConfigCommand {
    /// Read a configuration file and the files that it names, as `serve` would, and report any problems
    ///
    /// It tries no port, runs no command, contacts no service, and leaves the contents of the data folder alone. It
    /// exits with 64 for every problem. `serve` exits with 64 for a wrong key or value, and with 1 for an unusable
    /// folder, passphrase, certificate or address. Of a file that it reads again later, `serve` only warns.
    Check {
        /// The configuration file; default: FLOTILLA_CONFIG. Variables that set keys are checked too
        file: Option<PathBuf>,
        /// Also list the keys that SIGHUP applies to a running node; the rest needs a restart
        #[arg(long)]
        live: bool,
    },
    /// Print a file with every key, its default and what it means
    Default,
}

/// Parses the command line, runs the command, and returns its exit code.
pub fn main() -> ExitCode {
    main_with_max_level(MAX_LEVEL)
}

/// Like [`main`], but nodes only support levels up to `max_level`. Upgrade tests use this to imitate an older release.
pub fn main_with_max_level(max_level: u16) -> ExitCode {
    let command_line = command_line(std::env::args_os());
    if command_line.get(1).is_some_and(|command| command == sandbox::COMMAND) {
        return sandbox::main(&command_line[2..]);
    }
    crate::process::panics::install();
    let mut parser = program();
    let has_controls = command_line.iter().map(|word| word.to_string_lossy()).any(|word| escape(&word) != word);
    let matches = match parser.try_get_matches_from_mut(command_line) {
        Ok(matches) => matches,
        // The parser's own message would repeat the argument as it is.
        Err(error) if has_controls && error.use_stderr() => {
            print_error(&NodeError::Usage(error.to_string().trim_start_matches("error: ").trim_end().to_owned()));
            return ExitCode::from(EXIT_USAGE);
        }
        Err(error) => error.exit(),
    };
    let Arguments { mut client, command } = Arguments::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    client.arguments = ArgumentNames::of(&parser, &matches);
    if let Command::Client(ClientCommand::Admin(admin)) = &command
        && let Some(why) = admin.line.first().and_then(|name| why_not_under_admin(name))
    {
        print_error(&NodeError::Usage(why));
        return ExitCode::from(EXIT_USAGE);
    }
    // Commands that read a node's configuration check its variables with it, and have their own exit code.
    let configures = matches!(command, Command::Dev(_) | Command::Serve(_) | Command::Cluster(_) | Command::Config(_));
    let variables = || if configures { Ok(()) } else { flotilla_cli::check_variables() };
    if let Err(why) = flotilla_cli::check_arguments(&parser, &matches).and_then(|()| variables()) {
        print_error(&NodeError::Usage(why));
        return ExitCode::from(if configures { EXIT_CONFIG } else { EXIT_USAGE });
    }
    if matches!(command, Command::Backup(_) | Command::Restore(_) | Command::Client(ClientCommand::Dr(_))) {
        telemetry::show_waits();
    }
    match command {
        Command::Dev(arguments) => node_exit(dev::run(&arguments, max_level)),
        Command::Serve(arguments) => node_exit(serve::run(&arguments, max_level)),
        Command::Agent(arguments) => node_exit(agent::run(arguments, client)),
        Command::Cluster(ClusterCommand::Init { config, credentials }) => {
            node_exit(serve::init_cluster(config_file(config).as_deref(), credentials, max_level))
        }
        Command::Peer(PeerCommand::Check { address, config }) => {
            report_peer_check(peer_check::run(config.as_deref(), &address))
        }
        Command::Config(command) => run_config_command(&command),
        Command::Backup(arguments) => backup::run(&arguments, &client),
        Command::Restore(arguments) => backup::restore(&arguments, &client, max_level),
        Command::Chart(command) => chart::run(command),
        Command::Completions { shell } => report_written(help::print_completions(program(), shell)),
        Command::ManPages { folder } => report_written(help::write_man_pages(program(), &folder)),
        Command::Client(ClientCommand::Dr(DrCommand::Drill(options))) => {
            backup::drill(&options, &client, max_level, start_for_drill)
        }
        Command::Client(ClientCommand::Dr(DrCommand::Divergence(options))) => divergence::run(&options, &client),
        Command::Client(command) => flotilla_cli::main(command, &client),
    }
}

/// Explains why `flotilla admin` cannot run the command `name`, if that is one of this crate's own.
fn why_not_under_admin(name: &str) -> Option<String> {
    (Command::has_subcommand(name) && !ClientCommand::has_subcommand(name)).then(|| match name {
        "backup" => "`backup` opens a node's socket by itself: run it without `admin`, and add --data DIR".to_owned(),
        _ => format!("`{name}` does not use a node's socket: run `flotilla {name}` without `admin`"),
    })
}

/// Returns the version, with the commit if `build.rs` found one.
fn version() -> &'static str {
    option_env!("FLOTILLA_VERSION_WITH_COMMIT").unwrap_or(env!("CARGO_PKG_VERSION"))
}

/// Returns the tree of all commands, from which the parser, the help, the completions and the manual pages are made.
pub fn program() -> clap::Command {
    help::grouped(flotilla_cli::with_conventions(Arguments::command()))
}

/// Returns the program's arguments. If the program runs as docker's credential helper, inserts the subcommand
/// `credential-provider`. That is needed because docker passes only an action such as `get`.
fn command_line(arguments: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut command_line: Vec<_> = arguments.collect();
    let name = command_line.first().and_then(|program| Path::new(program).file_name());
    if name.is_some_and(|name| name == DOCKER_HELPER) {
        command_line.insert(1, "credential-provider".into());
    }
    command_line
}

fn node_exit(result: Result<(), NodeError>) -> ExitCode {
    let Err(error) = result else { return ExitCode::SUCCESS };
    print_error(&error);
    match error {
        NodeError::Config(ConfigError::NotGiven) => ExitCode::from(EXIT_USAGE),
        _ if is_permanent(&error) => ExitCode::from(EXIT_CONFIG),
        _ => ExitCode::FAILURE,
    }
}

#[expect(clippy::print_stderr, reason = "prints the command's output")]
fn report_written(outcome: Result<(), String>) -> ExitCode {
    let Err(why) = outcome else { return ExitCode::SUCCESS };
    eprintln!("flotilla: {}", escape(&why));
    // The client commands also exit with 2 if they cannot write a file.
    ExitCode::from(2)
}

fn is_permanent(error: &NodeError) -> bool {
    match error {
        NodeError::Config(_) | NodeError::Usage(_) | NodeError::Dev(DevError::Usage(_)) | NodeError::NotAdmitted(_) => {
            true
        }
        NodeError::Start(StartError::Member(error)) => error.needs_token(),
        // A retry cannot fix these errors. Others, such as a missing file or an unavailable address, may be temporary.
        NodeError::Start(StartError::NoPeerPort(_)) => true,
        _ => false,
    }
}

#[expect(clippy::print_stdout, clippy::print_stderr, reason = "prints the command's output")]
fn report_peer_check(outcome: Result<Result<String, String>, NodeError>) -> ExitCode {
    match outcome {
        Ok(Ok(found)) => {
            print!("{}", escape(&found));
            ExitCode::SUCCESS
        }
        Ok(Err(why)) => {
            eprintln!("{}", escape(&why));
            ExitCode::FAILURE
        }
        Err(error) => node_exit(Err(error)),
    }
}

#[expect(clippy::print_stdout, reason = "prints the command's output")]
fn run_config_command(command: &ConfigCommand) -> ExitCode {
    match command {
        ConfigCommand::Default => {
            print!("{}", config::DEFAULT_FILE);
            ExitCode::SUCCESS
        }
        ConfigCommand::Check { file, live } => check_config(config_file(file.clone()).as_deref(), *live),
    }
}

#[expect(clippy::print_stdout, reason = "prints the command's output")]
fn check_config(file: Option<&Path>, live: bool) -> ExitCode {
    let source = file.unwrap_or(Path::new("the environment"));
    match Config::read(file) {
        Ok(config) if !report_problems(source, &config) => ExitCode::from(EXIT_CONFIG),
        Ok(_) => {
            println!("{}: ok", escape(&source.to_string_lossy()));
            for key in LIVE_KEYS.iter().filter(|_| live) {
                println!("live {key}");
            }
            ExitCode::SUCCESS
        }
        Err(error) => node_exit(Err(error.into())),
    }
}

/// Prints the warnings about `config` and its problems on this machine, and returns whether it can be used.
#[expect(clippy::print_stderr, reason = "prints the command's output")]
fn report_problems(file: &Path, config: &Config) -> bool {
    let about_folders = config.missing_folder_warning().into_iter().chain(config.backup_folder_warning());
    for warning in config.warnings().into_iter().chain(about_folders) {
        eprintln!("{}", escape(&format!("warning: {warning}")));
    }
    let problems = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime.block_on(config.problems()).into_iter().map(|problem| problem.text).collect(),
        Err(error) => vec![format!("cannot check the paths in it: {error}")],
    };
    for problem in &problems {
        eprintln!("{}", escape(&format!("flotilla: {}: {problem}", file.display())));
    }
    problems.is_empty()
}

/// Prints an error and its causes as one line on standard error.
#[expect(clippy::print_stderr, reason = "the process is exiting, and logging may not be set up")]
fn print_error(error: &dyn std::error::Error) {
    eprintln!("flotilla: {}", escape(&causes(error)));
}

#[cfg(test)]
mod tests {
    use flotilla_registry::Refusal;

    use super::*;
    use crate::MemberError;

    #[test]
    fn the_command_line_is_well_formed() {
        program().debug_assert();
    }

    #[test]
    fn a_rejected_join_token_is_a_permanent_failure() {
        let refused = |refusal| is_permanent(&NodeError::Start(MemberError::Refused(refusal).into()));
        assert!(refused(Refusal::JoinTokenUsedUp) && refused(Refusal::NoJoinToken));
        assert!(
            !refused(Refusal::NodeNameTaken("n1".to_owned())),
            "a taken name must not be a final refusal, as it may become free"
        );
    }

    #[test]
    fn the_docker_helper_name_runs_the_credential_provider() {
        let called = |name: &str| command_line([name, "get"].map(OsString::from).into_iter());
        assert_eq!(called("/usr/local/bin/docker-credential-flotilla")[1..], ["credential-provider", "get"]);
        assert_eq!(called("/usr/bin/flotilla")[1..], ["get"]);
    }
}

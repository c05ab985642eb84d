//! The commands that create, verify, restore and test backups: `flotilla backup`, `restore` and `dr drill`.
//!
//! Creating a backup is a client operation that reads from one node, even if that node's `schedule` runs it. The other
//! commands need only the backups, and no running node.
//!
//! Backups are in a folder or a bucket. `storage` reads from both, and each has its own `writer`.

mod arguments;
mod bucket;
mod check;
mod choice;
mod config;
mod contents;
mod copy;
mod create;
mod download;
mod drill;
mod encrypted;
mod error;
mod folder;
mod holdings;
mod images;
mod index;
mod last_copies;
mod lineage;
mod location;
mod objects;
mod order;
mod passphrases;
mod rebuild;
mod restore;
mod retention;
mod rollback;
mod schedule;
mod scheduled;
mod scrub;
mod set;
mod storage;
#[cfg(test)]
mod tests;
mod turn;
mod verify;
mod writer;

use std::{
    env::temp_dir,
    future::Future,
    path::{Path, PathBuf},
    process::ExitCode,
    sync::{Arc, LazyLock},
    time::Duration,
};

pub use arguments::{BackupArguments, RestoreArguments};
use arguments::{BackupCommand, LocalNode};
pub use config::BackupConfig;
use drill::Scratch;
use error::BackupError;
use flotilla_base::terminal::escape;
use flotilla_cli::{ClientOptions, DrillOptions, Progress, connect};
use flotilla_runtime::{
    Host,
    signals::{SignalRequest, Signals, outlives_terminal},
};
use flotilla_upstream::command_line_buckets;
use location::Location;
use restore::{OpenBackup, RestoreTarget, SkippedRestore};
pub use schedule::{BackupSettings, Schedule, ScheduleParts};
use serde::Serialize;
use storage::Machine;

use crate::StartNode;

/// How long a failed command waits for the requests that abort its uploads.
const ABORT_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of a command, printable as text or as JSON.
trait Report: Serialize {
    fn text(&self) -> String;

    /// Returns a problem that makes the command exit with a failure, although it produced a report.
    fn problem(&self) -> Option<String> {
        None
    }
}

/// Runs `flotilla backup` or one of its subcommands.
pub fn run(arguments: &BackupArguments, client: &ClientOptions) -> ExitCode {
    let json = client.json;
    let connect = |node: &LocalNode| connect(client, node.data.as_deref().or(arguments.node.data.as_deref()));
    let (arguments, node) = match (&arguments.command, &arguments.destination.to) {
        (Some(BackupCommand::Verify { dir }), _) => {
            return run_and_report(json, async {
                let from = this_machine(temp_dir()).open(Location::of_argument("DIR|URL", dir)?)?;
                with_progress(async |progress| verify::verify(&from, progress).await).await
            });
        }
        (Some(_), Some(_)) => {
            let misplaced = BackupError::Usage("--to belongs after `flotilla backup create`");
            return run_and_report::<scheduled::Started>(json, async { Err(misplaced) });
        }
        (Some(BackupCommand::List { node }), None) => {
            return run_and_report(json, async { scheduled::list(&connect(node)?).await });
        }
        (Some(BackupCommand::Create { destination, node, wait }), None) if destination.to.is_none() => {
            return run_and_report(json, async { scheduled::start(&connect(node)?, *wait).await });
        }
        (Some(BackupCommand::Create { destination, node, .. }), None) => (destination, node),
        (None, _) => (&arguments.destination, &arguments.node),
    };
    run_and_report(json, async {
        let missing = BackupError::Usage("give --to DIR, or run `flotilla backup create` for the nodes' backup.to");
        let to = arguments.to.as_ref().ok_or(missing)?;
        let to = this_machine(temp_dir()).open(Location::of_argument("--to", to)?)?;
        let node = connect(node)?;
        let options = create::BackupOptions {
            blobs: arguments.blobs,
            passphrase: arguments::new_passphrase(arguments.passphrase_file.as_deref())?,
            replaces_passphrase: arguments.replace_passphrase,
            keep: arguments.keep,
            ancestry: None,
        };
        let made =
            with_progress(async |progress| create::create_and_record(&node, &to, &options, progress).await).await;
        to.machine.host.tasks.finish(ABORT_TIMEOUT).await;
        made
    })
}

/// Runs `flotilla restore`. `max_level` is the highest level that this program supports.
pub fn restore(arguments: &RestoreArguments, client: &ClientOptions, max_level: u16) -> ExitCode {
    if let Some(skipped) = SkippedRestore::of(&arguments.data).filter(|_| arguments.if_empty) {
        return run_and_report(client.json, async { Ok(skipped) });
    }
    let work = with_progress(async |progress| {
        // The node's volume has room for the state, whereas a container may have no temporary folder at all.
        let scratch = arguments.data.ancestors().find(|folder| folder.is_dir()).unwrap_or(Path::new("."));
        let machine = this_machine(scratch.to_owned());
        let started = machine.host.clock.now();
        let from = machine.open(Location::of_argument("--from", &arguments.from)?)?;
        let mut set = choice::choose(&from, arguments.at).await?;
        if arguments.at.is_some() {
            // The operator has chosen this entry, so damage to later ones is no failure.
            set.index.unreadable.clear();
        }
        let target = RestoreTarget {
            data: &arguments.data,
            name: &arguments.name,
            region: arguments.region.as_deref(),
            zone: &arguments.zone,
            max_level,
            credentials: arguments.credentials.as_deref(),
            is_drill: false,
        };
        let passphrase = arguments::passphrase(arguments.passphrase_file.as_deref())?;
        let backup = OpenBackup::open(&set, set.find(arguments.at)?, progress).await?;
        restore::restore(&backup, started, passphrase.as_ref(), &target, progress).await
    });
    run_and_report(client.json, work)
}

/// Runs `flotilla dr drill`: restores a backup into a temporary folder, starts a node on it, and deletes the folder
/// afterwards. The folder is deleted even if a signal interrupts the drill, because it may hold a copy of every pushed
/// image.
pub fn drill(options: &DrillOptions, client: &ClientOptions, max_level: u16, start_node: StartNode) -> ExitCode {
    let mut scratch = Scratch::default();
    let work = with_progress(async |progress| {
        // Also clean up on SIGHUP, unless the process was started to ignore it, as with `nohup`.
        let mut signals = Signals::listen(!outlives_terminal()).map_err(BackupError::Signals)?;
        let machine = this_machine(options.scratch.clone().unwrap_or_else(temp_dir));
        let drilled = tokio::select! {
            drilled = drill::drill(&machine, options, client, max_level, start_node, &mut scratch, progress) => drilled,
            request = signals.next() => Err(BackupError::Stopped(match request {
                SignalRequest::Stop(signal) => signal,
                SignalRequest::Reload => "SIGHUP",
            })),
        };
        // As with any node, a second signal cuts the shutdown short.
        tokio::select! {
            () = scratch.stop_node() => {}
            _ = signals.next() => {}
        }
        drilled
    });
    run_and_report(client.json, work)
}

/// Returns what a command needs from its process. The variables for buckets are read only if one is opened, so that
/// they cannot break a command on a folder.
fn this_machine(scratch: PathBuf) -> Machine {
    let host = Host::system();
    let for_buckets = host.clone();
    // All folders share one opener, which knows whether the bucket has answered before.
    let open = LazyLock::new(move || command_line_buckets(&for_buckets));
    Machine { host, buckets: Arc::new(move |url| open.as_ref()?(url)), scratch }
}

/// Runs `work` with a progress line, and ends that line afterwards.
async fn with_progress<T>(work: impl AsyncFnOnce(&mut Progress) -> Result<T, BackupError>) -> Result<T, BackupError> {
    let mut progress = Progress::new();
    let done = work(&mut progress).await;
    progress.end();
    done
}

#[expect(clippy::print_stdout, clippy::print_stderr, reason = "prints the command's output")]
fn run_and_report<T: Report>(json: bool, work: impl Future<Output = Result<T, BackupError>>) -> ExitCode {
    let outcome = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime.block_on(work),
        Err(source) => Err(BackupError::Runtime(source)),
    };
    let report = match outcome {
        Ok(report) => report,
        Err(error) => {
            eprintln!("flotilla: {}", escape(&error.chain()));
            return error.exit_code();
        }
    };
    if json {
        let text = serde_json::to_string_pretty(&report);
        println!("{}", escape(&text.expect("the report has only string keys, so serialising cannot fail")));
    } else {
        print!("{}", escape(&report.text()));
    }
    let Some(problem) = report.problem() else { return ExitCode::SUCCESS };
    eprintln!("flotilla: {}", escape(&problem));
    ExitCode::FAILURE
}

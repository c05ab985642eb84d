//! The commands that create, verify, restore and test backups: `flotilla backup`, `restore` and `dr drill`.
//!
//! Creating a backup is a client operation that reads from one node. The other commands need only the backup folder,
//! and no running node.

mod arguments;
mod contents;
mod copy;
mod create;
mod download;
mod drill;
mod encrypted;
mod error;
mod folder;
mod images;
mod order;
mod restore;
mod retention;
#[cfg(test)]
mod tests;
mod verify;

use std::{future::Future, process::ExitCode};

use arguments::BackupCommand;
pub use arguments::{BackupArguments, RestoreArguments};
use drill::Scratch;
use error::BackupError;
use flotilla_cli::{ClientOptions, DrillOptions, Progress, connect};
use flotilla_runtime::signals::{SignalRequest, Signals, outlives_terminal};
use folder::BackupFolder;
use serde::Serialize;

use crate::StartNode;

/// The result of a command, printable as text or as JSON.
trait Report: Serialize {
    fn text(&self) -> String;

    /// Returns a problem that makes the command exit with a failure, although it produced a report.
    fn problem(&self) -> Option<String> {
        None
    }
}

/// Runs `flotilla backup` or `flotilla backup verify`.
pub fn run(arguments: &BackupArguments, client: &ClientOptions) -> ExitCode {
    let json = client.json;
    if let Some(BackupCommand::Verify { dir }) = &arguments.command {
        return run_and_report(json, async { with_progress(async |progress| verify::verify(dir, progress)).await });
    }
    run_and_report(json, async {
        let Some(to) = &arguments.to else { return Err(BackupError::Usage("no destination: give --to DIR")) };
        let node = connect(client, arguments.data.as_deref())?;
        let options = create::BackupOptions {
            blobs: arguments.blobs,
            passphrase: arguments::new_passphrase(arguments.passphrase_file.as_deref())?,
            keep: arguments.keep,
        };
        with_progress(async |progress| create::create(&node, to, &options, progress).await).await
    })
}

/// Runs `flotilla restore`. `max_level` is the highest level that this program supports.
pub fn restore(arguments: &RestoreArguments, client: &ClientOptions, max_level: u16) -> ExitCode {
    run_and_report(client.json, async {
        let folder = BackupFolder::open(&arguments.from)?;
        let target = restore::RestoreTarget {
            data: &arguments.data,
            name: &arguments.name,
            region: arguments.region.as_deref(),
            zone: &arguments.zone,
            max_level,
        };
        let passphrase = arguments::passphrase(arguments.passphrase_file.as_deref())?;
        let entry = folder.find(arguments.at)?;
        with_progress(async |progress| restore::restore(&folder, entry, passphrase.as_ref(), &target, progress).await)
            .await
    })
}

/// Runs `flotilla dr drill`: restores a backup into a temporary folder, starts a node on it, and deletes the folder
/// afterwards. The folder is deleted even if a signal interrupts the drill, because it may hold a copy of every pushed
/// image.
pub fn drill(options: &DrillOptions, client: &ClientOptions, max_level: u16, start_node: StartNode) -> ExitCode {
    let mut scratch = Scratch::default();
    let work = with_progress(async |progress| {
        // Also clean up on SIGHUP, unless the process was started to ignore it, as with `nohup`.
        let mut signals = Signals::listen(!outlives_terminal()).map_err(BackupError::Signals)?;
        let drilled = tokio::select! {
            drilled = drill::drill(options, client, max_level, start_node, &mut scratch, progress) => drilled,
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
            eprintln!("flotilla: {}", error.chain());
            return error.exit_code();
        }
    };
    if json {
        println!(
            "{}",
            serde_json::to_string_pretty(&report).expect("the report has only string keys, so serialising cannot fail")
        );
    } else {
        print!("{}", report.text());
    }
    let Some(problem) = report.problem() else { return ExitCode::SUCCESS };
    eprintln!("flotilla: {problem}");
    ExitCode::FAILURE
}

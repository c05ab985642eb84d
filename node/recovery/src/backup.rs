//! The commands that create, verify, restore and test backups: `flotilla backup`, `restore` and `dr drill`.
//!
//! Creating a backup is a client operation that reads from one node. The other commands need only the backup folder,
//! and no running node.

mod arguments;
mod contents;
mod copy;
mod drill;
mod error;
mod folder;
mod images;
mod keep;
mod restore;
mod take;
#[cfg(test)]
mod tests;
mod verify;

use std::{future::Future, process::ExitCode};

use flotilla_cli::{ClientOptions, DrillOptions, Progress, connect};
use flotilla_runtime::signals::{Asked, Signals, outlives_terminal};
use serde::Serialize;

use crate::StartNode;
use arguments::BackupCommand;
use drill::Scratch;
use error::BackupError;
use folder::BackupFolder;

pub use arguments::{BackupArguments, RestoreArguments};

/// The result of a command, printable as text or as JSON.
trait Told: Serialize {
    fn text(&self) -> String;

    /// Returns a problem that makes the command exit with a failure, although it produced a report.
    fn trouble(&self) -> Option<String> {
        None
    }
}

/// Runs `flotilla backup` or `flotilla backup verify`.
pub fn run(arguments: &BackupArguments, client: &ClientOptions) -> ExitCode {
    let json = client.json;
    if let Some(BackupCommand::Verify { dir }) = &arguments.command {
        return finished(json, async { with_progress(async |progress| verify::verify(dir, progress)).await });
    }
    finished(json, async {
        let Some(to) = &arguments.to else { return Err(BackupError::Usage("no destination: give --to DIR")) };
        let node = connect(client, arguments.data.as_deref())?;
        let wish = take::Wish {
            blobs: arguments.blobs,
            passphrase: arguments::new_passphrase(arguments.passphrase_file.as_deref())?,
            keep: arguments.keep,
        };
        with_progress(async |progress| take::take(&node, to, &wish, progress).await).await
    })
}

/// Runs `flotilla restore`. `max_level` is the highest level of the state that this program supports.
pub fn restore(arguments: &RestoreArguments, client: &ClientOptions, speaks: u16) -> ExitCode {
    finished(client.json, async {
        let folder = BackupFolder::open(&arguments.from)?;
        let place = restore::Place {
            data: &arguments.data,
            name: &arguments.name,
            region: arguments.region.as_deref(),
            zone: &arguments.zone,
            speaks,
        };
        let passphrase = arguments::passphrase(arguments.passphrase_file.as_deref())?;
        let kept = folder.find(arguments.at)?;
        with_progress(async |progress| restore::restore(&folder, kept, passphrase.as_ref(), &place, progress).await)
            .await
    })
}

/// Runs `flotilla dr drill`: restores a backup into a temporary folder, serves it, and deletes the folder. The folder
/// is also deleted after a signal, because it may hold a copy of every pushed image.
pub fn drill(options: &DrillOptions, client: &ClientOptions, speaks: u16, start_node: StartNode) -> ExitCode {
    let mut scratch = Scratch::default();
    let work = with_progress(async |progress| {
        // Also clean up on SIGHUP, unless the process was started to ignore it, as with `nohup`.
        let mut signals = Signals::listen(!outlives_terminal()).map_err(BackupError::Signals)?;
        let drilled = tokio::select! {
            drilled = drill::drill(options, client, speaks, start_node, &mut scratch, progress) => drilled,
            asked = signals.next() => Err(BackupError::Stopped(match asked {
                Asked::Stop(signal) => signal,
                Asked::Reload => "SIGHUP",
            })),
        };
        // As with any node, a second signal cuts the shutdown short.
        tokio::select! {
            () = scratch.end() => {}
            _ = signals.next() => {}
        }
        drilled
    });
    finished(client.json, work)
}

/// Runs `work` with a progress line, and ends that line afterwards.
async fn with_progress<T>(work: impl AsyncFnOnce(&mut Progress) -> Result<T, BackupError>) -> Result<T, BackupError> {
    let mut progress = Progress::new();
    let done = work(&mut progress).await;
    progress.end();
    done
}

#[expect(clippy::print_stdout, clippy::print_stderr, reason = "prints the command's output")]
fn finished<T: Told>(json: bool, work: impl Future<Output = Result<T, BackupError>>) -> ExitCode {
    let outcome = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime.block_on(work),
        Err(source) => Err(BackupError::Runtime(source)),
    };
    let told = match outcome {
        Ok(told) => told,
        Err(error) => {
            eprintln!("flotilla: {}", error.chain());
            return error.exit_code();
        }
    };
    if json {
        println!("{}", serde_json::to_string_pretty(&told).expect("the report has only string keys, so serialising cannot fail"));
    } else {
        print!("{}", told.text());
    }
    let Some(trouble) = told.trouble() else { return ExitCode::SUCCESS };
    eprintln!("flotilla: {trouble}");
    ExitCode::FAILURE
}

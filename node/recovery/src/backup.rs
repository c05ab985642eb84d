//! Backups, what is made of them, and whether they are good for it: `flotilla backup`, `restore`, `dr drill`.
//!
//! A backup is a client's: it asks one node for what the cluster has. Everything else needs no node, only the folder.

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

/// What a command found or did, for people and for programs.
trait Told: Serialize {
    fn text(&self) -> String;

    /// Why it is no success all the same.
    fn trouble(&self) -> Option<String> {
        None
    }
}

/// Makes a backup, or looks whether what is there is good.
pub fn run(arguments: &BackupArguments, client: &ClientOptions) -> ExitCode {
    let json = client.json;
    if let Some(BackupCommand::Verify { dir }) = &arguments.command {
        return finished(json, async { with_progress(async |progress| verify::verify(dir, progress)).await });
    }
    finished(json, async {
        let Some(to) = &arguments.to else { return Err(BackupError::Usage("where to? give --to DIR")) };
        let node = connect(client, arguments.data.as_deref())?;
        let wish = take::Wish {
            blobs: arguments.blobs,
            passphrase: arguments::new_passphrase(arguments.passphrase_file.as_deref())?,
            keep: arguments.keep,
        };
        with_progress(async |progress| take::take(&node, to, &wish, progress).await).await
    })
}

/// `speaks`: the highest level of the state that this program applies.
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

/// Makes what a restore makes, serves it, and removes it; also when it is told to stop, for it may be all that was pushed.
pub fn drill(options: &DrillOptions, client: &ClientOptions, speaks: u16, start_node: StartNode) -> ExitCode {
    let mut scratch = Scratch::default();
    let work = with_progress(async |progress| {
        // Also when its terminal is closed, unless it is to outlive that.
        let mut signals = Signals::listen(!outlives_terminal()).map_err(BackupError::Signals)?;
        let drilled = tokio::select! {
            drilled = drill::drill(options, client, speaks, start_node, &mut scratch, progress) => drilled,
            asked = signals.next() => Err(BackupError::Stopped(match asked {
                Asked::Stop(signal) => signal,
                Asked::Reload => "SIGHUP",
            })),
        };
        // As that of any node, its end is cut short by one more signal.
        tokio::select! {
            () = scratch.end() => {}
            _ = signals.next() => {}
        }
        drilled
    });
    finished(client.json, work)
}

/// Leaves the terminal's line to what comes after.
async fn with_progress<T>(work: impl AsyncFnOnce(&mut Progress) -> Result<T, BackupError>) -> Result<T, BackupError> {
    let mut progress = Progress::new();
    let done = work(&mut progress).await;
    progress.end();
    done
}

#[expect(clippy::print_stdout, clippy::print_stderr, reason = "the answer of a command")]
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
        println!("{}", serde_json::to_string_pretty(&told).expect("keys are text and nothing refuses to be written"));
    } else {
        print!("{}", told.text());
    }
    let Some(trouble) = told.trouble() else { return ExitCode::SUCCESS };
    eprintln!("flotilla: {trouble}");
    ExitCode::FAILURE
}

//! `flotilla dev`: starts a working registry on this machine with one command.
//!
//! - A single node runs in this process ([`single`]).
//! - A cluster runs as child processes (`supervisor`). Each child is `flotilla serve` with a generated configuration
//!   file ([`layout`]), so it can also be run by hand.
//!
//! This crate manages the files `credentials`, `endpoint`, `endpoints` and `control` in the `--data` folder.
//!
//! Start reading at [`run`]. This crate cannot start the single node itself. Instead, [`run`] returns a [`Next`] value
//! that tells the `flotilla` binary to start it.

mod arguments;
mod banner;
mod child;
mod console;
mod control;
mod error;
pub mod layout;
mod quiet;
mod rules;
pub mod single;
mod supervisor;
mod tokens;
mod voters;

use std::path::{Path, PathBuf};

pub use arguments::DevArguments;
pub use error::DevError;
pub use quiet::is_quiet;
pub use rules::{LocalNode, create_defaults as default_rules, import_by_rule};

/// The `flotilla` binary's next step after [`run`] returns.
pub enum Next {
    Exit,
    /// Run a single node in this process, using the helpers in [`single`].
    RunSingle,
    /// Run one node of a development cluster in this process, as `flotilla serve` does. This happens if `--restart` was
    /// given, but no `flotilla dev` is running that could restart the node.
    Serve {
        config: PathBuf,
        credentials: PathBuf,
    },
}

/// Runs `flotilla dev`, and returns what the caller must do next.
///
/// Several nodes run as child processes, and this function returns when it is told to stop. A single node is not
/// started here: the result tells the caller to run it.
///
/// # Errors
/// Fails if the arguments conflict with each other or with the data folder. Also fails if the nodes cannot be set up or
/// run.
pub fn run(arguments: &DevArguments) -> Result<Next, DevError> {
    if let Some(name) = &arguments.restart {
        // Scripts may pass the flags of their start again, so these are no error.
        let ignored = arguments.flags_of_whole_cluster().join(", ");
        if !ignored.is_empty() {
            supervisor::print_notice(&format!("--restart ignores {ignored}: the node keeps its configuration"));
        }
        return restart(&arguments.data, name);
    }
    quiet::begin(arguments);
    let found = layout::nodes_found(&arguments.data);
    match arguments.nodes.map_or(found.max(1), usize::from) {
        wanted if wanted < found => Err(DevError::Usage(format!(
            "{} holds {found} nodes: run it with --nodes {found}, or remove nodes from the cluster first",
            arguments.data.display()
        ))),
        1 if !arguments.regions.is_empty() => {
            Err(DevError::Usage("--regions needs several nodes: set their number with --nodes".to_owned()))
        }
        1 => single::create_folder(arguments).map(|()| Next::RunSingle),
        wanted => supervisor::run(arguments, wanted).map(|()| Next::Exit),
    }
}

/// Asks the running `flotilla dev` to restart a node. If none is running, runs the node in this process.
fn restart(data: &Path, name: &str) -> Result<Next, DevError> {
    let config = layout::config_file(data, name);
    if !config.is_file() {
        let data = data.display();
        return Err(DevError::Usage(format!("{data} has no node '{name}': was it started with --nodes?")));
    }
    if let Some(answer) = control::send_request(data, &format!("restart {name}")) {
        let url = answer.map_err(DevError::Usage)?;
        #[expect(clippy::print_stdout, reason = "prints the line that scripts wait for")]
        {
            println!("ready {url}");
        }
        return Ok(Next::Exit);
    }
    Ok(Next::Serve { config, credentials: data.join("credentials") })
}

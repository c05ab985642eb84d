//! Commands without keys, by the socket in a node's own folder: for an operator who locked himself out.

use std::path::{Path, PathBuf};

use clap::{Args, Parser};

use crate::{
    command::ClientCommand,
    error::CliError,
    options::ClientOptions,
    settings::{DATA_FOLDER, Environment},
};

/// In a node's folder.
pub(crate) const SOCKET: &str = "admin.sock";
/// Where nodes keep their folder unless told otherwise: that of `flotilla dev`, and that of `flotilla config default`.
const FOLDERS: [&str; 2] = ["n1", "/var/lib/flotilla"];

#[derive(Args, Clone, Debug)]
pub struct AdminOptions {
    /// Data folder of the node (node.data_dir); default: ./flotilla-data/n1, then /var/lib/flotilla
    #[arg(long, value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// The command to run, such as `key list`
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true, value_name = "COMMAND")]
    pub line: Vec<String>,
}

#[derive(Parser)]
#[command(name = "flotilla admin", disable_help_subcommand = true)]
struct Line {
    #[command(flatten)]
    options: ClientOptions,
    #[command(subcommand)]
    command: ClientCommand,
}

/// The command that `admin` is asked for, and how it reaches its node; `None` when it was asked for help, which is given.
///
/// # Errors
/// [`CliError::Usage`] when it is no command.
pub(crate) fn command_of(
    admin: AdminOptions,
    options: &ClientOptions,
    environment: &Environment,
) -> Result<Option<(ClientCommand, ClientOptions)>, CliError> {
    let name = ["flotilla admin".to_owned()];
    let Line { options: own, command } = match Line::try_parse_from(name.into_iter().chain(admin.line)) {
        Ok(line) => line,
        Err(error) if error.use_stderr() => return Err(CliError::Usage(error.to_string())),
        Err(help) => return help.print().map(|()| None).map_err(CliError::Write),
    };
    // Options that all commands have may stand before `admin` as well as after it.
    let options = ClientOptions {
        socket: Some(socket(admin.data, environment)),
        region: own.region.or_else(|| options.region.clone()),
        json: own.json || options.json,
        ..own
    };
    Ok(Some((command, options)))
}

/// Of a node on this machine whose folder nobody named, whether it runs or not.
pub fn usual_folder() -> PathBuf {
    let [first, last] = FOLDERS.map(|folder| Path::new(DATA_FOLDER).join(folder));
    if first.is_dir() { first } else { last }
}

/// Of the node whose folder is `data`, or of the one that is on this machine.
pub(crate) fn socket(data: Option<PathBuf>, environment: &Environment) -> PathBuf {
    let folder = data.map(|data| environment.path(data)).unwrap_or_else(|| {
        let folders = FOLDERS.map(|folder| environment.path(DATA_FOLDER).join(folder));
        let [first, last] = folders;
        if first.join(SOCKET).exists() { first } else { last }
    });
    folder.join(SOCKET)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{dr::DrCommand, settings::tests::environment, status::StatusOptions};

    fn unwrap_line(line: &[&str], options: &ClientOptions) -> Result<Option<(ClientCommand, ClientOptions)>, CliError> {
        let line = line.iter().map(|word| (*word).to_owned()).collect();
        let admin = AdminOptions { data: Some("/data".into()), line };
        command_of(admin, options, &environment(Path::new("/"), &[]))
    }

    #[test]
    fn options_count_before_admin_and_after_it() {
        let outer = ClientOptions { region: Some("eu".into()), json: true, ..ClientOptions::default() };
        let (command, options) = unwrap_line(&["dr", "promote"], &outer).unwrap().unwrap();
        assert!(matches!(command, ClientCommand::Dr(DrCommand::Promote(_))));
        assert_eq!((options.region.as_deref(), options.json), (Some("eu"), true));
        assert_eq!(options.socket, Some(Path::new("/data").join(SOCKET)));
        let (command, options) = unwrap_line(&["status", "--watch", "--region", "us"], &outer).unwrap().unwrap();
        assert!(matches!(command, ClientCommand::Status(StatusOptions { watch: true, .. })));
        assert_eq!(options.region.as_deref(), Some("us"));
    }

    #[test]
    fn help_is_no_failure_and_a_wrong_word_is_one() {
        assert!(unwrap_line(&["key", "--help"], &ClientOptions::default()).unwrap().is_none());
        assert_eq!(unwrap_line(&["kex"], &ClientOptions::default()).unwrap_err().code(), 2);
    }
}

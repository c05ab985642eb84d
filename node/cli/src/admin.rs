//! `flotilla admin`: runs a command through the Unix socket in a node's data folder. It needs no access keys, so it
//! works for an operator who is locked out.

use std::path::{Path, PathBuf};

use clap::{Args, CommandFactory, FromArgMatches, Parser};

use crate::{
    command::ClientCommand,
    conventions::with_conventions,
    error::CliError,
    options::ClientOptions,
    settings::{DATA_FOLDER, Environment},
    wording::ArgumentNames,
};

/// File name of the admin socket in a node's data folder.
pub(crate) const SOCKET: &str = "admin.sock";
/// The variable that sets `node.data_dir` for `flotilla serve`. It takes precedence over [`DEFAULT_FOLDERS`].
pub(crate) const DATA_VARIABLE: &str = "FLOTILLA_NODE_DATA_DIR";
/// The default data folders:
/// - `n1`, inside [`DATA_FOLDER`], is where `flotilla dev` keeps its first node.
/// - `/var/lib/flotilla` is the folder in the output of `flotilla config default`.
const DEFAULT_FOLDERS: [&str; 2] = ["n1", "/var/lib/flotilla"];

#[derive(Args, Clone, Debug)]
pub struct AdminOptions {
    /// Data folder of the node; default: FLOTILLA_NODE_DATA_DIR, then ./flotilla-data/n1, then /var/lib/flotilla
    #[arg(long, value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// The command to run, such as `key list`
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true, value_name = "COMMAND")]
    pub line: Vec<String>,
}

#[derive(Parser)]
#[command(name = "flotilla admin", disable_help_subcommand = true)]
struct AdminCommandLine {
    #[command(flatten)]
    options: ClientOptions,
    #[command(subcommand)]
    command: ClientCommand,
}

/// Parses the command line that follows `admin`. Returns the command, and options that make it use the node's admin
/// socket. If the arguments ask for help, prints the help and returns `None`.
///
/// # Errors
/// Fails if the arguments are not a valid command.
pub(crate) fn parse_command(
    admin: AdminOptions,
    options: &ClientOptions,
    environment: &Environment,
) -> Result<Option<(ClientCommand, ClientOptions)>, CliError> {
    let name = ["flotilla admin".to_owned()];
    let mut parser = with_conventions(AdminCommandLine::command());
    let matches = parser.try_get_matches_from_mut(name.into_iter().chain(admin.line));
    if let Ok(matches) = &matches {
        crate::files::local_path::check_arguments(&parser, matches).map_err(CliError::Usage)?;
    }
    let arguments = matches.as_ref().map(|matches| ArgumentNames::of(&parser, matches)).unwrap_or_default();
    let AdminCommandLine { options: own, mut command } =
        match matches.and_then(|matches| AdminCommandLine::from_arg_matches(&matches)) {
            Ok(line) => line,
            Err(error) if error.use_stderr() => {
                return Err(CliError::Usage(error.to_string().replacen("error: ", "", 1)));
            }
            Err(help) => return help.print().map(|()| None).map_err(CliError::Write),
        };
    if admin.data.is_some() && matches!(command, ClientCommand::Env(_)) {
        let why = "`env` prints keys, and `admin` has none: run `flotilla env --data DIR` with the folder of `dev`";
        return Err(CliError::Usage(why.into()));
    }
    if let ClientCommand::Doctor(doctor) = &mut command {
        doctor.data = doctor.data.take().or_else(|| admin.data.clone());
    }
    // Global options may appear before or after `admin`.
    let options = ClientOptions {
        socket: Some(socket(admin.data, environment)),
        region: own.region.or_else(|| options.region.clone()),
        json: own.json || options.json,
        arguments,
        ..own
    };
    Ok(Some((command, options)))
}

/// Returns the default data folder of a node on this machine, whether or not the node is running.
pub fn default_data_folder() -> PathBuf {
    if let Some(folder) = std::env::var_os(DATA_VARIABLE).filter(|folder| !folder.is_empty()) {
        return folder.into();
    }
    let [first, last] = DEFAULT_FOLDERS.map(|folder| Path::new(DATA_FOLDER).join(folder));
    if first.is_dir() { first } else { last }
}

/// Returns the path of the admin socket in the folder `data`, or in a default data folder if `data` is `None`.
pub(crate) fn socket(data: Option<PathBuf>, environment: &Environment) -> PathBuf {
    let data = data.or_else(|| environment.get(DATA_VARIABLE).map(PathBuf::from));
    let folder = data.map(|data| environment.path(data)).unwrap_or_else(|| {
        let folders = DEFAULT_FOLDERS.map(|folder| environment.path(DATA_FOLDER).join(folder));
        let [first, last] = folders;
        if first.join(SOCKET).exists() { first } else { last }
    });
    folder.join(SOCKET)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{dr::DrCommand, settings::tests::environment};

    fn unwrap_line(line: &[&str], options: &ClientOptions) -> Result<Option<(ClientCommand, ClientOptions)>, CliError> {
        let line = line.iter().map(|word| (*word).to_owned()).collect();
        let admin = AdminOptions { data: Some("/data".into()), line };
        parse_command(admin, options, &environment(Path::new("/"), &[]))
    }

    #[test]
    fn options_are_accepted_before_and_after_admin() {
        let outer = ClientOptions { region: Some("eu".into()), json: true, ..ClientOptions::default() };
        let (command, options) = unwrap_line(&["dr", "promote"], &outer).unwrap().unwrap();
        assert!(matches!(command, ClientCommand::Dr(DrCommand::Promote(_))));
        assert_eq!((options.region.as_deref(), options.json), (Some("eu"), true));
        assert_eq!(options.socket, Some(Path::new("/data").join(SOCKET)));
        let (command, options) = unwrap_line(&["status", "--watch", "--region", "us"], &outer).unwrap().unwrap();
        assert!(matches!(command, ClientCommand::Status(_)));
        assert_eq!(options.region.as_deref(), Some("us"));
    }

    #[test]
    fn help_succeeds_and_an_unknown_subcommand_is_a_usage_error() {
        assert!(unwrap_line(&["key", "--help"], &ClientOptions::default()).unwrap().is_none());
        assert_eq!(unwrap_line(&["kex"], &ClientOptions::default()).unwrap_err().code(), 2);
    }
}

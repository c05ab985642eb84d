//! What the program says about its own commands: `--help` grouped by task, shell completions and manual pages.

use std::{
    fmt::Write as _,
    fs,
    io::{self, Write as _},
    path::Path,
};

use clap::Command;
use clap_complete::Shell;
use clap_mangen::Man;

/// The sections of `flotilla --help`. A test checks that each visible command is in exactly one.
const GROUPS: [(&str, &[&str]); 9] = [
    ("Get started", &["dev", "env", "login", "logout", "console"]),
    ("Run nodes", &["serve", "config", "cluster", "token", "node", "upgrade", "ca", "admin"]),
    ("Manage content", &["rule", "secret", "template", "repository", "image", "cache", "lifecycle", "quota", "apply"]),
    ("Copy images in and out", &["migrate", "migration", "replication", "remote"]),
    ("Connect clients", &["agent", "mirror", "rewrite", "login-password", "credential-provider", "in-use"]),
    ("Control access", &["team", "user", "role", "robot", "key", "policy", "gate", "signing"]),
    ("Inspect", &["status", "ready", "explain", "doctor", "peer", "scrub", "audit", "rollout", "pulls", "events"]),
    ("Recover", &["backup", "restore", "dr"]),
    ("Set up your shell", &["completions", "man-pages"]),
];

/// Replaces the list of commands in the help of `program` with [`GROUPS`]. Clap has only one heading for all commands.
pub(crate) fn grouped(program: Command) -> Command {
    let (header, literal) = (program.get_styles().get_header(), program.get_styles().get_literal());
    let width = program.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or_default();
    let mut groups = String::new();
    for (title, names) in GROUPS {
        let _ = writeln!(groups, "{header}{title}:{header:#}");
        for command in names.iter().filter_map(|name| program.find_subcommand(name)) {
            let about = command.get_about().cloned().unwrap_or_default();
            let _ = writeln!(groups, "  {literal}{:width$}{literal:#}  {about}", command.get_name());
        }
        groups.push('\n');
    }
    groups.push_str("`flotilla help COMMAND` explains a command and its options.");
    // The groups are not part of the template, because clap would interpret braces in a command's description.
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{{before-help}}{header}Options:{header:#}\n{{options}}"
    );
    program.before_help(groups).help_template(template)
}

/// Prints the script that makes `shell` complete the commands and options of `program`.
pub(crate) fn print_completions(mut program: Command, shell: Shell) -> Result<(), String> {
    // The generator panics if a write fails, so it gets a buffer.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut program, "flotilla", &mut script);
    match io::stdout().write_all(&script) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(format!("cannot write to standard output: {error}"))
        }
        _ => Ok(()),
    }
}

/// Writes one manual page for each command of `program` into `folder`, which is created if necessary.
pub(crate) fn write_man_pages(program: Command, folder: &Path) -> Result<(), String> {
    let mut program = program.disable_help_subcommand(true);
    program.build();
    fs::create_dir_all(folder)
        .and_then(|()| write_pages_from(&program, folder))
        .map_err(|error| format!("cannot write the manual pages to {}: {error}", folder.display()))
}

/// Unlike `clap_mangen::generate_to`, this names the program and its version at the foot of every page.
fn write_pages_from(command: &Command, folder: &Path) -> io::Result<()> {
    Man::new(command.clone()).source(concat!("Flotilla ", env!("CARGO_PKG_VERSION"))).generate_to(folder)?;
    command.get_subcommands().filter(|below| !below.is_hide_set()).try_for_each(|below| write_pages_from(below, folder))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::program;

    #[test]
    fn every_visible_command_is_in_exactly_one_group() {
        let mut program = program();
        let visible = program.get_subcommands().filter(|command| !command.is_hide_set());
        let mut visible: Vec<_> = visible.map(|command| command.get_name().to_owned()).collect();
        let mut listed: Vec<_> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();

        let help = program.render_help().to_string();
        let rows = help.lines().take_while(|line| *line != "Options:").filter_map(|line| line.strip_prefix("  "));
        assert_eq!(rows.filter_map(|row| row.split(' ').next()).collect::<Vec<_>>(), listed, "{help}");

        visible.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, visible);
    }
}

//! Generates the reference of commands from the tree that also parses the command line.

use clap::{Arg, Command, builder::StyledStr};

use super::{check_page, code_list, link, prose, table};

/// Returns a help text with the full stop that clap leaves out after its first paragraph.
fn sentences(help: Option<&StyledStr>) -> String {
    let text = help.map(StyledStr::to_string).unwrap_or_default();
    let end = |paragraph: &str| format!("{paragraph}{}\n\n", if paragraph.ends_with(['.', ':']) { "" } else { "." });
    text.split_terminator("\n\n").map(end).collect()
}

fn argument_row(argument: &Arg) -> [String; 2] {
    let short = argument.get_short().map(|letter| format!("-{letter}"));
    let aliases = argument.get_visible_aliases().unwrap_or_default().into_iter().map(|alias| format!("--{alias}"));
    let mut help = sentences(argument.get_long_help().or(argument.get_help()));
    if argument.get_action().takes_values() {
        let values = argument.get_possible_values().into_iter().filter(|value| !value.is_hide_set()).map(|value| {
            let meaning = value.get_help().map(|help| format!(" ({help})")).unwrap_or_default();
            format!("`{}`{meaning}", value.get_name())
        });
        let lists = [
            ("Values", values.collect::<Vec<_>>().join(", ")),
            ("Default", code_list(argument.get_default_values().iter().map(|value| value.to_string_lossy()))),
            ("Variable", code_list(argument.get_env().map(|name| name.to_string_lossy()))),
        ];
        help.extend(lists.iter().filter(|(_, list)| !list.is_empty()).map(|(name, list)| format!(" {name}: {list}.")));
    }
    [code_list(short.into_iter().chain([argument.to_string()]).chain(aliases)), help]
}

/// Returns the table of the arguments that `command` does not inherit from `parent`.
fn arguments(command: &Command, parent: Option<&Command>) -> String {
    let inherited = parent.into_iter().flat_map(Command::get_arguments).filter(|it| it.is_global_set());
    let inherited: Vec<_> = inherited.map(argument_row).collect();
    let visible = command.get_arguments().filter(|it| !it.is_hide_set() && it.get_id() != "help");
    table(["Argument", "Meaning"], visible.map(argument_row).filter(|row| !inherited.contains(row)))
}

/// Formats the text after a command's options, whose indented lines are examples or tables.
fn closing_text(command: &Command) -> String {
    let text = command.get_after_long_help().or(command.get_after_help()).map(StyledStr::to_string).unwrap_or_default();
    let lines: Vec<_> = text.lines().collect();
    let block = |lines: &[&str]| match lines.join("\n").strip_prefix("  ") {
        Some(indented) => format!("```text\n{}\n```\n\n", indented.replace("\n  ", "\n")),
        None => prose(&lines.join("\n")),
    };
    lines.chunk_by(|a, b| a.starts_with("  ") == b.starts_with("  ")).map(block).collect()
}

/// Returns the sections of `command` and of all visible commands below it.
fn sections(path: &str, command: &Command, parent: Option<&Command>) -> String {
    let visible = command.get_subcommands().filter(|below| !below.is_hide_set());
    let below: Vec<_> = visible.map(|below| (format!("{path} {}", below.get_name()), below)).collect();
    let usage = command.clone().render_usage().to_string().replace("Usage: ", "").replace("\n       ", "\n");
    let mut text = format!("{} {path}\n\n", "#".repeat(path.split(' ').count().max(2)));
    text += &prose(&sentences(command.get_long_about().or(command.get_about())));
    text += &format!("```text\n{usage}\n```\n\n");
    text += &table(["Command", "Purpose"], below.iter().map(|(path, it)| [link(path), sentences(it.get_about())]));
    text += &arguments(command, parent);
    text += &closing_text(command);
    text.extend(below.iter().map(|(path, below)| sections(path, below, Some(command))));
    text
}

fn program() -> Command {
    let mut program = flotilla::program().disable_help_subcommand(true);
    program.build();
    program
}

pub(super) fn agent_options() -> String {
    let program = program();
    arguments(program.find_subcommand("agent").unwrap(), Some(&program))
}

#[test]
fn the_page_is_current() {
    check_page("commands.md", &sections("flotilla", &program(), None));
}

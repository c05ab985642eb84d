//! The rules that hold for the whole tree of commands, so that no command can forget them.

use std::any::TypeId;

use clap::{Arg, Command};
use flotilla_base::Timestamp;

use crate::{names, time_arg};

/// Each verb, with the other words that it answers to. The help shows only the verb.
pub const VERBS: [(&str, &[&str]); 5] = [
    ("create", &["add", "put"]),
    ("show", &["get", "stats"]),
    ("list", &["ls"]),
    ("update", &["set"]),
    ("delete", &["remove", "rm", "revoke", "forget"]),
];

/// Each flag, with its earlier spelling.
pub const FLAGS: [(&str, &str); 3] = [("follow", "watch"), ("wait", "watch"), ("output", "write")];

/// Gives `command` and all below it the hidden spellings of their verbs and flags, and the parsers of their values.
pub fn with_conventions(mut command: Command) -> Command {
    for (verb, others) in VERBS {
        if command.get_name_and_visible_aliases().contains(&verb) {
            command = command.aliases(others.iter().copied());
        }
    }
    for (flag, earlier) in FLAGS {
        let has_it = |it: &Arg| it.get_all_aliases().into_iter().flatten().chain(it.get_long()).any(|it| it == earlier);
        if !command.get_arguments().any(has_it) {
            command = command.mut_args(|it| if it.get_long() == Some(flag) { it.alias(earlier) } else { it });
        }
    }
    command.mut_args(with_parser).mut_subcommands(with_conventions)
}

/// Chooses the parser of a text by its name in the help. Clap's error then names the flag.
fn with_parser(argument: Arg) -> Arg {
    if argument.get_value_parser().type_id() != TypeId::of::<String>() {
        return argument;
    }
    match value_name(&argument) {
        "PREFIX" => argument.value_parser(names::prefix),
        "TIME" => argument.value_parser(|text: &str| time_arg::span(text).map(|_| text.to_owned())),
        "WHEN" => argument.value_parser(|text: &str| time_arg::parse(text, Timestamp(0)).map(|_| text.to_owned())),
        _ => argument,
    }
}

pub(crate) fn value_name(argument: &Arg) -> &str {
    argument.get_value_names().and_then(<[_]>::first).map_or("", |name| name.as_str())
}

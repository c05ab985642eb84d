//! The rules that hold for the whole tree of commands, so that no command can forget them.

use std::{any::TypeId, convert::Infallible};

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

/// The commands that leave a bad prefix for the API to refuse, because their released exit codes follow from that.
pub const PREFIX_CHECKED_BY_API: [&str; 6] =
    ["pulls", "quota list", "quota update", "repository list", "rule set-secret", "rule update"];

/// Gives `command` and all below it the hidden spellings of their verbs and flags, and the parsers of their values.
pub fn with_conventions(command: Command) -> Command {
    with_conventions_at("", command)
}

fn with_conventions_at(path: &str, mut command: Command) -> Command {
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
    command.mut_args(|it| with_parser(path, it)).mut_subcommands(|below| {
        let path = format!("{path} {}", below.get_name());
        with_conventions_at(path.trim_start(), below)
    })
}

/// Chooses the parser of a text by its name in the help. Clap's error then names the flag.
fn with_parser(path: &str, argument: Arg) -> Arg {
    if argument.get_value_parser().type_id() != TypeId::of::<String>() {
        return argument;
    }
    match value_name(&argument) {
        "PREFIX" if PREFIX_CHECKED_BY_API.contains(&path) => argument
            .value_parser(|text: &str| Ok::<_, Infallible>(names::prefix(text).unwrap_or_else(|_| text.to_owned()))),
        "PREFIX" => argument.value_parser(names::prefix),
        "TIME" => argument.value_parser(|text: &str| time_arg::span(text).map(|_| text.to_owned())),
        "WHEN" => argument.value_parser(|text: &str| time_arg::parse(text, Timestamp(0)).map(|_| text.to_owned())),
        _ => argument,
    }
}

pub(crate) fn value_name(argument: &Arg) -> &str {
    argument.get_value_names().and_then(<[_]>::first).map_or("", |name| name.as_str())
}

#[cfg(test)]
mod tests {
    use crate::{
        fake_node::FakeNode,
        run::tests::{calls, execute_line},
    };

    #[tokio::test]
    async fn a_verb_makes_the_same_call_as_its_earlier_spelling() {
        let call_of = async |line: &str| {
            let node = FakeNode::start(&[(200, "{}")]).await;
            execute_line(&node, &Vec::from_iter(line.split(' '))).await.unwrap();
            calls(&node).remove(0)
        };
        for (line, earlier) in [
            ("image list --blocked", "image blocks"),
            ("image list --deleted app", "image deleted app"),
            ("cache list", "cache jobs"),
            ("cache update hub --budget 1GiB", "cache budget hub 1GiB"),
            ("node list --waiting", "node requests"),
            ("in-use list --clusters", "in-use clusters"),
            ("dr update --sync", "dr configure --sync"),
        ] {
            assert_eq!(call_of(line).await, call_of(earlier).await);
        }
    }
}

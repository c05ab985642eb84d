//! Tests that all commands agree in their verbs, flags and values, and that the released ones still parse.

use clap::{Arg, Command, Subcommand, error::ErrorKind};
use flotilla_cli::{ClientCommand, FLAGS, PREFIX_CHECKED_BY_API, VERBS};

use super::{program, why_not_under_admin};

/// The last words of commands other than the five verbs. Add a word only if none of the verbs says the same.
const OTHER_WORDS: &str = "abort affected approve attach block cancel check compare containerd crio default detach \
    disable divergence docker drain drill enable evict export finalize import init k3s maintenance offline podman \
    preview promote refresh refuse report restore rotate run sbom scan simulate start status stop test unblock \
    validate verify warm";

/// Returns each visible command below `command`, with its words.
fn visible(path: &str, command: &Command) -> Vec<(String, Command)> {
    let with_those_below = |below: &Command| {
        let path = format!("{path} {}", below.get_name());
        visible(&path, below).into_iter().chain([(path, below.clone())])
    };
    command.get_subcommands().filter(|below| !below.is_hide_set()).flat_map(with_those_below).collect()
}

#[test]
fn commands_use_the_five_verbs_and_hide_their_synonyms() {
    for (path, noun) in visible("flotilla", &program()) {
        let leaves = noun.get_subcommands().filter(|it| !it.is_hide_set() && !it.has_subcommands());
        for word in leaves.flat_map(Command::get_name_and_visible_aliases) {
            let Some((_, synonyms)) = VERBS.iter().find(|(verb, _)| *verb == word) else {
                assert!(OTHER_WORDS.split(' ').any(|other| other == word), "{path} {word}: use one of the verbs");
                continue;
            };
            let found = |word: &str| noun.find_subcommand(word).map(Command::get_name);
            assert!(synonyms.iter().all(|synonym| found(synonym) == found(word)), "{path} {word}");
        }
    }
}

#[test]
fn flags_and_values_have_one_spelling() {
    let synonyms = [&FLAGS.map(|(_, earlier)| earlier)[..], &["out", "format", "tail", "no-wait", "lines"]].concat();
    for (path, command) in visible("flotilla", &program()) {
        for argument in command.get_arguments().filter(|it| !it.is_hide_set() && !it.is_global_set()) {
            let at = format!("{path}: {}", argument.get_id());
            let flags = argument.get_long_and_visible_aliases().unwrap_or_default();
            assert!(!flags.iter().any(|flag| synonyms.contains(flag)), "{at}");
            assert_eq!(flags == ["output"], argument.get_short() == Some('o'), "{at}");
            let values: &[&str] = match argument.get_value_names().map_or("", |names| names[0].as_str()) {
                "PREFIX" => &["shop", "shop/", "shop/*"],
                "SIZE" => &["10GB", "10Gi", "10GiB"],
                "TIME" | "WHEN" => &["14d", "48h"],
                "SECONDS" | "MINUTES" | "HOURS" | "DAYS" | "BYTES" => panic!("{at}: take a TIME or a SIZE"),
                _ => continue,
            };
            let alone = Command::new("x").arg(Arg::new("value").value_parser(argument.get_value_parser().clone()));
            let is_left_to_api = values[0] == "shop" && PREFIX_CHECKED_BY_API.contains(&&path["flotilla ".len()..]);
            assert_eq!(alone.clone().try_get_matches_from(["x", "Bad!"]).is_ok(), is_left_to_api, "{at}");
            for value in values {
                let parsed = alone.clone().try_get_matches_from(["x", value]).unwrap_or_else(|it| panic!("{at}: {it}"));
                assert!(!value.starts_with("shop") || parsed.get_one::<String>("value").unwrap() == "shop", "{at}");
            }
        }
    }
}

#[test]
fn every_released_command_and_flag_parses() {
    let (mut program, mut tried) = (program(), 0);
    let lines = include_str!("released.txt").lines().filter(|line| !line.starts_with('#'));
    for (command, flags) in lines.map(|line| line.split_once(" | ").unwrap_or((line, ""))) {
        for flag in flags.split_whitespace().map(Some).chain([None]) {
            let words = ["flotilla"].into_iter().chain(command.split(' ')).chain(flag);
            // A flag may need another one, which clap checks only after it has parsed all words and values.
            if let Err(error) = program.try_get_matches_from_mut(words) {
                assert_eq!(error.kind(), ErrorKind::MissingRequiredArgument, "{command} {flag:?}: {error}");
            }
            tried += 1;
        }
    }
    assert!(tried > 400, "{tried}");
}

#[test]
fn admin_takes_every_command_or_says_why_not() {
    for name in program().get_subcommands().map(Command::get_name) {
        assert_ne!(ClientCommand::has_subcommand(name), why_not_under_admin(name).is_some(), "{name}");
    }
}

//! Generates the reference of the configuration from the file that `flotilla config default` prints.
//!
//! A unit test in `config.rs` compares the file's values with the structs' defaults. A test here compares its keys with
//! their fields.

use std::{collections::BTreeSet, fs, mem::take, process::Command};

use flotilla::LIVE_KEYS;

use super::{before, check_page, code_list, commands::agent_options, prose, table};
use crate::project::docs::{quoted, read};

const DEFAULT_FILE: &str = "node/flotilla/src/default.toml";

#[derive(Default)]
struct Section {
    /// The table's name as in the file, without brackets.
    path: String,
    about: String,
    keys: Vec<Key>,
}

struct Key {
    name: String,
    value: String,
    is_example: bool,
    about: String,
}

/// Reads the default file. A comment describes the table or key below it, and tables of one name share a section.
fn sections() -> Vec<Section> {
    let (mut sections, mut comment) = (Vec::<Section>::new(), String::new());
    for written in read(DEFAULT_FILE).lines() {
        let line = written.trim_start_matches("#: ");
        if let Some(text) = line.strip_prefix('#') {
            comment += &format!("{}\n", text.trim());
        } else if line.starts_with('[') {
            let path = line.trim_matches(['[', ']']).to_owned();
            if sections.last().is_none_or(|last| last.path != path) {
                sections.push(Section { path, ..Section::default() });
            }
            sections.last_mut().unwrap().about += &take(&mut comment);
        } else if let Some((name, value)) = line.split_once(" = ") {
            let (keys, about) = (&mut sections.last_mut().unwrap().keys, take(&mut comment));
            if keys.iter().all(|key| key.name != name) {
                assert!(!about.is_empty(), "{DEFAULT_FILE} lacks a comment above `{line}`");
                keys.push(Key { name: name.into(), value: value.into(), is_example: line != written, about });
            }
        } else {
            comment.clear();
        }
    }
    sections
}

fn key_row(section: &str, key: &Key) -> [String; 4] {
    let path = format!("{section}.{}.", key.name);
    let reloads = match LIVE_KEYS.iter().any(|live| path.starts_with(&format!("{live}."))) {
        true => "yes".to_owned(),
        false => code_list(LIVE_KEYS.iter().filter_map(|live| live.strip_prefix(&path))),
    };
    let (default, about) = match key.is_example {
        true => (String::new(), format!("{} Example: `{}`.", key.about, key.value)),
        false => (format!("`{}`", key.value), key.about.clone()),
    };
    [format!("`{}`", key.name), default, reloads, about]
}

#[test]
fn the_page_is_current() {
    let mut text = String::new();
    for Section { path, about, keys } in sections() {
        text += &format!("## {}\n\n{}", before(&path, ".\""), prose(&about));
        text += &table(["Key", "Default", "Reloads", "Meaning"], keys.iter().map(|key| key_row(&path, key)));
    }
    text += "## Agent\n\nAn agent has no file. It takes `--endpoint`, `--ca-file` and these options.\n\n";
    check_page("configuration.md", &(text + &agent_options()));
}

/// Returns the fields of the struct behind the table at `path`, which the error about an unknown key lists.
fn fields(path: &str) -> BTreeSet<String> {
    let header = match path {
        "" => String::new(),
        _ if read(DEFAULT_FILE).contains(&format!("[[{path}]]")) => format!("[[{path}]]"),
        _ => format!("[{path}]"),
    };
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, format!("{header}\nunknown = 1")).unwrap();
    let output = Command::new(crate::FLOTILLA).args(["config", "check"]).arg(file.path()).output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    let (_, expected) = error.split_once("`unknown`, expected").unwrap_or_else(|| panic!("{header}: {error}"));
    quoted(expected).into_iter().collect()
}

#[test]
fn the_default_file_has_every_field_of_the_structs() {
    let sections = sections();
    let keys = sections.iter().flat_map(|it| it.keys.iter().map(|key| format!("{}.{}", it.path, key.name)));
    let keys: Vec<_> = keys.collect();
    let tables = sections.iter().flat_map(|section| ["", before(&section.path, "."), &section.path]);
    for path in tables.collect::<BTreeSet<_>>() {
        let prefix = if path.is_empty() { String::new() } else { format!("{path}.") };
        let written = keys.iter().filter_map(|key| Some(before(key.strip_prefix(&prefix)?, ".").to_owned()));
        assert_eq!(written.collect::<BTreeSet<_>>(), fields(path), "[{path}] in {DEFAULT_FILE}");
    }
}

//! Generates the pages in `docs/reference` from the code. Each test fails if its page is outdated, and renews the page
//! instead if `RENEW` is set.

mod api;
mod commands;
mod configuration;
mod metrics;
mod shapes;

use std::{env, fs, path::PathBuf};

use cluster_tests::process::files_below;

use super::docs::{read, root};

const RENEW: &str = "RENEW=1 cargo test --workspace --test it project::reference";
const LINE_WIDTH: usize = 120;

/// Compares `generated` with the part of a page that follows its written introduction.
fn check_page(name: &str, generated: &str) {
    let file = format!("docs/reference/{name}");
    let (page, marker) = (read(&file), format!("<!-- The rest is generated: {RENEW} -->\n"));
    let (introduction, _) = page.split_once(&marker).unwrap_or_else(|| panic!("{file} lacks the line {marker}"));
    let renewed = format!("{introduction}{marker}\n{}\n", generated.trim_end());
    if env::var_os("RENEW").is_some() {
        return fs::write(root().join(file), renewed).unwrap();
    }
    let difference = page.lines().zip(renewed.lines()).find(|(old, new)| old != new);
    assert!(page == renewed, "{file} is outdated; run `{RENEW}`\nThe page and the code have: {difference:#?}");
}

/// Returns the Rust files below `folder` in the order of their paths, without their tests.
fn sources(folder: &str) -> Vec<(PathBuf, String)> {
    let mut sources = Vec::new();
    for file in files_below(&root().join(folder)) {
        let path = file.strip_prefix(root()).unwrap();
        if path.extension().is_some_and(|extension| extension == "rs") && !path.to_string_lossy().contains("tests") {
            sources.push((path.to_owned(), before(&fs::read_to_string(&file).unwrap(), "\nmod tests {").to_owned()));
        }
    }
    sources.sort();
    sources
}

/// Returns `text` up to the first `end`, or all of it.
fn before<'a>(text: &'a str, end: &str) -> &'a str {
    text.split_once(end).map_or(text, |(start, _)| start)
}

fn between<'a>(text: &'a str, start: &str, end: &str) -> Option<&'a str> {
    Some(before(text.split_once(start)?.1, end))
}

/// Joins the lines of `text`, and escapes the characters outside backticks that Markdown would swallow.
fn inline(text: &str) -> String {
    let line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let escape = |(n, part): (usize, &str)| match n % 2 {
        0 => part.replace('<', "&lt;").replace('*', "\\*"),
        _ => part.to_owned(),
    };
    line.split('`').enumerate().map(escape).collect::<Vec<_>>().join("`")
}

/// Wraps each paragraph and list item of `text`.
fn prose(text: &str) -> String {
    let mut wrapped = String::new();
    for paragraph in text.replace("\n- ", "\n\n- ").split("\n\n").map(inline).filter(|it| !it.is_empty()) {
        let mut lines: Vec<String> = Vec::new();
        for word in paragraph.split(' ') {
            match lines.last_mut() {
                Some(line) if line.len() + word.len() < LINE_WIDTH => *line += &format!(" {word}"),
                _ => lines.push(word.to_owned()),
            }
        }
        wrapped += &format!("{}\n\n", lines.join("\n"));
    }
    wrapped
}

/// Returns a table, or nothing if there are no rows.
fn table<const N: usize>(head: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let line = |row: [String; N]| format!("| {} |\n", row.map(|cell| inline(&cell).replace('|', "\\|")).join(" | "));
    let rows: String = rows.into_iter().map(line).collect();
    if rows.is_empty() { rows } else { format!("| {} |\n{}|\n{rows}\n", head.join(" | "), "|---".repeat(N)) }
}

/// Returns a link to a heading of the same page.
fn link(heading: &str) -> String {
    format!("[{heading}](#{})", heading.to_lowercase().replace(' ', "-"))
}

fn code_list(words: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    words.into_iter().map(|word| format!("`{}`", word.as_ref())).collect::<Vec<_>>().join(", ")
}

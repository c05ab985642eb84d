//! Keeps the manual's table of contents complete, and the manual short enough to be read.

use std::collections::BTreeSet;

use cluster_tests::process::files_below;

use super::docs::{read, root};

/// The most words in all written pages together, as `wc -w` counts them.
const MAX_WORDS: usize = 55_000;
const GENERATED_FOLDER: &str = "reference/";

/// Returns the path of each page, relative to the manual's folder.
fn pages() -> BTreeSet<String> {
    let folder = root().join("docs");
    let files = files_below(&folder).into_iter().filter(|file| file.extension().is_some_and(|it| it == "md"));
    files.map(|file| file.strip_prefix(&folder).unwrap().display().to_string()).collect()
}

#[test]
fn the_summary_lists_every_page() {
    let summary = read("docs/SUMMARY.md");
    let mut missing = pages();
    assert!(missing.remove("SUMMARY.md"));
    missing.retain(|page| !summary.contains(&format!("]({page})")));
    assert!(missing.is_empty(), "docs/SUMMARY.md lacks {missing:?}");
}

#[test]
fn the_written_pages_stay_within_their_word_limit() {
    let written = pages().into_iter().filter(|page| !page.starts_with(GENERATED_FOLDER));
    let words: usize = written.map(|page| read(&format!("docs/{page}")).split_whitespace().count()).sum();
    assert!(words <= MAX_WORDS, "the written pages have {words} words, and may have {MAX_WORDS}");
}

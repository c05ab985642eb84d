//! Code and docs cite only pages and headings that the repository holds.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use cluster_tests::process::files_below;

/// The anchors of each Markdown page's headings, by the page's path in the repository.
type Pages = BTreeMap<PathBuf, BTreeSet<String>>;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Returns the repository's hand-written text files, by their paths in the repository.
fn text_files() -> BTreeMap<PathBuf, String> {
    let folders = ["node", "docs", "deploy", "cluster-tests"].into_iter();
    let files = folders.flat_map(|folder| files_below(&root().join(folder)));
    let files = files.chain(["README.md", "CHANGELOG.md", "Cargo.toml"].map(|file| root().join(file)));
    files
        .map(|file| file.strip_prefix(root()).unwrap().to_owned())
        .filter(|file| !file.iter().any(|part| part == "target" || part == "node_modules"))
        .filter(|file| ["rs", "md", "toml", "py"].iter().any(|known| file.extension().is_some_and(|it| it == *known)))
        .map(|file| (file.clone(), fs::read_to_string(root().join(file)).unwrap()))
        .collect()
}

/// Returns the anchors that GitHub gives to the page's headings.
fn anchors(page: &str) -> BTreeSet<String> {
    let prose = page.split("\n```").step_by(2).flat_map(str::lines);
    let headings = prose.filter(|line| line.starts_with('#')).map(|line| line.trim_start_matches('#').trim());
    let is_kept = |c: char| c.is_alphanumeric() || " -_".contains(c);
    headings.map(|heading| heading.to_lowercase().replace(|c| !is_kept(c), "").replace(' ', "-")).collect()
}

/// Returns the first citation in `line` that leads to none of `pages`. Only RFCs may be cited by section number.
fn broken_citation<'a>(line: &'a str, pages: &Pages) -> Option<&'a str> {
    if line.contains('§') && !line.contains("RFC") {
        return Some("§");
    }
    let words = line.split(|c: char| !c.is_alphanumeric() && !"./#-_:".contains(c));
    words.map(|word| word.trim_end_matches(['.', ':'])).filter(|word| !word.contains("://")).find(|word| {
        let (path, anchor) = word.split_once('#').map_or((*word, None), |(path, anchor)| (path, Some(anchor)));
        let path = path.trim_start_matches(['.', '/']);
        let is_there = |(page, anchors): (&PathBuf, &BTreeSet<String>)| {
            page.ends_with(path) && anchor.is_none_or(|anchor| anchors.contains(anchor))
        };
        path.len() > ".md".len() && path.ends_with(".md") && !pages.iter().any(is_there)
    })
}

#[test]
fn every_cited_page_and_heading_exists() {
    let files = text_files();
    let is_page = |file: &Path| file.extension().is_some_and(|extension| extension == "md");
    let pages: Pages =
        files.iter().filter(|(file, _)| is_page(file)).map(|(file, text)| (file.clone(), anchors(text))).collect();
    assert!(files.len() > 1000 && pages.len() > 10, "{} files, {} pages", files.len(), pages.len());
    let mut broken = Vec::new();
    for (file, text) in files.iter().filter(|(file, _)| !file.ends_with("project/citations.rs")) {
        for (number, line) in (1..).zip(text.lines()) {
            // Tests have file names like `notes.md` in their data, so only comments and paths below `docs/` count in
            // Rust.
            let is_code = file.extension().is_some_and(|extension| extension == "rs") && !line.contains("docs/");
            let prose = if is_code { line.split_once("//").map_or("", |(_, comment)| comment) } else { line };
            let line =
                if is_page(file) { prose.replace("](#", &format!("]({}#", file.display())) } else { prose.into() };
            broken.extend(broken_citation(&line, &pages).map(|cited| format!("{}:{number}: {cited}", file.display())));
        }
    }
    assert!(broken.is_empty(), "state the fact, or link a heading in docs/:\n{}", broken.join("\n"));
}

#[test]
fn missing_pages_missing_headings_and_section_numbers_are_refused() {
    let page = "# Protocols\n## The ring (`placement`)\n```sh\n# a comment\n```\n";
    let pages = Pages::from([("docs/protocols.md".into(), anchors(page))]);
    for (line, broken) in [
        ("See `docs/protocols.md#the-ring-placement`.", None),
        ("[protocols.md](../protocols.md#protocols), RFC 9110 §14, https://example.com/spec.md", None),
        ("See `docs/protocols.md#a-comment`.", Some("docs/protocols.md#a-comment")),
        ("As in requirements.md.", Some("requirements.md")),
        ("(`protocols.md` §2.6)", Some("§")),
    ] {
        assert_eq!(broken_citation(line, &pages), broken, "{line}");
    }
}

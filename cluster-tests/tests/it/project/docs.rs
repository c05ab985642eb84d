//! Checks the documentation against the code: stable metrics must stay, error reasons must match in both directions,
//! and documented commands must parse.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use cluster_tests::process::files_below;

/// Metric names and labels that must not change, because dashboards depend on them.
const STABLE_METRICS: [&str; 14] = [
    "flotilla_pulls_total{kind,result}",
    "flotilla_pull_bytes_total{source}",
    "flotilla_pull_ttfb_seconds",
    "flotilla_fills_in_flight",
    "flotilla_fill_duplicates_total",
    "flotilla_upstream_requests_total{upstream,code}",
    "flotilla_upstream_bytes_total{upstream}",
    "flotilla_upstream_ratelimit_remaining{upstream}",
    "flotilla_upstream_circuit_open{upstream}",
    "flotilla_storage_bytes{class}",
    "flotilla_storage_free_bytes",
    "flotilla_blobs_quarantined_total",
    "flotilla_repository_pulls_total{repository}",
    "flotilla_raft_has_leader",
];

pub(crate) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

pub(crate) fn read(file: &str) -> String {
    fs::read_to_string(root().join(file)).unwrap_or_else(|error| panic!("{file}: {error}"))
}

/// Returns the cells of every table row in the section of `file` that starts at `heading`.
pub(crate) fn rows(file: &str, heading: &str) -> Vec<Vec<String>> {
    let text = read(file);
    let (_, section) = text.split_once(heading).unwrap_or_else(|| panic!("{file} has no '{heading}'"));
    let section = section.split("\n## ").next().unwrap_or_default();
    let cells = |line: &str| line.trim_matches('|').split(" | ").map(|cell| cell.trim().to_owned()).collect();
    section.lines().filter(|line| line.starts_with("| `")).map(cells).collect()
}

/// Returns the substrings of `cell` that are enclosed in backticks.
pub(crate) fn quoted(cell: &str) -> Vec<String> {
    cell.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

#[derive(Debug, PartialEq)]
pub(crate) struct Documented {
    pub kind: String,
    pub labels: BTreeSet<String>,
    pub meaning: String,
}

/// Returns the metrics listed in `docs/reference/metrics.md`, keyed by series name.
pub(crate) fn documented() -> BTreeMap<String, Documented> {
    let text = read("docs/reference/metrics.md");
    let rows = text.lines().filter(|line| line.starts_with("| `flotilla_"));
    rows.map(|row| {
        let cells: Vec<_> = row.trim_matches('|').split(" | ").map(str::trim).collect();
        let series = &quoted(cells[0])[0];
        let (name, labels) = series.split_once('{').unwrap_or((series, ""));
        let labels = labels.trim_end_matches('}').split(',').filter(|label| !label.is_empty());
        let labels = labels.map(str::to_owned).collect();
        (name.to_owned(), Documented { kind: cells[1].to_owned(), labels, meaning: cells[2].to_owned() })
    })
    .collect()
}

#[test]
fn stable_metrics_are_documented_with_their_labels() {
    let text = read("docs/reference/metrics.md");
    for name in STABLE_METRICS {
        assert!(text.contains(&format!("| `{name}` |")), "{name}");
    }
}

/// Returns the string literals that directly follow one of `openers` in `file`, ignoring its test module.
fn literals_after(file: &Path, openers: &[&str]) -> BTreeSet<String> {
    let text = fs::read_to_string(file).unwrap();
    // Join the lines, because an argument may be on a line of its own.
    let text: String = text.split("#[cfg(test)]").next().unwrap().lines().map(str::trim).collect();
    let after = openers.iter().flat_map(|opener| text.match_indices(opener).map(|(at, _)| &text[at + opener.len()..]));
    after.map(|rest| rest.split('"').next().unwrap().to_owned()).collect()
}

#[test]
fn every_oci_error_reason_is_documented() {
    let openers = [".reason(\"", "reason: \"", "unavailable(\"", "bad_gateway(\"", "why(\"", "=> (\""];
    let files = ["error.rs", "error/table.rs"].map(|file| root().join("node/server/src/oci").join(file));
    let reported: BTreeSet<_> = files.iter().flat_map(|file| literals_after(file, &openers)).collect();
    assert!(reported.len() > 30, "{reported:?}");
    let rows = rows("docs/troubleshooting.md", "## Look up a registry error");
    let explained: BTreeSet<_> = rows.iter().flat_map(|row| quoted(&row[0])).collect();
    assert_eq!(reported, explained);
}

#[test]
fn every_http_refusal_reason_is_documented() {
    let source = root().join("node/server/src");
    let files: Vec<_> = files_below(&source.join("http")).into_iter().chain([source.join("app_state.rs")]).collect();
    let refused: BTreeSet<_> =
        files.iter().flat_map(|file| literals_after(file, &["refuse(\"", "count_refused(\""])).collect();
    assert!(refused.len() > 8, "{refused:?}");
    let rows = rows("docs/configuration.md", "## Limit connections and requests");
    let explained: BTreeSet<_> = rows.iter().flat_map(|row| quoted(&row[0])).collect();
    assert!(refused.is_subset(&explained), "{:?}", refused.difference(&explained));
    for reason in &explained {
        let literal = format!("\"{reason}\"");
        let is_used = files.iter().any(|file| fs::read_to_string(file).unwrap().contains(&literal));
        assert!(is_used, "the documented reason '{reason}' is not in the code");
    }
}

/// Returns the arguments of every `flotilla` command in the page's shell blocks, without surrounding pipes,
/// redirections and comments.
fn commands(page: &str) -> Vec<String> {
    let mut commands = Vec::new();
    for block in ["\n```sh\n", "\n```console\n"].into_iter().flat_map(|begin| page.split(begin).skip(1)) {
        let block = block.split("\n```").next().unwrap_or_default().replace("\\\n", " ");
        let lines = block.lines().filter_map(|line| line.split(" #").next());
        for part in lines.flat_map(|line| line.split(['|', '&', ';', '(', ')', '<', '>'])) {
            let part = part.trim().trim_start_matches("$ ").trim_start_matches("do ");
            commands.extend(part.strip_prefix("flotilla ").map(str::to_owned));
        }
    }
    commands
}

/// Splits a command into arguments. Quoted text counts as one argument.
fn arguments(command: &str) -> Vec<&str> {
    let parts = command.split(['\'', '"']).enumerate();
    parts.flat_map(|(n, part)| if n % 2 == 1 { vec![part] } else { part.split_whitespace().collect() }).collect()
}

/// Appends `--help` to each command. The command then has no effect, but still rejects unknown options and subcommands.
#[test]
fn every_documented_command_parses() {
    let pages = files_below(&root().join("docs")).into_iter().chain([root().join("README.md")]);
    let mut tried = 0;
    for page in pages.filter(|page| page.extension().is_some_and(|extension| extension == "md")) {
        for command in commands(&fs::read_to_string(&page).unwrap()) {
            let help_output = Command::new(crate::FLOTILLA).args(arguments(&command)).arg("--help").output().unwrap();
            let stderr_text = String::from_utf8_lossy(&help_output.stderr);
            assert!(help_output.status.success(), "{}: flotilla {command}: {stderr_text}", page.display());
            tried += 1;
        }
    }
    assert!(tried > 60, "{tried} commands were found");
}

#[test]
fn the_example_configuration_is_valid() {
    let file = root().join("deploy/flotilla.toml");
    let output = Command::new(crate::FLOTILLA).args(["config", "check"]).arg(file).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

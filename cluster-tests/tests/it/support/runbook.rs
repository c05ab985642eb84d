//! Extracts commands from `docs/disaster-recovery.md` and runs them, so that tests follow the runbook literally.

use std::{fs, path::Path};

use cluster_tests::{Cluster, wait_for_some};
use serde_json::json;

use super::common::WAIT_TIMEOUT;

/// The data folder that the runbook's commands use. Tests replace it with the node's real folder.
const RUNBOOK_DATA_DIR: &str = "/var/lib/flotilla";

/// Returns the first command under the heading `heading` that starts with `prefix`, without its trailing shell comment.
#[track_caller]
pub fn command(heading: &str, prefix: &str) -> String {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/disaster-recovery.md");
    let page = fs::read_to_string(&file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
    let (_, text) = page.split_once(&format!("\n## {heading}\n")).unwrap_or_else(|| panic!("no part '{heading}'"));
    let text = text.split("\n## ").next().unwrap_or_default();
    let mut lines = text.lines().map(|line| line.trim_start().trim_start_matches("$ "));
    let line = lines.find(|line| line.starts_with(prefix));
    let line = line.unwrap_or_else(|| panic!("'{heading}' has no command that begins with '{prefix}'"));
    line.split(" #").next().unwrap_or_default().trim_end().to_owned()
}

/// Runs a runbook command against `node` and returns its standard output.
///
/// # Errors
/// Returns the standard error output if the command fails.
pub fn run_on_node(cluster: &Cluster, node: usize, command: &str) -> Result<String, String> {
    let node = cluster.node(node);
    let folder = node.folder().to_str().expect("a plain path");
    let words = command.split_whitespace().skip(1).map(|word| if word == RUNBOOK_DATA_DIR { folder } else { word });
    let output = node.command(&words.collect::<Vec<_>>()).output().expect("the binary runs");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

/// Promotes one of `survivors` to the second epoch, and returns it. Only the one with the longest log is accepted, and
/// the order in which nodes die decides which one that is.
#[track_caller]
#[expect(clippy::print_stdout, reason = "a failed test shows the refusals")]
pub fn promote_one_of(cluster: &Cluster, survivors: &[usize]) -> usize {
    let names: Vec<&str> = survivors.iter().map(|node| cluster.name(*node)).collect();
    let command = format!("flotilla dr promote --yes --nodes {} --data {RUNBOOK_DATA_DIR}", names.join(","));
    let is_promoted = |node: &usize| {
        let ran = run_on_node(cluster, *node, &command).inspect_err(|why| print!("{}: {why}", cluster.name(*node)));
        // On a busy machine, the restart can cut off the command's response.
        ran.is_ok() || (has_second_epoch(cluster, *node) && cluster.leader_seen_by(*node) == Some(*node))
    };
    wait_for_some("a promotion", WAIT_TIMEOUT, || survivors.iter().copied().find(is_promoted))
}

/// Returns whether `node` has been promoted, or has rejoined the promoted node.
pub fn has_second_epoch(cluster: &Cluster, node: usize) -> bool {
    cluster.aws(node).try_flotilla("GetStatus", &json!({})).is_ok_and(|status| status["cluster"]["clusterEpoch"] == 2)
}

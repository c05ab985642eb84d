//! What `docs/disaster-recovery.md` has an operator type, typed as it stands there.

use std::{fs, path::Path};

use cluster_tests::Cluster;

/// The page's name for the folder of the node on whose machine one is.
const FOLDER: &str = "/var/lib/flotilla";

/// The first command in the part under the heading `part` that begins so, without the remark behind it.
#[track_caller]
pub fn command(part: &str, beginning: &str) -> String {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/disaster-recovery.md");
    let page = fs::read_to_string(&file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
    let (_, text) = page.split_once(&format!("\n## {part}\n")).unwrap_or_else(|| panic!("no part '{part}'"));
    let text = text.split("\n## ").next().unwrap_or_default();
    let mut lines = text.lines().map(|line| line.trim_start().trim_start_matches("$ "));
    let line = lines.find(|line| line.starts_with(beginning));
    let line = line.unwrap_or_else(|| panic!("'{part}' has no command that begins with '{beginning}'"));
    line.split(" #").next().unwrap_or_default().trim_end().to_owned()
}

/// Types it on the machine of a node.
///
/// # Errors
/// What it says when it fails.
pub fn typed(cluster: &Cluster, node: usize, command: &str) -> Result<String, String> {
    let node = cluster.node(node);
    let folder = node.folder().to_str().expect("a plain path");
    let words = command.split_whitespace().skip(1).map(|word| if word == FOLDER { folder } else { word });
    let output = node.command(&words.collect::<Vec<_>>()).output().expect("the binary runs");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

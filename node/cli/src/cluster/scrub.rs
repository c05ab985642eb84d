//! `flotilla scrub`, which makes every node verify its stored blobs. Also formats the lines of `flotilla status` about
//! scrubs and damaged blobs.

use std::time::Duration;

use clap::Args;
use flotilla_aws::flotilla::{NodeIntegrity, StartScrub, StartScrubInput, StartScrubOutput};
use flotilla_base::{ByteLen, Timestamp, count, count_with};

use crate::{
    cluster::status::StatusPoller,
    error::CliError,
    output::{
        age,
        progress::{Progress, ProgressUpdate},
        table,
    },
    session::{Report, Session},
};

/// `--wait` gives up on a node after this many unanswered polls in a row. This leaves enough time for the node to
/// restart.
const MAX_UNANSWERED_POLLS: u32 = 120;

#[derive(Args, Clone, Debug)]
pub struct ScrubOptions {
    /// Wait until all blobs are read and the damaged ones repaired
    #[arg(long)]
    pub wait: bool,
    /// Milliseconds between polls of --wait
    #[arg(long, value_name = "N", default_value_t = 500, hide = true)]
    pub every_ms: u64,
}

pub(crate) async fn run(options: &ScrubOptions, session: &Session) -> Result<Report, CliError> {
    let mut output = session.call::<StartScrub>(&StartScrubInput {}).await?;
    if options.wait {
        let mut progress = Progress::new();
        let waited = wait(&mut output.nodes, Duration::from_millis(options.every_ms), session, &mut progress).await;
        progress.end();
        waited?;
    }
    let mut report = session.report(&output, || text(&output, options.wait));
    if let Some(trouble) = problems(&output.nodes, options.wait) {
        report.outcome = Err(CliError::Outcome(trouble));
    }
    Ok(report)
}

/// Polls the status and updates `nodes` until every node that started the scrub has finished it.
async fn wait(
    nodes: &mut [NodeIntegrity],
    every: Duration,
    session: &Session,
    progress: &mut Progress,
) -> Result<(), CliError> {
    let mut began: Vec<&mut NodeIntegrity> = nodes.iter_mut().filter(|node| node.failure.is_none()).collect();
    let (mut watcher, mut unanswered_polls) = (StatusPoller::new(session, every), 0);
    loop {
        let status = watcher.next().await?;
        for node in &mut began {
            let left = || NodeIntegrity { failure: Some("it has left the cluster".into()), ..(**node).clone() };
            **node = status.integrity.iter().find(|now| now.node_name == node.node_name).cloned().unwrap_or_else(left);
        }
        let is_busy = |node: &NodeIntegrity| node.repairing || node.scrub.as_ref().is_some_and(|scrub| scrub.requested);
        let silent = began.iter().find(|node| node.failure.is_some());
        unanswered_polls = if silent.is_some() { unanswered_polls + 1 } else { 0 };
        let busy: Vec<&NodeIntegrity> = began.iter().map(|node| &**node).filter(|node| is_busy(node)).collect();
        match silent {
            _ if !busy.is_empty() => progress.show(&step(&busy)),
            Some(node) if unanswered_polls < MAX_UNANSWERED_POLLS => {
                progress.show(&ProgressUpdate {
                    text: format!("waiting for {} to answer", node.node_name),
                    ..ProgressUpdate::default()
                });
            }
            _ => return Ok(()),
        }
    }
}

/// Returns the progress of the node with the most bytes left to read, since that node determines when the scrub ends.
fn step(busy: &[&NodeIntegrity]) -> ProgressUpdate {
    let scrubs = busy.iter().filter_map(|node| node.scrub.as_ref());
    match scrubs.max_by_key(|scrub| scrub.bytes_total.saturating_sub(scrub.bytes_read)) {
        Some(slowest) => ProgressUpdate {
            text: format!("{} blobs", count_with(busy.len() as u64, "node", "is reading its", "are reading their")),
            fraction: Some((slowest.bytes_read, slowest.bytes_total)),
            seconds_left: None,
        },
        None => ProgressUpdate { text: "repairing damaged blobs".into(), ..ProgressUpdate::default() },
    }
}

fn text(output: &StartScrubOutput, has_waited: bool) -> String {
    if !has_waited {
        let started = output.nodes.iter().filter(|node| node.failure.is_none()).count();
        return format!(
            "the scrub is running on {}: `flotilla scrub --wait` shows the progress\n",
            count(started as u64, "node")
        );
    }
    let row = |node: &NodeIntegrity| {
        let count = |count: u64| if node.failure.is_some() { "?".to_owned() } else { count.to_string() };
        [node.node_name.clone(), count(node.damaged_blobs), count(node.repaired_blobs), count(node.unrecoverable_blobs)]
    };
    table(["NODE", "DAMAGED", "REPAIRED", "UNRECOVERABLE"], output.nodes.iter().map(row)) + &damage_table(&output.nodes)
}

fn problems(nodes: &[NodeIntegrity], has_waited: bool) -> Option<String> {
    let sum = |of: fn(&NodeIntegrity) -> u64| nodes.iter().map(of).sum::<u64>();
    let absent = nodes
        .iter()
        .filter_map(|node| Some(format!("{} was not scrubbed: {}", node.node_name, node.failure.as_ref()?)));
    let found = [
        (
            sum(|node| node.unrecoverable_blobs),
            ("is", "are"),
            "unrecoverable: push the images again, or restore a backup",
        ),
        (
            sum(|node| node.unrepaired_blobs),
            ("is", "are"),
            "not repaired yet: `flotilla status` shows whether nodes are away",
        ),
        (sum(|node| node.skipped_blobs), ("could", "could"), "not be opened: the logs of the nodes say why"),
    ];
    let found = found
        .into_iter()
        .filter(|(n, ..)| has_waited && *n > 0)
        .map(|(n, (one, many), text)| format!("{} {text}", count_with(n, "copy", one, many)));
    let all: Vec<String> = found.chain(absent).collect();
    (!all.is_empty()).then(|| all.join("; "))
}

/// Formats a blank line and a table of the damaged blobs with their images. Returns an empty string if there are none.
pub(crate) fn damage_table(nodes: &[NodeIntegrity]) -> String {
    let mut rows = Vec::new();
    for node in nodes {
        let blobs = node.blobs.iter();
        rows.extend(
            blobs.map(|blob| [node.node_name.clone(), blob.state.clone(), blob.digest.clone(), blob.images.join(", ")]),
        );
    }
    if rows.is_empty() { String::new() } else { format!("\n{}", table(["NODE", "COPY", "BLOB", "IMAGES"], rows)) }
}

/// Describes the progress of the running scrubs or, if none is running, how recently all copies were verified.
pub(crate) fn scrub_fact(nodes: &[NodeIntegrity], now: Timestamp) -> Option<String> {
    let scrubs: Vec<_> = nodes.iter().filter_map(|node| node.scrub.as_ref()).collect();
    if !scrubs.is_empty() {
        let read = ByteLen(scrubs.iter().map(|scrub| scrub.bytes_read).sum());
        let total = ByteLen(scrubs.iter().map(|scrub| scrub.bytes_total).sum());
        return Some(format!("{read} of {total} read on {}", count(scrubs.len() as u64, "node")));
    }
    let verified: Option<Vec<f64>> = nodes.iter().map(|node| node.verified_at).collect();
    verified?.into_iter().reduce(f64::min).map(|oldest| format!("all copies verified within {}", age(oldest, now)))
}

pub(crate) fn damage_fact(nodes: &[NodeIntegrity]) -> Option<String> {
    let sum = |of: fn(&NodeIntegrity) -> u64| nodes.iter().map(of).sum::<u64>();
    let (damaged, unrecoverable) = (sum(|node| node.damaged_blobs), sum(|node| node.unrecoverable_blobs));
    let repaired = sum(|node| node.repaired_blobs);
    (damaged + unrecoverable > 0)
        .then(|| format!("{} damaged, {repaired} repaired, {unrecoverable} unrecoverable", count(damaged, "copy")))
}

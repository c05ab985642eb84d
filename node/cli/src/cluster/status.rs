mod check;
#[cfg(test)]
mod tests;

use std::{
    io::{self, Write},
    time::Duration,
};

use clap::Args;
use flotilla_aws::flotilla::{
    ClusterStatus, ContentSize, Conversion, EncryptionStatus, GetStatus, GetStatusInput, GetStatusOutput, MoveProgress,
    ScanningStatus, TrafficPeriod, UpstreamContact, UpstreamStatus,
};
use flotilla_base::{ByteLen, Timestamp, count};

pub(super) use self::check::concerns;
use crate::{
    cluster::{agents, durability, node::nodes_table, scrub},
    error::CliError,
    output::{age, duration, facts, plain, table, yes_no},
    session::{Report, Session},
};

/// Lower bound of `--every`, so that polling does not put load on the node.
const SHORTEST_INTERVAL: Duration = Duration::from_millis(200);
/// Upper bound of `--every`.
const LONGEST_INTERVAL: Duration = Duration::from_secs(3600);

#[derive(Args, Clone, Debug)]
pub struct StatusOptions {
    /// Refresh the display until interrupted
    #[arg(long = "follow", alias = "watch", short = 'f')]
    pub watch: bool,
    /// Time between refreshes of --follow, such as 10s
    #[arg(long, value_name = "TIME", default_value = "2s", requires = "watch", value_parser = parse_interval)]
    pub every: f64,
    /// Exit with 1 if there is a warning
    #[arg(long, conflicts_with = "watch")]
    check: bool,
    /// Topics whose warnings do not fail --check
    #[arg(long, value_name = "TOPIC", value_delimiter = ',', requires = "check")]
    ignore: Vec<check::Topic>,
}

fn parse_interval(text: &str) -> Result<f64, String> {
    text.parse()
        .or_else(|_| crate::time_arg::span(text).map(|seconds| seconds as f64).map_err(|error| error.to_string()))
}

pub(crate) async fn run(options: &StatusOptions, session: &Session) -> Result<Report, CliError> {
    let (status, mut report) = status_report(session, true).await?;
    if options.check {
        report.outcome = check::verdict(&status, &options.ignore);
        let older = "this node's release does not check for missing backups, disks, findings, upstreams or zones";
        report.notes.extend(status.attention.is_none().then(|| older.to_owned()));
    }
    Ok(report)
}

async fn status_report(session: &Session, largest: bool) -> Result<(GetStatusOutput, Report), CliError> {
    let status = session.call::<GetStatus>(&GetStatusInput { largest, attention: true }).await?;
    let report = session.report(&status, || text(&status, session));
    Ok((status, report))
}

/// Writes the status to `out` repeatedly, until the reader of `out` closes the pipe. A failed call is reported and
/// retried, since the node may be starting. With `--json`, failures go to `notes` so that `out` contains only JSON.
///
/// # Errors
/// Fails on a usage error, or if `out` cannot be written.
pub(crate) async fn watch(
    session: &mut Session,
    every: f64,
    mut out: impl Write,
    mut notes: impl Write,
    is_terminal: bool,
) -> Result<(), CliError> {
    let every = Duration::try_from_secs_f64(every).unwrap_or(LONGEST_INTERVAL);
    let every = every.clamp(SHORTEST_INTERVAL, LONGEST_INTERVAL);
    loop {
        session.now = crate::client::now();
        // Pass `false` to skip the report on the largest repositories and rules. It changes slowly, and is expensive to
        // compute for a large registry.
        let text = match status_report(session, false).await {
            Ok((_, report)) => report.text,
            Err(error) if error.code() == 2 => return Err(error),
            Err(error) if session.json => {
                // A failure to write a note must not fail the command.
                let _ = writeln!(notes, "note: {}", error.chain());
                tokio::time::sleep(every).await;
                continue;
            }
            Err(error) => format!("{}\n", error.chain()),
        };
        let text = flotilla_base::terminal::escape(&text);
        // On a terminal, clear the screen before each refresh. Otherwise separate the refreshes with a blank line.
        let drawn = if is_terminal { format!("\u{1b}[H\u{1b}[2J{text}") } else { format!("{text}\n") };
        match out.write_all(drawn.as_bytes()).and_then(|()| out.flush()) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
            written => written.map_err(CliError::Write)?,
        }
        tokio::time::sleep(every).await;
    }
}

/// Polls the cluster status for commands that wait for something to finish.
pub(crate) struct StatusPoller<'a> {
    session: &'a Session,
    interval: Duration,
    has_polled: bool,
}

impl<'a> StatusPoller<'a> {
    /// Consecutive failed calls after which polling gives up. This is enough to outlast a restart of the node.
    const MAX_FAILURES: u32 = 30;

    pub(crate) fn new(session: &'a Session, interval: Duration) -> Self {
        Self { session, interval, has_polled: false }
    }

    /// Fetches the next status. The first call asks the node at once, and later calls wait for the poll interval first.
    pub(crate) async fn next(&mut self) -> Result<GetStatusOutput, CliError> {
        let mut failures = 0;
        loop {
            if std::mem::replace(&mut self.has_polled, true) {
                tokio::time::sleep(self.interval).await;
            }
            match self.session.call::<GetStatus>(&GetStatusInput::default()).await {
                Err(error) if error.code() != 2 && failures + 1 < Self::MAX_FAILURES => failures += 1,
                answer => return answer,
            }
        }
    }
}

fn text(status: &GetStatusOutput, session: &Session) -> String {
    let GetStatusOutput { raft, storage, counts, cluster, .. } = status;
    let bytes = |n: u64| ByteLen(n).to_string();
    let name_of = |id: &str| {
        let node = status.nodes.iter().find(|node| node.node_id == id);
        node.map_or_else(|| id.to_owned(), |node| node.node_name.clone())
    };
    let is_cluster = status.nodes.len() > 1;
    let lines = [
        ("node", Some(format!("{} ({})", status.node_name, status.node_id))),
        ("version", Some(status.version.clone())),
        ("endpoint", Some(status.endpoint.clone())),
        ("region", Some(status.region.clone())),
        ("cluster", Some(status.cluster_id.clone())),
        ("ready", Some(yes_no(status.ready))),
        ("up", Some(duration(status.uptime_seconds))),
        (
            "raft",
            Some(format!(
                "{}, term {}, applied {}, leader {}",
                raft.state,
                raft.term,
                raft.last_applied,
                raft.leader.as_deref().map_or_else(|| "unknown".to_owned(), name_of)
            )),
        ),
        ("level", (cluster.level > 0).then(|| cluster.level.to_string())),
        ("placement", is_cluster.then(|| placement(cluster).to_owned())),
        ("waiting", (!cluster.ring_waits_for.is_empty()).then(|| cluster.ring_waits_for.join("; "))),
        ("repair", moving(cluster.repair.as_ref())),
        ("rebalance", moving(cluster.rebalance.as_ref())),
        (
            "storage",
            Some(format!(
                "{} of {} in {}, {} free on disk",
                bytes(storage.used_bytes),
                bytes(storage.max_bytes),
                count(storage.blobs, "blob"),
                bytes(storage.free_bytes)
            )),
        ),
        ("scrub", scrub::scrub_fact(&status.integrity, session.now)),
        ("damage", scrub::damage_fact(&status.integrity)),
        ("scanning", status.scanning.as_ref().map(|scanning| scanning_fact(scanning, session.now))),
        ("encryption", status.encryption.as_ref().map(encryption_fact)),
        ("converting", status.encryption.as_ref().and_then(|encryption| conversions(&encryption.conversions))),
        ("quarantined", (storage.quarantined > 0).then(|| count(storage.quarantined, "corrupt blob"))),
        (
            "holds",
            Some(format!(
                "{}, {}, {}",
                count(counts.rules, "rule"),
                count(counts.templates, "template"),
                count(counts.repositories, "repository")
            )),
        ),
        ("largest", sizes(&status.largest_repositories)),
        ("by rule", sizes(&status.largest_rules)),
        ("downloads", Some(downloads(status, is_cluster))),
        ("hit ratio", status.last_day.as_ref().map(hit_ratio)),
        ("saved", status.last_day.as_ref().map(saved)),
    ];
    let durability = durability::facts(status.backups.as_ref(), status.bucket.as_ref(), session.now);
    let mut text = facts(lines.into_iter().chain(durability).chain(agents::facts(status.agents.as_ref())));
    if is_cluster {
        text.push('\n');
        text += &nodes_table(&status.nodes, session.now);
    }
    text += &scrub::damage_table(&status.integrity);
    if !status.upstreams.is_empty() {
        text.push('\n');
        text += &table(
            ["UPSTREAM", "STATE", "PULLS LEFT"],
            status.upstreams.iter().map(|upstream| {
                [
                    upstream.host.clone(),
                    state(upstream),
                    upstream.rate_limit_remaining.map_or_else(|| "-".into(), |left| left.to_string()),
                ]
            }),
        );
    }
    if !status.remotes.is_empty() {
        text.push('\n');
        text += &crate::registry::replication::remotes_table(&status.remotes, session.now);
    }
    let concerns = concerns(status);
    if !concerns.is_empty() {
        text.push('\n');
    }
    text.extend(concerns.iter().map(|concern| format!("warning: {}\n", plain(&concern.message))));
    text
}

/// Says which nodes scan images, how old their database is, and how many images are waiting.
pub(super) fn scanning_fact(scanning: &ScanningStatus, now: Timestamp) -> String {
    if let Some(missing) = &scanning.missing {
        return format!("off. {missing}");
    }
    let nodes = match scanning.scanners.as_slice() {
        [scanner] => scanner.node_name.clone(),
        scanners => format!("{} nodes", scanners.len()),
    };
    let database = scanning.database_updated_at.map(|built_at| format!("database {} old", age(built_at, now)));
    format!(
        "Trivy on {nodes}, {}, {} queued",
        database.as_deref().unwrap_or("no database yet"),
        count(scanning.queued, "image")
    )
}

fn encryption_fact(encryption: &EncryptionStatus) -> String {
    let aes256 = match (encryption.aes256, encryption.conversions.is_empty()) {
        (true, true) => "on: repositories without a KMS key are encrypted with the cluster's key",
        (true, false) => "on, but not all blobs are converted yet",
        (false, _) => "off: repositories without a KMS key are not encrypted",
    };
    format!("AES256 is {aes256}; {} KMS key{}", encryption.keys, if encryption.keys == 1 { "" } else { "s" })
}

/// Says how far each unfinished node is in converting its blobs.
fn conversions(conversions: &[Conversion]) -> Option<String> {
    let progress = |node: &Conversion| {
        let is_running = node.bytes_done < node.bytes_total;
        let bytes = is_running.then(|| format!("{} of {}", ByteLen(node.bytes_done), ByteLen(node.bytes_total)));
        let waiting = (node.blobs_waiting > 0).then(|| count(node.blobs_waiting, "blob") + " waiting");
        let parts: Vec<String> = bytes.into_iter().chain(waiting).collect();
        format!("{}: {}", node.node_name, if parts.is_empty() { "checking its blobs".into() } else { parts.join(", ") })
    };
    (!conversions.is_empty()).then(|| conversions.iter().map(progress).collect::<Vec<_>>().join("; "))
}

fn sizes(largest: &[ContentSize]) -> Option<String> {
    let sizes: Vec<String> =
        largest.iter().map(|content| format!("{} {}", content.name, ByteLen(content.bytes))).collect();
    (!sizes.is_empty()).then(|| sizes.join(", "))
}

fn downloads(status: &GetStatusOutput, is_cluster: bool) -> String {
    match is_cluster {
        true => format!("{} running here, {} in the cluster", status.fills_in_flight, status.cluster.fills_in_flight),
        false => format!("{} running", status.fills_in_flight),
    }
}

fn hit_ratio(day: &TrafficPeriod) -> String {
    let requests = day.hits.saturating_add(day.misses);
    // The ratio is rounded down, so that only a cache without any miss shows 100 %.
    match day.hits.saturating_mul(1_000).checked_div(requests) {
        Some(permille) => format!("{} % of {} in 24 hours", permille as f64 / 10.0, count(requests, "request")),
        None => "no requests for cached images in 24 hours".to_owned(),
    }
}

fn saved(day: &TrafficPeriod) -> String {
    let (served, fetched) = (ByteLen(day.served_bytes), ByteLen(day.upstream_bytes));
    format!("{} in 24 hours: {served} served, {fetched} downloaded", ByteLen(served.0.saturating_sub(fetched.0)))
}

fn placement(cluster: &ClusterStatus) -> &'static str {
    match cluster.unsettled_epochs.is_empty() {
        true => "the last change of nodes is complete",
        false => "blobs are moving after a change of nodes",
    }
}

fn moving(progress: Option<&MoveProgress>) -> Option<String> {
    let progress = progress.filter(|progress| progress.blobs_left > 0)?;
    let left = progress.seconds_left.map_or_else(String::new, |seconds| format!(", {} left", duration(seconds)));
    Some(format!("{} in {} to move{left}", ByteLen(progress.bytes_left), count(progress.blobs_left, "blob")))
}

fn state(upstream: &UpstreamStatus) -> String {
    match &upstream.credential_failure {
        Some(failure) => failure.clone(),
        None if upstream.circuit_open => "paused after failures".to_owned(),
        None => match upstream.last_request {
            UpstreamContact::Answered => "ok",
            UpstreamContact::Failed => "last request failed",
            UpstreamContact::None => "not contacted yet",
            UpstreamContact::Unknown => "unknown",
        }
        .to_owned(),
    }
}

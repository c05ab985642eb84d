use std::{
    io::{self, Write},
    time::Duration,
};

use clap::Args;
use flotilla_aws::flotilla::{
    ClusterStatus, ContentSize, Conversion, EncryptionStatus, GetStatus, GetStatusInput, GetStatusOutput, MoveProgress,
    ScanningStatus, UpstreamContact, UpstreamStatus,
};
use flotilla_base::{ByteLen, Timestamp};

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
    #[arg(long)]
    pub watch: bool,
    /// Seconds between refreshes of --watch
    #[arg(long, value_name = "SECONDS", default_value_t = 2.0, requires = "watch")]
    pub every: f64,
}

pub(crate) async fn run(session: &Session) -> Result<Report, CliError> {
    status_report(session, true).await
}

async fn status_report(session: &Session, largest: bool) -> Result<Report, CliError> {
    let status = session.call::<GetStatus>(&GetStatusInput { largest }).await?;
    let mut report = session.report(&status, || text(&status, session));
    if !session.json {
        report.text += &status.warnings.iter().map(|text| format!("warning: {}\n", plain(text))).collect::<String>();
    }
    Ok(report)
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
            Ok(report) => report.text,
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
        ("ring", is_cluster.then(|| ring(cluster))),
        ("waiting", (!cluster.ring_waits_for.is_empty()).then(|| cluster.ring_waits_for.join("; "))),
        ("repair", moving(cluster.repair.as_ref())),
        ("rebalance", moving(cluster.rebalance.as_ref())),
        ("short", cluster.under_replicated_blobs.filter(|count| *count > 0).map(|n| format!("{n} blobs lack copies"))),
        (
            "storage",
            Some(format!(
                "{} of {} in {} blobs, {} free on disk",
                bytes(storage.used_bytes),
                bytes(storage.max_bytes),
                storage.blobs,
                bytes(storage.free_bytes)
            )),
        ),
        ("scrub", scrub::scrub_fact(&status.integrity, session.now)),
        ("damage", scrub::damage_fact(&status.integrity)),
        ("scanning", status.scanning.as_ref().map(|scanning| scanning_fact(scanning, session.now))),
        ("encryption", status.encryption.as_ref().map(encryption_fact)),
        ("converting", status.encryption.as_ref().and_then(|encryption| conversions(&encryption.conversions))),
        ("quarantined", (storage.quarantined > 0).then(|| format!("{} corrupt blobs", storage.quarantined))),
        (
            "holds",
            Some(format!(
                "{} rules, {} templates, {} repositories",
                counts.rules, counts.templates, counts.repositories
            )),
        ),
        ("largest", sizes(&status.largest_repositories)),
        ("by rule", sizes(&status.largest_rules)),
        ("fills", Some(fills(status, is_cluster))),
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
    if !status.warnings.is_empty() {
        text.push('\n');
    }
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
    format!("Trivy on {nodes}, {}, {} images queued", database.as_deref().unwrap_or("no database yet"), scanning.queued)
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
        let waiting = (node.blobs_waiting > 0).then(|| format!("{} blobs waiting", node.blobs_waiting));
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

fn fills(status: &GetStatusOutput, is_cluster: bool) -> String {
    match is_cluster {
        true => {
            format!("{} in flight here, {} in the cluster", status.fills_in_flight, status.cluster.fills_in_flight)
        }
        false => format!("{} in flight", status.fills_in_flight),
    }
}

fn ring(cluster: &ClusterStatus) -> String {
    match cluster.unsettled_epochs.len() {
        0 => format!("epoch {}, settled", cluster.ring_epoch),
        count => format!("epoch {}, {count} not settled: blobs are being moved", cluster.ring_epoch),
    }
}

fn moving(progress: Option<&MoveProgress>) -> Option<String> {
    let progress = progress.filter(|progress| progress.blobs_left > 0)?;
    let left = progress.seconds_left.map_or_else(String::new, |seconds| format!(", {} left", duration(seconds)));
    Some(format!("{} in {} blobs to move{left}", ByteLen(progress.bytes_left), progress.blobs_left))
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

#[cfg(test)]
mod tests {
    use crate::{fake_node::FakeNode, run::tests::execute_line};

    const REPLY: &str = r#"{"version": "0.1.0", "nodeId": "00ff", "nodeName": "n1", "clusterId": "0c", "region": "us-east-1",
        "endpoint": "http://127.0.0.1:5000", "uptimeSeconds": 7300, "ready": true,
        "raft": {"leader": "00ff", "term": 2, "lastApplied": 41, "state": "Leader"},
        "storage": {"usedBytes": 1048576, "maxBytes": 21474836480, "freeBytes": 1073741824, "blobs": 3, "quarantined": 1},
        "counts": {"rules": 7, "templates": 0, "repositories": 1},
        "upstreams": [{"host": "quay.io", "circuitOpen": true}, {"host": "registry-1.docker.io", "lastRequest": "ANSWERED", "rateLimitRemaining": 98},
            {"host": "ghcr.io", "lastRequest": "NONE"}, {"host": "gcr.io", "lastRequest": "FAILED"}],
        "fillsInFlight": 0}"#;

    const CLUSTER: &str = r#"{"version": "0.1.0", "nodeId": "01", "nodeName": "n1", "clusterId": "0c", "region": "eu",
        "endpoint": "http://127.0.0.1:5000", "uptimeSeconds": 60, "ready": true,
        "raft": {"leader": "02", "term": 2, "lastApplied": 41, "state": "Follower"},
        "storage": {"usedBytes": 0, "maxBytes": 1073741824, "freeBytes": 1073741824, "blobs": 0, "quarantined": 0},
        "counts": {"rules": 0, "templates": 0, "repositories": 0}, "upstreams": [], "fillsInFlight": 1,
        "cluster": {"voters": ["01", "02"], "learners": [], "isolated": false, "level": 3, "ringEpoch": 4,
            "unsettledEpochs": [3], "fillsInFlight": 3, "underReplicatedBlobs": 5,
            "rebalance": {"blobsLeft": 2, "bytesLeft": 1048576, "bytesMoved": 0, "secondsLeft": 30}},
        "nodes": [
            {"nodeId": "01", "nodeName": "n1", "region": "eu", "zone": "a", "state": "ACTIVE", "role": "VOTER",
             "ringShare": 0.5, "weight": 1, "report": {"storage": {"usedBytes": 1048576, "maxBytes": 1073741824},
             "fillsInFlight": 1}, "appliedLag": 0},
            {"nodeId": "02", "nodeName": "n2", "region": "eu", "zone": "b", "state": "ACTIVE", "role": "LEADER",
             "ringShare": 0.5, "weight": 1, "suspect": true, "reportFailure": "it is unreachable"}],
        "warnings": ["node 'n2' is unreachable"],
        "largestRepositories": [{"name": "hub/library/app", "bytes": 2048}, {"name": "team/app", "bytes": 1024}],
        "largestRules": [{"name": "hub", "bytes": 2048}]}"#;

    #[tokio::test]
    async fn status_shows_node_details_and_upstreams() {
        let node = FakeNode::start(&[(200, REPLY)]).await;
        let report = execute_line(&node, &["status"]).await.unwrap();
        assert_eq!(
            report.text,
            "node         n1 (00ff)\n\
             version      0.1.0\n\
             endpoint     http://127.0.0.1:5000\n\
             region       us-east-1\n\
             cluster      0c\n\
             ready        yes\n\
             up           2h\n\
             raft         Leader, term 2, applied 41, leader 00ff\n\
             storage      1 MiB of 20 GiB in 3 blobs, 1 GiB free on disk\n\
             quarantined  1 corrupt blobs\n\
             holds        7 rules, 0 templates, 1 repositories\n\
             fills        0 in flight\n\
             \n\
             UPSTREAM              STATE                  PULLS LEFT\n\
             quay.io               paused after failures  -\n\
             registry-1.docker.io  ok                     98\n\
             ghcr.io               not contacted yet      -\n\
             gcr.io                last request failed    -\n"
        );
    }

    #[tokio::test]
    async fn status_says_whether_aes256_is_on_and_how_far_nodes_have_converted() {
        let converting = r#"{"encryption": {"aes256": true, "keys": 2, "conversions": [
            {"nodeName": "n1", "bytesDone": 1024, "bytesTotal": 4096}, {"nodeName": "n2", "blobsWaiting": 3}]}}"#;
        let node = FakeNode::start(&[(200, converting), (200, r#"{"encryption": {"keys": 1}}"#)]).await;
        let text = execute_line(&node, &["status"]).await.unwrap().text;
        let lines = "encryption  AES256 is on, but not all blobs are converted yet; 2 KMS keys\n\
                     converting  n1: 1 KiB of 4 KiB; n2: 3 blobs waiting\n";
        assert!(text.contains(lines), "{text}");
        let text = execute_line(&node, &["status"]).await.unwrap().text;
        let line = "encryption  AES256 is off: repositories without a KMS key are not encrypted; 1 KMS key\nholds";
        assert!(text.contains(line), "{text}");
    }

    #[tokio::test]
    async fn a_clusters_status_has_a_row_for_each_node_and_its_warnings() {
        let node = FakeNode::start(&[(200, CLUSTER)]).await;
        let report = execute_line(&node, &["status"]).await.unwrap();
        assert_eq!(
            report.text,
            "node       n1 (01)\n\
             version    0.1.0\n\
             endpoint   http://127.0.0.1:5000\n\
             region     eu\n\
             cluster    0c\n\
             ready      yes\n\
             up         1m\n\
             raft       Follower, term 2, applied 41, leader n2\n\
             level      3\n\
             ring       epoch 4, 1 not settled: blobs are being moved\n\
             rebalance  1 MiB in 2 blobs to move, 30s left\n\
             short      5 blobs lack copies\n\
             storage    0 B of 1 GiB in 0 blobs, 1 GiB free on disk\n\
             holds      0 rules, 0 templates, 0 repositories\n\
             largest    hub/library/app 2 KiB, team/app 1 KiB\n\
             by rule    hub 2 KiB\n\
             fills      1 in flight here, 3 in the cluster\n\
             \n\
             NODE  ROLE    PLACE  STATE              SHARE  DISK            LAG  FILLS  RTT\n\
             n1    voter   eu/a   active             50 %   1 MiB of 1 GiB  0    1      -\n\
             n2    leader  eu/b   active, not heard  50 %   -               -    -      -\n\
             \n\
             warning: node 'n2' is unreachable\n"
        );
    }

    /// An output that records the given number of writes and then fails with a broken pipe.
    struct ClosingPipe(Vec<String>, usize);

    impl std::io::Write for ClosingPipe {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            if self.0.len() == self.1 {
                return Err(std::io::ErrorKind::BrokenPipe.into());
            }
            self.0.push(String::from_utf8_lossy(bytes).into_owned());
            Ok(bytes.len())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[tokio::test]
    async fn watch_continues_after_failures_until_the_output_closes() {
        let node = FakeNode::start(&[(200, REPLY), (FakeNode::DISCONNECT, ""), (200, REPLY), (200, REPLY)]).await;
        let mut session = crate::run::tests::session(&node);
        let mut reader = ClosingPipe(Vec::new(), 3);
        super::watch(&mut session, 0.2, &mut reader, std::io::sink(), false).await.unwrap();
        assert!(reader.0[0].starts_with("node ") && reader.0[2].starts_with("node "), "{:?}", reader.0);
        assert!(!reader.0[1].starts_with("node "), "{:?}", reader.0[1]);
    }

    #[tokio::test]
    async fn watch_with_json_prints_only_json_to_standard_output() {
        let node = FakeNode::start(&[(200, REPLY), (FakeNode::DISCONNECT, ""), (200, REPLY), (200, REPLY)]).await;
        let mut session = crate::run::tests::session(&node);
        session.json = true;
        let (mut reader, mut notes) = (ClosingPipe(Vec::new(), 2), Vec::new());
        super::watch(&mut session, 0.2, &mut reader, &mut notes, false).await.unwrap();
        for status_report in &reader.0 {
            serde_json::from_str::<serde_json::Value>(status_report).unwrap();
        }
        assert!(notes.starts_with(b"note: "), "{}", String::from_utf8_lossy(&notes));
    }

    #[tokio::test]
    async fn json_output_is_the_api_response() {
        let node = FakeNode::start(&[(200, CLUSTER)]).await;
        let report = execute_line(&node, &["status", "--json"]).await.unwrap();
        let printed: flotilla_aws::flotilla::GetStatusOutput = serde_json::from_str(&report.text).unwrap();
        assert_eq!(printed, serde_json::from_str(CLUSTER).unwrap());
    }
}

//! `flotilla replication`: shows which images are waiting to be copied to other regions, and starts backfills.
//!
//! A new replication rule applies only to new images. A backfill also copies the images that already existed.

use clap::Subcommand;
use flotilla_aws::{
    ecr::{
        DescribeRegistry, ListReplicationBackfills, ListReplicationBackfillsInput, NoInput, ReplicationBackfillOutput,
        ReplicationBackfillSummary, ReplicationDestination, StartReplicationBackfill, StartReplicationBackfillInput,
        StopReplicationBackfill, StopReplicationBackfillInput,
    },
    flotilla::{DescribeReplication, DescribeReplicationInput, ReplicatedRegion},
};
use flotilla_base::{ByteLen, Timestamp};

use crate::{
    error::CliError,
    output::{age, plain, table},
    session::{Report, Session, paged},
};

#[derive(Subcommand, Clone, Debug)]
pub enum ReplicationCommand {
    /// Show the pending and failed images of each region
    #[command(after_long_help = "How far one image is: \
        aws ecr describe-image-replication-status --repository-name NAME --image-id imageTag=TAG")]
    Status,
    /// Copy older images to a region: those that existed before its replication rule was added
    #[command(subcommand)]
    Backfill(BackfillCommand),
}

#[derive(Subcommand, Clone, Debug)]
pub enum BackfillCommand {
    /// Start copying existing images to a region; the copying continues in the background
    Start {
        /// Destination region; a replication rule must name it
        region: String,
    },
    /// Stop a backfill; images that were copied stay
    Stop {
        /// Id of the backfill, as `flotilla replication backfill list` shows it
        id: String,
    },
    /// List the backfills of the last 90 days, the newest first
    List,
}

paged!(ListReplicationBackfills, backfills);

pub(crate) async fn run(command: ReplicationCommand, session: &Session) -> Result<Report, CliError> {
    match command {
        ReplicationCommand::Status => {
            let described = session.call::<DescribeReplication>(&DescribeReplicationInput {}).await?;
            Ok(session.report(&described, || status(&described.regions, session.now)))
        }
        ReplicationCommand::Backfill(BackfillCommand::Start { region }) => {
            let registry_id = session.call::<DescribeRegistry>(&NoInput {}).await?.registry_id;
            let destination = Some(ReplicationDestination { region, registry_id });
            let input = StartReplicationBackfillInput { destination, registry_id: None };
            let started = session.call::<StartReplicationBackfill>(&input).await?;
            Ok(session.report(&started, || changed(&started)))
        }
        ReplicationCommand::Backfill(BackfillCommand::Stop { id }) => {
            let input = StopReplicationBackfillInput { replication_backfill_id: id, registry_id: None };
            let stopped = session.call::<StopReplicationBackfill>(&input).await?;
            Ok(session.report(&stopped, || changed(&stopped)))
        }
        ReplicationCommand::Backfill(BackfillCommand::List) => {
            let listed = session.call_all::<ListReplicationBackfills>(ListReplicationBackfillsInput::default()).await?;
            Ok(session.report(&listed, || list(&listed.backfills, session.now)))
        }
    }
}

fn changed(backfill: &ReplicationBackfillOutput) -> String {
    let (id, region) = (plain(&backfill.replication_backfill_id), plain(&backfill.destination.region));
    format!("backfill {id} to {region}: {}\n", status_text(&backfill.status))
}

/// Converts an API status such as `IN_PROGRESS` to `in progress`, the style of the other commands.
fn status_text(status: &str) -> String {
    plain(status).to_lowercase().replace('_', " ")
}

fn status(regions: &[ReplicatedRegion], now: Timestamp) -> String {
    if regions.is_empty() {
        return "no rule replicates images to another region\n".to_owned();
    }
    let rows = regions.iter().map(|region| {
        let failed: u64 = region.failures.iter().map(|failures| failures.images).sum();
        let more = if region.has_more { "+" } else { "" };
        [
            region.region.clone(),
            format!("{}{more}", region.waiting_images),
            ByteLen(region.waiting_bytes).to_string(),
            region.oldest_at.map_or_else(|| "-".to_owned(), |at| age(at, now)),
            format!("{failed}{more}"),
        ]
    });
    let mut text = table(["REGION", "WAITING", "SIZE", "OLDEST", "FAILED"], rows);
    for region in regions {
        for failures in &region.failures {
            let (name, why) = (plain(&region.region), plain(&failures.failure_reason));
            text += &format!("\n{name}: {} failed: {why}", failures.images);
        }
    }
    if !text.ends_with('\n') {
        text += "\n";
    }
    text
}

fn list(backfills: &[ReplicationBackfillSummary], now: Timestamp) -> String {
    table(
        ["ID", "REGION", "STATUS", "AGE", "IMAGES", "DONE", "FAILED"],
        backfills.iter().map(|backfill| {
            let progress = backfill.progress.clone().unwrap_or_default();
            [
                backfill.replication_backfill_id.clone(),
                backfill.destination.region.clone(),
                status_text(&backfill.status),
                age(backfill.started_at, now),
                progress.total_replication_count.to_string(),
                progress.completed_replication_count.to_string(),
                progress.failed_replication_count.to_string(),
            ]
        }),
    )
}

#[cfg(test)]
mod tests {
    use crate::{
        fake_node::FakeNode,
        run::tests::{calls, execute_line},
    };

    #[tokio::test]
    async fn status_shows_the_backlog_and_failure_reasons() {
        let failures = r#"[{"failureCode": "COPY_FAILED", "failureReason": "it did not work", "images": 2}]"#;
        let far = format!(
            r#"{{"region": "eu-west-1", "waitingImages": 12, "waitingBytes": 1073741824, "oldestAt": 9e12, "failures": {failures}}}"#
        );
        let near = r#"{"region": "us-east-1", "waitingImages": 0, "waitingBytes": 0}"#;
        let node = FakeNode::start(&[(200, &format!(r#"{{"regions": [{far}, {near}]}}"#)), (200, "{}")]).await;
        let text = execute_line(&node, &["replication", "status"]).await.unwrap().text;
        let lines: Vec<Vec<&str>> = text.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(lines[0], ["REGION", "WAITING", "SIZE", "OLDEST", "FAILED"]);
        assert_eq!((lines[1][0], lines[1][1], lines[1].last()), ("eu-west-1", "12", Some(&"2")));
        assert_eq!((lines[2][0], lines[2][1], lines[2].last()), ("us-east-1", "0", Some(&"0")));
        assert!(text.ends_with("\n\neu-west-1: 2 failed: it did not work\n"), "{text}");
        let none = execute_line(&node, &["replication", "status"]).await.unwrap().text;
        assert_eq!(none, "no rule replicates images to another region\n");
    }

    #[tokio::test]
    async fn a_backfill_uses_the_nodes_registry_id() {
        let started =
            r#"{"replicationBackfillId": "7", "destination": {"region": "eu-west-1"}, "status": "PREPARING"}"#;
        let node = FakeNode::start(&[(200, r#"{"registryId": "123456789012"}"#), (200, started)]).await;
        let text = execute_line(&node, &["replication", "backfill", "start", "eu-west-1"]).await.unwrap().text;
        assert_eq!(text, "backfill 7 to eu-west-1: preparing\n");
        let sent = r#"{"destination":{"region":"eu-west-1","registryId":"123456789012"}}"#;
        assert_eq!(calls(&node)[1], ("StartReplicationBackfill".into(), sent.into()));
    }

    #[tokio::test]
    async fn backfills_are_listed_with_their_progress() {
        let backfill = r#"{"replicationBackfillId": "7", "destination": {"region": "eu"}, "status": "IN_PROGRESS",
            "startedAt": 9e12, "progress": {"totalReplicationCount": 3, "completedReplicationCount": 2}}"#;
        let node = FakeNode::start(&[(200, &format!(r#"{{"backfills": [{backfill}]}}"#))]).await;
        let text = execute_line(&node, &["replication", "backfill", "list"]).await.unwrap().text;
        assert_eq!(
            text,
            "ID  REGION  STATUS       AGE  IMAGES  DONE  FAILED\n\
             7   eu      in progress  0s   3       2     0\n"
        );
    }
}

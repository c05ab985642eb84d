use std::{
    io::{self, Write},
    time::Duration,
};

use clap::Args;
use flotilla_aws::flotilla::{ListEvents, ListEventsInput, ListEventsOutput, NumberedEvent};
use flotilla_base::count_with;
use serde_json::Value;

use crate::{
    error::CliError,
    output::{plain, short_digest},
    session::{Report, Session},
};

/// Poll interval of `--follow`.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Number of events requested per call.
const PAGE_SIZE: i64 = 1000;

#[derive(Args, Clone, Debug)]
#[command(after_long_help = "With --json each event is one line, in the format of EventBridge. If events are missed, \
        standard error says how many.")]
pub struct TailOptions {
    /// Continue with new events, until interrupted
    #[arg(long, short)]
    pub follow: bool,
    /// How many of the latest events to begin with
    #[arg(long = "limit", alias = "lines", value_name = "COUNT", default_value_t = 20)]
    #[arg( value_parser = clap::value_parser!(i64).range(1..=1000))]
    pub lines: i64,
}

pub(crate) async fn latest(options: &TailOptions, session: &Session) -> Result<Report, CliError> {
    let input = ListEventsInput { from_number: None, max_results: Some(options.lines) };
    let listed = session.call::<ListEvents>(&input).await?;
    Ok(Report::of(text(&listed, session.json)))
}

/// Writes new events to `out`, until the reader of `out` closes the pipe. A transient error is reported once to
/// `notes`, and the call is retried.
///
/// # Errors
/// Fails if the command is invalid or the caller may not list events.
pub(crate) async fn follow(
    options: &TailOptions,
    session: &Session,
    mut out: impl Write,
    mut notes: impl Write,
) -> Result<(), CliError> {
    let mut input = ListEventsInput { from_number: None, max_results: Some(options.lines) };
    let mut is_unreachable = false;
    // A failure to write a note must not fail the command.
    let mut note = |text: &str| {
        let _ = writeln!(notes, "note: {}", plain(text));
    };
    loop {
        let listed = match session.call::<ListEvents>(&input).await {
            Ok(listed) => listed,
            Err(error) if !error.is_transient() => return Err(error),
            Err(error) => {
                if !is_unreachable {
                    note(&format!("{}; retrying", error.chain()));
                }
                is_unreachable = true;
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
        };
        is_unreachable = false;
        if listed.missed > 0 {
            note(&format!(
                "{} could be shown",
                count_with(listed.missed, "event", "was discarded before it", "were discarded before they")
            ));
        }
        match out.write_all(text(&listed, session.json).as_bytes()).and_then(|()| out.flush()) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
            written => written.map_err(CliError::Write)?,
        }
        let has_more = listed.events.len() as i64 == PAGE_SIZE;
        input = ListEventsInput { from_number: Some(listed.next_number), max_results: Some(PAGE_SIZE) };
        if !has_more {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

fn text(listed: &ListEventsOutput, json: bool) -> String {
    let line = |NumberedEvent { event, .. }: &NumberedEvent| if json { event.to_string() } else { plain(&line(event)) };
    listed.events.iter().map(|event| line(event) + "\n").collect()
}

/// Formats an event as one line: time, action, region, image, digest and reason. Empty parts are omitted.
fn line(event: &Value) -> String {
    let detail = |key: &str| event["detail"][key].as_str().unwrap_or_default();
    let what = match event["detail-type"].as_str().unwrap_or_default() {
        "ECR Pull Through Cache Action" if detail("sync-status") == "SUCCESS" => "IMPORT",
        "ECR Pull Through Cache Action" => "IMPORT FAILED",
        "ECR Image Scan" | "Inspector2 Scan" if detail("scan-status") == "FAILED" => "SCAN FAILED",
        "ECR Image Scan" | "Inspector2 Scan" => "SCAN",
        "Inspector2 Finding" => return finding_line(event),
        _ => detail("action-type"),
    };
    let mut image = [detail("repository-name"), detail("image")].concat();
    if let Some((_, name)) = image.split_once(":repository/") {
        image = name.to_owned();
    }
    let counts = event["detail"]["finding-severity-counts"].as_object().into_iter().flatten();
    let counts: Vec<String> = counts.map(|(severity, count)| format!("{count} {severity}")).collect();
    if !detail("image-tag").is_empty() {
        image = format!("{image}:{}", detail("image-tag"));
    }
    let images: Vec<&str> =
        event["detail"]["images"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    if !images.is_empty() {
        image = images.join(", ");
    }
    let reason =
        [detail("failure-reason"), detail("reason"), detail("target-storage-class"), detail("node-name")].concat();
    let region = if what == "REPLICATE" { event["region"].as_str().unwrap_or_default() } else { "" };
    let parts = [
        event["time"].as_str().unwrap_or_default(),
        what,
        region,
        &image,
        &short_digest(&[detail("image-digest"), detail("blob-digest")].concat()),
        &reason,
        &counts.join(", "),
    ];
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("  ")
}

fn finding_line(event: &Value) -> String {
    let (detail, text) = (&event["detail"], |value: &Value| value.as_str().unwrap_or_default().to_owned());
    let image = &detail["resources"][0]["details"]["awsEcrContainerImage"];
    let what = if detail["status"] == "CLOSED" { "FINDING CLOSED" } else { "FINDING" }.to_owned();
    let [time, repository, digest, severity, title] =
        [&event["time"], &image["repositoryName"], &image["imageHash"], &detail["severity"], &detail["title"]]
            .map(text);
    [time, what, repository, short_digest(&digest), severity, title].join("  ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        fake_node::FakeNode,
        run::tests::{calls, execute_line, session},
    };

    const PUSHED: &str = r#"{"time": "2026-11-22T18:58:30Z", "detail-type": "ECR Image Action", "detail": {"action-type":
        "PUSH", "repository-name": "team/app", "image-tag": "v1", "image-digest": "sha256:0123456789abcdef"}}"#;
    const FAILED: &str = r#"{"time": "2026-11-22T18:58:31Z", "detail-type": "ECR Pull Through Cache Action", "detail":
        {"sync-status": "FAILURE", "repository-name": "hub/a", "failure-reason": "it is away"}}"#;

    fn page(events: &[&str], next: u64, missed: u64) -> String {
        let events: Vec<_> = events.iter().map(|event| format!(r#"{{"number": 1, "event": {event}}}"#)).collect();
        format!(r#"{{"events": [{}], "nextNumber": {next}, "missed": {missed}}}"#, events.join(","))
    }

    #[tokio::test]
    async fn the_latest_events_are_printed_one_per_line() {
        let page = page(&[PUSHED, FAILED], 3, 0);
        let node = FakeNode::start(&[(200, &page), (200, &page)]).await;
        let report = execute_line(&node, &["events", "tail", "--lines", "2"]).await.unwrap();
        assert_eq!(
            report.text,
            "2026-11-22T18:58:30Z  PUSH  team/app:v1  sha256:0123456789ab\n\
             2026-11-22T18:58:31Z  IMPORT FAILED  hub/a  it is away\n"
        );
        let report = execute_line(&node, &["events", "tail", "--json"]).await.unwrap();
        let lines: Vec<Value> = report.text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!(lines[1]["detail"]["repository-name"], "hub/a");
        assert_eq!(calls(&node)[0].1, r#"{"maxResults":2}"#);
    }

    /// An output that fails with a broken pipe after `writes` flushes, as if its reader had exited.
    struct ClosingPipe {
        text: String,
        writes: usize,
    }

    impl Write for ClosingPipe {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.text += std::str::from_utf8(bytes).unwrap();
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            self.writes -= 1;
            if self.writes == 0 { Err(io::ErrorKind::BrokenPipe.into()) } else { Ok(()) }
        }
    }

    #[tokio::test]
    async fn follow_reports_gaps_and_outages_and_continues() {
        let (first, second) = (page(&[PUSHED], 3, 0), page(&[FAILED], 20, 12));
        let cut = (FakeNode::DISCONNECT, "");
        let node = FakeNode::start(&[(200, &first), cut, cut, (200, &second)]).await;
        let (mut reader, mut notes) = (ClosingPipe { text: String::new(), writes: 2 }, Vec::new());
        let options = TailOptions { follow: true, lines: 20 };
        follow(&options, &session(&node), &mut reader, &mut notes).await.unwrap();
        assert_eq!(reader.text.lines().count(), 2, "{}", reader.text);
        let notes = String::from_utf8(notes).unwrap();
        let notes: Vec<_> = notes.lines().collect();
        assert!(notes.len() == 2 && notes[0].ends_with("retrying"), "{notes:?}");
        assert_eq!(notes[1], "note: 12 events were discarded before they could be shown");
        let bodies: Vec<_> = calls(&node).into_iter().map(|(_, body)| body).collect();
        assert_eq!(bodies[3], r#"{"fromNumber":3,"maxResults":1000}"#);
    }

    #[tokio::test]
    async fn follow_fails_immediately_if_access_is_denied() {
        let node = FakeNode::start(&[(400, r#"{"__type": "AccessDeniedException", "message": "no"}"#)]).await;
        let options = TailOptions { follow: true, lines: 20 };
        let refused = follow(&options, &session(&node), Vec::new(), Vec::new()).await;
        assert_eq!(refused.unwrap_err().code(), 1);
    }
}

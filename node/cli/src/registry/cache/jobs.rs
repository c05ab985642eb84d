//! Starts, shows and cancels the background jobs in which the cluster fetches images.

use std::{collections::BTreeSet, time::Duration};

use clap::Args;
use flotilla_aws::flotilla::{
    CancelWarming, CancelWarmingInput, DescribeWarmings, DescribeWarmingsInput, DescribeWarmingsOutput, StartWarming,
    StartWarmingInput, WARMING_IMAGES_MAX, Warming, WarmingStatus,
};
use flotilla_base::{ByteLen, count};

use crate::{
    error::CliError,
    output::{
        age, plain,
        progress::{Progress, ProgressUpdate},
        table,
    },
    session::{Report, Session},
};

/// Maximum consecutive failed polls before `--wait` gives up. This is enough to outlast a restart of the node.
const FAILURES_MAX: u32 = 30;

#[derive(Args, Clone, Debug)]
#[command(after_help = "Example:\n  flotilla cache list 1f0a3b9c --wait && kubectl rollout restart deployment/web")]
pub struct JobsOptions {
    /// Show only this job, and list its failed images
    #[arg(value_name = "ID")]
    id: Option<String>,
    /// Wait until the jobs have ended; exit with 1 if an image failed, or its job was cancelled
    #[arg(long = "wait")]
    watch: bool,
    /// Milliseconds between polls of --wait
    #[arg(long, value_name = "N", default_value_t = 2000, hide = true)]
    every_ms: u64,
}

/// Starts background jobs for the images, splitting the list if it is too long for one job.
pub(super) async fn start(input: &StartWarmingInput, session: &Session) -> Result<Report, CliError> {
    let (mut warmings, mut outcome) = (Vec::new(), Ok(()));
    for images in input.images.chunks(WARMING_IMAGES_MAX) {
        let input = StartWarmingInput { images: images.to_vec(), ..input.clone() };
        match session.call::<StartWarming>(&input).await {
            Ok(started) => warmings.push(started.warming),
            Err(error) if warmings.is_empty() => return Err(error),
            // The jobs that were already started keep running, so their ids must still be reported.
            Err(error) => {
                outcome = Err(error);
                break;
            }
        }
    }
    let started = DescribeWarmingsOutput { warmings };
    let line = |warming: &Warming| {
        let id = plain(&warming.warming_id);
        format!(
            "job {id} is fetching {}: `flotilla cache list {id}` shows its progress\n",
            count(warming.image_count, "image")
        )
    };
    let report = session.report(&started, || started.warmings.iter().map(line).collect());
    Ok(Report { outcome, ..report })
}

pub(super) async fn show(options: JobsOptions, session: &Session) -> Result<Report, CliError> {
    let is_one = options.id.is_some();
    let input = DescribeWarmingsInput { warming_id: options.id };
    let mut awaited = BTreeSet::from_iter(input.warming_id.clone());
    let described = match options.watch {
        true => watch(&input, Duration::from_millis(options.every_ms), &mut awaited, session).await?,
        false => session.call::<DescribeWarmings>(&input).await?,
    };
    let mut report = session.report(&described, || {
        let jobs = jobs_table(&described.warmings, session);
        if is_one { jobs + &failures(&described.warmings) } else { jobs }
    });
    // The list also has the jobs of the last days, and one that was cancelled then does not concern this wait.
    let unheld = |warming: &Warming| match awaited.contains(&warming.warming_id) {
        true => warming.image_count.saturating_sub(warming.held_image_count),
        false => warming.failed_images.len() as u64,
    };
    let failed: u64 = described.warmings.iter().map(unheld).sum();
    if options.watch && failed > 0 {
        report.outcome = Err(CliError::Outcome(format!("{} could not be fetched completely", count(failed, "image"))));
    }
    Ok(report)
}

pub(super) async fn cancel(id: String, session: &Session) -> Result<Report, CliError> {
    let cancelled = session.call::<CancelWarming>(&CancelWarmingInput { warming_id: id }).await?;
    Ok(session.report(&cancelled, || jobs_table(std::slice::from_ref(&cancelled.warming), session)))
}

/// Polls the jobs and shows their progress until none of them is running. Adds the running ones to `awaited`.
async fn watch(
    input: &DescribeWarmingsInput,
    every: Duration,
    awaited: &mut BTreeSet<String>,
    session: &Session,
) -> Result<DescribeWarmingsOutput, CliError> {
    let (mut progress, mut failures) = (Progress::new(), 0);
    let outcome = loop {
        let described = session.call::<DescribeWarmings>(input).await;
        let may_lack_jobs = input.warming_id.is_none() && session.client.is_isolated();
        match described {
            Ok(_) if may_lack_jobs && failures < FAILURES_MAX => failures += 1,
            Ok(_) if may_lack_jobs => {
                break Err(CliError::Outcome(
                    "the node is isolated, and cannot know whether the jobs have ended".into(),
                ));
            }
            Ok(described) => {
                let Some(step) = step(&described.warmings) else { break Ok(described) };
                failures = 0;
                let running = described.warmings.iter().filter(|it| it.status == WarmingStatus::InProgress);
                awaited.extend(running.map(|warming| warming.warming_id.clone()));
                progress.show(&step);
            }
            Err(error) if error.is_transient() && failures < FAILURES_MAX => failures += 1,
            Err(error) => break Err(error),
        }
        tokio::time::sleep(every).await;
    };
    progress.end();
    outcome
}

/// Returns the combined progress of the running jobs, or `None` if all have ended.
fn step(warmings: &[Warming]) -> Option<ProgressUpdate> {
    let running = || warmings.iter().filter(|warming| warming.status == WarmingStatus::InProgress);
    running().next()?;
    let sum = |of: fn(&Warming) -> u64| running().map(of).fold(0, u64::saturating_add);
    let all = sum(|warming| warming.image_count);
    let done = sum(|warming| warming.held_image_count.saturating_add(warming.failed_images.len() as u64));
    let bytes = ByteLen(sum(|warming| warming.held_bytes));
    Some(ProgressUpdate {
        text: format!("{done} of {}, {bytes}", count(all, "image")),
        fraction: Some((done, all)),
        seconds_left: None,
    })
}

fn jobs_table(warmings: &[Warming], session: &Session) -> String {
    table(
        ["JOB", "STATUS", "HELD", "FAILED", "SIZE", "AGE"],
        warmings.iter().map(|warming| {
            let status = match warming.status {
                WarmingStatus::InProgress => "in progress",
                WarmingStatus::Complete => "complete",
                WarmingStatus::Cancelled => "cancelled",
            };
            [
                warming.warming_id.clone(),
                status.to_owned(),
                format!("{} of {}", warming.held_image_count, warming.image_count),
                warming.failed_images.len().to_string(),
                ByteLen(warming.held_bytes).to_string(),
                age(warming.created_at, session.now),
            ]
        }),
    )
}

/// Formats a table of the failed images, or returns an empty string if there are none.
fn failures(warmings: &[Warming]) -> String {
    let failed = warmings.iter().flat_map(|warming| &warming.failed_images);
    let rows: Vec<_> = failed.map(|failed| [failed.image.clone(), failed.reason.clone()]).collect();
    if rows.is_empty() { String::new() } else { format!("\n{}", table(["FAILED IMAGE", "WHY"], rows)) }
}

#[cfg(test)]
mod tests {
    use crate::{
        fake_node::FakeNode,
        run::tests::{calls, execute_line},
    };

    fn warming(status: &str, held: u64, failed: &str) -> String {
        format!(
            r#"{{"warmingId": "1f", "status": "{status}", "createdAt": 4e9, "imageCount": 2, "heldImageCount": {held},
                "heldBytes": 2048, "failedImages": [{failed}]}}"#
        )
    }

    fn described(status: &str, held: u64, failed: &str) -> String {
        format!(r#"{{"warmings": [{}]}}"#, warming(status, held, failed))
    }

    #[tokio::test]
    async fn a_long_list_becomes_several_jobs() {
        let started = format!(r#"{{"warming": {}}}"#, warming("IN_PROGRESS", 0, ""));
        let full = r#"{"__type": "LimitExceededException", "message": "at most 100 are allowed"}"#;
        let node = FakeNode::start(&[(200, &started), (400, full)]).await;
        let folder = tempfile::tempdir().unwrap();
        let list = folder.path().join("images");
        std::fs::write(&list, "hub/a:1\n".repeat(150)).unwrap();
        let line = ["cache", "warm", "-f", list.to_str().unwrap(), "--background", "--all-nodes"];
        let report = execute_line(&node, &line).await.unwrap();
        assert_eq!(report.text, "job 1f is fetching 2 images: `flotilla cache list 1f` shows its progress\n");
        assert_eq!(report.outcome.unwrap_err().code(), 1);
        let calls = calls(&node);
        let counts: Vec<usize> = calls.iter().map(|(_, body)| body.matches("hub/a:1").count()).collect();
        assert_eq!((counts, calls[1].0.as_str()), (vec![100, 50], "StartWarming"));
        assert!(calls[0].1.ends_with(r#""platforms":[],"allNodes":true}"#), "{}", calls[0].1);
    }

    #[tokio::test]
    async fn a_job_is_watched_until_it_ends_and_says_what_failed() {
        let failed = r#"{"image": "hub/b:1", "reason": "it is gone"}"#;
        let busy = r#"{"__type": "ThrottlingException", "message": "Rate exceeded"}"#;
        let (running, ended) = (described("IN_PROGRESS", 0, ""), described("COMPLETE", 1, failed));
        let node = FakeNode::start(&[(200, &running), (400, busy), (200, &ended)]).await;
        let report = execute_line(&node, &["cache", "jobs", "1f", "--watch", "--every-ms", "1"]).await.unwrap();
        assert_eq!(
            report.text,
            "JOB  STATUS    HELD    FAILED  SIZE   AGE\n\
             1f   complete  1 of 2  1       2 KiB  0s\n\n\
             FAILED IMAGE  WHY\n\
             hub/b:1       it is gone\n"
        );
        assert_eq!(report.outcome.unwrap_err().to_string(), "1 image could not be fetched completely");
        assert_eq!(calls(&node), vec![("DescribeWarmings".to_owned(), r#"{"warmingId":"1f"}"#.to_owned()); 3]);
    }

    #[tokio::test]
    async fn waiting_for_a_job_fails_if_it_is_cancelled() {
        let (running, cancelled) = (described("IN_PROGRESS", 0, ""), described("CANCELLED", 1, ""));
        let node = FakeNode::start(&[(200, &cancelled), (200, &running), (200, &cancelled), (200, &cancelled)]).await;
        for line in [&["cache", "list", "1f", "--wait"][..], &["cache", "list", "--wait", "--every-ms", "1"]] {
            let report = execute_line(&node, line).await.unwrap();
            assert_eq!(report.outcome.unwrap_err().to_string(), "1 image could not be fetched completely");
        }
        let later = execute_line(&node, &["cache", "list", "--wait"]).await.unwrap();
        assert!(later.outcome.is_ok(), "an earlier cancellation must not fail a wait");
    }

    #[tokio::test]
    async fn a_job_is_cancelled() {
        let cancelled = format!(r#"{{"warming": {}}}"#, warming("CANCELLED", 1, ""));
        let gone = r#"{"__type": "ResourceNotFoundException", "message": "there is no warming job '2f'"}"#;
        let node = FakeNode::start(&[(200, &cancelled), (400, gone)]).await;
        let text = execute_line(&node, &["cache", "cancel", "1f"]).await.unwrap().text;
        assert!(text.contains("1f   cancelled  1 of 2"), "{text}");
        assert_eq!(execute_line(&node, &["cache", "jobs", "2f", "--watch"]).await.unwrap_err().code(), 1);
    }
}

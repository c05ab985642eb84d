//! `flotilla cache warm`: fetches images into the cache before a rollout pulls them.

use std::{path::PathBuf, time::Duration};

use clap::Args;
use flotilla_aws::flotilla::{EVICTED_AGAIN, StartWarmingInput, WarmImage, WarmImageInput, WarmImageOutput};
use flotilla_base::ByteLen;
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::Instant;

use super::jobs;
use crate::{
    error::CliError,
    files::input,
    names,
    output::{
        progress::{ByteProgress, Progress, ProgressUpdate},
        short_digest, table,
    },
    session::{Report, Session},
    time_arg,
};

/// Number of images fetched concurrently. Each image already fetches several blobs at once, so further images would
/// only wait for the same upstream.
const IMAGES_AT_ONCE: usize = 3;
/// Maximum size of the `--file` image list. This is enough to list all images of a large cluster.
const LIST_LIMIT: ByteLen = ByteLen::mib(1);
/// The progress units that one complete image contributes to the bar.
const UNITS_PER_IMAGE: u64 = 1_000;
/// The time after which the node is asked to report while a terminal shows the progress.
const TERMINAL_WAIT_SECONDS: u64 = 1;

#[derive(Args, Clone, Debug)]
#[command(after_long_help = "Examples:\n  \
    flotilla cache warm docker-hub/library/nginx:1.27 --platform linux/amd64\n  \
    flotilla cache warm docker.io/library/nginx:1.27 registry.k8s.io/pause:3.10\n  \
    flotilla cache warm -f images.txt --all-nodes       # before a rollout\n  \
    flotilla cache warm -f images.txt --background      # and `flotilla cache list` shows how far it is\n\n\
    Name images by their repository here, or by their own registry if a rule mirrors it. Images \
    stay until their space is needed. If the command is interrupted, run it again and it continues. A tag that has just \
    moved at its upstream needs `flotilla rule refresh` first.")]
pub struct WarmOptions {
    /// Images to fetch, named as clients pull them
    #[arg(value_name = "IMAGE", required_unless_present = "file")]
    images: Vec<String>,
    /// Also fetch the images in this file (- for standard input), one per line; # starts a comment
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Only this platform of multi-platform images, such as linux/arm64; may be repeated
    #[arg(long = "platform", value_name = "PLATFORM")]
    platforms: Vec<String>,
    /// Copy the images to every node, instead of only to this node and the nodes responsible for their blobs
    #[arg(long)]
    all_nodes: bool,
    /// Run as a job in the cluster, which continues even if this command or a node stops
    #[arg(long, conflicts_with = "patience")]
    background: bool,
    /// Give up on an image after this long without progress
    #[arg(long, value_name = "TIME", default_value = "3m")]
    patience: String,
    /// Milliseconds between polls
    #[arg(long, value_name = "N", default_value_t = 500, hide = true)]
    every_ms: u64,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct WarmResult {
    image: String,
    /// The last progress that the node reported for the image.
    #[serde(flatten)]
    output: WarmImageOutput,
    #[serde(skip_serializing_if = "Option::is_none")]
    failure: Option<String>,
}

#[derive(Debug, Serialize)]
struct WarmedImages {
    images: Vec<WarmResult>,
}

/// A single progress bar for all images.
struct Bar {
    progress: Progress,
    images: Vec<ImageProgress>,
}

#[derive(Clone, Default)]
struct ImageProgress {
    /// The progress out of [`UNITS_PER_IMAGE`].
    units: u64,
    stored_bytes: u64,
    /// The bytes that were stored before this command.
    skipped_bytes: u64,
    /// The bytes that all nodes together need, once that is known.
    total_bytes: Option<u64>,
}

impl Bar {
    /// Shows the latest report on an image, in which the node says that it has just received `fetched_bytes`.
    fn show(&mut self, at: usize, output: &WarmImageOutput, fetched_bytes: u64) {
        let stored = stored_bytes(output);
        let all = output.bytes.saturating_mul(output.nodes.len() as u64).max(1);
        let part = u128::from(stored.min(all)) * u128::from(UNITS_PER_IMAGE - 1) / u128::from(all);
        let image = &mut self.images[at];
        if image.total_bytes.is_none() {
            image.skipped_bytes = stored.saturating_sub(fetched_bytes);
        }
        image.units = if output.done { UNITS_PER_IMAGE } else { u64::try_from(part).unwrap_or(0) };
        image.stored_bytes = stored;
        image.total_bytes = image.total_bytes.max((output.done || output.bytes > 0).then_some(all));
        let bytes = self.bytes();
        if bytes.total > 0 {
            self.progress.show_bytes(&bytes);
        }
        self.progress.print(&ProgressUpdate {
            text: format!("{}, {}", bytes.label, ByteLen(bytes.done)),
            fraction: Some((self.sum(|image| image.units), UNITS_PER_IMAGE * self.images.len() as u64)),
            seconds_left: None,
        });
    }

    /// Takes the missing bytes of a failed image out of the total.
    fn give_up(&mut self, at: usize) {
        self.images[at].total_bytes = Some(self.images[at].stored_bytes);
    }

    fn bytes(&self) -> ByteProgress {
        let count = self.images.len() as u64;
        let known = self.sum(|image| image.total_bytes.is_some().into());
        let known_bytes = self.sum(|image| image.total_bytes.unwrap_or(0));
        // An image's size is known only once its turn has come. Until then, assume the average of the others.
        let unknown_bytes = (known_bytes / known.max(1)).saturating_mul(count - known);
        ByteProgress {
            label: format!(
                "{} of {}",
                self.sum(|image| (image.units == UNITS_PER_IMAGE).into()),
                flotilla_base::count(count, "image")
            ),
            done: self.sum(|image| image.stored_bytes),
            skipped: self.sum(|image| image.skipped_bytes),
            total: known_bytes.saturating_add(unknown_bytes),
            is_total_estimated: known < count,
        }
    }

    fn sum(&self, of: fn(&ImageProgress) -> u64) -> u64 {
        self.images.iter().map(of).fold(0, u64::saturating_add)
    }
}

fn stored_bytes(output: &WarmImageOutput) -> u64 {
    output.nodes.iter().fold(0, |sum, node| sum.saturating_add(node.held_bytes))
}

pub(super) async fn run(options: &WarmOptions, session: &Session) -> Result<Report, CliError> {
    let timeout = Duration::from_secs(time_arg::span(&options.patience)?);
    let mut images = options.images.clone();
    if let Some(file) = &options.file {
        images.extend(input::lines(&input::read(file, LIST_LIMIT)?));
    }
    if images.is_empty() {
        return Err(CliError::Usage("the list contains no images".into()));
    }
    for image in &mut images {
        *image = names::pulled(image, session).await?;
    }
    if options.background {
        let (platforms, all_nodes) = (options.platforms.clone(), options.all_nodes);
        return jobs::start(&StartWarmingInput { images, platforms, all_nodes }, session).await;
    }
    let bar = Mutex::new(Bar { progress: Progress::new(), images: vec![ImageProgress::default(); images.len()] });
    let mut warmed = stream::iter(images.into_iter().enumerate())
        .map(|(at, image)| warm(at, image, options, timeout, session, &bar))
        .buffered(IMAGES_AT_ONCE)
        .collect::<Vec<_>>()
        .await;
    let held = stream::iter(warmed.iter_mut().filter(|image| image.failure.is_none()));
    held.for_each_concurrent(IMAGES_AT_ONCE, |image| check_again(image, options, session)).await;
    bar.into_inner().progress.end();
    let failures = warmed.iter().filter(|image| image.failure.is_some()).count();
    let warmed = WarmedImages { images: warmed };
    let mut report = session.report(&warmed, || text(&warmed.images));
    if failures > 0 {
        let all = flotilla_base::count(warmed.images.len() as u64, "image");
        report.outcome = Err(CliError::Outcome(format!("{failures} of {all} could not be fetched completely")));
    }
    Ok(report)
}

/// Calls `WarmImage` repeatedly until the image is completely stored or makes no progress for `timeout`.
async fn warm(
    at: usize,
    image: String,
    options: &WarmOptions,
    timeout: Duration,
    session: &Session,
    bar: &Mutex<Bar>,
) -> WarmResult {
    let short_wait = bar.lock().progress.is_terminal().then_some(TERMINAL_WAIT_SECONDS);
    let (platforms, all_nodes) = (options.platforms.clone(), options.all_nodes);
    let mut input = WarmImageInput { image, platforms, all_nodes, wait_seconds: short_wait, check_only: None };
    let (mut last, mut last_progress) = (WarmImageOutput::default(), Instant::now());
    let failure = loop {
        let called_at = Instant::now();
        let stuck = match session.call::<WarmImage>(&input).await {
            Ok(mut output) => {
                let has_progressed = stored_bytes(&output) > stored_bytes(&last) || output.bytes > last.bytes;
                if has_progressed {
                    last_progress = Instant::now();
                }
                // Some work, such as a proof, starts again with each call. Give it the full time if nothing moved.
                input.wait_seconds = short_wait.filter(|_| has_progressed);
                // Take the member out, so that `--json` prints the same on a terminal as elsewhere.
                let fetched_bytes = output.fetched_bytes.take().unwrap_or(0);
                last = output;
                bar.lock().show(at, &last, fetched_bytes);
                if last.done {
                    break None;
                }
                why_not_done(&last)
            }
            Err(error) if error.is_transient() => error.chain(),
            Err(error) => break Some(crate::wording::without_members(error)),
        };
        if last_progress.elapsed() >= timeout {
            break Some(stuck);
        }
        // The node starts no fill between calls, so a pause after each short call would slow the warming down.
        let pause_from = if input.wait_seconds.is_some() { called_at } else { Instant::now() };
        tokio::time::sleep_until(pause_from + Duration::from_millis(options.every_ms)).await;
    };
    if failure.is_some() {
        bar.lock().give_up(at);
    }
    WarmResult { image: input.image, output: last, failure }
}

/// Fails an image that has no room to stay.
async fn check_again(warmed: &mut WarmResult, options: &WarmOptions, session: &Session) {
    // The tag may have moved meanwhile.
    let image = match &warmed.output.image_digest {
        Some(digest) if !warmed.image.contains('@') => format!("{}@{digest}", warmed.image),
        _ => warmed.image.clone(),
    };
    let (platforms, all_nodes) = (options.platforms.clone(), options.all_nodes);
    let input = WarmImageInput { image, platforms, all_nodes, wait_seconds: None, check_only: Some(true) };
    // An error, such as a rate limit, does not show that the image has gone.
    if session.call::<WarmImage>(&input).await.is_ok_and(|output| !output.done) {
        (warmed.output.done, warmed.failure) = (false, Some(EVICTED_AGAIN.to_owned()));
        warmed.output.nodes.iter_mut().for_each(|node| node.held_bytes = 0);
    }
}

fn why_not_done(output: &WarmImageOutput) -> String {
    let failures =
        output.nodes.iter().filter_map(|node| Some(format!("{}: {}", node.node_name, node.failure.as_ref()?)));
    let failures: Vec<String> = failures.collect();
    match failures.as_slice() {
        [] if output.held_up => "delayed by the rate limits of your key or by a busy node".to_owned(),
        [] => "no more data arrived".to_owned(),
        failures => failures.join("; "),
    }
}

fn text(images: &[WarmResult]) -> String {
    table(
        ["IMAGE", "DIGEST", "SIZE", "NODES", ""],
        images.iter().map(|image| {
            let output = &image.output;
            let holders = output.nodes.iter().filter(|node| node.held_bytes >= output.bytes).count();
            let skipped = output.skipped_attestation.as_ref().map(|why| format!("held without an attestation: {why}"));
            [
                image.image.clone(),
                output.image_digest.as_deref().map_or_else(|| "-".into(), short_digest),
                ByteLen(output.bytes).to_string(),
                format!("{holders} of {}", output.nodes.len()),
                image.failure.clone().or(skipped).unwrap_or_else(|| "held".into()),
            ]
        }),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        fake_node::FakeNode,
        run::tests::{calls, execute_line},
    };

    fn reply(stored: u64, done: bool) -> String {
        format!(
            r#"{{"blobs": 2, "bytes": 2048, "done": {done}, "imageDigest": "sha256:0123456789abcdef",
                "nodes": [{{"nodeName": "n1", "heldBytes": {stored}}}]}}"#
        )
    }

    #[tokio::test]
    async fn warming_polls_until_the_image_is_cached() {
        let busy = r#"{"__type": "ThrottlingException", "message": "Rate exceeded"}"#;
        let done = reply(2048, true);
        let node = FakeNode::start(&[(200, &reply(0, false)), (400, busy), (200, &done), (200, &done)]).await;
        let line = ["cache", "warm", "hub/a:1", "--platform", "linux/amd64", "--every-ms", "1"];
        let report = execute_line(&node, &line).await.unwrap();
        assert_eq!(
            report.text,
            "IMAGE    DIGEST               SIZE   NODES\n\
             hub/a:1  sha256:0123456789ab  2 KiB  1 of 1  held\n"
        );
        assert!(report.outcome.is_ok());
        let body = r#"{"image":"hub/a:1","platforms":["linux/amd64"],"allNodes":false}"#;
        assert_eq!(calls(&node)[..3], vec![("WarmImage".to_owned(), body.to_owned()); 3]);
        assert!(calls(&node)[3].1.contains(r#""checkOnly":true"#));
    }

    #[tokio::test]
    async fn warming_a_list_continues_after_a_failed_image() {
        let folder = tempfile::tempdir().unwrap();
        let list = folder.path().join("images");
        std::fs::write(&list, "# the rollout\nhub/gone:1\n\n  hub/a:1  # the web\n").unwrap();
        let done = reply(2048, true);
        let node = FakeNode::answering(move |call| {
            let gone = r#"{"__type": "ImageNotFoundException", "message": "it is not there"}"#;
            Some(if call.body.contains("gone") { (400, gone.to_owned()) } else { (200, done.clone()) })
        })
        .await;
        let report = execute_line(&node, &["cache", "warm", "-f", list.to_str().unwrap(), "--json"]).await.unwrap();
        let shown: serde_json::Value = serde_json::from_str(&report.text).unwrap();
        assert_eq!((&shown["images"][0]["image"], &shown["images"][1]["done"]), (&"hub/gone:1".into(), &true.into()));
        assert!(shown["images"][0]["failure"].as_str().unwrap().contains("it is not there"));
        assert_eq!(report.outcome.unwrap_err().to_string(), "1 of 2 images could not be fetched completely");
        assert_eq!(execute_line(&node, &["cache", "warm"]).await.unwrap_err().code(), 2);
    }

    #[test]
    fn the_total_is_estimated_until_every_size_is_known() {
        let mut bar = Bar { progress: Progress::new(), images: vec![ImageProgress::default(); 3] };
        let output = |stored, done| serde_json::from_str(&reply(stored, done)).unwrap();
        let counts = |bar: &Bar| {
            let bytes = bar.bytes();
            (bytes.done, bytes.skipped, bytes.total, bytes.is_total_estimated)
        };
        bar.show(0, &output(2048, true), 0);
        bar.show(1, &output(500, false), 400);
        bar.show(1, &output(900, false), 300);
        assert_eq!(counts(&bar), (2948, 2148, 3 * 2048, true));
        bar.give_up(2);
        assert_eq!(counts(&bar), (2948, 2148, 2 * 2048, false));
    }

    #[test]
    fn the_reason_for_a_delay_is_reported() {
        let output: WarmImageOutput = serde_json::from_str(
            r#"{"heldUp": true, "nodes": [{"nodeName": "n1"}, {"nodeName": "n2", "failure": "it has no room"}]}"#,
        )
        .unwrap();
        assert_eq!(why_not_done(&output), "n2: it has no room");
        assert!(why_not_done(&WarmImageOutput { held_up: true, ..Default::default() }).contains("limits"));
    }
}

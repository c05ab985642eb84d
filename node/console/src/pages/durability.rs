//! The cards about the backups and the bucket, which the overview and the cluster's page share.

use super::prelude::*;
use crate::format::duration;

pub(super) fn cards(cx: &Context<'_>, status: &GetStatusOutput) -> Option<Html> {
    let all = cx.allows::<ListBackups>(Scope::Cluster).then(|| link("All backups", &url("/cluster/backups", &[])));
    let backups = status.backups.as_ref().map(|status| backups(status, all, |seconds| ago(cx, seconds)));
    let cards: Vec<Html> = backups.into_iter().chain(status.bucket.as_ref().map(bucket)).collect();
    (!cards.is_empty()).then(|| columns(cards))
}

fn backups(backups: &BackupStatus, all: Option<Html>, ago: impl Fn(f64) -> Html) -> Html {
    let (tone, state) = match (backups.every_seconds, backups.last_good_at) {
        (None, _) => (Tone::Plain, "Not scheduled"),
        _ if backups.overdue => (Tone::Bad, "Overdue"),
        _ if backups.failure.is_some() => (Tone::Warning, "Failing"),
        (Some(_), None) => (Tone::Plain, "First backup pending"),
        (Some(_), Some(_)) => (Tone::Good, "On schedule"),
    };
    let last_good = backups.last_good_at.map_or_else(|| muted("None recorded"), &ago);
    let schedule = backups.every_seconds.map(|seconds| text(format!("Every {}", interval(seconds))));
    let body = facts(vec![
        ("Last good backup", last_good + backups.last_good_to.as_ref().map(detail)),
        ("Schedule", schedule.unwrap_or_default() + backups.scheduled_to.as_ref().map(detail)),
        ("Running on", backups.running_on.as_ref().map(text).unwrap_or_default()),
        ("Last failure", backups.failed_at.map(&ago).unwrap_or_default() + backups.failure.as_ref().map(detail)),
    ]);
    card("Backups", badge(tone, state) + all, body)
}

/// Formats a configured interval without rounding it.
fn interval(seconds: u64) -> String {
    match seconds {
        _ if seconds.is_multiple_of(86_400) => duration(seconds),
        _ if seconds.is_multiple_of(3_600) => count(seconds / 3_600, "hour"),
        _ if seconds.is_multiple_of(60) => count(seconds / 60, "minute"),
        _ => count(seconds, "second"),
    }
}

fn bucket(bucket: &BucketStatus) -> Html {
    let (tone, state) = match bucket {
        _ if !bucket.failures.is_empty() => (Tone::Bad, "Failing"),
        BucketStatus { damaged_blobs: 1.., .. } => (Tone::Warning, "Damaged objects"),
        BucketStatus { on: false, .. } => (Tone::Accent, "Turning off"),
        BucketStatus { counted: false, .. } => (Tone::Plain, "Counting"),
        _ if bucket.waiting.blobs > 0 => (Tone::Accent, "Uploading"),
        _ => (Tone::Good, "Up to date"),
    };
    let amount = |amount: &BlobAmount| text(format!("{} in {}", bytes(amount.bytes), count(amount.blobs, "blob")));
    let (stored, waiting) = (bucket.stored.bytes as f64, bucket.waiting.bytes as f64);
    let progress = || amount(&bucket.waiting) + meter(stored / (stored + waiting).max(1.0), Tone::Accent);
    let held = bucket.held_back.as_ref().filter(|held| held.total.blobs > 0).map(|held| {
        let shares = held.holders.iter().map(|it| detail(format!("{} for {}", bytes(it.held.bytes), it.name)));
        text(format!("{} in {}", bytes(held.total.bytes), count(held.total.blobs, "object"))) + shares.collect::<Html>()
    });
    let or_nothing = Option::unwrap_or_default;
    let body = facts(vec![
        ("URL", code(&bucket.url)),
        (
            if bucket.on { "Stored" } else { "Still to return to the disks" },
            or_nothing(bucket.counted.then(|| amount(&bucket.stored))),
        ),
        ("To upload", or_nothing((bucket.waiting.blobs > 0).then(progress))),
        ("Damaged or missing", or_nothing((bucket.damaged_blobs > 0).then(|| text(number(bucket.damaged_blobs))))),
        ("Fails on", bucket.failures.iter().map(|failure| badge(Tone::Plain, &failure.node_name)).collect()),
        ("Held back", or_nothing(held)),
        ("Kept for other clusters", bucket.other_keep_lists.iter().map(code).collect()),
    ]);
    card("Bucket", badge(tone, state), body)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_shows(card: &Html, parts: &[&str]) {
        for part in parts {
            assert!(card.to_string().contains(part), "the card must contain {part}: {card}");
        }
    }

    #[test]
    fn backups_are_on_schedule_only_after_one_has_succeeded() {
        let card = |status: &BackupStatus| backups(status, None, |seconds| text(format!("at {seconds}")));
        let mut status = BackupStatus::default();
        assert_shows(&card(&status), &["Not scheduled", "None recorded"]);
        status.every_seconds = Some(5_400);
        assert_shows(&card(&status), &["First backup pending", "Every 90 minutes"]);
        status.last_good_at = Some(7.0);
        assert_shows(&card(&status), &["On schedule", "at 7"]);
        (status.failed_at, status.failure) = (Some(9.0), Some("access denied".into()));
        assert_shows(&card(&status), &["Failing", "at 9", "access denied"]);
        status.overdue = true;
        assert_shows(&card(&status), &["Overdue"]);
    }

    #[test]
    fn the_bucket_is_up_to_date_only_after_a_count_that_found_nothing_to_do() {
        let amount = BlobAmount { blobs: 2, bytes: 2_048 };
        let done = BucketStatus { on: true, counted: true, stored: amount.clone(), ..BucketStatus::default() };
        let failures = vec![BucketFailure { node_name: "n2".into(), message: "timed out".into() }];
        for (status, parts) in [
            (done.clone(), ["Up to date", "2 KiB in 2 blobs"]),
            (BucketStatus { counted: false, ..done.clone() }, ["Counting", "URL"]),
            (BucketStatus { waiting: amount, ..done.clone() }, ["Uploading", "To upload"]),
            (BucketStatus { on: false, ..done.clone() }, ["Turning off", "Still to return"]),
            (BucketStatus { damaged_blobs: 1, ..done.clone() }, ["Damaged objects", "Damaged or missing"]),
            (BucketStatus { failures, ..done }, ["Failing", "n2"]),
        ] {
            assert_shows(&bucket(&status), &parts);
        }
    }
}

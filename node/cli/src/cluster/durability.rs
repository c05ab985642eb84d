//! Describes the backups and the bucket, for `flotilla status`, `flotilla dr status` and `flotilla doctor`.

use flotilla_aws::flotilla::{BackupStatus, BlobAmount, BucketStatus};
use flotilla_base::{ByteLen, Timestamp, count};

use crate::output::{age, duration};

type Fact = (&'static str, Option<String>);

pub(crate) fn facts(backups: Option<&BackupStatus>, bucket: Option<&BucketStatus>, now: Timestamp) -> Vec<Fact> {
    let backups = backups.into_iter().flat_map(|backups| backup_facts(backups, now));
    backups.chain(bucket.into_iter().flat_map(bucket_facts)).collect()
}

/// Says how old the last good backup is.
pub(super) fn last_backup(backups: &BackupStatus, now: Timestamp) -> String {
    let overdue = if backups.overdue { "overdue: " } else { "" };
    match backups.last_good_at.zip(backups.last_good_to.as_ref()) {
        Some((at, to)) => format!("{overdue}{} old, in {to}", age(at, now)),
        None => format!("{overdue}none recorded"),
    }
}

fn backup_facts(backups: &BackupStatus, now: Timestamp) -> [Fact; 3] {
    let running = backups.running_on.as_ref().map(|node| format!(", now running on {node}")).unwrap_or_default();
    let schedule = backups.every_seconds.zip(backups.scheduled_to.as_ref());
    let failure = backups.failed_at.zip(backups.failure.as_ref());
    [
        ("backup", Some(last_backup(backups, now))),
        ("schedule", schedule.map(|(every, to)| format!("a backup every {} to {to}{running}", interval(every)))),
        ("failed", failure.map(|(at, reason)| format!("a backup {} ago: {reason}", age(at, now)))),
    ]
}

/// Formats a configured interval without rounding it.
fn interval(seconds: u64) -> String {
    match seconds {
        _ if seconds.is_multiple_of(86_400) => duration(seconds),
        _ if seconds.is_multiple_of(3_600) => format!("{}h", seconds / 3_600),
        _ if seconds.is_multiple_of(60) => format!("{}m", seconds / 60),
        _ => format!("{seconds}s"),
    }
}

fn bucket_facts(bucket: &BucketStatus) -> [Fact; 5] {
    let amount = |amount: &BlobAmount| format!("{} in {}", ByteLen(amount.bytes), count(amount.blobs, "blob"));
    let state = match (bucket.on, bucket.counted) {
        (true, false) => "its blobs are being counted".to_owned(),
        (true, true) => amount(&bucket.stored),
        (false, false) => "being turned off".to_owned(),
        (false, true) => format!("being turned off, {} still to return to the disks", amount(&bucket.stored)),
    };
    let (damaged, lists) = (bucket.damaged_blobs, &bucket.other_keep_lists);
    let held = bucket.held_back.as_ref().filter(|held| held.total.blobs > 0).map(|held| {
        let shares = held.holders.iter().map(|holder| format!("{} for {}", ByteLen(holder.held.bytes), holder.name));
        format!(
            "{} in {}: {}",
            ByteLen(held.total.bytes),
            count(held.total.blobs, "object"),
            Vec::from_iter(shares).join(", ")
        )
    });
    [
        ("bucket", Some(format!("{}: {state}", bucket.url))),
        ("to upload", (bucket.waiting.blobs > 0).then(|| amount(&bucket.waiting))),
        ("objects", (damaged > 0).then(|| format!("{damaged} damaged or missing"))),
        ("held back", held),
        ("kept for", (!lists.is_empty()).then(|| format!("other clusters or epochs: {}", lists.join(", ")))),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(backups: &str, bucket: &str) -> String {
        let backups: Option<BackupStatus> = serde_json::from_str(backups).unwrap();
        let bucket: Option<BucketStatus> = serde_json::from_str(bucket).unwrap();
        crate::output::facts(facts(backups.as_ref(), bucket.as_ref(), Timestamp(20_000_000)))
    }

    #[test]
    fn backups_are_shown_with_their_age_schedule_and_failure() {
        assert_eq!(text("null", "null"), "", "a cluster that cannot record backups must not claim to have none");
        assert_eq!(text("{}", "null"), "backup  none recorded\n");
        let late = r#"{"overdue": true, "lastGoodAt": 5000, "lastGoodTo": "/b", "everySeconds": 5400,
            "scheduledTo": "s3://b/p", "runningOn": "n2", "failedAt": 19700, "failure": "access denied"}"#;
        assert_eq!(
            text(late, "null"),
            "backup    overdue: 4h old, in /b\n\
             schedule  a backup every 90m to s3://b/p, now running on n2\n\
             failed    a backup 5m ago: access denied\n"
        );
    }

    #[test]
    fn the_bucket_is_shown_with_the_progress_of_turning_it_on_or_off() {
        let bucket = |rest: &str| {
            text("null", &format!(r#"{{"url": "s3://b", "stored": {{"blobs": 2, "bytes": 2048}}, {rest}}}"#))
        };
        assert_eq!(bucket(r#""on": true"#), "bucket  s3://b: its blobs are being counted\n");
        assert_eq!(
            bucket(r#""counted": true"#),
            "bucket  s3://b: being turned off, 2 KiB in 2 blobs still to return to the disks\n"
        );
        let busy = r#""on": true, "counted": true, "waiting": {"blobs": 3, "bytes": 1024}, "damagedBlobs": 1,
            "heldBack": {"total": {"blobs": 4, "bytes": 4096}, "holders": [
                {"name": "backups", "held": {"bytes": 1024}}, {"name": "node 'n3'", "held": {"bytes": 3072}}]},
            "otherKeepLists": ["keep/cluster-0c-1"]"#;
        assert_eq!(
            bucket(busy),
            "bucket     s3://b: 2 KiB in 2 blobs\n\
             to upload  1 KiB in 3 blobs\n\
             objects    1 damaged or missing\n\
             held back  4 KiB in 4 objects: 1 KiB for backups, 3 KiB for node 'n3'\n\
             kept for   other clusters or epochs: keep/cluster-0c-1\n"
        );
    }
}

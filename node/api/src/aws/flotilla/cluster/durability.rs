//! The shapes of the backups and the bucket, which both the status and the recovery status contain.

use flotilla_admin::BucketOverview;
use flotilla_aws::flotilla::{BackupStatus, BlobAmount, BucketFailure, BucketStatus, HeldObjects, ObjectHolder};

pub(super) fn backups_shape(status: flotilla_admin::BackupStatus) -> BackupStatus {
    let history = status.history;
    let (last_good_at, last_good_to) = history.last_good.map(|it| (it.taken_at.seconds(), it.destination)).unzip();
    let (every_seconds, scheduled_to) = history.schedule.map(|it| (it.interval.as_secs(), it.destination)).unzip();
    let (failed_at, failure) = history.last_failure.map(|it| (it.at.seconds(), it.reason)).unzip();
    BackupStatus {
        overdue: status.is_overdue,
        last_good_at,
        last_good_to,
        every_seconds,
        scheduled_to,
        running_on: status.running_on,
        failed_at,
        failure,
    }
}

pub(super) fn bucket_shape(BucketOverview { report, failures, .. }: BucketOverview) -> BucketStatus {
    BucketStatus {
        url: report.url,
        on: report.is_on,
        counted: report.is_counted,
        stored: BlobAmount { blobs: report.stored.blobs, bytes: report.stored.bytes },
        waiting: BlobAmount { blobs: report.waiting.blobs, bytes: report.waiting.bytes },
        damaged_blobs: report.damaged,
        failures: failures.into_iter().map(|(node_name, message)| BucketFailure { node_name, message }).collect(),
        other_keep_lists: report.other_clusters,
        held_back: report.held.map(|held| HeldObjects {
            swept_at: held.swept_at.seconds(),
            total: BlobAmount { blobs: held.total.blobs, bytes: held.total.bytes },
            holders: Vec::from_iter(
                held.by_holder.into_iter().map(|(name, held)| ObjectHolder {
                    name,
                    held: BlobAmount { blobs: held.blobs, bytes: held.bytes },
                }),
            ),
        }),
    }
}

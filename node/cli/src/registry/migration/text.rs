//! Formats migrations, their progress and their notes.

use flotilla_aws::flotilla::{
    MigrationCounts, MigrationDescription, MigrationMode, MigrationNote, MigrationNoteKind, MigrationStatus,
};
use flotilla_base::{ByteLen, Timestamp, count};

use crate::output::{age, duration, facts, plain, progress::ProgressUpdate, table};

pub(super) fn list(migrations: &[MigrationDescription], now: Timestamp) -> String {
    table(
        ["ID", "SOURCE", "PREFIX", "KIND", "STATUS", "REPOSITORIES", "EVERY", "STARTED"],
        migrations.iter().map(|migration| {
            [
                migration.migration_id.clone(),
                migration.host.clone(),
                migration.prefix.clone().unwrap_or_else(|| "-".into()),
                kind(migration).into(),
                status(migration).into(),
                if is_counted(migration) { repositories(&migration.counts) } else { "hidden".into() },
                migration.interval_seconds.map_or_else(|| "-".into(), duration),
                format!("{} ago", age(migration.started_at, now)),
            ]
        }),
    )
}

pub(super) fn progress(migration: &MigrationDescription) -> ProgressUpdate {
    let MigrationCounts { repositories: all, finished_repositories, images, copied_bytes, .. } = migration.counts;
    let done = format!("{finished_repositories} of {}, {}", count(all, "repository"), count(images, "image"));
    let mut text = match (all, migration.mode) {
        _ if !is_counted(migration) => status(migration).to_owned(),
        (0, _) => format!("listing the repositories of {}", migration.host),
        (_, MigrationMode::Compare) => done,
        _ => format!("{done}, {}", ByteLen(copied_bytes)),
    };
    if let Some(reason) = &migration.reason {
        text += &format!("; {reason}");
    }
    ProgressUpdate { text, fraction: (all > 0).then_some((finished_repositories, all)), seconds_left: None }
}

/// Lists the notes, and says how many more the run has counted.
pub(super) fn notes(migration: &MigrationDescription, notes: &[MigrationNote]) -> String {
    let line = |note: &MigrationNote| {
        let kind = match note.kind {
            MigrationNoteKind::Failure => "failed",
            MigrationNoteKind::Difference => "differs",
            MigrationNoteKind::NotBrought => "not brought",
        };
        format!("{kind}: {}: {}\n", plain(&note.subject), plain(&note.reason))
    };
    let mut text: String = notes.iter().map(line).collect();
    let MigrationCounts { failures, differences, not_brought, .. } = migration.counts;
    let all = failures.saturating_add(differences).saturating_add(not_brought);
    if let Some(more) = all.checked_sub(notes.len() as u64).filter(|more| *more > 0) {
        text += &format!("… and {more} more that are not listed\n");
    }
    if text.is_empty() { text } else { text + "\n" }
}

pub(super) fn summary(migration: &MigrationDescription) -> String {
    let (counts, is_counted) = (&migration.counts, is_counted(migration));
    let unless_zero = |count: u64| (count > 0).then(|| count.to_string());
    let (images, blobs) = (count(counts.copied_images, "image"), count(counts.copied_blobs, "blob"));
    let mut copied = format!("{images}, {blobs}, {}", ByteLen(counts.copied_bytes));
    if counts.copied_settings > 0 {
        copied += &format!(", {}", count(counts.copied_settings, "setting"));
    }
    let in_mode = |mode| migration.mode == mode;
    let is_compared = in_mode(MigrationMode::Compare) && migration.status == MigrationStatus::Complete;
    let every = |seconds| format!("{} after each run, until `flotilla migration delete`", duration(seconds));
    facts([
        (kind(migration), Some(migration.migration_id.clone())),
        ("source", Some(migration.host.clone())),
        ("prefix", migration.prefix.clone()),
        ("status", Some(status(migration).to_owned())),
        ("reason", migration.reason.clone()),
        ("counts", (!is_counted).then(|| "hidden, because you are denied one of the repositories".to_owned())),
        ("repositories", is_counted.then(|| repositories(counts))),
        ("images", is_counted.then(|| counts.images.to_string())),
        ("copied", (is_counted && in_mode(MigrationMode::Copy)).then(|| copied.clone())),
        ("would copy", (is_counted && in_mode(MigrationMode::DryRun)).then_some(copied)),
        ("differences", unless_zero(counts.differences).or_else(|| is_compared.then(|| "none".to_owned()))),
        ("failures", unless_zero(counts.failures)),
        ("not brought", unless_zero(counts.not_brought)),
        ("runs again", migration.interval_seconds.map(every)),
    ])
}

/// Says why a run that has ended is not complete.
pub(super) fn shortfall(migration: &MigrationDescription) -> Option<String> {
    let MigrationCounts { failures, differences, images, .. } = migration.counts;
    let kind = kind(migration);
    match migration.status {
        MigrationStatus::Complete
            if migration.mode == MigrationMode::Compare && images == 0 && is_counted(migration) =>
        {
            Some("the comparison has found no image at the source that passes the filters".to_owned())
        }
        MigrationStatus::Complete | MigrationStatus::InProgress => None,
        MigrationStatus::Failed => {
            Some(format!("the {kind} has failed: {}", migration.reason.as_deref().unwrap_or("no reason is given")))
        }
        MigrationStatus::Incomplete if !is_counted(migration) => Some(format!("the {kind} is incomplete")),
        MigrationStatus::Incomplete => {
            let found = [(failures, "failure"), (differences, "difference")].into_iter().filter(|it| it.0 > 0);
            let found: Vec<String> = found.map(|(n, noun)| count(n, noun)).collect();
            Some(format!("the {kind} has ended with {}", found.join(" and ")))
        }
    }
}

fn is_counted(migration: &MigrationDescription) -> bool {
    migration.counts_hidden != Some(true)
}

fn repositories(counts: &MigrationCounts) -> String {
    format!("{} of {}", counts.finished_repositories, counts.repositories)
}

fn kind(migration: &MigrationDescription) -> &'static str {
    match migration.mode {
        MigrationMode::Copy => "migration",
        MigrationMode::DryRun => "dry run",
        MigrationMode::Compare => "comparison",
    }
}

fn status(migration: &MigrationDescription) -> &'static str {
    match migration.status {
        MigrationStatus::InProgress => "in progress",
        MigrationStatus::Complete => "complete",
        MigrationStatus::Incomplete => "incomplete",
        MigrationStatus::Failed => "failed",
    }
}

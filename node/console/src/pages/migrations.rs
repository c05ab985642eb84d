//! Migrations, with their progress and their notes.

pub(crate) mod form;

use super::prelude::*;
use crate::format::{duration, principal_name};

const PATH: &str = "/registry/migrations";
const TITLE: &str = "Migrations";

pub(crate) async fn list(cx: &Context<'_>) -> Reply {
    let migrations = cx.call::<DescribeMigrations>(&DescribeMigrationsInput::default()).await?.migrations;
    let rows = migrations.iter().map(|migration| {
        [
            link(&migration.host, &url("/registry/migrations/show", &[("id", &migration.migration_id)]))
                + migration.prefix.as_ref().map(|prefix| detail(format!("to {prefix}"))),
            text(mode(migration)),
            state(migration),
            figure(migration, progress(&migration.counts)),
            figure(migration, copied(migration)),
            ago(cx, migration.started_at),
        ]
    });
    let headings = ["Source", "Mode", "State", "Repositories", "Images", "Started"];
    let start = button(Tone::Accent, "Start migration", &url("/registry/migrations/create", &[]));
    Ok(Page::new(TITLE)
        .intro("A migration copies another registry into this one.")
        .action(cx.allows::<StartMigration>(Scope::Registry).then_some(start))
        .live()
        .add(card("", None, table(headings, rows, "There are no migrations.")))
        .into())
}

/// Returns the migration that the URL names.
async fn describe(cx: &Context<'_>) -> Result<MigrationDescription, ApiError> {
    let input = DescribeMigrationsInput { migration_id: Some(cx.query.get("id").to_owned()) };
    let gone = || ApiError::new(ErrorCode::RESOURCE_NOT_FOUND, "There is no such migration.");
    cx.call::<DescribeMigrations>(&input).await?.migrations.pop().ok_or_else(gone)
}

/// Returns whether the migration is running, or will run again.
fn is_active(migration: &MigrationDescription) -> bool {
    migration.status == MigrationStatus::InProgress || migration.interval_seconds.is_some()
}

pub(crate) async fn show(cx: &Context<'_>) -> Reply {
    let migration = describe(cx).await?;
    let migration_id = migration.migration_id.clone();
    let counts = &migration.counts;
    let summary = facts(vec![
        ("State", state(&migration)),
        ("Mode", text(mode(&migration))),
        ("Prefix", text(migration.prefix.as_deref().unwrap_or_default()).or("None")),
        ("Repositories", figure(&migration, progress(counts))),
        ("Images", figure(&migration, copied(&migration))),
        ("Settings", figure(&migration, number(counts.copied_settings))),
        ("Failures", figure(&migration, number(counts.failures))),
        ("Differences", figure(&migration, number(counts.differences))),
        ("Not brought", figure(&migration, number(counts.not_brought))),
        ("Run", text(number(migration.run))),
        ("Started", ago(cx, migration.started_at)),
        ("Ended", migration.ended_at.map(|at| ago(cx, at)).unwrap_or_default()),
        ("Started by", text(principal_name(&migration.started_by))),
    ]);
    let page = Page::new(format!("Migration from {}", migration.host)).below(TITLE, url(PATH, &[]));
    let label = if is_active(&migration) { "Stop migration" } else { "Delete migration" };
    let delete = button(Tone::Bad, label, &url("/registry/migrations/delete", &[("id", &migration_id)]));
    let page = page.action(cx.allows::<DeleteMigration>(Scope::Registry).then_some(delete));
    let page = page.live().add(card("Latest run", None, summary));
    let input =
        ListMigrationNotesInput { migration_id, max_results: Some(PAGE_SIZE), next_token: cx.query.optional("after") };
    let Some(found) = cx.call_if_allowed::<ListMigrationNotes>(Scope::Registry, &input).await? else {
        return Ok(page.into());
    };
    let rows = found.notes.iter().map(|note| {
        let kind = match note.kind {
            MigrationNoteKind::Failure => badge(Tone::Bad, "Failure"),
            MigrationNoteKind::Difference => badge(Tone::Warning, "Difference"),
            MigrationNoteKind::NotBrought => badge(Tone::Plain, "Not brought"),
        };
        [kind, text(&note.subject), text(&note.reason)]
    });
    let notes = card("Notes", None, table(["Kind", "Subject", "Reason"], rows, "The run has no notes."));
    Ok(page.add(notes).add(pager(cx, found.next_token.as_deref())).into())
}

fn mode(migration: &MigrationDescription) -> String {
    match (migration.mode, migration.interval_seconds) {
        (MigrationMode::Copy, Some(seconds)) => format!("Copy, every {}", duration(seconds)),
        (MigrationMode::Copy, None) => "Copy".to_owned(),
        (MigrationMode::DryRun, _) => "Dry run".to_owned(),
        (MigrationMode::Compare, _) => "Comparison".to_owned(),
    }
}

fn state(migration: &MigrationDescription) -> Html {
    let state = match migration.status {
        MigrationStatus::InProgress => badge(Tone::Accent, "In progress"),
        MigrationStatus::Complete => badge(Tone::Good, "Complete"),
        MigrationStatus::Incomplete => badge(Tone::Warning, "Incomplete"),
        MigrationStatus::Failed => badge(Tone::Bad, "Failed"),
    };
    state + migration.reason.as_ref().map(detail)
}

fn figure(migration: &MigrationDescription, value: String) -> Html {
    if migration.counts_hidden == Some(true) { text("Hidden") } else { text(value) }
}

fn progress(counts: &MigrationCounts) -> String {
    format!("{} of {}", number(counts.finished_repositories), number(counts.repositories))
}

fn copied(migration: &MigrationDescription) -> String {
    let MigrationCounts { images, copied_images, copied_bytes, .. } = migration.counts;
    let share = format!("{} of {}", number(copied_images), number(images));
    match migration.mode {
        MigrationMode::Copy => format!("{share} copied, {}", bytes(copied_bytes)),
        MigrationMode::DryRun => format!("{share} to copy, {}", bytes(copied_bytes)),
        MigrationMode::Compare => format!("{} compared", number(images)),
    }
}

//! Migrations, which copy another registry into this one.

use std::time::Duration;

use flotilla_aws::flotilla::{
    DeleteMigration, DeleteMigrationInput, DescribeMigrations, DescribeMigrationsInput, DescribeMigrationsOutput,
    ListMigrationNotes, ListMigrationNotesInput, ListMigrationNotesOutput, MigrationCounts, MigrationDescription,
    MigrationMode, MigrationNote, MigrationNoteKind, MigrationOutput, MigrationStatus, StartMigration,
    StartMigrationInput,
};
use flotilla_base::Timestamp;
use flotilla_registry::{
    Glob,
    document::{GlobFilter, Login, Migration, MigrationSettings, RunMode, RunNote, RunNoteKind},
};
use serde_json::json;

use crate::aws::{
    Call, Failure, calls,
    page::{Page, invalid_token},
};

calls! {
    "flotilla" registry {
        StartMigration: start,
        DescribeMigrations: describe,
        ListMigrationNotes: list_notes,
        DeleteMigration: delete,
    } repository {}
}

async fn start(call: Call<'_>, input: StartMigrationInput) -> Result<MigrationOutput, Failure> {
    // No name ends in a slash, so such a pattern means a prefix.
    let glob = |text: String| Glob(if text.ends_with('/') { text + "*" } else { text });
    let filter = |include: Vec<String>, exclude: Vec<String>| GlobFilter {
        include: include.into_iter().map(glob).collect(),
        exclude: exclude.into_iter().map(glob).collect(),
    };
    let settings = MigrationSettings {
        host: input.host,
        prefix: input.prefix.map(|prefix| prefix.trim_end_matches('/').to_owned()),
        mode: match input.mode {
            MigrationMode::Copy => RunMode::Copy,
            MigrationMode::DryRun => RunMode::DryRun,
            MigrationMode::Compare => RunMode::Compare,
        },
        login: match (input.credential_arn, input.custom_role_arn) {
            (Some(secret), _) => Login::Secret(secret),
            (None, Some(role)) => Login::Role(role),
            (None, None) => Login::Anonymous,
        },
        repositories: input.repositories,
        names: filter(input.include, input.exclude),
        tags: filter(input.include_tags, input.exclude_tags),
        anonymous_allowed: input.anonymous_allowed,
        interval: input.interval_seconds.map(Duration::from_secs),
    };
    let (started, replaced) = call.services().migrations.start(call.permit, settings).await?;
    let warning = replaced
        .filter(|former| former.is_at_work() && selection_of(&former.settings) != selection_of(&started.settings))
        .map(|_| "this has replaced a running or repeating migration of the same source with other filters".to_owned());
    Ok(MigrationOutput { migration: shape(started), warning })
}

async fn describe(call: Call<'_>, input: DescribeMigrationsInput) -> Result<DescribeMigrationsOutput, Failure> {
    let migrations = &call.services().migrations;
    let found = match &input.migration_id {
        Some(id) => vec![migrations.find(call.permit, id).await?],
        None => migrations.list(call.permit).await?,
    };
    let mut output = DescribeMigrationsOutput::default();
    for migration in found {
        output.migrations.push(visible_shape(call, migration).await?);
    }
    Ok(output)
}

async fn list_notes(call: Call<'_>, input: ListMigrationNotesInput) -> Result<ListMigrationNotesOutput, Failure> {
    let page = Page::read::<ListMigrationNotes>(call, input.next_token.as_deref(), input.max_results)?;
    let after = page.after.as_deref().map(str::parse::<u32>).transpose().map_err(|_| invalid_token())?;
    let from = after.map_or(0, |after| after.saturating_add(1));
    let mut notes =
        call.services().migrations.notes(call.permit, &input.migration_id, from, page.fetch_count()).await?;
    let next_token = page.truncate::<ListMigrationNotes, _>(call, &mut notes, |(position, _)| position.to_string())?;
    Ok(ListMigrationNotesOutput { notes: notes.into_iter().map(|(_, note)| note_shape(note)).collect(), next_token })
}

async fn delete(call: Call<'_>, input: DeleteMigrationInput) -> Result<MigrationOutput, Failure> {
    let deleted = call.services().migrations.delete(call.permit, &input.migration_id).await?;
    Ok(MigrationOutput { migration: visible_shape(call, deleted).await?, warning: None })
}

/// Returns a short value that differs between settings which select different images.
fn selection_of(settings: &MigrationSettings) -> String {
    let selection = json!([settings.repositories, settings.names, settings.tags]).to_string();
    blake3::hash(selection.as_bytes()).to_hex()[..12].to_owned()
}

fn note_shape(RunNote { kind, subject, reason, .. }: RunNote) -> MigrationNote {
    let kind = match kind {
        RunNoteKind::Failure => MigrationNoteKind::Failure,
        RunNoteKind::Difference => MigrationNoteKind::Difference,
        RunNoteKind::NotBrought => MigrationNoteKind::NotBrought,
    };
    MigrationNote { kind, subject, reason }
}

async fn visible_shape(call: Call<'_>, migration: Migration) -> Result<MigrationDescription, Failure> {
    if !call.services().migrations.hides_counts(call.permit, &migration).await? {
        return Ok(shape(migration));
    }
    Ok(MigrationDescription { counts: MigrationCounts::default(), counts_hidden: Some(true), ..shape(migration) })
}

fn shape(migration: Migration) -> MigrationDescription {
    let next_run_at = migration.next_run_at().map(Timestamp::seconds);
    let Migration { id, by, settings, run } = migration;
    let mut counts = run.counts;
    counts += run.unfinished_counts;
    MigrationDescription {
        migration_id: id,
        selection: Some(selection_of(&settings)),
        host: settings.host,
        mode: match settings.mode {
            RunMode::Copy => MigrationMode::Copy,
            RunMode::DryRun => MigrationMode::DryRun,
            RunMode::Compare => MigrationMode::Compare,
        },
        status: match (run.ended_at, &run.reason) {
            (None, _) => MigrationStatus::InProgress,
            (Some(_), Some(_)) => MigrationStatus::Failed,
            (Some(_), None) if run.is_complete() => MigrationStatus::Complete,
            (Some(_), None) => MigrationStatus::Incomplete,
        },
        started_by: by.principal.0,
        run: run.number,
        started_at: run.started_at.seconds(),
        counts: MigrationCounts {
            repositories: counts.repositories,
            finished_repositories: counts.finished_repositories,
            images: counts.images,
            copied_images: counts.copied_images,
            copied_blobs: counts.copied_blobs,
            copied_bytes: counts.copied_bytes,
            copied_settings: counts.copied_settings,
            failures: counts.failures,
            differences: counts.differences,
            not_brought: counts.not_brought,
        },
        prefix: settings.prefix,
        interval_seconds: settings.interval.map(|interval| interval.as_secs()),
        ended_at: run.ended_at.map(Timestamp::seconds),
        next_run_at,
        counts_hidden: None,
        reason: if run.ended_at.is_some() { run.reason } else { run.reason.map(|it| format!("waiting: {it}")) },
    }
}

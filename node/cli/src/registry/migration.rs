//! `flotilla migrate` and `flotilla migration`: start and follow the copying of another registry. The cluster does the
//! work, so these commands may stop at any time.

#[cfg(test)]
mod tests;
mod text;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use clap::{Args, Subcommand};
use flotilla_aws::flotilla::{
    DeleteMigration, DeleteMigrationInput, DescribeMigrations, DescribeMigrationsInput, ListMigrationNotes,
    ListMigrationNotesInput, MigrationDescription, MigrationMode, MigrationNote, MigrationOutput, MigrationStatus,
    StartMigration, StartMigrationInput,
};
use serde::Serialize;
use tokio::time::Instant;

use crate::{
    access::login_options::LoginArgs,
    error::CliError,
    files::input,
    output::{plain, progress::Progress},
    session::{Report, Session, WARNING, paged},
    time_arg,
};

/// The pause between two polls. It begins short, so that a small run is reported at once, and doubles.
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// How long the node may be out of reach while a run is followed. This outlasts a restart of its machine.
const PATIENCE: Duration = Duration::from_secs(300);

#[derive(Args, Clone, Debug)]
#[command(after_long_help = "Examples:\n  \
    flotilla migrate registry.example.com --dry-run      # how much is there?\n  \
    flotilla migrate registry.example.com --prefix old --username robot --password-stdin\n  \
    flotilla migrate 111122223333.dkr.ecr.eu-west-1.amazonaws.com --secret ecr --every 10m\n  \
    flotilla migrate registry.example.com --compare      # is anything missing here?\n\n\
    The cluster does the copying, which continues if this command or a node stops. Nothing is ever deleted, and a \
    second run copies only what is new. The command exits with 1 if something failed or differs.")]
pub struct MigrateOptions {
    /// Registry to copy; unless it is built in or Amazon ECR, it must be in the nodes' rules.allowed_upstreams
    host: String,
    /// Store the repositories below this prefix
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<String>,
    /// Only the repositories whose names at the source match, such as 'team/*'; may be repeated
    #[arg(long, value_name = "GLOB")]
    include: Vec<String>,
    /// Leave out the repositories whose names at the source match; may be repeated
    #[arg(long, value_name = "GLOB")]
    exclude: Vec<String>,
    /// Only the tags that match, such as 'v*', with their signatures; may be repeated
    #[arg(long = "include-tag", value_name = "GLOB")]
    include_tags: Vec<String>,
    /// Leave out the tags that match; may be repeated
    #[arg(long = "exclude-tag", value_name = "GLOB")]
    exclude_tags: Vec<String>,
    /// Take the repositories from this file (- for standard input), one per line; # starts a comment
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
    #[command(flatten)]
    login: LoginArgs,
    /// Leave the repositories open to anonymous callers, although a credential fetched their images
    #[arg(long)]
    anonymous: bool,
    /// Run again this long after each run, such as 10m, until the migration is removed
    #[arg(long, value_name = "TIME", conflicts_with_all = ["dry_run", "compare"])]
    every: Option<String>,
    /// Count the images and bytes that would be copied, and copy nothing
    #[arg(long)]
    dry_run: bool,
    /// List what the source has and this registry lacks, and copy nothing
    #[arg(long, conflicts_with = "dry_run")]
    compare: bool,
    /// Do not wait for the end of the run
    #[arg(long)]
    background: bool,
}

#[derive(Subcommand, Clone, Debug)]
pub enum MigrationCommand {
    /// List the migrations, each with its latest run
    List,
    /// Show a migration's latest run, and all that it could not bring
    Show {
        /// Id of the migration, as `flotilla migration list` shows it
        id: String,
        /// Wait until the run has ended; exit with 1 if something failed or differs
        #[arg(long = "wait")]
        watch: bool,
    },
    /// Stop a migration and forget it; the images that it has brought stay
    Delete {
        /// Id of the migration, as `flotilla migration list` shows it
        id: String,
    },
}

/// The output of `--json`.
#[derive(Debug, Serialize)]
struct MigrationWithNotes {
    migration: MigrationDescription,
    notes: Vec<MigrationNote>,
}

paged!(ListMigrationNotes, notes);

pub(crate) async fn migrate(options: MigrateOptions, session: &Session) -> Result<Report, CliError> {
    let MigrateOptions { host, prefix, include, exclude, include_tags, exclude_tags, .. } = options;
    let mode = match (options.dry_run, options.compare) {
        (true, _) => MigrationMode::DryRun,
        (_, true) => MigrationMode::Compare,
        _ => MigrationMode::Copy,
    };
    if options.file.as_deref() == Some(Path::new(input::STDIN)) && options.login.reads_stdin() {
        return Err(CliError::Usage("standard input cannot hold both the list and the password".into()));
    }
    let repositories = options.file.as_deref().map(read_list).transpose()?.unwrap_or_default();
    let interval_seconds = options.every.as_deref().map(time_arg::span).transpose()?;
    let login = options.login.store(&secret_folder(mode, prefix.as_deref()), &host, session).await?;
    let input = StartMigrationInput {
        host,
        mode,
        anonymous_allowed: options.anonymous,
        repositories,
        include,
        exclude,
        include_tags,
        exclude_tags,
        prefix,
        credential_arn: login.credential_arn.clone(),
        custom_role_arn: login.custom_role_arn.clone(),
        interval_seconds,
    };
    let MigrationOutput { migration: started, warning } =
        login.undo_if_refused(session.call::<StartMigration>(&input).await, session).await?;
    let mut report = if options.background {
        let id = plain(&started.migration_id);
        let text = format!("migration {id} is running: `flotilla migration show {id} --wait` follows it\n");
        session.report(&MigrationWithNotes { migration: started, notes: Vec::new() }, || text)
    } else {
        follow(started, session).await?
    };
    report.notes.extend(login.notes);
    report.notes.extend(warning.map(|text| format!("{WARNING}{}", plain(&text))));
    Ok(report)
}

pub(crate) async fn run(command: MigrationCommand, session: &Session) -> Result<Report, CliError> {
    match command {
        MigrationCommand::List => {
            let listed = session.call::<DescribeMigrations>(&DescribeMigrationsInput::default()).await?;
            Ok(session.report(&listed, || text::list(&listed.migrations, session.now)))
        }
        MigrationCommand::Show { id, watch: true } => follow(describe(&id, session).await?, session).await,
        MigrationCommand::Show { id, watch: false } => with_notes(describe(&id, session).await?, session).await,
        MigrationCommand::Delete { id } => {
            let deleted = session.call::<DeleteMigration>(&DeleteMigrationInput { migration_id: id }).await?;
            let id = plain(&deleted.migration.migration_id);
            Ok(session.report(&deleted, || format!("migration {id} is removed; its images stay\n")))
        }
    }
}

/// Returns the first part of the name under which a password is stored. Each migration has its own, so that a mistyped
/// or another team's password does not replace one that is in use.
fn secret_folder(mode: MigrationMode, prefix: Option<&str>) -> String {
    let kind = match mode {
        MigrationMode::Copy => "migration",
        MigrationMode::DryRun => "migration-dry-run",
        MigrationMode::Compare => "migration-compare",
    };
    prefix.map_or_else(|| kind.to_owned(), |prefix| format!("{kind}/{}", prefix.trim_end_matches('/')))
}

/// Reads a list of repositories. An empty list is refused, because it would select all of them.
fn read_list(file: &Path) -> Result<Vec<String>, CliError> {
    let names: Vec<String> = input::lines(&input::read(file, input::DOCUMENT_LIMIT)?).collect();
    let file = input::name(file).display();
    if let Some(name) = names.iter().find(|name| name.contains(|c: char| c.is_whitespace() || ":@,\"".contains(c))) {
        let name: String = name.chars().take(100).collect();
        let advice = "write one name per line, without a host or a tag";
        return Err(CliError::Usage(format!("'{name}' in {file} is not the name of a repository: {advice}")));
    }
    if names.is_empty() {
        return Err(CliError::Usage(format!("{file} lists no repository")));
    }
    Ok(names)
}

async fn describe(id: &str, session: &Session) -> Result<MigrationDescription, CliError> {
    let input = DescribeMigrationsInput { migration_id: Some(id.to_owned()) };
    let found = session.call::<DescribeMigrations>(&input).await?.migrations.pop();
    found.ok_or_else(|| CliError::Outcome(format!("there is no migration {id}")))
}

/// Shows the progress of a run until it has ended. The outcome is a failure unless the run is complete.
async fn follow(migration: MigrationDescription, session: &Session) -> Result<Report, CliError> {
    let (id, mut progress) = (plain(&migration.migration_id), Progress::new());
    let ended = wait_for_end(migration, &mut progress, session).await;
    progress.end();
    let ended = match ended {
        Ok(ended) => ended,
        Err(error) if error.is_transient() => {
            let advice = format!("the run goes on: `flotilla migration show {id} --wait` follows it on any node");
            return Ok(Report { text: String::new(), notes: vec![advice], outcome: Err(error) });
        }
        Err(error) => return Err(error),
    };
    let outcome = text::shortfall(&ended).map_or(Ok(()), |why| Err(CliError::Outcome(why)));
    Ok(Report { outcome, ..with_notes(ended, session).await? })
}

async fn wait_for_end(
    mut migration: MigrationDescription,
    progress: &mut Progress,
    session: &Session,
) -> Result<MigrationDescription, CliError> {
    let (mut pause, mut answered_at) = (FIRST_PAUSE, Instant::now());
    while migration.status == MigrationStatus::InProgress {
        progress.show(&text::progress(&migration));
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(MAX_PAUSE);
        match describe(&migration.migration_id, session).await {
            // Behind a load balancer, a node that lags may still describe the end of the previous run.
            Ok(described) if described.started_at < migration.started_at => {}
            // Nodes of release 0.3.0 name no selection.
            Ok(described)
                if described.selection.as_ref().zip(migration.selection.as_ref()).is_some_and(|(a, b)| a != b) =>
            {
                let by = plain(&described.started_by);
                return Err(CliError::Outcome(format!("{by} has replaced this run by one with other filters")));
            }
            Ok(described) => (migration, answered_at) = (described, Instant::now()),
            Err(error) if error.is_transient() && answered_at.elapsed() < PATIENCE => {}
            Err(error) => return Err(error),
        }
    }
    Ok(migration)
}

async fn with_notes(migration: MigrationDescription, session: &Session) -> Result<Report, CliError> {
    let input = ListMigrationNotesInput { migration_id: migration.migration_id.clone(), ..Default::default() };
    let shown = MigrationWithNotes { migration, notes: session.call_all::<ListMigrationNotes>(input).await?.notes };
    Ok(session.report(&shown, || text::notes(&shown.migration, &shown.notes) + &text::summary(&shown.migration)))
}

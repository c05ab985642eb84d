//! Operations that copy another registry into this one.

use serde::{Deserialize, Serialize};

use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

/// Maximum number of bytes in all listed repository names together, so that a migration fits into one log entry.
pub const MIGRATION_LIST_BYTES_MAX: usize = 40 << 10;
/// Maximum number of patterns in each of the four filters.
const PATTERNS_MAX: usize = 20;
const PATTERN_LENGTH_MAX: usize = 100;
const INTERVAL_SECONDS: std::ops::RangeInclusive<u64> = 1..=30 * 24 * 3600;
const ID_LENGTH_MAX: usize = 64;

operation!(
    /// Starts a run of the migration that has this host, prefix and mode, and creates that migration if necessary. A
    /// run that is in progress with the same settings continues. The run survives the caller and any node.
    Flotilla::StartMigration(StartMigrationInput) -> MigrationOutput, check = check_start
);
operation!(
    /// Describes migrations and their progress.
    Flotilla::DescribeMigrations(DescribeMigrationsInput) -> DescribeMigrationsOutput,
    check = |input| input.migration_id.as_deref().map_or(Ok(()), check_id)
);
operation!(
    /// Lists the notes of a migration's latest run.
    Flotilla::ListMigrationNotes(ListMigrationNotesInput) -> ListMigrationNotesOutput,
    check = |input| check_id(&input.migration_id).and_then(|()| validate::max_results(input.max_results, 1000))
);
operation!(
    /// Stops a migration and forgets it. The images that it has brought stay.
    Flotilla::DeleteMigration(DeleteMigrationInput) -> MigrationOutput, check = |input| check_id(&input.migration_id)
);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum MigrationMode {
    /// Copies the source. This is the default.
    #[default]
    Copy,
    /// Counts what a copy would transfer.
    DryRun,
    /// Notes each difference between the source and this registry.
    Compare,
}

crate::shape::leaves!(MigrationMode);

/// The state of a migration's latest run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum MigrationStatus {
    #[default]
    InProgress,
    /// The run has read everything that it had to, and has no failure and no difference.
    Complete,
    /// The run has ended with failures or differences, which its notes name.
    Incomplete,
    /// The run could not go on, for example because the source's repositories cannot be listed.
    Failed,
}

crate::shape::leaves!(MigrationStatus);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum MigrationNoteKind {
    /// An image or a listing could not be read or stored. Another run tries it again.
    #[default]
    Failure,
    /// An image or a tag of the source is missing here, or is another one.
    Difference,
    /// A setting or an image of the source does not carry over, or needs the operator's attention.
    NotBrought,
}

crate::shape::leaves!(MigrationNoteKind);

shapes! {
    StartMigrationInput {
        /// The source's host, as in a cache rule's `upstreamRegistryUrl`.
        host: String,
        mode: MigrationMode,
        /// The source's repositories. If the list is empty, the source is asked for them.
        repositories: Vec<String>,
        /// Patterns for the names at the source. An empty list selects all names.
        include: Vec<String>,
        /// Patterns for the names to leave out, even if `include` selects them.
        exclude: Vec<String>,
        /// Patterns for tags. An empty list selects all tags. If both lists are empty, the images without a tag that
        /// the source lists are selected too.
        include_tags: Vec<String>,
        /// Patterns for the tags to leave out, even if `include_tags` selects them.
        exclude_tags: Vec<String>,
        /// Whether anonymous callers may read what is fetched with the credential, where they may pull at all.
        anonymous_allowed: bool,
        +
        /// The prefix below which the repositories are stored here.
        prefix: String,
        + credential_arn: String,
        + custom_role_arn: String,
        +
        /// The time from the end of one run to the start of the next. Without it there is one run.
        interval_seconds: u64,
    }

    MigrationOutput {
        migration: MigrationDescription,
        + /// Says if the call has replaced a running or repeating migration that selects other images.
        warning: String,
    }

    DescribeMigrationsInput {
        + /// The migration to describe. If absent, all are described.
        migration_id: String,
    }

    DescribeMigrationsOutput {
        migrations: Vec<MigrationDescription>,
    }

    DeleteMigrationInput {
        migration_id: String,
    }

    MigrationDescription {
        migration_id: String,
        /// The source's host.
        host: String,
        mode: MigrationMode,
        status: MigrationStatus,
        /// The principal whose permissions the migration has.
        started_by: String,
        /// The number of the latest run, beginning with 1.
        run: u64,
        /// When the latest run began.
        started_at: f64,
        counts: MigrationCounts,
        + /// The prefix below which the repositories are stored here.
        prefix: String,
        + /// A value that changes with the list of repositories and with the filters.
        selection: String,
        + /// The time between runs; absent if the migration does not repeat.
        interval_seconds: u64,
        + /// Absent while the run is in progress.
        ended_at: f64,
        + next_run_at: f64,
        +
        /// The reason why the run has failed, or why it is waiting.
        reason: String,
        + /// True if all counts are given as zero, because they cover a repository that the caller is denied.
        counts_hidden: bool,
    }

    /// The figures of one run. A dry run counts as copied what it would copy.
    MigrationCounts {
        /// The source's repositories that pass the filters.
        repositories: u64,
        finished_repositories: u64,
        /// The manifests that the run has looked at, including children and attachments.
        images: u64,
        copied_images: u64,
        copied_blobs: u64,
        copied_bytes: u64,
        /// The repository settings, policies, templates and cache rules that the run has brought.
        copied_settings: u64,
        /// The number of things that could not be read or stored.
        failures: u64,
        /// The number of images and tags that are missing or different here.
        differences: u64,
        /// The number of settings and images that do not carry over, or need attention.
        not_brought: u64,
    }

    ListMigrationNotesInput {
        migration_id: String,
        + max_results: i64,
        + next_token: String,
    }

    ListMigrationNotesOutput {
        notes: Vec<MigrationNote>,
        + next_token: String,
    }

    MigrationNote {
        kind: MigrationNoteKind,
        /// The thing at the source, such as `team/app:1.0` or `cache rule docker-hub`.
        subject: String,
        reason: String,
    }
}

fn check_id(id: &str) -> Checked {
    validate::length("migrationId", id, 1, ID_LENGTH_MAX)
}

fn check_start(input: &StartMigrationInput) -> Checked {
    validate::length("host", &input.host, 1, 256)?;
    if let Some(prefix) = &input.prefix {
        validate::repository_name("prefix", prefix.strip_suffix('/').unwrap_or(prefix))?;
    }
    validate::credential_arn("credentialArn", input.credential_arn.as_deref())?;
    validate::custom_role_arn("customRoleArn", input.custom_role_arn.as_deref())?;
    if input.credential_arn.is_some() && input.custom_role_arn.is_some() {
        return Err(InvalidParameter::new("customRoleArn", "must not be given together with credentialArn"));
    }
    if input.repositories.iter().map(|name| name.len() + 1).sum::<usize>() > MIGRATION_LIST_BYTES_MAX {
        let why = format!("must have at most {MIGRATION_LIST_BYTES_MAX} bytes in all; split the list");
        return Err(InvalidParameter::new("repositories", why));
    }
    for (member, patterns) in [
        ("include", &input.include),
        ("exclude", &input.exclude),
        ("includeTags", &input.include_tags),
        ("excludeTags", &input.exclude_tags),
    ] {
        validate::count(member, patterns, 0, PATTERNS_MAX)?;
        patterns.iter().try_for_each(|pattern| validate::length(member, pattern, 1, PATTERN_LENGTH_MAX))?;
    }
    match input.interval_seconds {
        Some(_) if input.mode != MigrationMode::Copy => {
            Err(InvalidParameter::new("intervalSeconds", "must not be given for a dry run or a comparison"))
        }
        Some(seconds) if !INTERVAL_SECONDS.contains(&seconds) => {
            Err(InvalidParameter::new("intervalSeconds", "must be between one second and 30 days"))
        }
        _ => Ok(()),
    }
}

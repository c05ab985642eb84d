//! The forms that start and stop a migration.

use super::{PATH, TITLE, describe, is_active};
use crate::pages::{credential_fields as credential, prelude::*};

/// Each mode, with its value in the form, which is also its option in the command.
const MODES: [(MigrationMode, &str); 3] =
    [(MigrationMode::Copy, ""), (MigrationMode::DryRun, "--dry-run"), (MigrationMode::Compare, "--compare")];
/// Each interval, with its spelling in the command and its label.
const INTERVALS: [(u64, &str, &str); 3] =
    [(600, "10m", "Every 10 minutes"), (3_600, "1h", "Every hour"), (86_400, "1d", "Every day")];
const INTERVAL: &str = "intervalSeconds";
const REPLACES: &str = "replaces";

pub(crate) async fn create(cx: &Context<'_>) -> Reply {
    let all = cx.call_if_allowed::<DescribeMigrations>(Scope::Registry, &DescribeMigrationsInput::default()).await?;
    let active = Vec::from_iter(all.unwrap_or_default().migrations.into_iter().filter(is_active));
    let mut inputs = fields(cx).await?;
    let label = "Replace a running or repeated migration that has this source, prefix and mode";
    inputs.extend((!active.is_empty()).then(|| Field::checkbox(REPLACES, label, false)));
    let mut form = Form::new(cx, "Start migration", inputs);
    let (mode, mode_option) = MODES.into_iter().find(|(_, value)| *value == form.get("mode")).unwrap_or(MODES[0]);
    let interval = INTERVALS.into_iter().find(|(_, value, _)| *value == form.get(INTERVAL));
    for (name, chosen) in [("mode", mode_option), (INTERVAL, interval.map_or("", |(_, value, _)| value))] {
        if form.get(name) != chosen {
            form.refuse(name, "Choose one of the listed values.");
        }
    }
    let host = form.get("host").trim_start_matches("https://").trim_end_matches('/').to_ascii_lowercase();
    let prefix = form.optional("prefix").map(|it| it.trim_end_matches("/*").trim_end_matches('/').to_owned());
    let bare = host.trim_start_matches("http://");
    let is_same = |it: &MigrationDescription| {
        (it.host.trim_start_matches("http://"), &it.prefix, it.mode) == (bare, &prefix, mode)
    };
    if active.iter().any(is_same) && !form.is_on(REPLACES) {
        form.refuse(REPLACES, "There is such a migration. Tick this box to replace its settings.");
    }
    let secret = format!("migration/{}", bare.replace(|c: char| !c.is_ascii_alphanumeric() && c != '.', "-"));
    let (credential_arn, new_secret) = credential::chosen(cx, &mut form, &secret);
    let input = StartMigrationInput {
        host,
        mode,
        repositories: form.list("repositories"),
        include: form.list("include"),
        exclude: form.list("exclude"),
        include_tags: form.list("includeTags"),
        exclude_tags: form.list("excludeTags"),
        anonymous_allowed: form.is_on("anonymousAllowed"),
        prefix,
        credential_arn,
        custom_role_arn: None,
        interval_seconds: interval.map(|(seconds, ..)| seconds),
    };
    let shown = equivalent(cx, &input, mode_option, interval.map(|(_, every, _)| every));
    let step = Step::new::<StartMigration>(&input).shown_as(shown);
    let page = Page::new("Start a migration").below(TITLE, url(PATH, &[]));
    let page = page.intro("The cluster copies with your permissions, and deletes nothing on either side.");
    form.finish(page, new_secret.into_iter().chain([step]).collect(), &url(PATH, &[]), "created").await
}

async fn fields(cx: &Context<'_>) -> Result<Vec<Field>, ApiError> {
    let modes = vec![
        Choice::new(MODES[0].1, "Copy").help("Copies what this registry lacks."),
        Choice::new(MODES[1].1, "Dry run").help("Counts the images and bytes that a copy would bring."),
        Choice::new(MODES[2].1, "Comparison").help("Lists what is missing or different here."),
    ];
    let intervals = INTERVALS.into_iter().map(|(_, value, label)| Choice::new(value, label));
    let mut fields = vec![
        Field::text("host", "Source")
            .placeholder("registry.example.com")
            .help("Unless it is built in or Amazon ECR, it must be in the nodes' setting `rules.allowed_upstreams`.")
            .blamed_for(&["UnsupportedUpstreamRegistryException", "upstreamRegistryUrl"]),
        Field::text("prefix", "Prefix")
            .help("The repositories are stored below it. Leave it empty to keep their names."),
        Field::new("mode", "Mode", Control::Radios(modes)),
        Field::new(
            INTERVAL,
            "Repeat",
            Control::Select([Choice::new("", "Never")].into_iter().chain(intervals).collect()),
        )
        .help("A repeated copy brings what is pushed to the source until you stop it."),
    ];
    let help = "Most registries list their repositories only after a sign-in.";
    fields.extend(credential::choice_fields(cx, None, help, "the source").await?);
    fields.extend([
        Field::checkbox("anonymousAllowed", "Allow anonymous pulls of what the credential fetches", false),
        Field::new("repositories", "Repositories", Control::Lines(3))
            .help("One name on each line. Leave it empty to ask the source for all of them.")
            .starts_section("Copy only a part"),
        Field::text("include", "Only these names").help("Patterns such as `team/*`, separated by commas."),
        Field::text("exclude", "Not these names"),
        Field::text("includeTags", "Only these tags").help("Patterns such as `v*`. Signatures come with their images."),
        Field::text("excludeTags", "Not these tags"),
    ]);
    Ok(fields)
}

/// Returns the command that starts the same migration.
fn equivalent(cx: &Context<'_>, input: &StartMigrationInput, mode_option: &str, every: Option<&str>) -> String {
    let mut words = vec!["migrate", &input.host];
    words.extend(Some(mode_option).filter(|option| !option.is_empty()));
    words.extend(input.anonymous_allowed.then_some("--anonymous"));
    words.extend(every.into_iter().flat_map(|every| ["--every", every]));
    for (option, values) in [
        ("--prefix", input.prefix.as_slice()),
        ("--secret", input.credential_arn.as_slice()),
        ("--include", input.include.as_slice()),
        ("--exclude", input.exclude.as_slice()),
        ("--include-tag", input.include_tags.as_slice()),
        ("--exclude-tag", input.exclude_tags.as_slice()),
    ] {
        words.extend(values.iter().flat_map(|value| [option, value.as_str()]));
    }
    if input.repositories.is_empty() {
        return flotilla_command(cx, &words);
    }
    words.extend(["--file", "-"]);
    let names = Vec::from_iter(input.repositories.iter().map(|name| shell_quote(name)));
    format!("printf '%s\\n' {} | {}", names.join(" "), flotilla_command(cx, &words))
}

pub(crate) async fn delete(cx: &Context<'_>) -> Reply {
    let migration = describe(cx).await?;
    let (title, effect) = match is_active(&migration) {
        true => ("Stop migration", "stops, and is forgotten"),
        false => ("Delete migration", "is forgotten"),
    };
    let (host, id) = (&migration.host, &migration.migration_id);
    let warning = format!("The migration from `{host}` {effect} with its notes. The images that it has brought stay.");
    let step = Step::new::<DeleteMigration>(&DeleteMigrationInput { migration_id: id.clone() });
    let steps = vec![step.shown_as_flotilla(cx, &["migration", "delete", id])];
    let page = Page::new(title).below(TITLE, url(PATH, &[]));
    Form::confirm(cx, title, &warning, Vec::new()).finish(page, steps, &url(PATH, &[]), "deleted").await
}

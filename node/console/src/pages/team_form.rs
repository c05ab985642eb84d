//! The form that onboards a team, and later changes it.

use flotilla_base::ByteLen;

use super::{
    keys,
    prelude::*,
    robots,
    teams::{self, PATH, TITLE},
};

pub(crate) async fn create(cx: &Context<'_>) -> Reply {
    let prefix = Field::text("prefix", "Prefix").placeholder("shop").help(
        "The team's name. It gets the repositories below it, such as `shop/api`, and the first push creates each.",
    );
    let mut form = Form::new(cx, "Onboard team", fields(cx, prefix, &Team::default()).await?);
    let input = input(cx, &mut form);
    let may_look = form.intent() == "save" && cx.allows::<ListTeams>(Scope::Registry);
    if may_look
        && check_team_prefix(&input.prefix).is_ok()
        && teams::find(cx, &input.prefix).await?.is_some_and(|team| replaces_settings(&input, &team))
    {
        form.refuse("prefix", "This team exists, and has other groups or another quota. Edit it instead.");
    }
    finish(cx, form, Page::new("Onboard a team"), &input, "create").await
}

pub(crate) async fn edit(cx: &Context<'_>) -> Reply {
    let team = teams::describe(cx).await?;
    let prefix = Field::text("prefix", "Prefix").value(&team.prefix).fixed();
    let mut form = Form::new(cx, "Save", fields(cx, prefix, &team).await?);
    let input = input(cx, &mut form);
    finish(cx, form, Page::new(format!("Edit team: {}", team.prefix)), &input, "update").await
}

async fn fields(cx: &Context<'_>, prefix: Field, team: &Team) -> Result<Vec<Field>, ApiError> {
    let providers = cx.call::<DescribeSignIn>(&NoInput {}).await?.providers;
    let mut issuers: Vec<&str> = providers.iter().map(|provider| provider.issuer.as_str()).collect();
    issuers.sort_unstable();
    issuers.dedup();
    let groups = |name, label, members: &TeamMembers, help: &str| {
        let field = Field::new(name, label, Control::Lines(2)).value(members.groups.join("\n"));
        if members.has_custom_trust {
            field.fixed().help("The role's trust policy was edited, and decides.")
        } else if issuers.is_empty() {
            field.help("Groups need single sign-on: configure `[[access.oidc]]` first.")
        } else {
            field.help(format!("Groups of the identity provider, one on each line. {help}"))
        }
    };
    let mut fields = vec![
        prefix,
        groups("writerGroups", "Writer groups", &team.writers, "They pull, push and delete images."),
        groups("readerGroups", "Reader groups", &team.readers, "They pull and browse."),
    ];
    if issuers.len() > 1 && team.writers.role_name.is_none() && team.readers.role_name.is_none() {
        let choices = issuers.iter().map(|issuer| Choice::new(*issuer, *issuer)).collect();
        fields.push(Field::new("issuer", "Identity provider", Control::Select(choices)));
    }
    fields.extend([
        Field::text("quota", "Quota")
            .value(team.limit_bytes.map(exact_size).unwrap_or_default())
            .placeholder("50 GiB")
            .help("Pushes beyond this size are refused, but never pulls. Leave it empty for no limit.")
            .blamed_for(&["limitBytes", "value"]),
        Field::checkbox("immutableTags", "Immutable tags", team.immutable_tags).starts_section("New repositories"),
        Field::checkbox("scanOnPush", "Scan on push", team.scan_on_push),
    ]);
    let own_robot = team_part_name(&team.prefix, "ci");
    if team.robots.iter().all(|robot| robot.robot_name != own_robot) {
        let robot = Field::checkbox("createsRobot", "Create a CI robot", false).starts_section("Robot");
        fields.extend([
            robot.help("It pulls and pushes the team's images. Its secret is shown once, on the next page."),
            robots::expiry_field("Never", "").shown_if("if-robot"),
            robots::pulls_field().shown_if("if-robot"),
        ]);
    }
    Ok(fields)
}

/// Returns a size as a text that parses to the same number.
fn exact_size(size: u64) -> String {
    Some(bytes(size)).filter(|text| text.parse::<ByteLen>() == Ok(ByteLen(size))).unwrap_or_else(|| size.to_string())
}

/// Returns the settings that the user changed.
fn input(cx: &Context<'_>, form: &mut Form<'_>) -> PutTeamInput {
    let quota = form.optional("quota").filter(|_| form.has_changed(&["quota"]));
    let limit = quota.map(|text| text.parse::<ByteLen>()).transpose().unwrap_or_else(|error| {
        form.refuse("quota", &error.to_string());
        None
    });
    let expires_at = robots::expiry(cx, form);
    let groups = |name| {
        let lines = form.get(name).lines().map(str::trim).filter(|line| !line.is_empty());
        form.has_changed(&[name]).then(|| lines.map(str::to_owned).collect::<Vec<_>>())
    };
    let flag = |name| form.has_changed(&[name]).then(|| form.is_on(name));
    let robot = TeamRobotSettings { repositories: form.list("repositories"), expires_at };
    PutTeamInput {
        prefix: form.get("prefix").to_owned(),
        reader_groups: groups("readerGroups"),
        writer_groups: groups("writerGroups"),
        issuer: form.optional("issuer"),
        immutable_tags: flag("immutableTags"),
        scan_on_push: flag("scanOnPush"),
        limit_bytes: limit.map(|limit| limit.0),
        remove_limit: (flag("quota") == Some(false)).then_some(true),
        robot: form.is_on("createsRobot").then_some(robot),
    }
}

/// Returns whether `input` would replace settings of an existing team, which the empty form did not show.
fn replaces_settings(input: &PutTeamInput, team: &Team) -> bool {
    let replaces = |new: &Option<Vec<String>>, old: &TeamMembers| {
        old.role_name.is_some() && new.as_ref().is_some_and(|new| *new != old.groups)
    };
    replaces(&input.reader_groups, &team.readers)
        || replaces(&input.writer_groups, &team.writers)
        || input.limit_bytes.zip(team.limit_bytes).is_some_and(|(new, old)| new != old)
}

async fn finish(cx: &Context<'_>, form: Form<'_>, page: Page, input: &PutTeamInput, verb: &str) -> Reply {
    let words = command_words(&form, input, verb);
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let step = Step::new::<PutTeam>(input).shown_as_flotilla(cx, &words);
    let next = teams::team_url("/show", &input.prefix);
    let saved = |done: PutTeamOutput| {
        let text = if verb == "create" { "The team is ready." } else { "Your changes are saved." };
        teams::with_notes(teams::page(cx, &done.team).add(notice(Tone::Good, text)), &done.notes)
            .add(done.robot_key.as_ref().map(|key| keys::new_key(cx, key)))
            .add(teams::summary(cx, &done.team))
    };
    form.finish_showing(page.below(TITLE, url(PATH, &[])), vec![step], &next, |outputs| {
        saved(outputs.of::<PutTeam>().unwrap_or_default())
    })
    .await
}

fn command_words(form: &Form<'_>, input: &PutTeamInput, verb: &str) -> Vec<String> {
    let mut words = ["team", verb, &input.prefix].map(str::to_owned).to_vec();
    for (name, groups) in [("writers", &input.writer_groups), ("readers", &input.reader_groups)] {
        words.extend(groups.iter().flatten().map(|group| format!("--{name}={group}")));
        words.extend(groups.as_ref().filter(|groups| groups.is_empty()).map(|_| format!("--no-{name}")));
    }
    words.extend(input.issuer.as_ref().map(|issuer| format!("--issuer={issuer}")));
    words.extend(input.limit_bytes.map(|limit| format!("--quota={}", exact_size(limit).replace(' ', ""))));
    words.extend(input.remove_limit.map(|_| "--no-quota".to_owned()));
    words.extend(input.immutable_tags.map(|is_on| format!("--immutable-tags={is_on}")));
    words.extend(input.scan_on_push.map(|is_on| format!("--scan-on-push={is_on}")));
    if let Some(robot) = &input.robot {
        words.push("--robot".to_owned());
        words.extend(form.optional("expiresAt").map(|days| format!("--robot-expires={days}d")));
        words.extend(robot.repositories.iter().map(|glob| format!("--robot-pulls={glob}")));
    }
    words
}

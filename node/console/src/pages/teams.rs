//! Lists and shows teams, and removes them. `team_form.rs` onboards and changes them.

use super::{prelude::*, robots};

pub(super) const PATH: &str = "/teams";
pub(super) const TITLE: &str = "Teams";

pub(crate) async fn list(cx: &Context<'_>) -> Reply {
    let input = ListTeamsInput { prefix: None, next_token: cx.query.optional("after"), max_results: Some(PAGE_SIZE) };
    let found = cx.call::<ListTeams>(&input).await?;
    let rows = found.teams.iter().map(|team| {
        let incomplete = (!team.missing.is_empty()).then(|| badge(Tone::Warning, "Incomplete"));
        [
            link(&team.prefix, &team_url("/show", &team.prefix)) + incomplete,
            groups(&team.writers),
            groups(&team.readers),
            team.robots.iter().map(|robot| robots::link_to(&robot.robot_name)).collect::<Html>().or("None"),
            usage(team),
        ]
    });
    let table = table(["Prefix", "Writers", "Readers", "Robots", "Usage"], rows, "There are no teams yet.");
    let onboard = button(Tone::Accent, "Onboard a team", &url("/teams/create", &[]));
    Ok(Page::new(TITLE)
        .intro("A team owns the repositories below its prefix. It consists of ordinary roles, policies and settings.")
        .action(cx.allows::<PutTeam>(Scope::Registry).then_some(onboard))
        .add(card("", None, table))
        .add(pager(cx, found.next_token.as_deref()))
        .into())
}

pub(crate) async fn show(cx: &Context<'_>) -> Reply {
    let team = describe(cx).await?;
    let missing = format!("The team lacks {}. Edit and save it to add that.", team.missing.join(" and "));
    let page = page(cx, &team).add((!team.missing.is_empty()).then(|| notice(Tone::Warning, missing)));
    Ok(page.add(summary(cx, &team)).into())
}

pub(crate) async fn delete(cx: &Context<'_>) -> Reply {
    let prefix = cx.query.get("prefix").to_owned();
    check_team_prefix(&prefix)?;
    let warning = format!(
        "This deletes the roles, policies, creation template, quota and CI robot of `{prefix}`. Its members lose \
         their access at once. All repositories and images stay."
    );
    let step = Step::new::<DeleteTeam>(&DeleteTeamInput { prefix: prefix.clone() });
    let steps = vec![step.shown_as_flotilla(cx, &["team", "delete", &prefix])];
    let list = url(PATH, &[]);
    let removed = |notes: Vec<String>| {
        let page = Page::new("Team removed").below(TITLE, url(PATH, &[]));
        with_notes(page.add(notice(Tone::Good, format!("The team `{prefix}` is removed. Its images stay."))), &notes)
    };
    Form::confirm(cx, "Remove team", &warning, Vec::new())
        .finish_showing(Page::new("Remove team").below(TITLE, list.clone()), steps, &list, |outputs| {
            removed(outputs.of::<DeleteTeam>().unwrap_or_default().notes)
        })
        .await
}

pub(super) fn team_url(page: &str, prefix: &str) -> String {
    url(&format!("{PATH}{page}"), &[("prefix", prefix)])
}

pub(super) async fn find(cx: &Context<'_>, prefix: &str) -> Result<Option<Team>, ApiError> {
    let input = ListTeamsInput { prefix: Some(prefix.to_owned()), ..Default::default() };
    Ok(cx.call::<ListTeams>(&input).await?.teams.pop())
}

/// Returns the team that the URL names.
pub(super) async fn describe(cx: &Context<'_>) -> Result<Team, ApiError> {
    let found = find(cx, cx.query.get("prefix")).await?;
    found.ok_or_else(|| ApiError::new(ErrorCode::RESOURCE_NOT_FOUND, "There is no such team."))
}

/// Returns the heading and the buttons of a team's page.
pub(super) fn page(cx: &Context<'_>, team: &Team) -> Page {
    let to = |tone, text, page| button(tone, text, &team_url(page, &team.prefix));
    Page::new(format!("Team {}", team.prefix))
        .below(TITLE, url(PATH, &[]))
        .action(cx.allows::<PutTeam>(Scope::Registry).then(|| to(Tone::Plain, "Edit", "/edit")))
        .action(cx.allows::<DeleteTeam>(Scope::Registry).then(|| to(Tone::Bad, "Remove", "/delete")))
}

pub(super) fn with_notes(page: Page, notes: &[String]) -> Page {
    notes.iter().fold(page, |page, note| page.add(notice(Tone::Accent, sentence(note))))
}

pub(super) fn summary(cx: &Context<'_>, team: &Team) -> Html {
    let members = |members: &TeamMembers| {
        let role = members
            .role_name
            .as_ref()
            .map(|name| muted("as the role") + link(name, &url("/identities/roles/show", &[("name", name)])));
        groups(members) + role + detail(format!("Policy {}", members.policy_name))
    };
    let below = format!("{}/", team.prefix);
    let settings = [("Immutable tags", team.immutable_tags), ("Scan on push", team.scan_on_push)];
    let settings: Html =
        settings.iter().filter(|(_, is_on)| *is_on).map(|(name, _)| badge(Tone::Plain, name)).collect();
    let template = link("Template", &url("/registry/templates/edit", &[("prefix", &team.prefix)]));
    let facts = facts(vec![
        ("Repositories", link(format!("{}/{below}", cx.request.host), &url("/repositories", &[("prefix", &below)]))),
        ("Usage", usage(team)),
        ("Writers", members(&team.writers)),
        ("Readers", members(&team.readers)),
        ("New repositories", template + settings),
        ("Robots", team.robots.iter().map(|robot| robots::link_to(&robot.robot_name)).collect::<Html>().or("None")),
    ]);
    card("", None, facts)
}

fn groups(members: &TeamMembers) -> Html {
    let groups: Html = members.groups.iter().map(|group| badge(Tone::Plain, group)).collect();
    groups.or(if members.has_custom_trust { "As the trust policy says" } else { "No group" })
}

fn usage(team: &Team) -> Html {
    match (team.size_bytes, team.limit_bytes) {
        (Some(size), Some(limit)) => {
            let share = size as f64 / limit.max(1) as f64;
            let tone = if share >= 0.9 { Tone::Bad } else { Tone::Accent };
            text(format!("{} of {}", bytes(size), bytes(limit))) + meter(share, tone)
        }
        (Some(size), None) => text(bytes(size)) + detail("No quota"),
        (None, _) => Html::default(),
    }
}

//! Lists, shows, creates and deletes robots.

use flotilla_base::Timestamp;

use super::{identities, keys, prelude::*};
use crate::format::duration;

const PATH: &str = "/identities/robots";
const TITLE: &str = "Robots";
/// The lifetimes that a form offers, in days.
const LIFETIMES: [u32; 3] = [30, 90, 365];

pub(crate) async fn list(cx: &Context<'_>) -> Reply {
    let input = ListRobotsInput { next_token: cx.query.optional("after"), max_results: Some(PAGE_SIZE) };
    let found = cx.call::<ListRobots>(&input).await?;
    let all_keys = keys::all_if_allowed(cx).await?;
    let rows = found.robots.iter().map(|robot| {
        let last_use = keys::last_use(cx, all_keys.as_deref(), &robot.principal_arn);
        [link_to(&robot.robot_name), pulls(robot), pushes(robot), expires(cx, robot), last_use]
    });
    let table = table(["Robot", "Pulls", "Pushes", "Expires", "Last used"], rows, "There are no robots yet.");
    let create = button(Tone::Accent, "Create robot", &robot_url("/create", ""));
    Ok(identities::page(cx)
        .action(cx.allows::<CreateRobot>(Scope::Cluster).then_some(create))
        .add(card("", None, table))
        .add(pager(cx, found.next_token.as_deref()))
        .into())
}

pub(crate) async fn show(cx: &Context<'_>) -> Reply {
    let robot = describe(cx, cx.query.get("name")).await?;
    let facts = facts(vec![
        ("Pulls", pulls(&robot)),
        ("Pushes", pushes(&robot)),
        ("Expires", expires(cx, &robot)),
        ("Created", ago(cx, robot.created_at)),
        ("ARN", code(&robot.principal_arn)),
    ]);
    let delete = button(Tone::Bad, "Delete robot", &robot_url("/delete", &robot.robot_name));
    Ok(Page::new(format!("Robot {}", robot.robot_name))
        .intro("A robot has no policies. A Deny in a repository policy or the registry policy still applies to it.")
        .below(TITLE, url(PATH, &[]))
        .action(cx.allows::<DeleteRobot>(Scope::Cluster).then_some(delete))
        .add(card("", None, facts))
        .add(keys::of_owner(cx, keys::Owner::Robot(&robot.robot_name), &robot.principal_arn).await?)
        .into())
}

pub(crate) async fn create(cx: &Context<'_>) -> Reply {
    let access = vec![
        Choice::new("pull", "Pull"),
        Choice::new("push", "Pull and push").help("It cannot delete images or change settings."),
    ];
    let fields = vec![
        Field::text("robotName", "Name").placeholder("builder").blamed_for(&["EntityAlreadyExistsException"]),
        Field::new("access", "Access", Control::Radios(access)).value("pull"),
        Field::text("prefix", "Prefixes")
            .placeholder("shop")
            .help("The robot is limited to the repositories below these. One that only pulls needs none to pull all."),
        pulls_field(),
        expiry_field("Never", ""),
    ];
    let mut form = Form::new(cx, "Create robot", fields);
    let (prefixes, pushes) = (form.list("prefix"), form.get("access") == "push");
    if let Err(invalid) = prefixes.iter().try_for_each(|prefix| check_team_prefix(prefix)) {
        form.report(&invalid.into(), "prefix");
    }
    if pushes && prefixes.is_empty() {
        form.refuse("prefix", "A robot that pushes needs a prefix");
    }
    let own: Vec<String> = prefixes.iter().map(|prefix| glob_below(prefix)).collect();
    let input = CreateRobotInput {
        robot_name: form.get("robotName").to_owned(),
        repositories: [own.clone(), form.list("repositories")].concat(),
        push_repositories: if pushes { own } else { Vec::new() },
        expires_at: expiry(cx, &mut form),
    };
    let mut options = Vec::from_iter(pushes.then(|| "--push".to_owned()));
    options.extend(prefixes.iter().map(|prefix| format!("--prefix={prefix}")));
    options.extend(form.list("repositories").iter().map(|glob| format!("--repositories={glob}")));
    options.extend(form.optional("expiresAt").map(|days| format!("--expires={days}d")));
    let command = ["robot", "create", positional(&input.robot_name)];
    let words: Vec<&str> = command.into_iter().chain(options.iter().map(String::as_str)).collect();
    let step = Step::new::<CreateRobot>(&input).shown_as_flotilla(cx, &words);
    let next = robot_url("/show", &input.robot_name);
    let page = |title: String| Page::new(title).below(TITLE, url(PATH, &[]));
    form.finish_showing(page("Create robot".to_owned()), vec![step], &next, |outputs| {
        let key = outputs.of::<CreateRobot>().map(|made| keys::new_key(cx, &made.access_key));
        page(format!("Robot {}", input.robot_name)).action(button(Tone::Plain, "Done", &next)).add(key)
    })
    .await
}

pub(crate) async fn delete(cx: &Context<'_>) -> Reply {
    let name = cx.query.get("name");
    let warning = format!("This deletes the robot `{name}` and its keys. Its clients are refused at once.");
    let step = Step::new::<DeleteRobot>(&DeleteRobotInput { robot_name: name.to_owned() })
        .shown_as_flotilla(cx, &["robot", "delete", positional(name)]);
    let (page, list) = (Page::new("Delete robot").below(TITLE, url(PATH, &[])), url(PATH, &[]));
    Form::confirm(cx, "Delete robot", &warning, Vec::new()).finish(page, vec![step], &list, "deleted").await
}

pub(super) fn robot_url(page: &str, name: &str) -> String {
    url(&format!("{PATH}{page}"), &[("name", name)])
}

pub(super) fn link_to(name: &str) -> Html {
    link(name, &robot_url("/show", name))
}

/// Returns all robots. A cluster has at most as many as fit on one page of the API.
pub(super) async fn all(cx: &Context<'_>) -> Result<Vec<Robot>, ApiError> {
    Ok(cx.call::<ListRobots>(&ListRobotsInput { next_token: None, max_results: Some(1_000) }).await?.robots)
}

pub(super) async fn describe(cx: &Context<'_>, name: &str) -> Result<Robot, ApiError> {
    let found = all(cx).await?.into_iter().find(|robot| robot.robot_name == name);
    found.ok_or_else(|| ApiError::new(ErrorCode::RESOURCE_NOT_FOUND, "There is no such robot."))
}

pub(super) fn pulls_field() -> Field {
    Field::text("repositories", "Also pulls from")
        .placeholder("docker-hub/*")
        .help("Further repositories, such as those of base images. `*` matches any text.")
}

/// Returns the choice of a robot's lifetime. `unset` is the label of choosing none.
pub(super) fn expiry_field(unset: &str, selected: &str) -> Field {
    let lifetimes = LIFETIMES.map(|days| Choice::new(days.to_string(), format!("In {days} days")));
    let choices = [Choice::new("", unset)].into_iter().chain(lifetimes).collect();
    Field::new("expiresAt", "Expires", Control::Select(choices)).value(selected)
}

/// Returns the time that the user chose in [`expiry_field`], in seconds since the Unix epoch.
pub(super) fn expiry(cx: &Context<'_>, form: &mut Form<'_>) -> Option<f64> {
    let chosen = form.optional("expiresAt")?;
    let days = LIFETIMES.into_iter().find(|days| days.to_string() == chosen);
    if days.is_none() {
        form.refuse("expiresAt", "Choose one of the times in the list");
    }
    Some(cx.request.now.seconds() + f64::from(days?) * 86_400.0)
}

fn pulls(robot: &Robot) -> Html {
    if robot.repositories.is_empty() { text("All repositories") } else { robot.repositories.iter().map(code).collect() }
}

fn pushes(robot: &Robot) -> Html {
    robot.push_repositories.iter().map(code).collect::<Html>().or("Nothing")
}

fn expires(cx: &Context<'_>, robot: &Robot) -> Html {
    match robot.expires_at {
        None => muted("Never"),
        Some(at) if robot.expired => badge(Tone::Bad, "Expired") + ago(cx, at),
        Some(at) => {
            let at = Timestamp((at * 1000.0) as u64);
            text(format!("In {}", duration(at.since(cx.request.now).as_secs()))) + detail(at.to_rfc3339())
        }
    }
}

/// Returns a placeholder for a name that a command would not read as its argument.
fn positional(name: &str) -> &str {
    if name.is_empty() || name.starts_with('-') { "NAME" } else { name }
}

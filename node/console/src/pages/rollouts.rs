//! Shows how images spread over nodes and agents, and warms an image.

mod spread;

use super::prelude::*;
use crate::{form::Admission, format::principal_name};

pub(crate) async fn list(cx: &Context<'_>) -> Reply {
    let page = Page::new("Rollouts")
        .intro("What nodes and agents are downloading, or have downloaded in the last ten minutes.")
        .action(button(Tone::Accent, "Warm an image", &url("/rollouts/warm", &[])))
        .add(filter(cx, vec![Field::text("name", "Repository or prefix")], "Filter"));
    let repository_name = cx.query.optional("name").map(|name| name.trim_end_matches(['/', '*']).to_owned());
    let repository_name = match repository_name {
        Some(name) => Some(stored_name(cx, &name).await.unwrap_or(name)),
        None => None,
    };
    let found = match cx.call::<ListRollouts>(&ListRolloutsInput { repository_name }).await {
        Err(error) if error.code == ErrorCode::INVALID_PARAMETER => {
            let why = "Enter a repository or a prefix, such as shop/web or shop, without a tag.";
            return Ok(page.failed(&ApiError::new(error.code, why)).into());
        }
        found => found?,
    };
    let gaps = found.gaps().into_iter().map(|gap| notice(Tone::Warning, sentence(&gap)));
    let page = gaps.chain(found.rollouts.iter().map(|it| rollout(&found, it))).fold(page.live(), Page::add);
    let none =
        "No downloads are reported. An image appears here when it is warmed, fetched or pulled through an agent.";
    Ok(page.add(found.rollouts.is_empty().then(|| card("", None, empty(none)))).add(jobs(cx, &found.warmings)).into())
}

/// Returns the repository for which a short name stands, as `nginx` does for its cache. A prefix stands for itself.
async fn stored_name(cx: &Context<'_>, name: &str) -> Option<String> {
    let input = ResolveImageNameInput { name: name.to_owned(), ..Default::default() };
    let found = cx.call::<ResolveImageName>(&input).await.ok().filter(|found| !found.prefix)?;
    found.matches.into_iter().next().map(|it| it.repository_name)
}

fn state_badge(state: RolloutState, word: &str) -> Html {
    let tone = match state {
        RolloutState::Moving => Tone::Accent,
        RolloutState::Stalled => Tone::Warning,
        RolloutState::Stopped => Tone::Bad,
        RolloutState::Done => Tone::Good,
    };
    badge(tone, words(word))
}

fn rollout(all: &ListRolloutsOutput, rollout: &Rollout) -> Html {
    let Rollout { nodes, agents, .. } = rollout;
    let (title, about) = match (&rollout.repository_name, &rollout.image_digest) {
        (Some(name), Some(digest)) => (
            rollout.image_tag.as_ref().map_or_else(|| name.clone(), |tag| format!("{name}:{tag}")),
            digest_link(digest, &image_url("", name, digest)),
        ),
        (Some(name), None) => (format!("Blobs of {name}"), Html::default()),
        (None, _) => ("Other blobs, such as copies and repairs".to_owned(), Html::default()),
    };
    // A whole minute keeps the card of an ended rollout the same from one update to the next.
    let began = match nodes.age_ms.max(agents.age_ms) / 60_000 {
        0 => "began just now".to_owned(),
        minutes => format!("began {} ago", count(minutes, "minute")),
    };
    let aside = about + muted(began) + state_badge(rollout.state, all.word_for(rollout.state));
    card(&title, aside, spread::draw(rollout) + slowest(rollout))
}

/// Lists the machines that are behind. Once all nodes or agents are done, it lists the one that took longest.
fn slowest(rollout: &Rollout) -> Option<Html> {
    let mut rows = Vec::new();
    for (kind, machines) in [("agent", &rollout.agents), ("node", &rollout.nodes)] {
        for (at, machine) in machines.slowest.iter().enumerate() {
            if machine.state == RolloutState::Done && (at > 0 || machines.count == 1 || machine.duration_ms == 0) {
                break;
            }
            let rank = format!("{} {kind}", if at == 0 { "Slowest" } else { "Next" });
            let place = if machine.group.is_empty() { rank } else { format!("{rank}, in {}", machine.group) };
            rows.push([
                text(&machine.name) + detail(place),
                state_badge(machine.state, machine.state.word())
                    + machine.failure.as_deref().map(|why| detail(sentence(why))),
                text(format!("{} of {}", bytes(machine.held_bytes), bytes(machine.wanted_bytes)))
                    + meter(machine.percent() as f64 / 100.0, Tone::Accent),
                text(format!("{}/s", bytes(machine.bytes_per_second))),
                text(format!("{:.1} s", machine.duration_ms as f64 / 1_000.0)),
            ]);
        }
    }
    (!rows.is_empty()).then(|| table(["Machine", "State", "Progress", "Rate", "Time"], rows, ""))
}

fn jobs(cx: &Context<'_>, jobs: &[Warming]) -> Option<Html> {
    let rows = jobs.iter().map(|job| {
        let state = match job.status {
            WarmingStatus::InProgress => badge(Tone::Accent, "In progress"),
            WarmingStatus::Cancelled => badge(Tone::Plain, "Cancelled"),
            WarmingStatus::Complete if job.failed_images.is_empty() => badge(Tone::Good, "Complete"),
            WarmingStatus::Complete => badge(Tone::Bad, format!("{} failed", job.failed_images.len())),
        };
        [
            code(&job.warming_id),
            state + job.failed_images.first().map(|it| detail(format!("{}: {}", it.image, it.reason))),
            text(format!("{} of {}", job.held_image_count, count(job.image_count, "image"))),
            ago(cx, job.created_at) + detail(format!("by {}", principal_name(&job.started_by))),
            text(bytes(job.held_bytes)),
        ]
    });
    (!jobs.is_empty()).then(|| card("Warming jobs", None, table(["Job", "State", "Held", "Started", "Size"], rows, "")))
}

/// Gives an image its repository's name here. Any other text stays as it is, so that the warming names its fault.
async fn resolved(cx: &Context<'_>, image: &str) -> String {
    let last = image.rfind('/').unwrap_or(0);
    let (name, reference) = image.split_at(image[last..].find([':', '@']).map_or(image.len(), |at| last + at));
    let input = ResolveImageNameInput { name: name.to_owned(), ..ResolveImageNameInput::default() };
    let found = cx.call::<ResolveImageName>(&input).await.unwrap_or_default();
    found.pulled_name.unwrap_or(input.name) + reference
}

pub(crate) async fn warm(cx: &Context<'_>) -> Reply {
    let fields = vec![
        Field::text("image", "Image")
            .value(cx.query.get("image"))
            .blamed_for(&["images"])
            .help("As clients pull it, such as shop/web:v2 or postgres:16."),
        Field::text("platforms", "Platforms").placeholder("linux/amd64").help("Leave this empty for all platforms."),
        Field::checkbox("allNodes", "Copy it to every node", true),
    ];
    let mut form = Form::new(cx, "Warm image", fields).lead(
        "The nodes fetch the image now, so that no pull waits for it. Agents get it when their machines pull it.",
    );
    let image = resolved(cx, form.get("image")).await;
    let (platforms, all_nodes) = (form.list("platforms"), form.is_on("allNodes"));
    // A job would retry a mistyped name for a quarter of an hour, so the first step runs while the user waits.
    if form.intent() == "save" && matches!(cx.admission, Admission::Granted) && form.can_change() {
        let first = WarmImageInput {
            image: image.clone(),
            platforms: platforms.clone(),
            all_nodes,
            wait_seconds: Some(1),
            check_only: None,
        };
        match cx.call::<WarmImage>(&first).await {
            Err(error) if error.is_not_found() => form.refuse("image", &format!("The image {image} was not found")),
            Err(error) => form.report(&error, "image"),
            Ok(_) => {}
        }
    }
    let input = StartWarmingInput { images: vec![image], platforms, all_nodes };
    let mut command = vec!["cache", "warm", &input.images[0], "--background"];
    command.extend(input.platforms.iter().flat_map(|platform| ["--platform", platform.as_str()]));
    command.extend(all_nodes.then_some("--all-nodes"));
    let step = Step::new::<StartWarming>(&input).about("image").shown_as_flotilla(cx, &command);
    let (parent, next) = match cx.allows::<ListRollouts>(Scope::Cluster) {
        true => ("Rollouts", url("/rollouts", &[])),
        false => ("Repositories", url("/repositories", &[])),
    };
    form.finish(Page::new("Warm an image").below(parent, next.clone()), vec![step], &next, "warming").await
}

//! Shows how images spread over nodes and agents, and warms an image.

mod spread;

use super::prelude::*;
use crate::{form::Admission, format::principal_name};

pub(crate) async fn list(cx: &Context<'_>) -> Reply {
    let page = Page::new("Rollouts")
        .intro("What nodes and agents are downloading, or have downloaded in the last ten minutes.")
        .action(button(Tone::Accent, "Warm an image", &url("/rollouts/warm", &[])))
        .add(filter(cx, vec![Field::text("name", "Repository")], "Filter"));
    let found = match cx.call::<ListRollouts>(&ListRolloutsInput { repository_name: cx.query.optional("name") }).await {
        Err(error) if error.code == ErrorCode::INVALID_PARAMETER => {
            let why = "Enter the whole name of a repository, such as shop/web, without a tag.";
            return Ok(page.failed(&ApiError::new(error.code, why)).into());
        }
        found => found?,
    };
    let gaps = found.gaps().into_iter().map(|gap| notice(Tone::Warning, sentence(&gap)));
    let page = gaps.chain(found.rollouts.iter().map(rollout)).fold(page.live(), Page::add);
    let none =
        "No downloads are reported. An image appears here when it is warmed, fetched or pulled through an agent.";
    Ok(page.add(found.rollouts.is_empty().then(|| card("", None, empty(none)))).add(jobs(cx, &found.warmings)).into())
}

fn state_badge(state: RolloutState) -> Html {
    let tone = match state {
        RolloutState::Moving => Tone::Accent,
        RolloutState::Stalled => Tone::Warning,
        RolloutState::Stopped => Tone::Bad,
        RolloutState::Done => Tone::Good,
    };
    badge(tone, words(state.word()))
}

fn rollout(rollout: &Rollout) -> Html {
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
    let aside = about + muted(began) + state_badge(rollout.state);
    card(&title, aside, spread::draw(rollout) + slowest(rollout))
}

/// Lists the machines that are behind. Once all nodes or agents are done, it lists the one that took longest.
fn slowest(rollout: &Rollout) -> Option<Html> {
    let mut rows = Vec::new();
    for (kind, machines) in [("Agent", &rollout.agents), ("Node", &rollout.nodes)] {
        for (at, machine) in machines.slowest.iter().enumerate() {
            if machine.state == RolloutState::Done && (at > 0 || machines.count == 1 || machine.duration_ms == 0) {
                break;
            }
            let place = if machine.group.is_empty() { kind.to_owned() } else { format!("{kind} in {}", machine.group) };
            rows.push([
                text(&machine.name) + detail(place),
                state_badge(machine.state) + machine.failure.as_deref().map(|why| detail(sentence(why))),
                text(format!("{} of {}", bytes(machine.held_bytes), bytes(machine.wanted_bytes)))
                    + meter(machine.percent() as f64 / 100.0, Tone::Accent),
                text(format!("{}/s", bytes(machine.bytes_per_second))),
                text(format!("{:.1} s", machine.duration_ms as f64 / 1_000.0)),
            ]);
        }
    }
    (!rows.is_empty()).then(|| table(["Slowest", "State", "Progress", "Rate", "Time"], rows, ""))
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

pub(crate) async fn warm(cx: &Context<'_>) -> Reply {
    let fields = vec![
        Field::text("image", "Image")
            .value(cx.query.get("image"))
            .blamed_for(&["images"])
            .help("With its repository's name here, or its registry's host, as in docker.io/library/postgres:16."),
        Field::text("platforms", "Platforms").placeholder("linux/amd64").help("Leave this empty for all platforms."),
        Field::checkbox("allNodes", "Copy it to every node", true),
    ];
    let mut form = Form::new(cx, "Warm image", fields).lead(
        "The nodes fetch the image now, so that no pull waits for it. Agents get it when their machines pull it.",
    );
    let (image, platforms, all_nodes) = (form.get("image").to_owned(), form.list("platforms"), form.is_on("allNodes"));
    // A job would retry a mistyped name for a quarter of an hour, so the first step runs while the user waits.
    if form.intent() == "save" && matches!(cx.admission, Admission::Granted) && form.can_change() {
        let first =
            WarmImageInput { image: image.clone(), platforms: platforms.clone(), all_nodes, wait_seconds: Some(1) };
        if let Err(error) = cx.call::<WarmImage>(&first).await {
            form.report(&error, "image");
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

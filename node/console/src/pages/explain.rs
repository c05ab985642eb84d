//! Follows the pull of an image name step by step, without pulling it.

use super::{image_signatures, prelude::*};

pub(crate) async fn show(cx: &Context<'_>) -> Reply {
    let inputs = vec![
        Field::text("image", "Image name").placeholder("docker-hub/library/alpine:3"),
        Field::text("principal", "Pulled by").placeholder("You, an ARN, or anonymous"),
        Field::text("namespace", "As a mirror of").placeholder("docker.io"),
        Field::checkbox("live", "Ask the upstream", false),
    ];
    let page =
        Page::new("Explain a pull").intro("Shows each step of a pull, and where it would fail. Nothing is changed.");
    let page = page.add(filter(cx, inputs, "Explain"));
    let Some(image) = cx.query.optional("image") else { return Ok(page.into()) };
    // A link on another site must not make the node use its credentials.
    if cx.is_cross_origin && cx.query.optional("live").is_some() {
        return Ok(Outcome::redirect(cx.url_with(&[("live", "")])));
    }
    let input = ExplainImageInput {
        image,
        principal: cx.query.optional("principal"),
        namespace: cx.query.optional("namespace"),
        live: cx.query.optional("live").is_some(),
        ..Default::default()
    };
    let found = match cx.call::<ExplainImage>(&input).await {
        Ok(found) => found,
        Err(error) => return Ok(page.failed(&error).into()),
    };
    let verdict = match found.failed_step {
        Some(step) => notice(Tone::Bad, format!("This pull would fail at the step {}.", step_name(step))),
        None => notice(Tone::Good, "None of the steps that were checked fails."),
    };
    let steps = found.steps.iter().map(|step| {
        let outcome = match step.outcome {
            StepOutcome::Ok => badge(Tone::Good, "Passes"),
            StepOutcome::Failed => badge(Tone::Bad, "Fails"),
            StepOutcome::Skipped => badge(Tone::Plain, "Skipped"),
        };
        [
            text(step_name(step.step)),
            outcome,
            prose(step.text.replace("use --live", "tick “Ask the upstream”"))
                + step.hint.as_ref().map(|hint| detail(sentence(hint))),
        ]
    });
    let blobs = found.blobs.iter().map(|blob| {
        let state = match blob.state {
            BlobState::Held => badge(Tone::Good, "Stored"),
            BlobState::Growing => badge(Tone::Accent, "Being fetched"),
            BlobState::Fetchable => badge(Tone::Plain, "At the upstream"),
            BlobState::Missing => badge(Tone::Bad, "Missing"),
        };
        [code(short_digest(&blob.digest)), state, text(bytes(blob.size_bytes))]
    });
    Ok(page
        .add(verdict)
        .add(card("Steps", None, table(["Step", "Result", "Details"], steps, "")))
        .add(image_signatures::of_explained(&found))
        .add(
            (!found.blobs.is_empty())
                .then(|| card("Parts of the image", None, table(["Digest", "State", "Size"], blobs, ""))),
        )
        .into())
}

fn step_name(step: PullStep) -> &'static str {
    match step {
        PullStep::Listener => "Listener",
        PullStep::Mapping => "Repository",
        PullStep::Rule => "Cache rule",
        PullStep::Template => "Template",
        PullStep::Decision => "Permission",
        PullStep::Tag => "Tag",
        PullStep::Upstream => "Upstream",
        PullStep::Blobs => "Layers",
    }
}

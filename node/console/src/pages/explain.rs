//! Follows the pull of an image name step by step, without pulling it.

use flotilla_aws::iam;

use super::{identities, image_signatures, prelude::*, pulls::failures};

pub(crate) async fn show(cx: &Context<'_>) -> Reply {
    let failure = failures::linked(cx).await;
    let image = match (cx.query.optional("image"), &failure) {
        (None, Some(failure)) => failures::preceding_image(cx, failure).await,
        (image, _) => image,
    };
    let inputs = vec![
        Field::text("image", "Image name").placeholder("postgres:16").value(image.as_deref().unwrap_or_default()),
        Field::text("principal", "Pulled by").placeholder("You, an ARN, or anonymous"),
        Field::text("address", "From address").placeholder("127.0.0.1"),
        Field::text("namespace", "As a mirror of").placeholder("docker.io"),
        Field::checkbox("live", "Ask the upstream", false),
    ];
    let page =
        Page::new("Explain a pull").intro("Shows each step of a pull, and where it would fail. Nothing is changed.");
    let page = page.add(filter(cx, inputs, "Explain")).add(failure.as_ref().map(failures::describe));
    let page = page.add(cx.query.optional("layer").map(|_| {
        paragraph(match image {
            Some(_) => {
                "A layer's request names no image. These are the steps for the one that the client received last."
            }
            None => "A layer's request names no image. Enter the image's name to see the steps of its pull.",
        })
    }));
    let Some(image) = image else { return Ok(page.into()) };
    // A link on another site must not make the node use its credentials.
    if cx.is_cross_origin && cx.query.optional("live").is_some() {
        return Ok(Outcome::redirect(cx.url_with(&[("live", "")])));
    }
    let input = ExplainImageInput {
        image,
        principal: cx.query.optional("principal"),
        source_ip: cx.query.optional("address"),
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
        None if cx.query.optional("failedAt").is_some() => notice(
            Tone::Warning,
            "None of the checked steps fails now. They do not include rate limits or the download of layers.",
        ),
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
            prose(step.text.replace("use --live", "tick “Ask the upstream”")) + advice(step).map(detail),
            step.setting.as_ref().and_then(|setting| setting_link(cx, setting)).unwrap_or_default(),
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
    let stored = found.repository_name.as_deref().zip(found.image_digest.as_deref());
    let stored = stored.filter(|(name, _)| cx.allows::<DescribeImages>(Scope::Repository(name)));
    Ok(page
        .action(stored.map(|(name, digest)| button(Tone::Accent, "Open image", &image_url("", name, digest))))
        .add(verdict)
        .add(card("Steps", None, table(["Step", "Result", "Details", "Actions"], steps, "")))
        .add(image_signatures::of_explained(&found))
        .add(
            (!found.blobs.is_empty())
                .then(|| card("Parts of the image", None, table(["Digest", "State", "Size"], blobs, ""))),
        )
        .into())
}

/// Returns the step's hint. One that names a command is replaced by what can be done on the setting's page.
fn advice(step: &ExplainedStep) -> Option<String> {
    use PullSettingKind as Kind;
    let hint = step.hint.as_ref()?;
    if !hint.contains('`') {
        return Some(sentence(hint));
    }
    let advice = match (step.setting.as_ref()?.kind, step.step) {
        (Kind::Gate, _) => "The image's page shows its findings and signatures, and the gate's page what it accepts.",
        (Kind::Block, _) => "The list of blocked images shows who blocked it, and can unblock it.",
        (Kind::CacheRule, PullStep::Upstream) => "Check the rule's upstream and credential.",
        (Kind::CacheRule, PullStep::Decision) => "Sign in, or allow anonymous pulls in the rule's options.",
        (Kind::CacheRule, _) => "Check the rule's options and credential.",
        (Kind::CacheRules, PullStep::Mapping) => "Exactly one rule must act as a mirror for this name.",
        (Kind::CacheRules, _) => "Add the host for another registry's image, or create a cache rule or the repository.",
        (Kind::Templates, _) => "Create a template that covers this name.",
        (Kind::Images, _) => "The repository's page lists its tags.",
        (Kind::Encryption, _) => "The repository's settings name its key, which must be enabled and reachable.",
        (Kind::Robot, _) => "The robot's page shows its repositories and when it expires.",
        (Kind::Identities, _) => "Name a robot, a user, a role, root or anonymous.",
        (Kind::RepositoryPolicy | Kind::RegistryPolicy | Kind::User | Kind::Role | Kind::Other, _) => return None,
    };
    Some(advice.to_owned())
}

/// Links to the page of a setting, if the user may open it.
fn setting_link(cx: &Context<'_>, PullSetting { kind, name }: &PullSetting) -> Option<Html> {
    use PullSettingKind as Kind;
    let (cluster, registry, own) = (Scope::Cluster, Scope::Registry, Scope::Repository(name));
    let sees_rules = cx.allows::<DescribePullThroughCacheRules>(registry);
    let sees_templates = cx.allows::<DescribeRepositoryCreationTemplates>(registry);
    let sees_gate = cx.allows::<GetScanGate>(if ScanGate::is_prefix(name) { registry } else { own });
    let (what, path, parameter, is_allowed) = match kind {
        Kind::Gate => ("gate", "/registry/gates/edit", "scope", sees_gate),
        Kind::Block => ("blocks", "/repositories/blocks", "", cx.allows::<ListBlockedImages>(registry)),
        Kind::CacheRule => ("rule", "/registry/cache-rules/edit", "prefix", sees_rules),
        Kind::CacheRules => ("rules", "/registry/cache-rules", "", sees_rules),
        Kind::Templates => ("templates", "/registry/templates", "", sees_templates),
        Kind::Images => ("repository", "/repository", "name", cx.allows::<DescribeImages>(own)),
        Kind::Encryption => ("settings", "/repository/settings", "name", cx.allows::<DescribeRepositories>(own)),
        Kind::RepositoryPolicy => ("policy", "/repository/permissions", "name", cx.allows::<GetRepositoryPolicy>(own)),
        Kind::RegistryPolicy => ("policy", "/registry/permissions", "", cx.allows::<GetRegistryPolicy>(registry)),
        Kind::User => ("user", "/identities/users/show", "name", cx.allows::<iam::GetUser>(cluster)),
        Kind::Role => ("role", "/identities/roles/show", "name", cx.allows::<iam::GetRole>(cluster)),
        Kind::Robot => ("robot", "/identities/robots/show", "name", cx.allows::<ListRobots>(cluster)),
        Kind::Identities => ("identities", "/identities", "", !identities::tabs(cx).is_empty()),
        Kind::Other => return None,
    };
    let href = url(path, &[(parameter, if parameter.is_empty() { "" } else { name })]);
    is_allowed.then(|| button(Tone::Plain, &format!("Open {what}"), &href))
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

//! The parts of pages that say where images run.

use super::prelude::*;

/// Maximum number of uses, and of each one's workloads, in a summary.
const SUMMARIZED: usize = 3;

async fn find(
    cx: &Context<'_>,
    repository: &str,
    digest: Option<&str>,
    current_only: bool,
) -> Result<ListImageUsesOutput, ApiError> {
    let (repository_name, image_digest) = (repository.to_owned(), digest.map(str::to_owned));
    let input = ListImageUsesInput { repository_name, image_digest, current_only, ..Default::default() };
    Ok(cx.call_if_allowed::<ListImageUses>(Scope::Repository(repository), &input).await?.unwrap_or_default())
}

/// Lists the workloads that use an image, its indexes or its children. Returns `None` if there are surely none.
pub(super) async fn of_image(cx: &Context<'_>, repository: &str, digest: &str) -> Result<Option<Html>, ApiError> {
    let found = find(cx, repository, Some(digest), false).await?;
    let mut rows = Vec::new();
    for used in &found.uses {
        let other = &used.image_digest;
        let named_as =
            || if other == digest { Html::default() } else { digest_link(other, &image_url("", repository, other)) };
        for Workload { namespace, kind, name, running } in &used.workloads {
            let state = match (used.ended, running) {
                (true, _) => badge(Tone::Plain, "Ended"),
                (false, true) => badge(Tone::Good, "Running"),
                (false, false) => badge(Tone::Plain, "No pod"),
            };
            let seen = ago(cx, used.last_in_use_at);
            rows.push([text(&used.cluster_name), text(namespace), text(name) + detail(kind), named_as(), state, seen]);
        }
        if used.more_workloads > 0 {
            let (more, none) = (muted(format!("and {} more", number(used.more_workloads.into()))), Html::default);
            rows.push([text(&used.cluster_name), none(), more, named_as(), none(), none()]);
        }
    }
    let table = table(["Cluster", "Namespace", "Workload", "Used as", "State", "Reported"], rows, "");
    let more = found.next_token.as_ref().map(|_| paragraph("Only the first ones are listed."));
    let outdated = outdated_notice(&found);
    if found.uses.is_empty() {
        return Ok(outdated.map(|notice| card("Where it runs", None, notice)));
    }
    Ok(Some(card("Where it runs", muted("Retention spares this image"), table + more + outdated)))
}

fn outdated_notice(found: &ListImageUsesOutput) -> Option<Html> {
    outdated_uses_warning(found.outdated_clusters).map(|text| notice(Tone::Warning, text))
}

/// Warns that a lifecycle preview may list images that run.
pub(super) async fn preview_warning(cx: &Context<'_>, repository: &str) -> Result<Option<Html>, ApiError> {
    Ok(outdated_notice(&find(cx, repository, None, true).await?))
}

/// Describes the uses that have not ended, in a few lines.
fn summary(uses: &[ImageUse]) -> Vec<String> {
    let current: Vec<&ImageUse> = uses.iter().filter(|used| !used.ended).collect();
    let lines = current.iter().take(SUMMARIZED).map(|used| used.describe(SUMMARIZED));
    lines.chain((current.len() > SUMMARIZED).then(|| "and elsewhere".to_owned())).collect()
}

/// Shows in a table's cell where an image is used. The cell is empty if that is not known.
pub(super) fn cell(uses: Option<&[ImageUse]>) -> Html {
    match uses.map(summary) {
        None => Html::default(),
        Some(lines) if lines.is_empty() => muted("Not reported"),
        Some(lines) => badge(Tone::Warning, "In use") + lines.iter().map(detail).collect::<Html>(),
    }
}

/// Warns before the deletion of an image that is in use. Without `digest`, any image of the repository counts.
pub(super) async fn deletion_warning(cx: &Context<'_>, repository: &str, digest: Option<&str>) -> Option<Html> {
    // The deletion reports its own errors, such as a repository that is gone.
    let found = find(cx, repository, digest, true).await.ok()?;
    let places = summary(&found.uses).join("; ");
    let subject = if digest.is_some() { "This image" } else { "An image of this repository" };
    (!places.is_empty())
        .then(|| notice(Tone::Bad, format!("{subject} is in use, and new pods may fail to pull it: {places}.")))
        .or_else(|| outdated_notice(&found))
}

/// Lists the Kubernetes clusters that report their images. Returns `None` if there are none.
pub(super) async fn reporters(cx: &Context<'_>) -> Result<Option<Html>, ApiError> {
    let found = cx.call_if_allowed::<ListImageReporters>(Scope::Registry, &ListImageReportersInput {}).await?;
    let reporters = found.unwrap_or_default().reporters;
    let rows = reporters.iter().map(|reporter| {
        let state =
            if reporter.problem.is_some() { badge(Tone::Warning, "Outdated") } else { badge(Tone::Good, "Current") };
        let by = text(crate::format::principal_name(&reporter.reported_by));
        [text(&reporter.cluster_name), state, ago(cx, reporter.last_report_at), by]
    });
    let table = table(["Kubernetes cluster", "State", "Last report", "By"], rows, "");
    Ok((!reporters.is_empty()).then(|| card("Reports of images in use", None, table)))
}

//! Shows failed pulls, and links each to its explanation.

use flotilla_base::Timestamp;

use crate::pages::prelude::*;

/// How long before the failure of a layer its manifest is looked for, in seconds.
const LONGEST_PULL_S: f64 = 3600.0;

pub(super) fn list(cx: &Context<'_>, failures: &[FailedPullRecord], none: &str) -> Html {
    let may_explain = cx.allows::<ExplainImage>(Scope::Cluster);
    let rows = failures.iter().map(|failure| {
        let explain = explain_url(failure).filter(|_| may_explain).map(|href| button(Tone::Plain, "Explain", &href));
        [when(failure), client(failure), requested(failure), why(failure), explain.unwrap_or_default()]
    });
    table(["Time (UTC)", "Client", "Image", "Reason", "Actions"], rows, none)
}

/// Returns `None` for a refused login, which leaves no principal whose pull could be explained.
fn explain_url(failure: &FailedPullRecord) -> Option<String> {
    let parameters = [
        ("image", failure.image.as_deref().unwrap_or_default()),
        ("layer", failure.layer_digest.as_deref().unwrap_or_default()),
        ("principal", failure.principal.as_deref()?),
        ("address", failure.source_ip.as_deref().unwrap_or_default()),
        ("namespace", failure.namespace.as_deref().unwrap_or_default()),
        ("live", if failure.involves_upstream() { "on" } else { "" }),
        ("failedAt", &time(failure).0.to_string()),
    ];
    Some(url("/explain", &parameters))
}

/// Returns the failure whose link has led to this page, if it is still in the log.
pub(crate) async fn linked(cx: &Context<'_>) -> Option<FailedPullRecord> {
    let at = Timestamp(cx.query.get("failedAt").parse().ok()?).seconds();
    let input = ListPullsInput {
        failed: Some(true),
        source_ip: cx.query.optional("address"),
        since: Some(at),
        until: Some(at + 0.001),
        ..Default::default()
    };
    let found = cx.call_if_allowed::<ListPulls>(Scope::Registry, &input).await.ok()??;
    let wanted = ["image", "layer", "principal"].map(|name| cx.query.optional(name));
    found.failures?.into_iter().find(|it| [&it.image, &it.layer_digest, &it.principal] == wanted.each_ref())
}

/// Returns the image that the client last received from the repository. The request for a layer names none.
pub(crate) async fn preceding_image(cx: &Context<'_>, failure: &FailedPullRecord) -> Option<String> {
    let input = ListPullsInput {
        repository_name: Some(failure.repository_name.clone()),
        principal: failure.principal.clone(),
        source_ip: failure.source_ip.clone(),
        since: Some(failure.time - LONGEST_PULL_S),
        until: Some(failure.time + 0.001),
        max_results: Some(1),
        ..Default::default()
    };
    let pull = cx.call::<ListPulls>(&input).await.ok()?.pulls.pop()?;
    Some(format!("{}@{}", pull.repository_name, pull.image_digest))
}

pub(crate) fn describe(failure: &FailedPullRecord) -> Html {
    let limit = "The limits are in the section `[limits]` of the nodes' configuration. Cached images are not limited.";
    let reason = why(failure) + failure.reason.starts_with("limit-").then(|| prose(limit));
    let row = [when(failure), client(failure), requested(failure), reason];
    card("The failed pull", None, table(["Time (UTC)", "Client", "Image", "Reason"], [row], ""))
}

fn time(failure: &FailedPullRecord) -> Timestamp {
    Timestamp((failure.time * 1000.0).round() as u64)
}

fn when(failure: &FailedPullRecord) -> Html {
    exact_time(time(failure)) + detail(format!("{} on {}", count(failure.requests, "request"), failure.node_name))
}

fn client(failure: &FailedPullRecord) -> Html {
    text(failure.principal_name().unwrap_or_default()).or("Not signed in") + failure.source_ip.as_ref().map(detail)
}

fn requested(failure: &FailedPullRecord) -> Html {
    let host = failure.namespace.as_ref().map(|host| format!("{host}/")).unwrap_or_default();
    let tag = failure.image_tag.as_ref().map(|tag| format!(":{tag}")).unwrap_or_default();
    text(format!("{host}{}{tag}", failure.repository_name))
        + failure.image_digest.as_deref().map(|digest| detail(short_digest(digest)))
        + failure.layer_digest.as_deref().map(|digest| detail(format!("Layer {}", short_digest(digest))))
}

fn why(failure: &FailedPullRecord) -> Html {
    badge(Tone::Bad, &failure.reason) + detail(&failure.message) + failure.cause.as_ref().map(detail)
}

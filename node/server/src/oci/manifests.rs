use flotilla_oci::{Reference, SIGNATURE_ENDING};
use flotilla_registry::cache_rule::Target;
use flotilla_service::{Lookup, Permit, ServedPull};
use http::{Method, Response, StatusCode, header, request};

use super::{
    Purpose,
    blobs::ReadFailure,
    lookup::is_cosign,
    reply::{self, ETag},
};
use crate::{
    AppState,
    http::{Body, RequestContext},
};

/// Serves a manifest exactly as it is stored. `Accept` is ignored, because a converted manifest would have a different
/// digest.
pub(super) async fn get(
    app: &AppState,
    context: &RequestContext,
    permit: Permit<'_>,
    target: &Target,
    reference: &Reference,
    head: &request::Parts,
    Purpose { lookup, if_unreadable }: Purpose<'_>,
) -> Result<Response<Body>, ReadFailure> {
    let pulled = match lookup {
        Some(lookup) => Box::pin(app.services.pull.look_up_manifest(permit, target, reference, lookup)).await,
        None => app.services.pull.manifest(permit, target, reference).await,
    };
    let pulled = match pulled {
        Ok(attachment) if is_cosign(head) && reference.tag().is_some_and(|tag| tag.subject().is_some()) => {
            Box::pin(app.services.pull.unless_lost(permit, target, reference, attachment)).await
        }
        pulled => pulled,
    };
    let manifest = match reference.tag().filter(|tag| tag.as_str().ends_with(SIGNATURE_ENDING)) {
        Some(tag) if is_cosign(head) => {
            Box::pin(app.services.signing.add_to_tag(permit, &target.repository, tag, pulled)).await?
        }
        _ => pulled?,
    };
    // skopeo compares the images of an index one by one, and may want only an intact one.
    if let Some(answer) = if_unreadable.filter(|_| head.method == Method::HEAD || !manifest.media_type.is_index()) {
        Box::pin(answer.check_image((app, context), permit, target, (reference, &manifest.digest), head)).await?;
    }
    context.log.update(|fields| {
        fields.source = Some(manifest.source.as_str());
        fields.served_bytes = app.services.pull_counts.traffic.served_bytes(target);
        fields.upstream_status = manifest.upstream_status;
    });
    let etag = ETag::new(&manifest.digest);
    let response = reply::content(&etag, manifest.freshness);
    let is_unchanged = etag.matches_any(head.headers.get_all(header::IF_NONE_MATCH));
    // Other lookups are recorded: they may be part of a pull, and a caller must not be able to hide a download.
    if lookup != Some(Lookup::Push) {
        let pull = ServedPull {
            repository: &target.repository,
            tag: reference.tag(),
            digest: &manifest.digest,
            is_index: manifest.media_type.is_index(),
            is_download: head.method == Method::GET && !is_unchanged,
        };
        app.services.pull_log.record(permit, pull);
    }
    if is_unchanged {
        return Ok(reply::finish(response.status(StatusCode::NOT_MODIFIED), Body::Empty));
    }
    if head.method == Method::GET {
        app.services.pull_counts.count(&target.repository, &manifest.media_type);
    }
    // HEAD reports the same length as GET; the HTTP layer removes the body.
    let response = response
        .header(header::CONTENT_TYPE, manifest.media_type.0.as_str())
        .header(header::CONTENT_LENGTH, manifest.bytes.len());
    Ok(reply::finish(response, Body::Full(manifest.bytes)))
}

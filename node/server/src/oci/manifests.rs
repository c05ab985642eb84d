use flotilla_oci::{Reference, SIGNATURE_ENDING, Tag};
use flotilla_registry::cache_rule::Target;
use flotilla_service::{Lookup, Permit, ServedManifest, ServedPull, ServiceError};
use http::{Method, Response, StatusCode, header, request};

use super::{
    OciError, Purpose,
    blobs::ReadFailure,
    lookup::is_cosign,
    reply::{self, ETag},
};
use crate::{
    AppState,
    http::{Body, RequestContext},
};

/// Adapts the answer for an attachment's tag to cosign, which reads it both to verify and to add a signature.
async fn for_cosign(
    app: &AppState,
    permit: Permit<'_>,
    target: &Target,
    tag: &Tag,
    mut pulled: Result<ServedManifest, ServiceError>,
) -> Result<ServedManifest, ReadFailure> {
    let (pull, signing) = (&app.services.pull, &app.services.signing);
    if let Ok(attachment) = pulled {
        pulled = pull.unless_lost(permit, target, &Reference::Tag(tag.clone()), attachment).await;
    }
    if tag.as_str().ends_with(SIGNATURE_ENDING) {
        pulled = signing.add_to_tag(permit, &target.repository, tag, pulled).await;
    }
    let attachment = pulled?;
    // cosign would find its own signature, upload nothing and report success.
    if pull.lacks_all_layers(permit, target, &attachment).await? {
        return Err(ReadFailure::Request(OciError::lost_layers()));
    }
    Ok(attachment)
}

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
    let manifest = match reference.tag().filter(|tag| is_cosign(head) && tag.subject().is_some()) {
        Some(tag) => Box::pin(for_cosign(app, permit, target, tag, pulled)).await?,
        None => pulled?,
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

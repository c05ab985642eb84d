//! Requests that change a repository (distribution spec 1.1, "Push" and "Content Management").

use bytes::Bytes;
use flotilla_oci::{Digest, ErrorCode, MANIFEST_LIMIT, Name, Reference, Tag};
use flotilla_registry::{Refusal, access::Resource, mapping::Namespace};
use flotilla_service::{Caller, NewManifest, Permit, Scope, ServiceError};
use flotilla_state::{Arrival, ImageDeletion};
use flotilla_upstream::KEPT_TAG_HEADER;
use http::{HeaderValue, Response, StatusCode, header, request};
use hyper::body::Incoming;

use super::{OciError, endpoint::Endpoint, lookup::is_cosign, reply};
use crate::{
    AppState,
    http::{
        Body, RequestContext,
        request_body::{CollectError, collect, discard},
    },
};

/// Maximum number of extra tags that a manifest push may set with `?tag=` parameters. The tag in the path is not
/// counted.
const MAX_TAGS: usize = 16;

/// A write request whose caller is authenticated and whose token scope covers it.
pub(super) struct WriteRequest<'a> {
    pub(super) app: &'a AppState,
    pub(super) context: &'a RequestContext,
    pub(super) caller: &'a Caller,
    pub(super) scope: &'a Scope,
    pub(super) head: &'a request::Parts,
    /// The cluster whose replication sends the request, if it names itself.
    pub(super) sender: Option<Arrival>,
}

impl WriteRequest<'_> {
    pub(super) async fn serve(&self, endpoint: &Endpoint, body: Incoming) -> Result<Response<Body>, OciError> {
        let name = endpoint.name().ok_or_else(|| unsupported("this endpoint does not accept writes"))?;
        let target = self.app.services.pull.map(Namespace::Own, name);
        let name = target.map_err(|error| self.service_error(&error))?.repository;
        self.context.log.update(|fields| fields.repository = Some(name.to_string()));
        let permit = match self.allow(endpoint, &name).await {
            Ok(permit) => permit,
            Err(error) => {
                discard(body).await;
                return Err(error);
            }
        };
        match endpoint {
            Endpoint::BeginUpload { .. } => self.begin_upload(permit, &name, body).await,
            Endpoint::Upload { upload, step, .. } => self.upload(permit, &name, upload, *step, body).await,
            Endpoint::PutManifest { reference, .. } => self.put_manifest(permit, &name, reference, body).await,
            Endpoint::DeleteManifest { reference, .. } => self.delete_manifest(permit, &name, reference).await,
            Endpoint::Inventory { .. } => self.inventory(permit, &name, body).await,
            Endpoint::DeleteBlob { digest, .. } => self.delete_blob(permit, &name, digest).await,
            _ => Err(unsupported("this endpoint does not accept writes")),
        }
    }

    pub(super) async fn allow(&self, endpoint: &Endpoint, name: &Name) -> Result<Permit<'_>, OciError> {
        let resource = Resource::Repository(name.clone());
        super::allow_write(self.app, self.context, self.caller, endpoint, &resource).await
    }

    pub(super) fn service_error(&self, error: &ServiceError) -> OciError {
        OciError::from_service(error, &self.app.account_id())
    }

    /// Returns all values of the query parameter `wanted`.
    pub(super) fn query(&self, wanted: &str) -> Vec<String> {
        let query = self.head.uri.query().unwrap_or_default();
        let pairs = url::form_urlencoded::parse(query.as_bytes());
        pairs.filter(|(name, _)| name == wanted).map(|(_, value)| value.into_owned()).collect()
    }

    /// Reads a body of at most the size of a manifest.
    pub(super) async fn read_json(&self, body: Incoming) -> Result<Bytes, OciError> {
        let limit_bytes = usize::try_from(MANIFEST_LIMIT.0).unwrap_or(usize::MAX);
        collect(body, limit_bytes, &self.app.manifest_budget).await.map_err(|error| {
            let (status, code) = match error {
                CollectError::TooLong(_) => (StatusCode::PAYLOAD_TOO_LARGE, ErrorCode::SizeInvalid),
                CollectError::Busy => (StatusCode::TOO_MANY_REQUESTS, ErrorCode::TooManyRequests),
                CollectError::Slow | CollectError::Truncated => (StatusCode::BAD_REQUEST, ErrorCode::SizeInvalid),
            };
            OciError::new(status, code, error.to_string())
        })
    }

    async fn put_manifest(
        &self,
        permit: Permit<'_>,
        name: &Name,
        reference: &Reference,
        body: Incoming,
    ) -> Result<Response<Body>, OciError> {
        let bytes = self.read_json(body).await?;
        let tags: Result<Vec<Tag>, _> = self.query("tag").iter().map(|tag| tag.parse()).collect();
        let tags = tags.ok().filter(|tags| tags.len() <= MAX_TAGS).ok_or_else(|| {
            let text = format!("the tag parameter must be a valid tag, and may be given at most {MAX_TAGS} times");
            OciError::new(StatusCode::BAD_REQUEST, ErrorCode::TagInvalid, text)
        })?;
        let media_type = self.head.headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
        let own = match reference.tag().filter(|_| is_cosign(self.head)) {
            Some(tag) => Box::pin(self.app.services.signing.remove_from_tag(permit, name, tag, bytes)).await,
            None => Ok(Some(bytes)),
        };
        let Some(bytes) = own.map_err(|error| self.service_error(&error))? else {
            // The repository has all these signatures, and shows them to cosign under this tag.
            let location = format!("/v2/{name}/manifests/{reference}");
            let response = Response::builder().status(StatusCode::CREATED).header(header::LOCATION, location);
            return Ok(reply::finish(response, Body::Empty));
        };
        let new = NewManifest {
            reference: Some(reference.clone()),
            tags: tags.clone(),
            media_type: media_type.map(str::to_owned),
            bytes,
        };
        let push = &self.app.services.push;
        let pushed = match self.sender.clone() {
            Some(sender) => push.receive_manifest(permit, name, new, (sender, self.note()?.unwrap_or_default())).await,
            None => push.put_manifest(permit, name, new).await,
        };
        if let Err(ServiceError::Refused(Refusal::Unlinked { .. })) = pushed {
            self.app.refused_pushes.record(name, None, self.head);
        }
        let pushed = pushed.map_err(|error| self.service_error(&error))?;
        let mut response = Response::builder()
            .status(StatusCode::CREATED)
            .header(header::LOCATION, format!("/v2/{name}/manifests/{}", pushed.digest))
            .header("Docker-Content-Digest", pushed.digest.to_string());
        if let Some(subject) = pushed.subject {
            response = response.header("OCI-Subject", subject.to_string());
        }
        if !pushed.skipped_tags.is_empty() {
            response = response.header(KEPT_TAG_HEADER, "true");
        }
        for tag in tags.iter().filter(|tag| !pushed.skipped_tags.contains(tag)) {
            response = response.header("OCI-Tag", tag.to_string());
        }
        Ok(reply::finish(response, Body::Empty))
    }

    async fn delete_manifest(
        &self,
        permit: Permit<'_>,
        name: &Name,
        reference: &Reference,
    ) -> Result<Response<Body>, OciError> {
        match self.delete_unless_spared(permit, name, reference).await? {
            None | Some(ImageDeletion::Deleted { .. }) => Ok(accepted()),
            Some(ImageDeletion::ReferencedByList) => {
                let text = "a manifest list in this repository refers to the image: delete the list first";
                Err(OciError::new(StatusCode::CONFLICT, ErrorCode::Denied, text))
            }
            _ => {
                let text = "Requested image not found";
                Err(OciError::new(StatusCode::NOT_FOUND, ErrorCode::ManifestUnknown, text))
            }
        }
    }

    async fn delete_blob(&self, permit: Permit<'_>, name: &Name, digest: &Digest) -> Result<Response<Body>, OciError> {
        let deleted = self.app.services.push.delete_blob(permit, name, digest).await;
        deleted.map(|()| accepted()).map_err(|error| self.service_error(&error))
    }
}

fn accepted() -> Response<Body> {
    let mut response = Response::new(Body::Empty);
    *response.status_mut() = StatusCode::ACCEPTED;
    response.headers_mut().insert(header::CONTENT_LENGTH, HeaderValue::from_static("0"));
    response
}

fn unsupported(text: &str) -> OciError {
    OciError::new(StatusCode::METHOD_NOT_ALLOWED, ErrorCode::Unsupported, text)
}

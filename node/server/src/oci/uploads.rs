//! Blob uploads: in a single request, as one stream, or in chunks.

use flotilla_base::ByteLen;
use flotilla_oci::{Digest, ErrorCode, Name, range};
use flotilla_service::{Permit, PushError, RequiredScope, ServiceError};
use http::{Response, StatusCode, header, response};
use hyper::body::Incoming;

use super::{
    OciError,
    endpoint::{Endpoint, UploadStep},
    error::received_range,
    pushes::WriteRequest,
    reply,
};
use crate::http::{Body, request_body::StreamingBody};

/// The minimum chunk size advertised to clients. Smaller chunks are accepted, but each chunk costs a disk sync.
const MIN_CHUNK_BYTES: u64 = 1 << 20;

impl WriteRequest<'_> {
    /// Handles `POST .../blobs/uploads/`, which mounts a blob from another repository, uploads a complete blob, or
    /// starts an upload.
    pub(super) async fn begin_upload(
        &self,
        permit: Permit<'_>,
        name: &Name,
        body: Incoming,
    ) -> Result<Response<Body>, OciError> {
        let push = &self.app.services.push;
        if let Some(digest) = self.query("mount").first() {
            let digest = parse_digest(digest)?;
            let from: Option<Name> = self.query("from").first().and_then(|from| from.parse().ok());
            // Ignore the source repository unless the token's scope allows pulling from it.
            let from = from.filter(|from| self.scope.covers(RequiredScope::Pull(from)));
            let mounted = push.mount_blob(permit, name, &digest, from.as_ref()).await;
            if mounted.map_err(|error| self.service_error(&error))? {
                return Ok(created(name, &digest));
            }
        }
        let digest = self.query("digest").first().map(|digest| parse_digest(digest)).transpose()?;
        if let Some(digest) = &digest {
            let finish = Endpoint::Upload { name: name.clone(), upload: String::new(), step: UploadStep::Finish };
            self.allow(&finish, name).await?;
            let upload = push.begin(permit, name).await.map_err(|error| self.service_error(&error))?;
            let finished = self.finish(permit, name, &upload, digest, body).await;
            if finished.as_ref().is_err_and(|error| error.status() != StatusCode::RANGE_NOT_SATISFIABLE) {
                // The client never learned the upload's id and cannot resume it, so cancel it.
                let _ = push.cancel(permit, name, &upload).await;
            }
            return finished;
        }
        let upload = push.begin(permit, name).await.map_err(|error| self.service_error(&error))?;
        let response = upload_status(name, &upload, ByteLen(0)).status(StatusCode::ACCEPTED);
        Ok(reply::finish(response.header("OCI-Chunk-Min-Length", MIN_CHUNK_BYTES), Body::Empty))
    }

    pub(super) async fn upload(
        &self,
        permit: Permit<'_>,
        name: &Name,
        upload: &str,
        step: UploadStep,
        body: Incoming,
    ) -> Result<Response<Body>, OciError> {
        let push = &self.app.services.push;
        let (at, status) = match step {
            UploadStep::Status => (push.status(permit, name, upload).await, StatusCode::NO_CONTENT),
            UploadStep::Append => {
                let from = self.start_offset()?;
                let body = StreamingBody::new(body);
                let appended = push.append(permit, name, upload, from, body.stream()).await;
                if appended.is_err() {
                    body.discard().await;
                }
                (appended, StatusCode::ACCEPTED)
            }
            UploadStep::Finish => {
                let digest =
                    self.query("digest").first().map_or_else(|| Err(no_digest()), |digest| parse_digest(digest))?;
                return self.finish(permit, name, upload, &digest, body).await;
            }
            UploadStep::Cancel => {
                push.cancel(permit, name, upload).await.map_err(|error| self.service_error(&error))?;
                return Ok(reply::finish(Response::builder().status(StatusCode::NO_CONTENT), Body::Empty));
            }
        };
        let at = at.map_err(|error| self.upload_error(&error, name, upload))?;
        Ok(reply::finish(upload_status(name, upload, at).status(status), Body::Empty))
    }

    async fn finish(
        &self,
        permit: Permit<'_>,
        name: &Name,
        upload: &str,
        digest: &Digest,
        body: Incoming,
    ) -> Result<Response<Body>, OciError> {
        let from = self.start_offset()?;
        let body = StreamingBody::new(body);
        match self.app.services.push.finish(permit, name, upload, digest, from, body.stream()).await {
            Ok(_) => Ok(created(name, digest)),
            Err(error) => {
                body.discard().await;
                Err(self.upload_error(&error, name, upload))
            }
        }
    }

    /// Converts an upload error to an OCI error response. If a chunk arrived out of order, adds a `Location` header
    /// with the URL at which the client can continue.
    fn upload_error(&self, error: &ServiceError, name: &Name, upload: &str) -> OciError {
        let mapped = self.service_error(error);
        match error {
            ServiceError::Push(PushError::OutOfOrder { .. }) => mapped.with(header::LOCATION, location(name, upload)),
            _ => mapped,
        }
    }

    /// Returns the offset at which the body starts, from `Content-Range: <first>-<last>`. The standard HTTP form of the
    /// header is accepted too.
    fn start_offset(&self) -> Result<Option<u64>, OciError> {
        let headers = &self.head.headers;
        let Some(content_range) = headers.get(header::CONTENT_RANGE) else { return Ok(None) };
        let (first, last) = range::parse_chunk(content_range.to_str().unwrap_or_default()).ok_or_else(|| {
            let text = "Content-Range is not <first byte>-<last byte>";
            OciError::new(StatusCode::BAD_REQUEST, ErrorCode::BlobUploadInvalid, text)
        })?;
        let len = headers.get(header::CONTENT_LENGTH).and_then(|len| len.to_str().ok()?.parse::<u64>().ok());
        if len.is_some_and(|len| len > 0 && last.checked_sub(first).is_none_or(|span| span.saturating_add(1) != len)) {
            let text = "Content-Range and Content-Length disagree";
            return Err(OciError::new(StatusCode::BAD_REQUEST, ErrorCode::SizeInvalid, text));
        }
        Ok(Some(first))
    }
}

fn location(name: &Name, upload: &str) -> String {
    format!("/v2/{name}/blobs/uploads/{upload}")
}

fn upload_status(name: &Name, upload: &str, at: ByteLen) -> response::Builder {
    Response::builder()
        .header(header::LOCATION, location(name, upload))
        .header(header::RANGE, received_range(at))
        .header("Docker-Upload-UUID", upload)
}

fn created(name: &Name, digest: &Digest) -> Response<Body> {
    let response = Response::builder()
        .status(StatusCode::CREATED)
        .header(header::LOCATION, format!("/v2/{name}/blobs/{digest}"))
        .header("Docker-Content-Digest", digest.to_string());
    reply::finish(response, Body::Empty)
}

fn parse_digest(text: &str) -> Result<Digest, OciError> {
    text.parse().map_err(|error: flotilla_oci::InvalidDigest| {
        OciError::new(StatusCode::BAD_REQUEST, ErrorCode::DigestInvalid, error.to_string())
    })
}

fn no_digest() -> OciError {
    let text = "the digest parameter is required to finish an upload";
    OciError::new(StatusCode::BAD_REQUEST, ErrorCode::DigestInvalid, text)
}

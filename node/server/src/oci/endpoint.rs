#[cfg(test)]
mod tests;

use std::borrow::Cow;

use flotilla_oci::{Digest, ErrorCode, InvalidDigest, Name, Reference};
use flotilla_registry::access::Action;
use flotilla_service::{RequestedContent, RequiredScope};
use http::{Method, StatusCode};
use percent_encoding::percent_decode_str;

use super::OciError;

/// A parsed request to the distribution API. Most variants stand for both GET and HEAD. The exception is `BlobHead`,
/// which is separate because a HEAD request does not need to open the blob.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Endpoint {
    Ping,
    Token,
    Catalog,
    Tags {
        name: Name,
    },
    Manifest {
        name: Name,
        reference: Reference,
    },
    Blob {
        name: Name,
        digest: Digest,
    },
    BlobHead {
        name: Name,
        digest: Digest,
    },
    Referrers {
        name: Name,
        digest: Digest,
    },
    /// Starts an upload, uploads a blob in one request, or mounts a blob.
    BeginUpload {
        name: Name,
    },
    Upload {
        name: Name,
        upload: String,
        step: UploadStep,
    },
    PutManifest {
        name: Name,
        reference: Reference,
    },
    DeleteManifest {
        name: Name,
        reference: Reference,
    },
    /// Looks up many tags and digests for another cluster.
    Inventory {
        name: Name,
    },
    DeleteBlob {
        name: Name,
        digest: Digest,
    },
}

/// The operation on an existing upload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UploadStep {
    Status,
    Append,
    Finish,
    Cancel,
}

pub(crate) const LIST_REPOSITORIES: Action = Action("ecr:DescribeRepositories");

/// The permissions involved in pulling a manifest through a cache rule. Every pull needs the first. A first pull may
/// also have to import the image and create its repository.
const PULL_MANIFEST: [Action; 3] =
    [Action("ecr:BatchGetImage"), Action("ecr:BatchImportUpstreamImage"), Action("ecr:CreateRepository")];
/// The permissions involved in listing tags through a cache rule. The first is always needed. The upstream's tags are
/// included only if the caller also has the permissions to import images.
const LIST_TAGS: [Action; 3] =
    [Action("ecr:ListImages"), Action("ecr:BatchImportUpstreamImage"), Action("ecr:CreateRepository")];
const PULL_BLOB: [Action; 3] =
    [Action("ecr:GetDownloadUrlForLayer"), Action("ecr:BatchImportUpstreamImage"), Action("ecr:CreateRepository")];
/// The permissions for a HEAD request for a blob through a cache rule.
///
/// They include `CreateRepository`, because even a HEAD can create the repository. That happens when the upstream has
/// the blob, and the node needs a repository to record it in.
const HEAD_BLOB: [Action; 3] =
    [Action("ecr:BatchCheckLayerAvailability"), Action("ecr:BatchImportUpstreamImage"), Action("ecr:CreateRepository")];

/// The actions that finishing an upload needs. They include uploading a part, because the final request may carry the
/// last bytes.
const FINISH_UPLOAD: [Action; 2] = [Action("ecr:CompleteLayerUpload"), Action("ecr:UploadLayerPart")];

impl Endpoint {
    /// Parses a request's method and path. The API's reference takes its routes from this list:
    /// - `GET, HEAD /v2/`: Checks the caller's credentials.
    /// - `GET, POST /v2/token`: Issues a bearer token.
    /// - `GET, HEAD /v2/_catalog`: Lists repositories. Needs `ecr:DescribeRepositories`.
    /// - `GET, HEAD /v2/NAME/tags/list`: Lists tags. Needs `ecr:ListImages`.
    /// - `GET, HEAD /v2/NAME/manifests/REFERENCE`: Reads a manifest by tag or digest. Needs `ecr:BatchGetImage`.
    /// - `PUT /v2/NAME/manifests/REFERENCE`: Pushes a manifest. Needs `ecr:PutImage`.
    /// - `DELETE /v2/NAME/manifests/REFERENCE`: Deletes a tag or a manifest. Needs `ecr:BatchDeleteImage`.
    /// - `GET, HEAD /v2/NAME/referrers/DIGEST`: Lists a manifest's referrers. Needs `ecr:BatchGetImage`.
    /// - `GET /v2/NAME/blobs/DIGEST`: Reads a blob, or a range of it. Needs `ecr:GetDownloadUrlForLayer`.
    /// - `HEAD /v2/NAME/blobs/DIGEST`: Checks that a blob exists. Needs `ecr:BatchCheckLayerAvailability`.
    /// - `DELETE /v2/NAME/blobs/DIGEST`: Removes a blob from the repository. Needs `ecr:BatchDeleteImage`.
    /// - `POST /v2/NAME/blobs/uploads/`: Starts an upload, uploads a whole blob, or mounts one. Needs
    ///   `ecr:InitiateLayerUpload`.
    /// - `GET, HEAD, PATCH, DELETE /v2/NAME/blobs/uploads/ID`: Inspects, continues or cancels an upload. Needs
    ///   `ecr:UploadLayerPart`.
    /// - `PUT /v2/NAME/blobs/uploads/ID`: Finishes an upload. Needs `ecr:CompleteLayerUpload` and
    ///   `ecr:UploadLayerPart`.
    /// - `POST /v2/NAME/_flotilla/inventory`: Looks up many tags and digests for another cluster. Needs
    ///   `ecr:BatchGetImage`.
    ///
    /// # Errors
    /// Fails for an invalid name, digest or tag, and for an unknown path or method.
    pub(crate) fn parse(method: &Method, path: &str) -> Result<Self, OciError> {
        let path = decode(path).ok_or_else(unknown)?;
        let read = matches!(*method, Method::GET | Method::HEAD);
        let only = |allowed: bool, endpoint: Self| if allowed { Ok(endpoint) } else { Err(method_not_allowed()) };
        match path.strip_prefix("/v2").ok_or_else(unknown)? {
            "" | "/" => return only(read, Self::Ping),
            "/token" => return only(*method == Method::GET || *method == Method::POST, Self::Token),
            "/_catalog" => return only(read, Self::Catalog),
            _ => {}
        }
        let path = path.strip_prefix("/v2/").ok_or_else(unknown)?;
        // Match from the end of the path, because repository names contain slashes and may contain words such as
        // `blobs`.
        if let Some(raw) = path.strip_suffix("/tags/list") {
            return only(read, Self::Tags { name: name(raw)? });
        }
        if let Some(raw) = path.strip_suffix("/_flotilla/inventory") {
            return only(*method == Method::POST, Self::Inventory { name: name(raw)? });
        }
        let (rest, last) = path.rsplit_once('/').ok_or_else(unknown)?;
        let trimmed = path.strip_suffix('/').unwrap_or(path);
        if let Some(raw) = trimmed.strip_suffix("/blobs/uploads") {
            return only(*method == Method::POST, Self::BeginUpload { name: name(raw)? });
        }
        if let Some(raw) = rest.strip_suffix("/blobs/uploads") {
            let step = match *method {
                Method::GET | Method::HEAD => UploadStep::Status,
                Method::PATCH => UploadStep::Append,
                Method::PUT => UploadStep::Finish,
                Method::DELETE => UploadStep::Cancel,
                _ => return Err(method_not_allowed()),
            };
            return Ok(Self::Upload { name: name(raw)?, upload: last.to_owned(), step });
        }
        let (raw, kind) = rest.rsplit_once('/').ok_or_else(unknown)?;
        match kind {
            "manifests" => {
                let (name, reference) = (name(raw)?, reference(last)?);
                match *method {
                    Method::GET | Method::HEAD => Ok(Self::Manifest { name, reference }),
                    Method::PUT => Ok(Self::PutManifest { name, reference }),
                    Method::DELETE => Ok(Self::DeleteManifest { name, reference }),
                    _ => Err(method_not_allowed()),
                }
            }
            "blobs" => {
                let (name, digest) = (name(raw)?, digest(last)?);
                match *method {
                    Method::GET => Ok(Self::Blob { name, digest }),
                    Method::HEAD => Ok(Self::BlobHead { name, digest }),
                    Method::DELETE => Ok(Self::DeleteBlob { name, digest }),
                    _ => Err(method_not_allowed()),
                }
            }
            "referrers" => only(read, Self::Referrers { name: name(raw)?, digest: digest(last)? }),
            _ => Err(unknown()),
        }
    }

    /// Returns the permissions that the request may need. The first one is for the request itself.
    ///
    /// Set `covered` if a cache rule covers the repository. A pull may then have to import the image and create the
    /// repository, so the permissions for those two steps are returned too.
    pub(crate) const fn actions(&self, covered: bool) -> &'static [Action] {
        const fn pull(actions: &[Action; 3], covered: bool) -> &[Action] {
            if covered { actions } else { actions.split_at(1).0 }
        }
        match self {
            // These endpoints need only authentication.
            Self::Ping | Self::Token => &[],
            Self::BeginUpload { .. } => &[Action("ecr:InitiateLayerUpload")],
            Self::Upload { step: UploadStep::Finish, .. } => &FINISH_UPLOAD,
            Self::Upload { .. } => &[Action("ecr:UploadLayerPart")],
            Self::PutManifest { .. } => &[Action("ecr:PutImage")],
            Self::DeleteManifest { .. } | Self::DeleteBlob { .. } => &[Action("ecr:BatchDeleteImage")],
            Self::Inventory { .. } => &[Action("ecr:BatchGetImage")],
            Self::Catalog => &[LIST_REPOSITORIES],
            Self::Tags { .. } => pull(&LIST_TAGS, covered),
            Self::Manifest { .. } | Self::Referrers { .. } => pull(&PULL_MANIFEST, covered),
            Self::Blob { .. } => pull(&PULL_BLOB, covered),
            Self::BlobHead { .. } => pull(&HEAD_BLOB, covered),
        }
    }

    /// Returns the content that the request asks for. The access check uses it to decide whether the caller needs the
    /// permission to import.
    pub(crate) const fn requested_content(&self) -> RequestedContent<'_> {
        match self {
            Self::Manifest { reference, .. } => RequestedContent::Manifest(reference),
            Self::Blob { digest, .. } | Self::BlobHead { digest, .. } => RequestedContent::Blob(digest),
            Self::Tags { .. } | Self::Referrers { .. } => RequestedContent::List,
            _ => RequestedContent::Nothing,
        }
    }

    /// Returns the `kind` label for pull metrics, or `None` if the request is not counted as a pull.
    pub(crate) const fn pull_kind(&self) -> Option<&'static str> {
        match self {
            Self::Manifest { .. } => Some("manifest"),
            Self::Blob { .. } => Some("blob"),
            _ => None,
        }
    }

    pub(crate) const fn name(&self) -> Option<&Name> {
        match self {
            Self::Ping | Self::Token | Self::Catalog => None,
            Self::Tags { name }
            | Self::Manifest { name, .. }
            | Self::Blob { name, .. }
            | Self::BlobHead { name, .. }
            | Self::Referrers { name, .. }
            | Self::Inventory { name }
            | Self::BeginUpload { name }
            | Self::Upload { name, .. }
            | Self::PutManifest { name, .. }
            | Self::DeleteManifest { name, .. }
            | Self::DeleteBlob { name, .. } => Some(name),
        }
    }

    /// Returns whether the request would change a repository, or serves only to prepare that.
    pub(crate) const fn is_write(&self) -> bool {
        matches!(
            self,
            Self::BeginUpload { .. }
                | Self::Upload { .. }
                | Self::Inventory { .. }
                | Self::PutManifest { .. }
                | Self::DeleteManifest { .. }
                | Self::DeleteBlob { .. }
        )
    }

    /// Returns the scope that a token must cover for this request.
    pub(crate) const fn required_scope(&self) -> RequiredScope<'_> {
        match (self, self.name()) {
            (Self::Catalog, _) => RequiredScope::Catalog,
            (_, Some(name)) if self.is_write() => RequiredScope::Push(name),
            (_, Some(name)) => RequiredScope::Pull(name),
            (_, None) => RequiredScope::SignIn,
        }
    }

    /// Returns the tag or digest that the request names.
    pub(crate) fn reference(&self) -> Option<String> {
        match self {
            Self::Manifest { reference, .. }
            | Self::PutManifest { reference, .. }
            | Self::DeleteManifest { reference, .. } => Some(reference.to_string()),
            Self::Blob { digest, .. }
            | Self::BlobHead { digest, .. }
            | Self::Referrers { digest, .. }
            | Self::DeleteBlob { digest, .. } => Some(digest.to_string()),
            Self::Ping
            | Self::Token
            | Self::Catalog
            | Self::Tags { .. }
            | Self::BeginUpload { .. }
            | Self::Inventory { .. }
            | Self::Upload { .. } => None,
        }
    }
}

fn unknown() -> OciError {
    OciError::new(StatusCode::NOT_FOUND, ErrorCode::Unsupported, "no such endpoint of the distribution API")
}

fn method_not_allowed() -> OciError {
    OciError::new(StatusCode::METHOD_NOT_ALLOWED, ErrorCode::Unsupported, "this endpoint does not support the method")
}

fn name(text: &str) -> Result<Name, OciError> {
    text.parse().map_err(|_| {
        let why = "a repository name has parts of a-z and 0-9, joined by '.', '_', '__' or '-', between slashes, and \
                   at most 256 characters in all";
        OciError::new(StatusCode::BAD_REQUEST, ErrorCode::NameInvalid, why)
    })
}

fn digest(text: &str) -> Result<Digest, OciError> {
    text.parse().map_err(|error: InvalidDigest| {
        OciError::new(StatusCode::BAD_REQUEST, ErrorCode::DigestInvalid, error.to_string())
    })
}

fn reference(text: &str) -> Result<Reference, OciError> {
    if text.contains(':') {
        return digest(text).map(Reference::Digest);
    }
    text.parse().map_err(|_| {
        let why = "a tag has at most 128 characters of A-Z, a-z, 0-9, '_', '.' and '-', and must not begin with \
             '.' or '-'";
        OciError::new(StatusCode::BAD_REQUEST, ErrorCode::TagInvalid, why)
    })
}

/// Percent-decodes `path` once. Returns `None` for an invalid escape or invalid UTF-8.
fn decode(path: &str) -> Option<Cow<'_, str>> {
    // `percent_decode_str` leaves a malformed escape as it is, but a path that has one must be refused.
    let starts_with_hex = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    if !path.split('%').skip(1).all(starts_with_hex) {
        return None;
    }
    percent_decode_str(path).decode_utf8().ok()
}

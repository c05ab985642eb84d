//! Manifests, blobs, tag lists and referrers of a mock.

use serde_json::json;

use super::{Role, Site, parameters, sign_in::unauthorized};
use crate::{
    Content,
    image::OCI_INDEX,
    upstream::{
        answer,
        profile::{BlobHead, Blobs, DigestHeader, Referrers, Tags},
        wire::{Answer, Head},
    },
};

/// The path before the digest in a signed URL.
pub(super) const SIGNED_PATH: &str = "/downloads/";
const SIGNATURE: &str = "signature=a%2Fb%3D&expires=600";
/// The path that [`Tags::LinkIsInternal`] puts before `/v2/`.
pub(super) const INTERNAL_PATH: &str = "/repository/docker-proxy";
/// The number of manifest GETs that Docker Hub allows an anonymous client in six hours.
const RATE_LIMIT: u64 = 100;

impl Site {
    /// Answers a registry API request. `rest` is the path after `/v2/`.
    pub(super) fn serve(&self, role: Role, head: &Head, rest: &str) -> Answer {
        if rest.is_empty() {
            return self.refuse(head, None).unwrap_or_else(|| Answer::json(200, &json!({})));
        }
        let mut parts = rest.rsplitn(3, '/');
        let (Some(reference), Some(kind), Some(repository)) = (parts.next(), parts.next(), parts.next()) else {
            return Answer::error(404, "NOT_FOUND");
        };
        if let Some(refusal) = self.refuse(head, Some(repository)) {
            return refusal;
        }
        match (kind, reference) {
            ("blobs", digest) => self.blob(head, repository, digest),
            _ if !self.exists(repository) => Answer::error(404, "NAME_UNKNOWN"),
            ("manifests", reference) => self.manifest(head, repository, reference),
            ("tags", "list") => self.tags(role, head, repository),
            ("referrers", subject) => self.list_referrers(repository, subject),
            _ => Answer::error(404, "NOT_FOUND"),
        }
    }

    fn manifest(&self, head: &Head, repository: &str, reference: &str) -> Answer {
        let Some((media_type, content)) = self.store.lock().manifest(repository, reference) else {
            return Answer::error(404, "MANIFEST_UNKNOWN");
        };
        let mut answer = Answer::new(200, content.clone()).with("Content-Type", media_type);
        let names_digest = match self.profile.digest_header {
            DigestHeader::Always => true,
            DigestHeader::HeadOnly => head.method == "HEAD",
            DigestHeader::Never => false,
        };
        if names_digest {
            answer = answer.with("Docker-Content-Digest", content.digest());
        }
        if self.profile.rate_limit_headers {
            let mut gets = self.manifest_gets.lock();
            *gets += u64::from(head.method == "GET");
            answer = answer
                .with("ratelimit-limit", &format!("{RATE_LIMIT};w=21600"))
                .with("ratelimit-remaining", &format!("{};w=21600", RATE_LIMIT.saturating_sub(*gets)));
        }
        answer
    }

    fn blob(&self, head: &Head, repository: &str, digest: &str) -> Answer {
        let manner = if head.method == "HEAD" { self.profile.blob_head } else { BlobHead::LikeGet };
        if let (BlobHead::Unauthorized, Some(tokens)) = (manner, self.profile.tokens()) {
            return unauthorized(&self.challenge(tokens, head, Some(repository)));
        }
        let Some(content) = self.store.lock().blob(repository, digest) else {
            return Answer::error(404, "BLOB_UNKNOWN");
        };
        let (status, origin) = match (self.profile.blobs, manner) {
            (Blobs::Direct, _) | (_, BlobHead::Direct) => return answer::blob(head, content, true),
            (Blobs::Storage(status), _) => (status, self.url(Role::Storage)),
            (Blobs::Relative, _) => (302, String::new()),
        };
        self.signed.lock().insert(digest.to_owned(), content);
        redirect(status, &format!("{origin}{SIGNED_PATH}{digest}?{SIGNATURE}"))
    }

    /// Answers the URL that a blob request was redirected to.
    pub(super) fn signed_blob(&self, role: Role, head: &Head, digest: &str) -> Answer {
        if role == Role::Storage && head.header("authorization").is_some() {
            return Answer::new(400, Content::from_bytes("<Error><Code>InvalidArgument</Code></Error>"));
        }
        let refuses_method = head.method == "HEAD" && self.profile.blob_head == BlobHead::SignedForGet;
        let content = self.signed.lock().get(digest).cloned();
        let Some(content) = content.filter(|_| head.query == SIGNATURE && !refuses_method) else {
            return Answer::new(403, Content::from_bytes("<Error><Code>AccessDenied</Code></Error>"));
        };
        let mut answer = answer::blob(head, content, true);
        answer.headers.retain(|(name, _)| *name != "Docker-Content-Digest");
        answer
    }

    fn tags(&self, role: Role, head: &Head, repository: &str) -> Answer {
        let style = self.profile.tags;
        let asked = parameters(head, "n").first().and_then(|n| n.parse::<usize>().ok());
        let page_size = match style {
            Tags::Ecr if asked > Some(1000) => return Answer::error(400, "UNSUPPORTED"),
            Tags::Default100 | Tags::Ecr => asked.unwrap_or(100),
            Tags::AtMost100 => asked.unwrap_or(100).min(100),
            Tags::OnRequest | Tags::LinkLacksFirstPart | Tags::LinkIsInternal => asked.unwrap_or(usize::MAX),
        };
        let mut tags = self.store.lock().tags(repository).unwrap_or_default();
        let cursor = |tag: &str| if style == Tags::Ecr { hex::encode(tag) } else { tag.to_owned() };
        if style == Tags::Ecr {
            tags.reverse();
        }
        if let Some(last) = parameters(head, "last").first() {
            match tags.iter().position(|tag| cursor(tag) == *last) {
                Some(at) => tags = tags.split_off(at + 1),
                None if style == Tags::Ecr => return Answer::error(400, "UNSUPPORTED"),
                None => tags.retain(|tag| tag > last),
            }
        }
        let has_more = tags.len() > page_size;
        tags.truncate(page_size);
        let content_type = if style == Tags::Ecr { "text/plain; charset=utf-8" } else { "application/json" };
        let body = Content::from_bytes(json!({"name": repository, "tags": tags}).to_string());
        let answer = Answer::new(200, body).with("Content-Type", content_type);
        let Some(last) = tags.last().filter(|_| has_more) else { return answer };
        let path = match style {
            Tags::Ecr => format!("{}{}", self.url(role), head.path),
            Tags::LinkIsInternal => format!("{}{INTERNAL_PATH}{}", self.url(role), head.path),
            Tags::LinkLacksFirstPart => {
                format!("/v2/{}/tags/list", repository.split_once('/').map_or(repository, |(_, rest)| rest))
            }
            Tags::OnRequest | Tags::Default100 | Tags::AtMost100 => head.path.clone(),
        };
        answer.with("Link", &format!("<{path}?last={}&n={page_size}>; rel=\"next\"", cursor(last)))
    }

    fn list_referrers(&self, repository: &str, subject: &str) -> Answer {
        match self.profile.referrers {
            Referrers::Api => {
                Answer::new(200, self.referrers_index(repository, subject)).with("Content-Type", OCI_INDEX)
            }
            Referrers::Tag(status) => Answer::error(status, "UNSUPPORTED"),
            Referrers::TagAndWebPage => redirect(303, &format!("{}/-/v2/packages", self.url(Role::Storage))),
        }
    }

    pub(super) fn referrers_index(&self, repository: &str, subject: &str) -> Content {
        let manifests = self.referrers.lock().get(&(repository.to_owned(), subject.to_owned())).cloned();
        let index = json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": manifests.unwrap_or_default()});
        Content::from_bytes(index.to_string())
    }
}

/// Returns a redirect with a small HTML body, like those that HTTP libraries generate.
pub(super) fn redirect(status: u16, location: &str) -> Answer {
    let page = Content::from_bytes("<a href=\"#\">Redirect</a>");
    Answer::new(status, page).with("Content-Type", "text/html; charset=utf-8").with("Location", location)
}

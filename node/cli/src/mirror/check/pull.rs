//! Sends the first request of a containerd pull to a node, to find out whether the pull would succeed.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Method, Request, Response, StatusCode, header, uri::PathAndQuery};
use http_body_util::Full;

use super::{CheckResults, MirrorCheckStatus, Target};
use crate::{
    client::transport::{Transport, TransportError},
    error::CliError,
    image::ACCEPT,
};

/// Timeout of the test request, the same as containerd's. It is long because the node may first have to fetch the image
/// from the upstream.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// An image reference, split into registry host, repository, and tag or digest.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Image {
    pub(super) host: String,
    name: String,
    reference: String,
}

impl Image {
    /// Parses a reference as docker does. A reference without a host refers to Docker Hub.
    pub(super) fn parse(text: &str) -> Result<Self, CliError> {
        let wrong = || CliError::Usage(format!("'{text}' is not an image's name"));
        let (rest, reference) = match (text.split_once('@'), text.rsplit_once(':')) {
            (Some((name, digest)), _) => (name, digest),
            (None, Some((name, tag))) if !tag.contains('/') => (name, tag),
            _ => (text, "latest"),
        };
        let (host, name) = match rest.split_once('/') {
            Some((host, name)) if flotilla_oci::looks_like_host(host) => (host, name),
            _ => ("docker.io", rest),
        };
        if name.is_empty() {
            return Err(wrong());
        }
        let name = if host == "docker.io" && !name.contains('/') { format!("library/{name}") } else { name.to_owned() };
        let plain = |text: &str, more: &[u8]| {
            !text.is_empty() && text.bytes().all(|c| c.is_ascii_alphanumeric() || more.contains(&c))
        };
        if !plain(host, b".-:[]") || !plain(&name, b"._-/") || !plain(reference, b"._-:") {
            return Err(wrong());
        }
        Ok(Self { host: host.to_owned(), name, reference: reference.to_owned() })
    }

    fn target(&self) -> PathAndQuery {
        let Self { host, name, reference } = self;
        let text = format!("/v2/{name}/manifests/{reference}?ns={host}");
        text.parse().unwrap_or_else(|_| PathAndQuery::from_static("/v2/"))
    }
}

pub(super) async fn attempt(target: &Target, image: &Image, results: &mut CheckResults) {
    let at = &target.endpoint;
    match resolve(target, image).await {
        Ok(ManifestResponse { reply, method }) => {
            let id = text_of(reply.headers(), "x-request-id").unwrap_or("none");
            let status = reply.status();
            if status == StatusCode::OK && method == Method::HEAD {
                let digest = text_of(reply.headers(), "docker-content-digest").unwrap_or("no digest");
                let text = format!("{at}: {}/{} is served, {digest} (request {id})", image.host, image.name);
                results.record(MirrorCheckStatus::Ok, text);
            } else {
                let why = message(reply.body()).unwrap_or_else(|| "no reason given".into());
                let text = format!("{at}: {}/{}: {status}: {why} (request {id})", image.host, image.name);
                results.record(MirrorCheckStatus::Failed, text);
            }
        }
        Err(why) => results.record(MirrorCheckStatus::Failed, why),
    }
}

struct ManifestResponse {
    reply: Response<Bytes>,
    method: Method,
}

/// Requests the image's manifest. If the node demands a token and no login is configured, fetches an anonymous token
/// first.
async fn resolve(target: &Target, image: &Image) -> Result<ManifestResponse, String> {
    let transport = Transport::new(target.endpoint.clone(), target.ca_file.as_ref()).map_err(|error| chain(&error))?;
    let mut authorization = target.authorization.as_ref().and_then(|value| value.expose_str().map(str::to_owned));
    let first = request_manifest(&transport, Method::HEAD, image, authorization.as_deref()).await?;
    let challenge = text_of(first.headers(), "www-authenticate").filter(|_| first.status() == StatusCode::UNAUTHORIZED);
    let mut reply = match challenge.filter(|_| authorization.is_none()).and_then(realm) {
        Some(realm) => {
            authorization = Some(format!("Bearer {}", token(&transport, realm).await?));
            request_manifest(&transport, Method::HEAD, image, authorization.as_deref()).await?
        }
        None => first,
    };
    if reply.headers().get("docker-distribution-api-version").is_none() {
        return Err(format!("{}: the server is not a registry", target.endpoint));
    }
    if reply.status() == StatusCode::OK {
        return Ok(ManifestResponse { reply, method: Method::HEAD });
    }
    // A HEAD response has no body, so repeat the request as GET to obtain the error message.
    reply = request_manifest(&transport, Method::GET, image, authorization.as_deref()).await?;
    Ok(ManifestResponse { reply, method: Method::GET })
}

async fn request_manifest(
    transport: &Transport,
    method: Method,
    image: &Image,
    authorization: Option<&str>,
) -> Result<Response<Bytes>, String> {
    let mut request = Request::builder()
        .method(method)
        .uri(transport.endpoint().with_target(image.target()))
        .header(header::ACCEPT, ACCEPT)
        .header(header::USER_AGENT, concat!("flotilla/", env!("CARGO_PKG_VERSION")));
    if let Some(authorization) = authorization {
        request = request.header(header::AUTHORIZATION, authorization);
    }
    let unsendable = |_| format!("{}: the authorization cannot be sent", transport.endpoint());
    let request = request.body(Full::default()).map_err(unsendable)?;
    transport.exchange(request, REQUEST_TIMEOUT).await.map_err(|error| chain(&error))
}

/// Extracts the path of the token endpoint from a Bearer challenge. The host is ignored, so that only the same node is
/// contacted.
fn realm(challenge: &str) -> Option<PathAndQuery> {
    let rest = challenge.strip_prefix("Bearer ")?.split_once("realm=\"")?.1;
    let realm: http::Uri = rest.split_once('"')?.0.parse().ok()?;
    realm.path_and_query().cloned()
}

async fn token(transport: &Transport, realm: PathAndQuery) -> Result<String, String> {
    let request = Request::builder().uri(transport.endpoint().with_target(realm)).body(Full::default());
    let request = request.map_err(|error| error.to_string())?;
    let reply = transport.exchange(request, REQUEST_TIMEOUT).await.map_err(|error| chain(&error))?;
    let body: Option<serde_json::Value> = serde_json::from_slice(reply.body()).ok();
    let token = body.as_ref().and_then(|body| body["token"].as_str());
    token.map(str::to_owned).ok_or_else(|| format!("{}: no token for anonymous pulls", transport.endpoint()))
}

fn text_of<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).and_then(|value| value.to_str().ok())
}

/// Extracts the code and message of the first error in a registry's error response.
fn message(body: &[u8]) -> Option<String> {
    let body: serde_json::Value = serde_json::from_slice(body).ok()?;
    let error = &body["errors"][0];
    Some(format!("{}: {}", error["code"].as_str()?, error["message"].as_str()?))
}

fn chain(error: &TransportError) -> String {
    match std::error::Error::source(error) {
        Some(cause) => format!("{error}: {cause}"),
        None => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_names_are_parsed_as_docker_does() {
        let image = |host: &str, name: &str, reference: &str| Image {
            host: host.into(),
            name: name.into(),
            reference: reference.into(),
        };
        for (text, read) in [
            ("nginx", image("docker.io", "library/nginx", "latest")),
            ("org/app:v1", image("docker.io", "org/app", "v1")),
            ("docker.io/busybox", image("docker.io", "library/busybox", "latest")),
            ("quay.io/org/app@sha256:00", image("quay.io", "org/app", "sha256:00")),
            ("registry.example:5000/app", image("registry.example:5000", "app", "latest")),
        ] {
            assert_eq!(Image::parse(text).unwrap(), read, "{text}");
        }
        for bad in ["", "a b", "quay.io/", "a?x=y", "a#b", "quay.io/a:"] {
            assert!(Image::parse(bad).is_err(), "{bad}");
        }
        assert_eq!(Image::parse("nginx").unwrap().target(), "/v2/library/nginx/manifests/latest?ns=docker.io");
    }

    #[test]
    fn only_the_path_of_a_realm_is_taken() {
        let challenge = "Bearer realm=\"http://elsewhere.example/v2/token\",service=\"x\"";
        assert_eq!(realm(challenge).unwrap(), "/v2/token");
        assert_eq!(realm("Basic realm=\"x\""), None);
    }
}

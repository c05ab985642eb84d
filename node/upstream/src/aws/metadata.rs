//! Asks the services on this machine that issue keys: the endpoint of EKS Pod Identity or ECS, and EC2's instance
//! metadata service (IMDSv2 only).

use bytes::Bytes;
use flotilla_base::Secret;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use serde_json::Value;
use url::Url;

use super::{
    AwsError,
    config::AwsVariables,
    fetch::{Fetcher, IssuedKeys},
    quote,
};
use crate::net::{destinations::NamedBy, origin::UrlOrigin};

const ECS_HOST: &str = "169.254.170.2";
/// The hosts, besides loopback, that the AWS SDKs ask for a container's keys without TLS.
const CONTAINER_HOSTS: [&str; 3] = [ECS_HOST, "169.254.170.23", "fd00:ec2::23"];
const ROLES_PATH: &str = "latest/meta-data/iam/security-credentials/";

/// Returns the container's credential endpoint, if the environment names one.
pub(crate) fn container_url(variables: &AwsVariables) -> Result<Option<Url>, String> {
    if let Some(path) = variables.get("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI") {
        // Without the slash, the text would extend the host.
        let url = Url::parse(&format!("http://{ECS_HOST}{path}")).ok().filter(|_| path.starts_with('/'));
        return url.map(Some).ok_or_else(|| "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI must begin with /".to_owned());
    }
    let Some(text) = variables.get("AWS_CONTAINER_CREDENTIALS_FULL_URI") else { return Ok(None) };
    let is_allowed =
        |origin: UrlOrigin| origin.https || origin.is_loopback() || CONTAINER_HOSTS.contains(&&*origin.host);
    match Url::parse(text) {
        Ok(url) if UrlOrigin::of(&url).is_some_and(is_allowed) => Ok(Some(url)),
        _ => Err(format!(
            "AWS_CONTAINER_CREDENTIALS_FULL_URI must be an https:// URL, or an http:// URL of loopback or {}",
            CONTAINER_HOSTS.join(", ")
        )),
    }
}

/// Returns the base URL of the instance metadata service, ending with a slash.
pub(crate) fn instance_url(variables: &AwsVariables) -> Result<Url, String> {
    let is = |name, value: &str| variables.get(name).is_some_and(|found| found.eq_ignore_ascii_case(value));
    if is("AWS_EC2_METADATA_DISABLED", "true") {
        return Err("aws.instance_role is set, but AWS_EC2_METADATA_DISABLED is true".to_owned());
    }
    let base = match variables.get("AWS_EC2_METADATA_SERVICE_ENDPOINT") {
        Some(endpoint) => endpoint.trim_end_matches('/'),
        None if is("AWS_EC2_METADATA_SERVICE_ENDPOINT_MODE", "ipv6") => "http://[fd00:ec2::254]",
        None => "http://169.254.169.254",
    };
    let url = Url::parse(&format!("{base}/")).ok().filter(|url| UrlOrigin::of(url).is_some());
    url.ok_or_else(|| "AWS_EC2_METADATA_SERVICE_ENDPOINT is not an http:// or https:// URL".to_owned())
}

impl Fetcher {
    pub(crate) async fn container_keys(&self, url: &Url, token: Option<Secret>) -> Result<IssuedKeys, AwsError> {
        const SERVICE: &str = "the container's credential endpoint";
        let mut headers = HeaderMap::from_iter([(header::ACCEPT, HeaderValue::from_static("application/json"))]);
        if let Some(token) = &token {
            headers.insert(header::AUTHORIZATION, token_header(SERVICE, token)?);
        }
        keys(SERVICE, &self.ask(SERVICE, Method::GET, url, headers).await?)
    }

    pub(crate) async fn instance_keys(&self, base: &Url) -> Result<IssuedKeys, AwsError> {
        const SERVICE: &str = "the instance metadata service";
        let ask = async |method, path: &str, headers| {
            let url = base.join(path).map_err(|_| AwsError::Unusable(format!("{SERVICE} has an invalid URL")))?;
            self.ask(SERVICE, method, &url, headers).await
        };
        let headers = HeaderMap::from_iter([
            (HeaderName::from_static("x-aws-ec2-metadata-token-ttl-seconds"), HeaderValue::from_static("60")),
            (header::CONTENT_LENGTH, HeaderValue::from_static("0")),
        ]);
        let token = ask(Method::PUT, "latest/api/token", headers).await.map_err(|error| match error {
            AwsError::Unavailable(why) => {
                AwsError::Unavailable(format!("{why}; in a container, the instance needs a metadata hop limit of 2"))
            }
            other => other,
        })?;
        let name = HeaderName::from_static("x-aws-ec2-metadata-token");
        let headers = HeaderMap::from_iter([(name, token_header(SERVICE, &token)?)]);
        let no_role = || AwsError::Unusable("this instance has no role".to_owned());
        let roles = ask(Method::GET, ROLES_PATH, headers.clone()).await.map_err(|error| match error {
            AwsError::Unusable(_) => no_role(),
            other => other,
        })?;
        let is_name = |name: &&str| name.bytes().all(|c| c.is_ascii_alphanumeric() || b"_+=,.@-".contains(&c));
        let role = roles.expose_str().and_then(|roles| roles.split_whitespace().next()).filter(is_name);
        keys(SERVICE, &ask(Method::GET, &format!("{ROLES_PATH}{}", role.ok_or_else(no_role)?), headers).await?)
    }

    async fn ask(&self, service: &str, method: Method, url: &Url, headers: HeaderMap) -> Result<Secret, AwsError> {
        // The URL's path and the reply are not quoted, because both may hold a secret.
        match self.request(NamedBy::CredentialSource, (method, url), headers, Bytes::new()).await? {
            (StatusCode::OK, reply) => Ok(reply),
            (status, _) if matches!(status.as_u16(), 400 | 401 | 403) => {
                Err(AwsError::Rejected(format!("{service} answered {}", status.as_u16())))
            }
            (status, _) => Err(AwsError::Unusable(format!("{service} answered {}", status.as_u16()))),
        }
    }
}

fn token_header(service: &str, token: &Secret) -> Result<HeaderValue, AwsError> {
    let mut value = HeaderValue::from_bytes(token.expose().trim_ascii())
        .map_err(|_| AwsError::Unusable(format!("the token for {service} is not a single line of text")))?;
    value.set_sensitive(true);
    Ok(value)
}

fn keys(service: &str, reply: &Secret) -> Result<IssuedKeys, AwsError> {
    let json: Value = serde_json::from_slice(reply.expose()).unwrap_or_default();
    // EC2 reports a role that it cannot assume with status 200.
    if let Some(code) = json["Code"].as_str().filter(|code| *code != "Success") {
        let text = quote(code, json["Message"].as_str().unwrap_or_default(), None);
        return Err(AwsError::Rejected(format!("{service} answered {text}")));
    }
    IssuedKeys::from_members("Token", |name| json[name].as_str().map(str::to_owned))
        .map_err(|why| AwsError::Unavailable(format!("{service} sent {why}")))
}

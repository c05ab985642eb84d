//! Assumes roles at AWS STS.

use flotilla_aws::sigv4::sign;
use flotilla_base::Secret;
use http::{Method, Request, StatusCode, header};
use url::{Url, form_urlencoded::Serializer};

use super::{
    AwsError,
    config::AwsConfig,
    endpoints::{Partition, Variant},
    fetch::{Fetcher, IssuedKeys},
    quote,
};
use crate::{
    AwsKeys,
    net::{destinations::NamedBy, origin::UrlOrigin},
};

/// The error codes with a status below 500 that a later attempt may not get.
const OUTAGES: [&str; 4] = ["IDPCommunicationError", "RequestLimitExceeded", "Throttling", "ThrottlingException"];

#[derive(Debug)]
pub(crate) struct Role {
    pub(crate) arn: String,
    pub(crate) session_name: Option<String>,
    pub(crate) external_id: Option<String>,
}

impl Role {
    pub(crate) fn new(arn: &str) -> Self {
        Self { arn: arn.to_owned(), session_name: None, external_id: None }
    }
}

/// Returns the URL and the region of the STS that knows the role `arn`. It is never the global endpoint, whose keys do
/// not work in the newer regions.
///
/// `AWS_ENDPOINT_URL` is ignored, because `flotilla env` sets it to a registry. Does blocking I/O.
pub(crate) fn endpoint(config: &AwsConfig, arn: &str) -> Result<(Url, String), String> {
    let variables = &config.variables;
    let region = variables.get("AWS_REGION").or(variables.get("AWS_DEFAULT_REGION"));
    if let Some(text) = variables.get("AWS_ENDPOINT_URL_STS") {
        let url = Url::parse(text).ok().filter(|url| UrlOrigin::of(url).is_some());
        let url = url.ok_or("AWS_ENDPOINT_URL_STS is not an https:// or http:// URL")?;
        return Ok((url, region.unwrap_or("us-east-1").to_owned()));
    }
    let partition = Partition::of_arn(arn)
        .ok_or_else(|| format!("no STS is known for the role '{arn}': set AWS_ENDPOINT_URL_STS"))?;
    // The variable may be meant for a bucket outside AWS, and hold a name such as `auto`.
    let fits = |region: &&str| {
        let is_plain = region.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'-') && region.split('-').count() > 2;
        is_plain && Partition::of_region(region) == partition
    };
    let region = region.filter(fits).unwrap_or(partition.default_region);
    let host = Variant::read(config)?.sts_host(region);
    let url = Url::parse(&format!("https://{host}/")).map_err(|error| format!("AWS_REGION: {error}"))?;
    Ok((url, region.to_owned()))
}

impl Fetcher {
    pub(crate) async fn assume(&self, role: &Role, keys: &AwsKeys) -> Result<IssuedKeys, AwsError> {
        let external_id = role.external_id.as_deref().map(|id| ("ExternalId", id));
        self.call("AssumeRole", role, external_id, Some(keys), keys.session_token.as_ref()).await
    }

    pub(crate) async fn assume_with_token(&self, role: &Role, token: &Secret) -> Result<IssuedKeys, AwsError> {
        let member = token.expose_str().map(|token| ("WebIdentityToken", token));
        self.call("AssumeRoleWithWebIdentity", role, member, None, Some(token)).await
    }

    /// Makes one call, signed if there are `keys`. An error never quotes `secret`.
    async fn call(
        &self,
        action: &str,
        role: &Role,
        member: Option<(&str, &str)>,
        keys: Option<&AwsKeys>,
        secret: Option<&Secret>,
    ) -> Result<IssuedKeys, AwsError> {
        let (config, arn) = (self.config.clone(), role.arn.clone());
        let (url, region) = self.blocking.run(move || endpoint(&config, &arn)).await.map_err(AwsError::Unusable)?;
        let is_safe = |origin: &UrlOrigin| origin.https || origin.is_loopback() || self.shared.http.lists(origin);
        let Some(origin) = UrlOrigin::of(&url).filter(is_safe) else {
            let why = "AWS_ENDPOINT_URL_STS may use http:// only for loopback or a host in upstream.allow_hosts";
            return Err(AwsError::Unusable(why.to_owned()));
        };
        let name = role.session_name.as_deref().unwrap_or(&self.session_name);
        let members =
            [("Action", action), ("Version", "2011-06-15"), ("RoleArn", &role.arn), ("RoleSessionName", name)];
        let body = Serializer::new(String::new()).extend_pairs(members.into_iter().chain(member)).finish();
        let request = Request::post(url.as_str())
            .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded; charset=utf-8")
            .header(header::HOST, origin.authority());
        let (mut head, ()) = request.body(()).map_err(|error| AwsError::Unusable(error.to_string()))?.into_parts();
        if let Some(keys) = keys {
            sign(&mut head, body.as_bytes(), keys, &region, "sts", self.shared.clock.now())
                .map_err(|error| AwsError::Unusable(error.to_string()))?;
        }
        let (status, reply) = self.request(NamedBy::Operator, (Method::POST, &url), head.headers, body.into()).await?;
        let member = |name: &str| element(reply.expose_str()?, name);
        if status == StatusCode::OK {
            let issued = IssuedKeys::from_members("SessionToken", member);
            return issued.map_err(|why| AwsError::Unavailable(format!("STS at {origin} sent {why}")));
        }
        let Some(code) = member("Code") else {
            return Err(AwsError::Unavailable(format!("STS at {origin} answered {}", status.as_u16())));
        };
        let text = quote(&code, &member("Message").unwrap_or_default(), secret);
        let text = format!("STS answered {action} for {} with {text}", role.arn);
        Err(if OUTAGES.contains(&code.as_str()) { AwsError::Busy(text) } else { AwsError::Rejected(text) })
    }
}

/// Returns the text of the first element called `name`. Each one that is needed occurs once, and holds only text.
fn element(xml: &str, name: &str) -> Option<String> {
    let text = xml.split_once(&format!("<{name}>"))?.1.split_once('<')?.0.trim();
    let entities = [("&lt;", "<"), ("&gt;", ">"), ("&quot;", "\""), ("&apos;", "'"), ("&amp;", "&")];
    Some(entities.into_iter().fold(text.to_owned(), |text, (entity, character)| text.replace(entity, character)))
}

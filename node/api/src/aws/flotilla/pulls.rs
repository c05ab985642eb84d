//! Searches the pull log.

use std::{net::IpAddr, str::FromStr};

use flotilla_aws::{
    flotilla::{ExplainImage, ListPulls, ListPullsInput, ListPullsOutput},
    validate::InvalidParameter,
};
use flotilla_base::Timestamp;
use flotilla_registry::access::{Action, PrincipalArn, Resource};
use flotilla_service::{LIST_PULLS, PullOutcome, PullQuery};
use ipnet::IpNet;

use crate::aws::{
    Call, Failure, Handle,
    page::{Page, invalid_token, token},
    repository_resource,
};

impl Handle for ListPulls {
    const ACTION: Action = LIST_PULLS;

    /// Without a repository, the permission on any one suffices. The search leaves the others out.
    fn resource(input: &ListPullsInput) -> Result<Resource, InvalidParameter> {
        input.repository_name.as_deref().map_or(Ok(Resource::Registry), repository_resource)
    }

    async fn handle(call: Call<'_>, input: ListPullsInput) -> Result<ListPullsOutput, Failure> {
        let page = Page::read::<Self>(call, input.next_token.as_deref(), input.max_results)?;
        // Input validation bounds the value, so the conversion cannot overflow.
        let instant = |seconds: f64| Timestamp((seconds * 1000.0).round() as u64);
        let prefix = input.prefix.as_deref().map(|prefix| prefix.strip_suffix('/').unwrap_or(prefix));
        let query = PullQuery {
            repository: parse("repositoryName", input.repository_name.as_deref(), "must be a repository's name")?,
            prefix: parse("prefix", prefix, "must be the first path segments of a repository's name, such as team/")?,
            tag: parse("imageTag", input.image_tag.as_deref(), "must be a tag, such as 1.0")?,
            digest: parse("imageDigest", input.image_digest.as_deref(), "must be sha256: with 64 hexadecimal digits")?,
            principal: input.principal,
            network: input.source_ip.as_deref().map(network).transpose()?,
            since: input.since.map(instant),
            until: input.until.map(instant),
            after: page.after.as_deref().map(str::parse).transpose().map_err(|_| invalid_token())?,
            limit: u16::try_from(page.limit()).unwrap_or(u16::MAX),
        };
        let outcome = if input.failed == Some(true) { PullOutcome::Failed } else { PullOutcome::Served };
        let mut found = call.services().pull_log.list(call.permit, outcome, query).await;
        let sees_causes =
            call.services().access.would_allow(call.permit.caller(), ExplainImage::ACTION, &Resource::Cluster);
        let account_id = call.app.account_id();
        let other_account = |arn: &str| PrincipalArn(arn.to_owned()).other_account(&account_id).map(str::to_owned);
        for pull in &mut found.pulls {
            pull.other_account_id = other_account(&pull.principal);
        }
        for failure in &mut found.failures {
            failure.other_account_id = failure.principal.as_deref().and_then(other_account);
            failure.cause.take_if(|_| !sees_causes);
            // With this host, the name cannot be mistaken for one of Docker Hub.
            let names_manifest = failure.image_tag.is_some() || failure.image_digest.is_some();
            failure.image = names_manifest.then(|| format!("{}/{}", own_host(call), failure.requested()));
        }
        let failures = (outcome == PullOutcome::Failed).then_some(found.failures);
        let next_token = found.next.map(|next| token::<Self>(call, &next.to_string())).transpose()?;
        Ok(ListPullsOutput { pulls: found.pulls, failures, gaps: found.gaps, next_token })
    }
}

/// Returns a name of this node that counts as a host at the start of an image's name.
fn own_host(call: Call<'_>) -> &str {
    let host: &str = &call.context.public_url.authority;
    if host.contains(['.', ':']) { host } else { "localhost" }
}

fn parse<T: FromStr>(
    member: &'static str,
    text: Option<&str>,
    why: &'static str,
) -> Result<Option<T>, InvalidParameter> {
    text.map(str::parse).transpose().map_err(|_| InvalidParameter::new(member, why))
}

fn network(text: &str) -> Result<IpNet, InvalidParameter> {
    let network = text.parse::<IpAddr>().map(|address| address.to_canonical().into()).or_else(|_| text.parse());
    network.map_err(|_| InvalidParameter::new("sourceIp", "must be an IP address, or a network such as 10.1.0.0/16"))
}

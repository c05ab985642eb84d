use std::net::{IpAddr, Ipv4Addr};

use flotilla_aws::{
    flotilla::{
        BlobState, ExplainImage, ExplainImageInput, ExplainImageOutput, ExplainedBlob, ExplainedStep, PullSettingKind,
        PullStep, StepOutcome,
    },
    validate::InvalidParameter,
};
use flotilla_registry::{
    access::{Action, PrincipalArn, Resource},
    document::User,
    mapping::Namespace,
    upstream,
};
use flotilla_service::{Caller, ExplainRequest, Step, StepResult};

use super::signatures::signature_shape;
use crate::aws::{
    Call, Failure, Handle,
    image_name::{ImageName, reference},
};

impl Handle for ExplainImage {
    const ACTION: Action = Action("flotilla:ExplainImage");

    fn resource(_: &ExplainImageInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: ExplainImageInput) -> Result<ExplainImageOutput, Failure> {
        let caller = call.permit.caller();
        let host = input.namespace.as_deref().map(|host| upstream::canonical_host(host).to_owned());
        let image = ImageName::parse(call, "image", &input.image)?;
        let is_bare = input.image.split([':', '@']).next() == Some(image.name.as_str());
        let (pull, reference) = (&call.services().pull, reference(&input.image)?);
        let (namespace, is_assumed) = match &host {
            Some(host) => (Namespace::Other(host), false),
            None if input.mirror => (Namespace::Other(&call.app.mirror_upstream), false),
            None if is_bare && pull.is_of_docker_hub(&image.name)? => (Namespace::Other(upstream::DOCKER_HUB), true),
            None => (image.namespace(), false),
        };
        let cache = match namespace {
            Namespace::Other(host) => pull.unmirrored_caches(host, &image.name, &reference)?.into_iter().next(),
            Namespace::Own => None,
        };
        // A name without a host means the cached image, as it does in other commands.
        let (namespace, name) = match &cache {
            Some(cache) if is_assumed => (Namespace::Own, cache.clone()),
            _ => (namespace, image.name.clone()),
        };
        let puller = Caller {
            principal: resolve_principal(call, input.principal.as_deref()),
            access_key: None,
            session_policy: caller.session_policy.clone().filter(|_| input.principal.is_none()),
            session: None,
            source_ip: Some(parse_source_ip(input.source_ip.as_deref())?),
            ..caller.clone()
        };
        let question = ExplainRequest { namespace, name, reference: reference.clone(), puller, live: input.live };
        let explained = call.services().explain.explain(call.permit, &question).await?;
        let mut steps = vec![listener_step(&call, namespace, input.mirror)];
        steps.extend(explained.steps.into_iter().map(|step| step_shape(call, step)));
        if let Some((cache, mapping)) = cache.zip(steps.iter_mut().find(|step| step.step == PullStep::Mapping)) {
            mapping.text += &match is_assumed {
                true => format!("; its rule is no mirror, so clients must pull this name instead of '{}'", image.name),
                false => format!("; without a mirror, clients must pull '{cache}' from this registry"),
            };
        }
        let failed = steps.iter().find(|step| step.outcome == StepOutcome::Failed).map(|step| step.step);
        let signatures: Vec<_> = explained.signatures.signatures.into_iter().map(signature_shape).collect();
        Ok(ExplainImageOutput {
            repository_name: explained.repository.map(|name| name.to_string()),
            reference: reference.to_string(),
            image_digest: explained.digest.map(|digest| digest.to_string()),
            steps,
            blobs: explained.blobs.into_iter().map(blob_shape).collect(),
            complete: explained.is_complete,
            failed_step: failed,
            signatures: Some(signatures).filter(|signatures| !signatures.is_empty()),
            signature_gap: explained.signatures.gap.map(str::to_owned),
        })
    }
}

fn listener_step(call: &Call<'_>, namespace: Namespace<'_>, mirror: bool) -> ExplainedStep {
    if mirror && !call.app.has_mirror_listener && !call.context.has_mirror_hosts {
        let text = "this node has no mirror address or mirror host name".to_owned();
        let hint = Some("set mirror.listen or mirror.hosts; `flotilla dev` takes --mirror-port".to_owned());
        return ExplainedStep { step: PullStep::Listener, outcome: StepOutcome::Failed, text, hint, setting: None };
    }
    let text = match namespace {
        Namespace::Other(host) if mirror => {
            format!(
                "an address or Host of [mirror], where names refer to {host} and local repositories are not \
                 visible"
            )
        }
        Namespace::Other(host) => format!("{}, for a client that names {host}", call.context.public_url),
        Namespace::Own => format!("{}, where names refer to local repositories", call.context.public_url),
    };
    ExplainedStep { step: PullStep::Listener, outcome: StepOutcome::Ok, text, hint: None, setting: None }
}

pub(in crate::aws) fn parse_source_ip(address: Option<&str>) -> Result<IpAddr, InvalidParameter> {
    match address {
        None => Ok(Ipv4Addr::LOCALHOST.into()),
        Some(address) => address.parse().map_err(|_| InvalidParameter::new("sourceIp", "is not an IP address")),
    }
}

pub(in crate::aws) fn resolve_principal(call: Call<'_>, named: Option<&str>) -> PrincipalArn {
    let account_id = &call.app.account_id();
    match named {
        None => call.permit.caller().principal.clone(),
        Some("root") => PrincipalArn::root(account_id),
        Some("anonymous") => PrincipalArn::anonymous(),
        // Real requests never come from a role itself, but from a session of it. Use the ARN of a made-up session.
        Some(role) if role.contains(":role/") || role.starts_with("role/") => {
            let name = role.rsplit('/').next().unwrap_or_default();
            PrincipalArn(format!("arn:aws:sts::{account_id}:assumed-role/{name}/simulated"))
        }
        Some(arn) if arn.starts_with("arn:") => PrincipalArn(arn.to_owned()),
        // The logs show a principal without the beginning of its ARN.
        Some(session) if session.starts_with("assumed-role/") => {
            PrincipalArn(format!("arn:aws:sts::{account_id}:{session}"))
        }
        Some(user) if user.starts_with("user/") => PrincipalArn(format!("arn:aws:iam::{account_id}:{user}")),
        Some(name) => {
            let user = call.services().principals.get_local::<User>(name);
            user.map_or_else(|| PrincipalArn::user(account_id, name), |user| PrincipalArn(user.arn(account_id)))
        }
    }
}

fn step_shape(call: Call<'_>, mut step: flotilla_service::ExplainedStep) -> ExplainedStep {
    let name = match step.step {
        Step::Mapping => PullStep::Mapping,
        Step::Rule => PullStep::Rule,
        Step::Template => PullStep::Template,
        Step::Decision => PullStep::Decision,
        Step::Tag => PullStep::Tag,
        Step::Upstream => PullStep::Upstream,
        Step::Blobs => PullStep::Blobs,
    };
    let outcome = match step.finding {
        StepResult::Ok => StepOutcome::Ok,
        StepResult::Failed => StepOutcome::Failed,
        StepResult::Skipped => StepOutcome::Skipped,
    };
    // A robot has the ARN of a user.
    if let Some(setting) = &mut step.setting
        && setting.kind == PullSettingKind::User
        && call.services().principals.get_local::<User>(&setting.name).is_none()
    {
        setting.kind = PullSettingKind::Robot;
    }
    ExplainedStep { step: name, outcome, text: step.text, hint: step.hint, setting: step.setting }
}

fn blob_shape(blob: flotilla_service::ExplainedBlob) -> ExplainedBlob {
    let state = match blob.state {
        flotilla_service::BlobState::Stored => BlobState::Held,
        flotilla_service::BlobState::Growing => BlobState::Growing,
        flotilla_service::BlobState::Fetchable => BlobState::Fetchable,
        flotilla_service::BlobState::Missing => BlobState::Missing,
    };
    ExplainedBlob { digest: blob.digest.to_string(), size_bytes: blob.size.0, state }
}

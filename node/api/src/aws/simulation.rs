//! Decides a call without making it. The decision comes from the same demand as that of the real call.

use flotilla_aws::{
    arn::RepositoryArn,
    flotilla::{PolicyDecision, SimulatePolicy, SimulatePolicyInput, SimulatePolicyOutput},
    validate::InvalidParameter,
};
use flotilla_registry::{
    access::{Action, Entity, Resource},
    event::name_in_arn,
    policy::managed,
};
use flotilla_service::{Caller, Demand, Handover, SimulatedDecision};
use serde_json::json;

use super::{
    Call, Failure, Handle, OpenTo, Row, TABLE,
    flotilla::images::explain::{parse_source_ip, resolve_principal},
    repository,
};

/// Actions that have no operation of their own, because other calls perform them.
const IMPLICIT_ACTIONS: [&str; 10] = [
    "ecr:BatchImportUpstreamImage",
    "ecr:ReplicateImage",
    "flotilla:CreatePushingRobot",
    "flotilla:PushScanDatabase",
    "iam:PassRole",
    "kms:CreateGrant",
    "kms:RetireGrant",
    "sts:TagSession",
    Action::BYPASS_GATE.0,
    Action::SIGN_PAYLOAD.0,
];

const TEAM_HINT: &str = "the call also needs the permission for each part that it changes, which is not simulated";

impl Handle for SimulatePolicy {
    const ACTION: Action = Action("flotilla:SimulatePolicy");

    fn resource(_: &SimulatePolicyInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: SimulatePolicyInput) -> Result<SimulatePolicyOutput, Failure> {
        let caller = call.permit.caller();
        let action = action(&input.action)?;
        let resource = input.resource.unwrap_or_else(|| "*".to_owned());
        let demand = demand(action, &resource)?;
        let simulated_caller = Caller {
            principal: resolve_principal(call, input.principal.as_deref()),
            access_key: None,
            session_policy: caller.session_policy.clone().filter(|_| input.principal.is_none()),
            source_ip: Some(parse_source_ip(input.source_ip.as_deref())?),
            ..caller.clone()
        };
        let simulated = call.services().access.simulate(call.permit, &simulated_caller, &demand)?;
        let (deciding_policy, deciding_statement) =
            simulated.ruling.map(|ruling| (ruling.policy.to_string(), ruling.statement.to_string())).unzip();
        Ok(SimulatePolicyOutput {
            decision: match simulated.decision {
                SimulatedDecision::Allowed => PolicyDecision::Allowed,
                SimulatedDecision::ExplicitDeny => PolicyDecision::ExplicitDeny,
                SimulatedDecision::ImplicitDeny => PolicyDecision::ImplicitDeny,
            },
            principal_arn: simulated_caller.principal.to_string(),
            action: action.0.to_owned(),
            resource,
            deciding_policy,
            deciding_statement,
            reason: simulated.text,
            hint: simulated.hint.or(action.0.ends_with("Team").then_some(TEAM_HINT)).map(str::to_owned),
        })
    }
}

/// Looks up an action by name, ignoring case.
pub(super) fn action(name: &str) -> Result<Action, InvalidParameter> {
    let mut known = TABLE.iter().map(|row| row.action).chain(IMPLICIT_ACTIONS.map(Action));
    let found = known.find(|action| action.0.eq_ignore_ascii_case(name));
    found.ok_or_else(|| InvalidParameter::new("action", "is not a known action, such as ecr:BatchGetImage"))
}

/// Returns the demand of the plainest call that names `resource`.
fn demand(action: Action, resource: &str) -> Result<Demand, InvalidParameter> {
    let pushes = action.0 == "flotilla:CreatePushingRobot";
    let row = TABLE.iter().find(|row| row.action == action || (pushes && row.name == "CreateRobot"));
    if row.is_some_and(|row| row.name == "AssumeRoleWithWebIdentity") {
        return Err(InvalidParameter::new("action", "depends on an identity token, and cannot be simulated"));
    }
    let named = Some(resource).filter(|text| *text != "*");
    let repository = named.map(|text| RepositoryArn::parse(text).map_or_else(|| text.to_owned(), |arn| arn.name));
    let input = json!({
        "KeyId": resource, "TargetKeyId": resource, "SecretId": resource, "accessKeyId": resource,
        "AliasName": resource.find("alias/").map(|at| &resource[at..]), "UserName": named.map(last_part),
        "robotName": named.filter(|text| *text != "root" && !text.ends_with(":root")).map(last_part),
        "repositories": Vec::from_iter(&repository), "prefix": repository, "Name": named, "name": named,
        "repositoryName": repository.as_ref().filter(|_| row.is_some_and(Row::takes_no_resource)),
        "pushRepositories": Vec::from_iter(pushes.then(|| repository.as_deref().unwrap_or("*"))),
    });
    let action = if let Some(OpenTo::HoldersOf(other)) = row.map(|row| row.open_to) { other } else { action };
    match row.and_then(|row| row.demand_for(input.to_string().as_bytes())) {
        Some(mut demand) if names_key_owner(action, resource) => {
            let of_iam =
                Action(if action.0.contains("Delete") { "iam:DeleteAccessKey" } else { "iam:UpdateAccessKey" });
            demand.hands_over(Handover::Key(of_iam, resource_of(of_iam, Some(&Entity::User.named("")), resource)?));
            Ok(demand)
        }
        Some(demand) if row.is_some_and(Row::takes_no_resource) || matches!(demand.resource, Resource::Prefix(_)) => {
            Ok(demand)
        }
        Some(mut demand) => {
            demand.resource = resource_of(action, Some(&demand.resource), resource)?;
            Ok(demand)
        }
        None => Ok(Demand::new(action, resource_of(action, None, resource)?)),
    }
}

/// Returns whether a principal's name stands for the id of one of its keys.
fn names_key_owner(action: Action, resource: &str) -> bool {
    matches!(action.0, "flotilla:DeleteAccessKey" | "flotilla:UpdateAccessKey") && !resource.starts_with("AKIA")
}

fn last_part(text: &str) -> &str {
    text.rsplit('/').next().unwrap_or_default()
}

/// Parses `*`, an ARN or a name. `sample` has the kind of resource that the action takes.
fn resource_of(action: Action, sample: Option<&Resource>, text: &str) -> Result<Resource, InvalidParameter> {
    let (service, is_arn) = (action.0.split(':').next().unwrap_or_default(), text.starts_with("arn:"));
    let name = ["user/", "role/", "policy/"].iter().find_map(|kind| text.strip_prefix(kind)).unwrap_or(text);
    Ok(match (service, sample) {
        _ if text == "*" => Resource::Registry,
        ("signer", _) => {
            let path = text.split_once(":/signing-profiles/").map_or(text, |(_, path)| path);
            let name = path.split('/').next().unwrap_or_default();
            flotilla_aws::signer::check_name(name).map(|()| Resource::SigningProfile(name.to_owned()))?
        }
        ("secretsmanager", _) => Resource::Secret(text.to_owned()),
        ("kms", _) => Resource::Key { reference: text.to_owned(), is_via_ecr: action.0.ends_with("Grant") },
        ("events", sample) => {
            let kind = if let Some(Resource::Named(kind, _)) = sample { *kind } else { Entity::EventRule };
            kind.named(if is_arn { name_in_arn(text) } else { text })
        }
        ("iam" | "sts", _) if is_arn => Resource::Arn(text.to_owned()),
        ("iam", Some(Resource::Named(Entity::KeyOwner, _))) if !text.starts_with("AKIA") => Entity::User.named(name),
        ("iam", Some(Resource::Named(kind, _))) => kind.named(name),
        ("iam", Some(_)) if managed::ALL.iter().any(|it| it.0 == name) => {
            Resource::Arn(format!("arn:aws:iam::aws:policy/{name}"))
        }
        ("iam", Some(_)) => Entity::Policy.named(name),
        ("iam" | "sts", _) => Entity::Role.named(name),
        _ => Resource::Repository(repository(
            "resource",
            RepositoryArn::parse(text).as_ref().map_or(text, |arn| &arn.name),
        )?),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn simulated_actions_and_resources_are_parsed() {
        assert_eq!(action("ECR:putimage").unwrap(), Action("ecr:PutImage"));
        assert_eq!(action("flotilla:GetStatus").unwrap(), Action("flotilla:GetStatus"));
        assert!(action("s3:GetObject").is_err() && action("ecr:*").is_err());
        let of = |text| resource_of(Action("ecr:PutImage"), None, text);
        let app = Resource::Repository("team/app".parse().unwrap());
        assert_eq!(of("team/app"), Ok(app.clone()));
        assert_eq!(of("arn:aws:ecr:eu-west-1:123456789012:repository/team/app"), Ok(app));
        assert_eq!(of("*"), Ok(Resource::Registry));
        assert!(of("arn:aws:s3:::bucket").is_err() && of("NO").is_err());
    }
}

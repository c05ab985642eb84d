//! Repository and registry policies, and the simulation of policy decisions.

use flotilla_aws::{
    arn::RepositoryArn,
    ecr::{
        DeleteRegistryPolicy, DeleteRegistryPolicyInput, DeleteRegistryPolicyOutput, DeleteRepositoryPolicy,
        DeleteRepositoryPolicyInput, DeleteRepositoryPolicyOutput, GetRegistryPolicy, GetRegistryPolicyInput,
        GetRegistryPolicyOutput, GetRepositoryPolicy, GetRepositoryPolicyInput, GetRepositoryPolicyOutput,
        PutRegistryPolicy, PutRegistryPolicyInput, PutRegistryPolicyOutput, SetRepositoryPolicy,
        SetRepositoryPolicyInput, SetRepositoryPolicyOutput,
    },
    flotilla::{PolicyDecision, SimulatePolicy, SimulatePolicyInput, SimulatePolicyOutput},
    validate::InvalidParameter,
};
use flotilla_registry::{
    access::{Action, Resource},
    policy::{Kind, Policy},
};
use flotilla_service::{Caller, SimulatedDecision};

use crate::aws::{
    Call, Failure, Handle, Row, calls,
    flotilla::images::explain::{parse_source_ip, resolve_principal},
    repository,
};

calls! {
    "ecr" registry {
        PutRegistryPolicy: put_registry_policy,
        GetRegistryPolicy: get_registry_policy,
        DeleteRegistryPolicy: delete_registry_policy,
    } repository {
        SetRepositoryPolicy: set_repository_policy,
        GetRepositoryPolicy: get_repository_policy,
        DeleteRepositoryPolicy: delete_repository_policy,
    }
}

async fn set_repository_policy(
    call: Call<'_>,
    input: SetRepositoryPolicyInput,
) -> Result<SetRepositoryPolicyOutput, Failure> {
    let registry_id = call.registry_of(input.registry_id.as_deref(), &input.repository_name)?;
    let name = repository("repositoryName", &input.repository_name)?;
    let policy_text = input.policy_text.unwrap_or_default();
    check_repository_policy(&policy_text)?;
    call.services().policies.set(call.permit, &name, policy_text.clone(), input.force).await?;
    Ok(SetRepositoryPolicyOutput { registry_id, repository_name: input.repository_name, policy_text })
}

async fn get_repository_policy(
    call: Call<'_>,
    input: GetRepositoryPolicyInput,
) -> Result<GetRepositoryPolicyOutput, Failure> {
    let registry_id = call.registry_of(input.registry_id.as_deref(), &input.repository_name)?;
    let name = repository("repositoryName", &input.repository_name)?;
    let policy_text = call.services().policies.get(call.permit, &name).await?;
    Ok(GetRepositoryPolicyOutput { registry_id, repository_name: input.repository_name, policy_text })
}

async fn delete_repository_policy(
    call: Call<'_>,
    input: DeleteRepositoryPolicyInput,
) -> Result<DeleteRepositoryPolicyOutput, Failure> {
    let registry_id = call.registry_of(input.registry_id.as_deref(), &input.repository_name)?;
    let name = repository("repositoryName", &input.repository_name)?;
    let policy_text = call.services().policies.delete(call.permit, &name).await?;
    Ok(DeleteRepositoryPolicyOutput { registry_id, repository_name: input.repository_name, policy_text })
}

async fn put_registry_policy(
    call: Call<'_>,
    input: PutRegistryPolicyInput,
) -> Result<PutRegistryPolicyOutput, Failure> {
    let policy_text = input.policy_text.unwrap_or_default();
    call.services().policies.put_registry(call.permit, policy_text.clone()).await?;
    Ok(PutRegistryPolicyOutput { registry_id: call.app.account_id(), policy_text })
}

async fn get_registry_policy(call: Call<'_>, _: GetRegistryPolicyInput) -> Result<GetRegistryPolicyOutput, Failure> {
    let policy_text = call.services().policies.registry(call.permit).await?;
    Ok(GetRegistryPolicyOutput { registry_id: call.app.account_id(), policy_text })
}

async fn delete_registry_policy(
    call: Call<'_>,
    _: DeleteRegistryPolicyInput,
) -> Result<DeleteRegistryPolicyOutput, Failure> {
    let policy_text = call.services().policies.delete_registry(call.permit).await?;
    Ok(DeleteRegistryPolicyOutput { registry_id: call.app.account_id(), policy_text })
}

impl Handle for SimulatePolicy {
    const ACTION: Action = Action("flotilla:SimulatePolicy");

    fn resource(_: &SimulatePolicyInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: SimulatePolicyInput) -> Result<SimulatePolicyOutput, Failure> {
        let caller = call.permit.caller();
        let action = action(call.app.operations, &input.action)?;
        let resource = input.resource.unwrap_or_else(|| "*".to_owned());
        let on = resource_of(action, &resource)?;
        let simulated_caller = Caller {
            principal: resolve_principal(&call.app.account_id(), input.principal.as_deref(), &caller.principal),
            access_key: None,
            session_policy: None,
            source_ip: Some(parse_source_ip(input.source_ip.as_deref())?),
            ..caller.clone()
        };
        let simulated = call.services().access.simulate(call.permit, &simulated_caller, action, &on)?;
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
            hint: simulated.hint.map(str::to_owned),
        })
    }
}

/// Actions that have no operation of their own: a pull, a push or a replication rule performs them implicitly.
const IMPLICIT_ACTIONS: [&str; 3] = ["ecr:BatchImportUpstreamImage", "ecr:ReplicateImage", Action::SIGN_PAYLOAD.0];

/// Looks up an action by name, ignoring case.
///
/// # Errors
/// Fails if this server never checks that action.
fn action(operations: &[Row], name: &str) -> Result<Action, InvalidParameter> {
    let known = operations.iter().map(|row| row.action).chain(IMPLICIT_ACTIONS.map(Action));
    let found = known.into_iter().find(|action| action.0.eq_ignore_ascii_case(name));
    found.ok_or_else(|| InvalidParameter::new("action", "is not a known action, such as ecr:BatchGetImage"))
}

/// Parses the resource of a simulated request: `*`, an ARN, or the name of a repository or signing profile.
///
/// # Errors
/// Fails if the ARN or name is invalid.
fn resource_of(action: Action, text: &str) -> Result<Resource, InvalidParameter> {
    let unknown = || InvalidParameter::new("resource", "is not a repository, a secret, a signing profile or *");
    match text {
        "*" if action.0.starts_with("ecr:") => Ok(Resource::Registry),
        "*" => Ok(Resource::Cluster),
        profile if action.0.starts_with("signer:") => {
            let path = profile.split_once(":/signing-profiles/").map_or(profile, |(_, path)| path);
            let name = path.split('/').next().unwrap_or_default();
            flotilla_aws::signer::check_name(name).map_err(|_| unknown())?;
            Ok(Resource::SigningProfile(name.to_owned()))
        }
        arn if arn.starts_with("arn:") => match RepositoryArn::parse(arn) {
            Some(arn) => repository("resource", &arn.name).map(Resource::Repository),
            None => {
                let (_, name) = arn.split_once(":secret:").ok_or_else(unknown)?;
                // AWS appends a six-character suffix to the name in a secret's ARN.
                let name = name.rsplit_once('-').filter(|(_, end)| end.len() == 6).map_or(name, |(name, _)| name);
                Ok(Resource::Secret(name.to_owned()))
            }
        },
        name => repository("resource", name).map(Resource::Repository),
    }
}

/// Checks that `text` is a valid repository policy.
///
/// # Errors
/// Fails with AWS's message if it is not.
pub(in crate::aws) fn check_repository_policy(text: &str) -> Result<(), InvalidParameter> {
    Policy::parse(text, Kind::Repository).map(|_| ()).map_err(|error| {
        tracing::debug!(%error, "a repository policy was refused");
        InvalidParameter::new("PolicyText", "Invalid repository policy provided")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::aws::TABLE;

    #[test]
    fn simulated_actions_and_resources_are_parsed() {
        assert_eq!(action(TABLE, "ECR:putimage").unwrap(), Action("ecr:PutImage"));
        assert_eq!(action(TABLE, "flotilla:GetStatus").unwrap(), Action("flotilla:GetStatus"));
        assert!(action(TABLE, "s3:GetObject").is_err() && action(TABLE, "ecr:*").is_err());
        let of = |text| resource_of(Action("ecr:PutImage"), text);
        let app = Resource::Repository("team/app".parse().unwrap());
        assert_eq!(of("team/app"), Ok(app.clone()));
        assert_eq!(of("arn:aws:ecr:eu-west-1:123456789012:repository/team/app"), Ok(app));
        assert_eq!(of("*"), Ok(Resource::Registry));
        let secret = "arn:aws:secretsmanager:eu-west-1:123456789012:secret:ecr-pullthroughcache/hub-AbCdEf";
        assert_eq!(of(secret), Ok(Resource::Secret("ecr-pullthroughcache/hub".into())));
        assert!(of("arn:aws:s3:::bucket").is_err() && of("NO").is_err());
    }

    #[test]
    fn malformed_repository_policies_are_rejected() {
        let statement = r#"{"Effect":"Allow","Principal":"*","Action":"ecr:*"}"#;
        assert!(check_repository_policy(&format!(r#"{{"Version":"2012-10-17","Statement":[{statement}]}}"#)).is_ok());
        assert!(check_repository_policy(&format!(r#"{{"Statement":{statement}}}"#)).is_ok());
        for bad in ["", "{", "[]", "{}", r#"{"Statement":"x"}"#, r#"{"Statement":[]}"#, r#"{"Statement":[1]}"#] {
            let error = check_repository_policy(bad).unwrap_err().to_string();
            assert_eq!(
                error,
                "Invalid parameter at 'PolicyText' failed to satisfy constraint: 'Invalid repository policy provided'"
            );
        }
    }
}

//! Sets, deletes and previews the lifecycle policy of a whole prefix. The caller needs ECR's permissions for each
//! repository and template that is involved, and changes nothing if one is missing.

use std::time::Duration;

use flotilla_aws::{
    ErrorCode,
    ecr::{
        CreateRepositoryCreationTemplate, DeleteLifecyclePolicy, DeleteRepositoryCreationTemplate,
        GetLifecyclePolicyPreview, PutLifecyclePolicy, StartLifecyclePolicyPreview, UpdateRepositoryCreationTemplate,
    },
    flotilla::{
        AffectedRepository, DeletePrefixLifecycleInput, DeletePrefixLifecyclePolicy, OWN_POLICIES_EXIST, OwnPolicies,
        PrefixLifecycleInput, PrefixLifecycleOutput, PrefixLifecyclePreview, PreviewPrefixLifecycleInput,
        PreviewPrefixLifecyclePolicy, PutPrefixLifecyclePolicy, outdated_uses_warning,
    },
    validate::InvalidParameter,
};
use flotilla_base::causes;
use flotilla_oci::Name;
use flotilla_registry::{
    access::{Action, Resource},
    template::{Scenario, TemplateChange},
};
use flotilla_server::ListenerKind;
use flotilla_service::{Demand, Need, PrefixPlan, PrefixProgress, PrefixQuestion, ServiceError};

use super::usage::read_prefix;
use crate::aws::{AwsError, Call, Failure, Handle, OpenTo};

impl Handle for PutPrefixLifecyclePolicy {
    const ACTION: Action = Action("flotilla:PutPrefixLifecyclePolicy");
    const OPEN_TO: OpenTo = OpenTo::HoldersOf(PutLifecyclePolicy::ACTION);

    fn resource(input: &PrefixLifecycleInput) -> Result<Resource, InvalidParameter> {
        all_below(&input.prefix)
    }

    async fn handle(call: Call<'_>, input: PrefixLifecycleInput) -> Result<PrefixLifecycleOutput, Failure> {
        let check = checker(call, vec![PutLifecyclePolicy::ACTION], all_below(&input.prefix)?);
        let plan = plan(call, &input, &check).await?;
        require_templates(call, &plan)?;
        let output = shape(&plan);
        if input.own_policies.is_none() && plan.own_count > 0 {
            let names = output.own_policy_list();
            let text = format!("nothing was changed, because these have their own lifecycle policy: {names}");
            return Err(AwsError::new(ErrorCode(OWN_POLICIES_EXIST), text).into());
        }
        change(call, &plan, &check).await?;
        Ok(output)
    }
}

impl Handle for DeletePrefixLifecyclePolicy {
    const ACTION: Action = Action("flotilla:DeletePrefixLifecyclePolicy");
    const OPEN_TO: OpenTo = OpenTo::HoldersOf(DeleteLifecyclePolicy::ACTION);

    fn resource(input: &DeletePrefixLifecycleInput) -> Result<Resource, InvalidParameter> {
        all_below(&input.prefix)
    }

    async fn handle(call: Call<'_>, input: DeletePrefixLifecycleInput) -> Result<PrefixLifecycleOutput, Failure> {
        let check = checker(call, vec![DeleteLifecyclePolicy::ACTION], all_below(&input.prefix)?);
        let plan = plan(call, &PrefixLifecycleInput { prefix: input.prefix, ..Default::default() }, &check).await?;
        if plan.templates.changes.is_empty() && plan.changed == 0 {
            let text = format!("the prefix {} has no lifecycle policy", plan.policy.prefix.label());
            return Err(AwsError::new(ErrorCode("LifecyclePolicyNotFoundException"), text).into());
        }
        require_templates(call, &plan)?;
        change(call, &plan, &check).await?;
        let outer = plan.outer.iter().map(|outer| {
            format!(
                "later repositories may get the policy of {}; the present ones get it at its next update",
                outer.label()
            )
        });
        Ok(PrefixLifecycleOutput { warnings: outer.collect(), ..shape(&plan) })
    }
}

impl Handle for PreviewPrefixLifecyclePolicy {
    const ACTION: Action = Action("flotilla:PreviewPrefixLifecyclePolicy");
    const OPEN_TO: OpenTo = OpenTo::HoldersOf(GetLifecyclePolicyPreview::ACTION);

    fn resource(input: &PreviewPrefixLifecycleInput) -> Result<Resource, InvalidParameter> {
        all_below(&input.prefix)
    }

    fn demand(_: &PreviewPrefixLifecycleInput, demand: &mut Demand) {
        demand.also(Need::Allowed, StartLifecyclePolicyPreview::ACTION.0);
    }

    async fn handle(call: Call<'_>, input: PreviewPrefixLifecycleInput) -> Result<PrefixLifecyclePreview, Failure> {
        let actions = vec![StartLifecyclePolicyPreview::ACTION, GetLifecyclePolicyPreview::ACTION];
        let check = checker(call, actions, all_below(&input.prefix)?);
        let question = PrefixQuestion {
            prefix: read_prefix(Some(&input.prefix))?,
            text: input.lifecycle_policy_text,
            replaces_own: input.own_policies == Some(OwnPolicies::Replace),
        };
        let id = input.preview_id.unwrap_or_else(|| format!("{:016x}", call.app.host.entropy.u64()));
        let wait = input.max_wait_millis.map_or(Duration::MAX, Duration::from_millis);
        let PrefixProgress { plan, effect, examined, is_complete } =
            call.services().lifecycle.preview_prefix(call.permit, id.clone(), question, wait, Box::new(check)).await?;
        let affected = effect.affected.iter().map(|(name, counts)| AffectedRepository {
            repository_name: name.to_string(),
            expired: counts.expired,
            archived: counts.archived,
        });
        let change = plan.map(|plan| {
            let changed_repositories = if plan.policy.text.is_some() { plan.changed } else { 0 };
            PrefixLifecycleOutput { changed_repositories, ..shape(&plan) }
        });
        let mut change = change.unwrap_or_default();
        change.warnings.extend(outdated_uses_warning(call.services().image_uses.outdated_clusters(call.permit)?));
        Ok(PrefixLifecyclePreview {
            change,
            expired: effect.counts.expired,
            archived: effect.counts.archived,
            freed_bytes: effect.freed_bytes,
            cached_bytes: effect.cached_bytes,
            shared_bytes: effect.shared_bytes,
            affected_count: effect.affected_count,
            affected: affected.collect(),
            examined_repositories: examined,
            may_free_more: effect.may_free_more,
            preview_id: (!is_complete).then_some(id),
        })
    }
}

fn all_below(prefix: &str) -> Result<Resource, InvalidParameter> {
    Ok(Resource::Repositories(read_prefix(Some(prefix))?.beginning()))
}

/// Returns the check of one repository, whose own policy or tags may deny `actions`. Its error names `all` instead,
/// because the caller may not see the repository either.
fn checker(call: Call<'_>, actions: Vec<Action>, all: Resource) -> impl Fn(&Name) -> Result<(), ServiceError> + use<> {
    let (access, caller) = (call.services().access.clone(), call.permit.caller().clone());
    let is_local = call.context.listener_kind == ListenerKind::Socket;
    move |name: &Name| {
        let on = Resource::Repository(name.clone());
        let lacking = actions.iter().find(|it| !is_local && !access.would_allow(&caller, **it, &on));
        lacking.map_or(Ok(()), |action| Err(ServiceError::Denied { action: *action, resource: all.clone() }))
    }
}

async fn plan(
    call: Call<'_>,
    input: &PrefixLifecycleInput,
    check: &(dyn Fn(&Name) -> Result<(), ServiceError> + Sync),
) -> Result<PrefixPlan, Failure> {
    let (prefix, text) = (read_prefix(Some(&input.prefix))?, input.lifecycle_policy_text.clone());
    let replaces_own = input.own_policies == Some(OwnPolicies::Replace);
    Ok(call.services().lifecycle.plan_prefix(call.permit, prefix, text, replaces_own, check).await?)
}

fn require_templates(call: Call<'_>, plan: &PrefixPlan) -> Result<(), Failure> {
    plan.templates.changes.iter().try_for_each(|change| {
        let (action, copies_policy) = match change {
            TemplateChange::Create(new) => (CreateRepositoryCreationTemplate::ACTION, new.settings.policy.is_some()),
            TemplateChange::Update(_) => (UpdateRepositoryCreationTemplate::ACTION, false),
            TemplateChange::Delete(_) => (DeleteRepositoryCreationTemplate::ACTION, false),
        };
        let mut demand = Demand::new(action, Resource::Registry);
        if copies_policy {
            let below = Resource::Repositories(plan.policy.prefix.beginning());
            demand.also_on(Need::Allowed, "ecr:SetRepositoryPolicy", below);
        }
        call.require(&demand)
    })
}

async fn change(
    call: Call<'_>,
    plan: &PrefixPlan,
    check: &(dyn Fn(&Name) -> Result<(), ServiceError> + Sync),
) -> Result<(), ServiceError> {
    if !plan.is_possible {
        let why = "this change needs level 22: upgrade all nodes, and see `flotilla upgrade status`";
        return Err(ServiceError::NotNow(why.to_owned()));
    }
    Err(ServiceError::NotNow(match call.services().lifecycle.change_prefix(call.permit, plan, check).await {
        Ok(true) => return Ok(()),
        Ok(false) => "somebody changed the policy of this prefix at the same time, and their change holds".to_owned(),
        Err(error) => format!("the prefix may be partly changed; repeat this to complete it: {}", causes(&error)),
    }))
}

fn shape(plan: &PrefixPlan) -> PrefixLifecycleOutput {
    let prefix = &plan.policy.prefix;
    let copied = plan.templates.copied.iter().map(|copied| {
        format!("the new template {prefix} copies the template {copied}, and does not follow its later changes")
    });
    let gaps = plan.templates.gaps.iter().map(|scenario| {
        let (maker, name) = match scenario {
            Scenario::PullThroughCache => ("a pull", "PULL_THROUGH_CACHE"),
            Scenario::Replication => ("another account", "REPLICATION"),
            Scenario::CreateOnPush => ("a push", "CREATE_ON_PUSH"),
            Scenario::CreateRepository => ("a user or a migration", "CREATE_REPOSITORY"),
        };
        format!(
            "a repository that {maker} creates later does not get the policy, because the template {prefix} would \
             change its other settings too; to accept that, apply the template for {name}"
        )
    });
    let rejoining = (!plan.rejoining.is_empty()).then(|| {
        let names = plan.rejoining.join(", ");
        format!("repositories without a policy get this one too, such as {names}; to exempt one, give it its own")
    });
    PrefixLifecycleOutput {
        repositories: plan.repositories,
        changed_repositories: plan.changed,
        own_policy_count: plan.own_count,
        own_policy_names: plan.own_names.clone(),
        notes: copied.collect(),
        warnings: gaps.chain(rejoining).collect(),
    }
}

//! The policies of the registry and of repositories.

use flotilla_aws::other_accounts;

use super::{prelude::*, repositories};

const REGISTRY_PATH: &str = "/registry/permissions";

/// Returns the policy's field, and an example for a user who has no policy yet.
fn editor(cx: &Context<'_>, policy: Option<&str>, example_statement: &str) -> (Field, Option<Html>) {
    let field =
        Field::json("policyText", "Policy (JSON)", if policy.is_some() { 22 } else { 9 }, policy.unwrap_or_default());
    let account = &cx.request.account_id;
    let example = format!(
        "{{\"Version\": \"2012-10-17\", \"Statement\": [{{\n  \"Effect\": \"Allow\",\n  \
         \"Principal\": {{\"AWS\": \"arn:aws:iam::{account}:user/ci\"}},\n  {example_statement}\n}}]}}"
    );
    (field, policy.is_none().then(|| card("There is no policy yet. Here is an example.", None, command(&example))))
}

/// Returns a warning if a policy names another account.
pub(super) fn account_warning(cx: &Context<'_>, policy: &str) -> Option<Html> {
    other_accounts::warning(policy, &cx.request.account_id).map(|warning| notice(Tone::Warning, warning))
}

pub(crate) async fn edit_registry(cx: &Context<'_>) -> Reply {
    let policy = cx.find::<GetRegistryPolicy>(&GetRegistryPolicyInput {}).await?.map(|it| it.policy_text);
    let statement = format!(
        "\"Action\": [\"ecr:BatchImportUpstreamImage\", \"ecr:CreateRepository\"],\n  \
         \"Resource\": \"arn:aws:ecr:{}:{}:repository/docker-hub/*\"",
        cx.request.home_region, cx.request.account_id
    );
    let (field, example) = editor(cx, policy.as_deref(), &statement);
    let form = Form::new(cx, "Save policy", vec![field]);
    let input = PutRegistryPolicyInput { policy_text: form.optional("policyText") };
    let may_delete = policy.is_some() && cx.allows::<DeleteRegistryPolicy>(Scope::Registry);
    let page = Page::new("Permissions")
        .intro("The registry policy allows or denies actions in all repositories, beside each user's own policies.")
        .action(may_delete.then(|| button(Tone::Bad, "Delete policy", &url("/registry/permissions/delete", &[]))))
        .add(account_warning(cx, form.get("policyText")))
        .add(example);
    let step = Step::new::<PutRegistryPolicy>(&input).about("policyText");
    form.finish(page, vec![step], &url(REGISTRY_PATH, &[]), "saved").await
}

pub(crate) async fn delete_registry(cx: &Context<'_>) -> Reply {
    let form =
        Form::confirm(cx, "Delete policy", "What the registry policy allows or denies will end at once.", Vec::new());
    let page = Page::new("Delete the registry policy").below("Permissions", url(REGISTRY_PATH, &[]));
    let step = Step::new::<DeleteRegistryPolicy>(&DeleteRegistryPolicyInput {});
    form.finish(page, vec![step], &url(REGISTRY_PATH, &[]), "deleted").await
}

pub(crate) async fn edit_repository(cx: &Context<'_>) -> Reply {
    let name = cx.query.get("name");
    let input = GetRepositoryPolicyInput { registry_id: None, repository_name: name.to_owned() };
    let policy = cx.find::<GetRepositoryPolicy>(&input).await?.map(|it| it.policy_text);
    let statement = "\"Action\": [\"ecr:BatchGetImage\", \"ecr:GetDownloadUrlForLayer\"]";
    let (field, example) = editor(cx, policy.as_deref(), statement);
    let force = Field::checkbox("force", "Save it even if it locks me out", false);
    let form = Form::new(cx, "Save policy", vec![field, force]);
    let input = SetRepositoryPolicyInput {
        registry_id: None,
        repository_name: name.to_owned(),
        policy_text: form.optional("policyText"),
        force: form.is_on("force"),
    };
    let may_delete = policy.is_some() && cx.allows::<DeleteRepositoryPolicy>(Scope::Repository(name));
    let delete = may_delete.then(|| button(Tone::Bad, "Delete policy", &repository_url("/permissions/delete", name)));
    let page = repositories::repository_page(cx, name).action(delete);
    let page = page.add(account_warning(cx, form.get("policyText"))).add(example);
    let step = Step::new::<SetRepositoryPolicy>(&input).about("policyText");
    form.finish(page, vec![step], &cx.url_with(&[]), "saved").await
}

pub(crate) async fn delete_repository(cx: &Context<'_>) -> Reply {
    let name = cx.query.get("name");
    let warning = format!("What the policy of `{name}` allows or denies will end at once.");
    let input = DeleteRepositoryPolicyInput { registry_id: None, repository_name: name.to_owned() };
    let page = repositories::page_below("Delete the repository policy", name, "/permissions");
    let (step, next) = (Step::new::<DeleteRepositoryPolicy>(&input), repository_url("/permissions", name));
    Form::confirm(cx, "Delete policy", &warning, Vec::new()).finish(page, vec![step], &next, "deleted").await
}

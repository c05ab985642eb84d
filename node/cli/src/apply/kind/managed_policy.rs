use std::collections::BTreeMap;

use flotilla_aws::iam::{
    self, CreatePolicy, CreatePolicyInput, CreatePolicyVersion, CreatePolicyVersionInput, DeletePolicy,
    DeletePolicyVersion, GetPolicyVersion, ListEntitiesForPolicy, ListEntitiesForPolicyInput, ListOfPolicyInput,
    ListPolicies, ListPoliciesInput, ListPolicyVersions, PolicyInput, PolicyVersionInput, version_number,
};
use serde_json::json;

use super::{
    super::property::{Change, Default as Otherwise, NAMES, Shape, property},
    policy,
    policy::HolderKind,
    principal::arn,
    *,
};
use crate::session::Paged;

pub(super) static KIND: ResourceKind = ResourceKind {
    name: "AWS::IAM::ManagedPolicy",
    properties: &[
        property("ManagedPolicyName", Shape::Text, Change::Replaces).or(Otherwise::Anything),
        property("Path", Shape::Text, Change::Never).or(Otherwise::Json("\"/\"")),
        property("Description", Shape::Text, Change::Never),
        property("PolicyDocument", Shape::Document, Change::InPlace),
        property("Users", NAMES, Change::NotCompared),
        property("Roles", NAMES, Change::NotCompared),
    ],
    identity: Identity::Generated("ManagedPolicyName", ""),
    attributes: &["Ref", "PolicyArn"],
    handler: &ManagedPolicies,
};

/// Maximum number of versions of one managed policy.
const VERSIONS_MAX: usize = 5;

impl Paged for ListPolicies {
    fn token(input: &mut Self::Input) -> &mut Option<String> {
        &mut input.marker
    }

    fn next_token(output: &mut Self::Output) -> &mut Option<String> {
        &mut output.marker
    }

    fn append(all: &mut Self::Output, page: Self::Output) {
        all.policies.extend(page.policies);
        all.is_truncated = page.is_truncated;
    }
}

struct ManagedPolicies;

impl ResourceHandler for ManagedPolicies {
    fn list<'a>(&'a self, session: &'a Session) -> Pending<'a, BTreeMap<String, LiveResource>> {
        Box::pin(async {
            let input = ListPoliciesInput { max_items: Some(1000), ..Default::default() };
            let policies = session.call_all::<ListPolicies>(input).await?.policies;
            Ok(policies.into_iter().map(|policy| (policy.policy_name.clone(), live(&policy))).collect())
        })
    }

    fn fetch_details<'a>(
        &'a self,
        session: &'a Session,
        _: &'a Properties,
        live: &'a mut LiveResource,
    ) -> Pending<'a, ()> {
        Box::pin(async move {
            let version_id = text(&live.properties, "DefaultVersionId").unwrap_or_default();
            let input = PolicyVersionInput { policy_arn: arn_of(live), version_id };
            let version = session.call::<GetPolicyVersion>(&input).await?.policy_version;
            let text = version.document.map(|document| document.0);
            live.properties.insert("PolicyDocument".into(), text.into());
            Ok(())
        })
    }

    fn predict_attributes(&self, context: &DeployContext, resource: &DesiredResource) -> Attributes {
        attributes(&arn(context, "policy", resource))
    }

    /// Splits the template's resource into several: the policy itself, and one attachment for each entry in its `Users`
    /// and `Roles`.
    fn expand(
        &self,
        context: &DeployContext,
        mut resource: DesiredResource,
    ) -> Result<Vec<DesiredResource>, TemplateError> {
        let arn = arn(context, "policy", &resource);
        let holders = policy::holders(&resource.wanted)?;
        resource.wanted.retain(|property, _| !["Users", "Roles"].contains(&property.as_str()));
        let attached = holders.iter().map(|(kind, holder)| policy::attached(*kind, holder, &arn));
        Ok([resource].into_iter().chain(attached).collect())
    }

    fn child_kind(&self) -> Option<&'static ResourceKind> {
        Some(&policy::KIND)
    }

    fn check(&self, id: &str, wanted: &Properties) -> Checked {
        CreatePolicy::check(&input(id, wanted))
    }

    fn create<'a>(&'a self, session: &'a Session, id: &'a str, wanted: &'a Properties) -> Pending<'a, Attributes> {
        Box::pin(async move { Ok(attributes(&session.call::<CreatePolicy>(&input(id, wanted)).await?.policy.arn)) })
    }

    /// Creates a new default version, after deleting the oldest version if the policy is at its limit.
    fn update<'a>(&'a self, session: &'a Session, change: Update<'a>) -> Pending<'a, ()> {
        Box::pin(async move {
            let policy_arn = arn_of(change.live);
            let old = old_versions(session, &policy_arn).await?;
            if let (Some(oldest), true) = (old.first(), old.len() + 1 >= VERSIONS_MAX) {
                delete_version(session, &policy_arn, oldest).await?;
            }
            let input = CreatePolicyVersionInput {
                policy_arn,
                policy_document: document(change.wanted, "PolicyDocument").unwrap_or_default(),
                set_as_default: Some(true),
            };
            session.call::<CreatePolicyVersion>(&input).await?;
            Ok(())
        })
    }

    fn obstacles<'a>(
        &'a self,
        session: &'a Session,
        own: &'a StackResource,
        pruned: Pruned<'a>,
    ) -> Pending<'a, Vec<String>> {
        Box::pin(async move {
            let Some(live) = self.list(session).await?.remove(&own.physical_id) else { return Ok(Vec::new()) };
            let input =
                ListEntitiesForPolicyInput { policy_arn: arn_of(&live), max_items: Some(1000), ..Default::default() };
            let holders = session.call::<ListEntitiesForPolicy>(&input).await?;
            let users = holders.policy_users.into_iter().map(|user| (HolderKind::User, user.user_name));
            let roles = holders.policy_roles.into_iter().map(|role| (HolderKind::Role, role.role_name));
            let stays = |(kind, name): &(HolderKind, String)| {
                !is_pruned(pruned, &policy::KIND, &policy::id(*kind, name, &input.policy_arn))
            };
            Ok(users.chain(roles).filter(stays).map(|(_, name)| format!("is attached to {name}")).collect())
        })
    }

    fn delete<'a>(&'a self, session: &'a Session, id: &'a str, _: bool) -> Pending<'a, ()> {
        Box::pin(async move {
            // The ARN may contain a path, so it cannot be derived from the name and has to be looked up.
            let Some(live) = self.list(session).await?.remove(id) else { return Ok(()) };
            let policy_arn = arn_of(&live);
            for version in old_versions(session, &policy_arn).await? {
                delete_version(session, &policy_arn, &version).await?;
            }
            session.call::<DeletePolicy>(&PolicyInput { policy_arn }).await?;
            Ok(())
        })
    }
}

fn input(id: &str, wanted: &Properties) -> CreatePolicyInput {
    CreatePolicyInput {
        policy_name: id.to_owned(),
        path: text(wanted, "Path"),
        policy_document: document(wanted, "PolicyDocument").unwrap_or_default(),
        description: text(wanted, "Description"),
        tags: Vec::new(),
    }
}

fn live(policy: &iam::Policy) -> LiveResource {
    let properties = [
        ("Path".to_owned(), json!(policy.path)),
        ("Description".to_owned(), json!(policy.description)),
        ("DefaultVersionId".to_owned(), json!(policy.default_version_id)),
    ];
    LiveResource { properties: properties.into_iter().collect(), attributes: attributes(&policy.arn) }
}

fn attributes(arn: &str) -> Attributes {
    ["Ref", "PolicyArn"].map(|name| (name.to_owned(), arn.to_owned())).into()
}

fn arn_of(policy: &LiveResource) -> String {
    policy.attributes.get("PolicyArn").cloned().unwrap_or_default()
}

/// Returns the ids of all versions except the default one, oldest first.
async fn old_versions(session: &Session, policy_arn: &str) -> Result<Vec<String>, CliError> {
    let input = ListOfPolicyInput { policy_arn: policy_arn.to_owned(), ..Default::default() };
    let versions = session.call::<ListPolicyVersions>(&input).await?.versions.into_iter();
    let mut old: Vec<_> = versions.filter(|version| !version.is_default_version).map(|old| old.version_id).collect();
    old.sort_by_key(|id| version_number(id));
    Ok(old)
}

async fn delete_version(session: &Session, policy_arn: &str, version_id: &str) -> Result<(), CliError> {
    let input = PolicyVersionInput { policy_arn: policy_arn.to_owned(), version_id: version_id.to_owned() };
    session.call::<DeletePolicyVersion>(&input).await.map(drop)
}

use std::collections::BTreeMap;

use flotilla_aws::iam::{
    self, CreatePolicy, CreatePolicyInput, CreatePolicyVersion, CreatePolicyVersionInput, DeletePolicy,
    DeletePolicyVersion, GetPolicyVersion, ListOfPolicyInput, ListPolicies, ListPoliciesInput, ListPolicyVersions,
    PolicyInput, PolicyVersionInput, version_number,
};
use serde_json::json;

use super::{
    super::property::{Change, Default as Otherwise, NAMES, Shape, property},
    policy,
    principal::arn,
    *,
};
use crate::session::Paged;

pub(super) static KIND: Kind = Kind {
    name: "AWS::IAM::ManagedPolicy",
    properties: &[
        property("ManagedPolicyName", Shape::Text, Change::Replaces).or(Otherwise::Anything),
        property("Path", Shape::Text, Change::Never).or(Otherwise::Means("\"/\"")),
        property("Description", Shape::Text, Change::Never),
        property("PolicyDocument", Shape::Document, Change::InPlace),
        property("Users", NAMES, Change::Unseen),
        property("Roles", NAMES, Change::Unseen),
    ],
    identity: Identity::Generated("ManagedPolicyName", ""),
    attributes: &["Ref", "PolicyArn"],
    api: &ManagedPolicies,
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

impl Api for ManagedPolicies {
    fn list<'a>(&'a self, session: &'a Session) -> Pending<'a, BTreeMap<String, Held>> {
        Box::pin(async {
            let input = ListPoliciesInput { max_items: Some(1000), ..Default::default() };
            let policies = session.call_all::<ListPolicies>(input).await?.policies;
            Ok(policies.into_iter().map(|policy| (policy.policy_name.clone(), held(&policy))).collect())
        })
    }

    fn complete<'a>(&'a self, session: &'a Session, _: &'a Properties, held: &'a mut Held) -> Pending<'a, ()> {
        Box::pin(async move {
            let version_id = text(&held.properties, "DefaultVersionId").unwrap_or_default();
            let input = PolicyVersionInput { policy_arn: arn_of(held), version_id };
            let version = session.call::<GetPolicyVersion>(&input).await?.policy_version;
            let text = version.document.map(|document| document.0);
            held.properties.insert("PolicyDocument".into(), text.into());
            Ok(())
        })
    }

    fn foretell(&self, world: &World, itself: &Thing) -> Attributes {
        attributes(&arn(world, "policy", itself))
    }

    /// Returns the policy and one attachment for each user and role that it names.
    fn things(&self, world: &World, mut itself: Thing) -> Result<Vec<Thing>, TemplateError> {
        let arn = arn(world, "policy", &itself);
        let holders = policy::holders(&itself.wanted)?;
        itself.wanted.retain(|property, _| !["Users", "Roles"].contains(&property.as_str()));
        let attached = holders.iter().map(|(kind, holder)| policy::attached(*kind, holder, &arn));
        Ok([itself].into_iter().chain(attached).collect())
    }

    fn parts(&self) -> Option<&'static Kind> {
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
            let policy_arn = arn_of(change.held);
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

    fn delete<'a>(&'a self, session: &'a Session, id: &'a str, _: bool) -> Pending<'a, ()> {
        Box::pin(async move {
            // The ARN may contain a path, so it cannot be derived from the name and has to be looked up.
            let Some(held) = self.list(session).await?.remove(id) else { return Ok(()) };
            let policy_arn = arn_of(&held);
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

fn held(policy: &iam::Policy) -> Held {
    let properties = [
        ("Path".to_owned(), json!(policy.path)),
        ("Description".to_owned(), json!(policy.description)),
        ("DefaultVersionId".to_owned(), json!(policy.default_version_id)),
    ];
    Held { properties: properties.into_iter().collect(), attributes: attributes(&policy.arn) }
}

fn attributes(arn: &str) -> Attributes {
    ["Ref", "PolicyArn"].map(|name| (name.to_owned(), arn.to_owned())).into()
}

fn arn_of(policy: &Held) -> String {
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

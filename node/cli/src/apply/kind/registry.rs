//! The settings that exist once per registry: the registry policy and the replication, scanning and signing
//! configurations.

use std::collections::BTreeMap;

use flotilla_aws::ecr::{
    DeleteRegistryPolicy, DeleteRegistryPolicyInput, DeleteSigningConfiguration, DescribeRegistry, GetRegistryPolicy,
    GetRegistryPolicyInput, GetRegistryScanningConfiguration, GetSigningConfiguration, NoInput, PutRegistryPolicy,
    PutRegistryPolicyInput, PutRegistryScanningConfiguration, PutRegistryScanningConfigurationInput,
    PutReplicationConfiguration, PutReplicationConfigurationInput, PutSigningConfiguration,
    PutSigningConfigurationInput, SigningConfiguration,
};

use super::{
    super::property::{Change, Default as Otherwise, Shape, property},
    *,
};

pub(in crate::apply) static POLICY: ResourceKind = ResourceKind {
    name: "AWS::ECR::RegistryPolicy",
    properties: &[property("PolicyText", Shape::Document, Change::InPlace)],
    identity: Identity::Registry,
    attributes: ATTRIBUTES,
    handler: &Singleton(Policy),
};

pub(super) static REPLICATION: ResourceKind = ResourceKind {
    name: "AWS::ECR::ReplicationConfiguration",
    properties: &[property("ReplicationConfiguration", REPLICATION_RULES, Change::InPlace)],
    identity: Identity::Registry,
    attributes: ATTRIBUTES,
    handler: &Singleton(Replication),
};

pub(super) static SCANNING: ResourceKind = ResourceKind {
    name: "AWS::ECR::RegistryScanningConfiguration",
    properties: &[
        property("ScanType", Shape::Text, Change::InPlace).or(Otherwise::Json("\"BASIC\"")),
        property("Rules", SCANNING_RULES, Change::InPlace),
    ],
    identity: Identity::Registry,
    attributes: ATTRIBUTES,
    handler: &Singleton(Scanning),
};

pub(super) static SIGNING: ResourceKind = ResourceKind {
    name: "AWS::ECR::SigningConfiguration",
    properties: &[property("Rules", SIGNING_RULES, Change::InPlace)],
    identity: Identity::Registry,
    attributes: ATTRIBUTES,
    handler: &Singleton(Signing),
};

const ATTRIBUTES: &[&str] = &["Ref", "RegistryId"];
const FILTERS: Shape = Shape::Set(&Shape::Record(&[("Filter", Shape::Text), ("FilterType", Shape::Text)]));
const REPLICATION_RULES: Shape = Shape::Record(&[(
    "Rules",
    Shape::Set(&Shape::Record(&[
        ("Destinations", Shape::Set(&Shape::Record(&[("Region", Shape::Text), ("RegistryId", Shape::Text)]))),
        ("RepositoryFilters", FILTERS),
        ("DeleteReplication", Shape::Record(&[("Enabled", Shape::Flag)])),
    ])),
)]);
const SCANNING_RULES: Shape =
    Shape::Set(&Shape::Record(&[("ScanFrequency", Shape::Text), ("RepositoryFilters", FILTERS)]));
const SIGNING_RULES: Shape =
    Shape::Set(&Shape::Record(&[("SigningProfileArn", Shape::Text), ("RepositoryFilters", FILTERS)]));

/// The API calls for one registry-wide setting.
trait Setting: Sync {
    /// Returns the registry's id and the setting's properties, or `None` if the setting does not exist.
    fn read<'a>(&'a self, session: &'a Session) -> Pending<'a, Option<(String, Properties)>>;

    /// Returns whether these properties are just the defaults, which means that nobody has configured the setting.
    ///
    /// Override this only if `read` returns `Some` even for a setting that was never configured.
    fn is_unset(&self, _: &Properties) -> bool {
        false
    }

    fn check(&self, wanted: &Properties) -> Checked;
    fn put<'a>(&'a self, session: &'a Session, wanted: &'a Properties) -> Pending<'a, ()>;
    fn clear<'a>(&'a self, session: &'a Session) -> Pending<'a, ()>;
}

struct Singleton<T>(T);

impl<T: Setting> ResourceHandler for Singleton<T> {
    fn list<'a>(&'a self, session: &'a Session) -> Pending<'a, BTreeMap<String, LiveResource>> {
        Box::pin(async {
            let live = self.0.read(session).await?;
            let live =
                live.map(|(id, properties)| (id.clone(), LiveResource { properties, attributes: attributes(&id) }));
            Ok(live.into_iter().collect())
        })
    }

    fn is_unset(&self, live: &LiveResource) -> bool {
        self.0.is_unset(&live.properties)
    }

    fn predict_attributes(&self, _: &DeployContext, resource: &DesiredResource) -> Attributes {
        attributes(&resource.id)
    }

    fn check(&self, _: &str, wanted: &Properties) -> Checked {
        self.0.check(wanted)
    }

    fn create<'a>(&'a self, session: &'a Session, id: &'a str, wanted: &'a Properties) -> Pending<'a, Attributes> {
        Box::pin(async move {
            self.0.put(session, wanted).await?;
            Ok(attributes(id))
        })
    }

    fn update<'a>(&'a self, session: &'a Session, change: Update<'a>) -> Pending<'a, ()> {
        self.0.put(session, change.wanted)
    }

    fn delete<'a>(&'a self, session: &'a Session, _: &'a str, _: bool) -> Pending<'a, ()> {
        self.0.clear(session)
    }
}

fn attributes(registry_id: &str) -> Attributes {
    ["Ref", "RegistryId"].map(|name| (name.to_owned(), registry_id.to_owned())).into()
}

/// Converts a "not found" error to `None`.
fn found<T>(answer: Result<T, CliError>) -> Result<Option<T>, CliError> {
    match answer {
        Ok(found) => Ok(Some(found)),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error),
    }
}

struct Policy;

impl Policy {
    fn input(wanted: &Properties) -> PutRegistryPolicyInput {
        PutRegistryPolicyInput { policy_text: document(wanted, "PolicyText") }
    }
}

impl Setting for Policy {
    fn read<'a>(&'a self, session: &'a Session) -> Pending<'a, Option<(String, Properties)>> {
        Box::pin(async {
            let policy = found(session.call::<GetRegistryPolicy>(&GetRegistryPolicyInput {}).await)?;
            Ok(policy.map(|policy| (policy.registry_id.clone(), properties(&policy))))
        })
    }

    fn check(&self, wanted: &Properties) -> Checked {
        PutRegistryPolicy::check(&Self::input(wanted))
    }

    fn put<'a>(&'a self, session: &'a Session, wanted: &'a Properties) -> Pending<'a, ()> {
        Box::pin(async { session.call::<PutRegistryPolicy>(&Self::input(wanted)).await.map(drop) })
    }

    fn clear<'a>(&'a self, session: &'a Session) -> Pending<'a, ()> {
        Box::pin(async { session.call::<DeleteRegistryPolicy>(&DeleteRegistryPolicyInput {}).await.map(drop) })
    }
}

struct Replication;

impl Replication {
    /// Builds the API input. A configuration without rules turns replication off.
    fn input(wanted: &Properties) -> PutReplicationConfigurationInput {
        let configuration = member(wanted, "ReplicationConfiguration").unwrap_or_default();
        PutReplicationConfigurationInput { replication_configuration: Some(configuration) }
    }
}

impl Setting for Replication {
    fn read<'a>(&'a self, session: &'a Session) -> Pending<'a, Option<(String, Properties)>> {
        Box::pin(async {
            let registry = session.call::<DescribeRegistry>(&NoInput {}).await?;
            Ok(Some((registry.registry_id.clone(), properties(&registry))))
        })
    }

    fn is_unset(&self, live: &Properties) -> bool {
        Self::input(live) == Self::input(&Properties::new())
    }

    fn check(&self, wanted: &Properties) -> Checked {
        PutReplicationConfiguration::check(&Self::input(wanted))
    }

    fn put<'a>(&'a self, session: &'a Session, wanted: &'a Properties) -> Pending<'a, ()> {
        Box::pin(async { session.call::<PutReplicationConfiguration>(&Self::input(wanted)).await.map(drop) })
    }

    fn clear<'a>(&'a self, session: &'a Session) -> Pending<'a, ()> {
        Box::pin(async {
            session.call::<PutReplicationConfiguration>(&Self::input(&Properties::new())).await.map(drop)
        })
    }
}

struct Scanning;

impl Scanning {
    fn input(wanted: &Properties) -> PutRegistryScanningConfigurationInput {
        PutRegistryScanningConfigurationInput {
            scan_type: Some(text(wanted, "ScanType").unwrap_or_else(|| "BASIC".to_owned())),
            rules: Some(member(wanted, "Rules").unwrap_or_default()),
        }
    }
}

impl Setting for Scanning {
    fn read<'a>(&'a self, session: &'a Session) -> Pending<'a, Option<(String, Properties)>> {
        Box::pin(async {
            let scanning = session.call::<GetRegistryScanningConfiguration>(&NoInput {}).await?;
            Ok(Some((scanning.registry_id, properties(&scanning.scanning_configuration))))
        })
    }

    fn is_unset(&self, live: &Properties) -> bool {
        Self::input(live) == Self::input(&Properties::new())
    }

    fn check(&self, wanted: &Properties) -> Checked {
        PutRegistryScanningConfiguration::check(&Self::input(wanted))
    }

    fn put<'a>(&'a self, session: &'a Session, wanted: &'a Properties) -> Pending<'a, ()> {
        Box::pin(async { session.call::<PutRegistryScanningConfiguration>(&Self::input(wanted)).await.map(drop) })
    }

    fn clear<'a>(&'a self, session: &'a Session) -> Pending<'a, ()> {
        Box::pin(async {
            session.call::<PutRegistryScanningConfiguration>(&Self::input(&Properties::new())).await.map(drop)
        })
    }
}

struct Signing;

impl Signing {
    fn input(wanted: &Properties) -> PutSigningConfigurationInput {
        let rules = member(wanted, "Rules").unwrap_or_default();
        PutSigningConfigurationInput { signing_configuration: Some(SigningConfiguration { rules }) }
    }
}

impl Setting for Signing {
    fn read<'a>(&'a self, session: &'a Session) -> Pending<'a, Option<(String, Properties)>> {
        Box::pin(async {
            let signing = found(session.call::<GetSigningConfiguration>(&NoInput {}).await)?;
            Ok(signing.map(|signing| (signing.registry_id, properties(&signing.signing_configuration))))
        })
    }

    fn check(&self, wanted: &Properties) -> Checked {
        PutSigningConfiguration::check(&Self::input(wanted))
    }

    fn put<'a>(&'a self, session: &'a Session, wanted: &'a Properties) -> Pending<'a, ()> {
        Box::pin(async { session.call::<PutSigningConfiguration>(&Self::input(wanted)).await.map(drop) })
    }

    fn clear<'a>(&'a self, session: &'a Session) -> Pending<'a, ()> {
        Box::pin(async { session.call::<DeleteSigningConfiguration>(&NoInput {}).await.map(drop) })
    }
}

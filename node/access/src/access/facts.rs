//! Gathers what policies can know about a resource: its ARN, its tags, its own policy and its condition keys.

use flotilla_aws::kms;
use flotilla_base::store::StoreError;
use flotilla_oci::Name;
use flotilla_registry::{
    Repository,
    access::{Action, Resource},
    document::{DocumentId, DocumentType, SecretPolicy, SigningProfile},
    kms::{KeyAlias, KmsKey},
    policy::{Kind, NO_TAGS, Policies, ResourceScope, Tags},
    secret::SecretId,
};

use super::{
    authorizer::{Authorizer, DESCRIBE_REPOSITORIES},
    resolve,
};

/// The listings that a caller may request if they are allowed on at least one repository.
const FILTERED_LISTINGS: [Action; 3] =
    [DESCRIBE_REPOSITORIES, Action("flotilla:ListPulls"), Action("flotilla:DescribeUsage")];

pub(super) struct ResourceFacts<'a> {
    pub(super) arn: String,
    pub(super) other_arn: Option<String>,
    /// `None` if the resource does not exist yet.
    pub(super) tags: Option<&'a Tags>,
    pub(super) policy: Option<Policies>,
    /// A policy that must allow the request: that of a built-in key, or the trust policy of a role that is assumed.
    pub(super) guard: Option<Policies>,
    pub(super) profile: Option<&'a SigningProfile>,
    pub(super) scope: ResourceScope,
    pub(super) values: Vec<(&'static str, String)>,
    pub(super) lists: Vec<(String, Vec<String>)>,
}

impl<'a> ResourceFacts<'a> {
    fn new(arn: String, tags: Option<&'a Tags>) -> Self {
        let (scope, values, lists) = (ResourceScope::One, Vec::new(), Vec::new());
        Self { arn, other_arn: None, tags, policy: None, guard: None, profile: None, scope, values, lists }
    }
}

impl Authorizer<'_> {
    /// Passes the facts that `actions` need about a resource to `work`.
    pub(super) fn with_facts<T>(
        &self,
        actions: &[Action],
        on: &Resource,
        work: &mut dyn FnMut(ResourceFacts<'_>) -> T,
    ) -> Result<T, StoreError> {
        let (view, account_id) = (&*self.view, &self.snapshot.settings().account_id);
        let below = |start: &str, scope| {
            let arn = format!("arn:aws:ecr::{account_id}:repository/{start}");
            ResourceFacts { scope, ..ResourceFacts::new(arn, Some(&NO_TAGS)) }
        };
        let (repository, secret);
        let facts = match on {
            Resource::Named(..) => {
                return self.with_facts(actions, &resolve::resolve(view, &self.caller.principal, on)?, work);
            }
            Resource::Repository(name) => {
                repository = view.tables().repository(name)?;
                self.repository_facts(name, repository.as_ref())
            }
            Resource::Secret(id) => {
                secret = view.tables().secret_by_id(id)?;
                let stored =
                    secret.as_ref().map(|it| SecretId { name: it.name.clone(), suffix: Some(it.suffix.clone()) });
                let id = stored.into_iter().chain(SecretId::candidates(id)).next();
                let (name, suffix) = id.map(|id| (id.name, id.suffix)).unwrap_or_default();
                self.secret_facts(name, suffix.as_deref(), secret.as_ref().map(|secret| &secret.tags))?
            }
            Resource::Key { reference, is_via_ecr } => {
                let key = view.documents.find_key(reference, account_id).map(|(_, key)| key);
                self.key_facts(reference, key, *is_via_ecr)
            }
            Resource::KeyAlias(name) => self.key_facts(name, None, false),
            Resource::Arn(arn) if actions == [Action("iam:PassRole")] => {
                let services = ["ecr.amazonaws.com", "pullthroughcache.ecr.amazonaws.com"];
                ResourceFacts {
                    values: services.map(|it| ("iam:PassedToService", it.to_owned())).into(),
                    ..self.arn_facts(arn, false)
                }
            }
            Resource::Arn(arn) => self.arn_facts(arn, actions == [Action::ASSUME_ROLE]),
            Resource::SigningProfile(name) => self.profile_facts(name, view.documents.get(name)),
            // The ARN ends with the prefix's slash, so a pattern matches it if it covers everything below.
            Resource::Prefix(prefix) => below(&prefix.beginning(), ResourceScope::One),
            Resource::Repositories(start) => below(start, ResourceScope::All),
            // Repositories that the caller may not see are filtered out later.
            Resource::Registry if matches!(actions, [action] if FILTERED_LISTINGS.contains(action)) => {
                below("", ResourceScope::Some)
            }
            Resource::Registry if actions.iter().any(|action| action.0.starts_with("kms:")) => {
                ResourceFacts { arn: "*".into(), ..self.key_facts("", None, false) }
            }
            Resource::Registry | Resource::Cluster => ResourceFacts::new("*".into(), None),
        };
        Ok(work(facts))
    }

    pub(super) fn repository_facts<'r>(&self, name: &Name, repository: Option<&'r Repository>) -> ResourceFacts<'r> {
        let settings = repository.map(|repository| &repository.settings);
        let arn = format!("arn:aws:ecr::{}:repository/{name}", self.snapshot.settings().account_id);
        let policy = settings.and_then(|it| it.policy.as_deref()).map(|text| self.engine.repository_policy(text));
        ResourceFacts { policy, ..ResourceFacts::new(arn, settings.map(|settings| &settings.resource_tags)) }
    }

    /// Returns `hub/library/nginx` for `hub/nginx`, and the reverse, with its record if it exists.
    pub(super) fn other_spelling(&self, on: &Resource) -> Result<Option<(Name, Option<Repository>)>, StoreError> {
        let Resource::Repository(name) = on else { return Ok(None) };
        let Some(other) = self.view.rules.other_spelling(name) else { return Ok(None) };
        let repository = self.view.tables().repository(&other)?;
        Ok(Some((other, repository)))
    }

    fn secret_facts<'s>(
        &self,
        name: String,
        suffix: Option<&str>,
        tags: Option<&'s Tags>,
    ) -> Result<ResourceFacts<'s>, StoreError> {
        let account_id = &self.snapshot.settings().account_id;
        let arn = format!("arn:aws:secretsmanager::{account_id}:secret:{name}-{}", suffix.unwrap_or("??????"));
        let record = self.view.tables().document(&DocumentId::of::<SecretPolicy>(&name))?;
        let stored = record
            .as_ref()
            .and_then(|it| SecretPolicy::of(&it.document))
            .filter(|_| self.view.meta.has_strict_policies());
        Ok(ResourceFacts {
            policy: stored.map(|stored| self.engine.policy("secret's policy", &stored.text, Kind::Key)),
            values: [arn.clone(), name].map(|id| ("secretsmanager:SecretId", id)).into(),
            ..ResourceFacts::new(arn, tags)
        })
    }

    fn arn_facts(&self, arn: &str, is_assumed: bool) -> ResourceFacts<'_> {
        let trust =
            || resolve::role_of(&self.view, arn).map(|it| self.engine.policy("trust policy", &it.trust, Kind::Trust));
        let creator = || ("events:creatorAccount", self.snapshot.settings().account_id.clone());
        ResourceFacts {
            other_arn: resolve::arn_with_id(&self.view, arn),
            guard: is_assumed.then(|| trust().unwrap_or_default()),
            values: arn.starts_with("arn:aws:events:").then(creator).into_iter().collect(),
            ..ResourceFacts::new(arn.to_owned(), resolve::tags_of(&self.view, arn))
        }
    }

    pub(super) fn key_facts<'k>(
        &self,
        reference: &str,
        key: Option<&'k KmsKey>,
        is_via_ecr: bool,
    ) -> ResourceFacts<'k> {
        let account_id = &self.snapshot.settings().account_id;
        let arn = match (key, &reference.splitn(5, ':').collect::<Vec<_>>()[..]) {
            (Some(key), _) => key.arn("", account_id),
            (None, ["arn", _, "kms", _, rest]) => format!("arn:aws:kms::{rest}"),
            (None, _) if reference.starts_with("alias/") => format!("arn:aws:kms::{account_id}:{reference}"),
            (None, _) => format!("arn:aws:kms::{account_id}:key/{reference}"),
        };
        let mut values = vec![
            ("kms:CallerAccount", account_id.clone()),
            ("kms:GrantIsForAWSResource", is_via_ecr.to_string()),
            ("kms:KeyOrigin", kms::ORIGIN.to_owned()),
            ("kms:KeySpec", kms::KEY_SPEC.to_owned()),
            ("kms:KeyUsage", kms::KEY_USAGE.to_owned()),
            ("kms:MultiRegion", arn.contains(":key/mrk-").to_string()),
        ];
        values.extend(is_via_ecr.then(|| ("kms:ViaService", format!("ecr.{}.amazonaws.com", self.region()))));
        let aliases =
            self.view.documents.all::<KeyAlias>().filter(|(_, alias)| key.is_some_and(|it| it.id == alias.key));
        ResourceFacts {
            guard: key.map(|key| self.engine.policy("key policy", &key.policy, Kind::Key)),
            values,
            lists: vec![("kms:ResourceAliases".to_owned(), aliases.map(|(_, alias)| alias.name.clone()).collect())],
            ..ResourceFacts::new(arn, key.map(|key| &key.tags))
        }
    }

    pub(super) fn profile_facts<'p>(&self, name: &str, profile: Option<&'p SigningProfile>) -> ResourceFacts<'p> {
        let arn = SigningProfile::arn_of(name, "", &self.snapshot.settings().account_id);
        let values = profile.map(|profile| ("signer:ProfileVersion", profile.version.clone())).into_iter().collect();
        ResourceFacts { profile, values, ..ResourceFacts::new(arn, profile.map(|profile| &profile.tags)) }
    }
}

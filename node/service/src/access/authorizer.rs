//! Evaluates the policies for one caller against one snapshot of the replicated state.

use std::{sync::Arc, time::Duration};

use flotilla_base::{LogIndex, store::StoreError};
use flotilla_oci::Name;
use flotilla_registry::{
    Repository,
    access::{Action, Resource},
    document::SigningProfile,
    kms::KmsKey,
    policy::{
        ConditionContext, DecidingStatement, Evaluation, NO_TAGS, Policies, Policy, PolicyDecision, PolicySet, Request,
        ResourceScope, Subject, SubjectKind, Tags,
    },
};
use flotilla_state::View;

use super::{
    decision::{AccessRequest, AllowReason, AnonymousFacts, Cause, Denial, Requester, RuleFacts, decide},
    engine::{PolicyEngine, RobotRights},
    other_account::grants_for,
    policy_cache::{IamIdentity, PolicySnapshot},
};
use crate::Caller;

/// Maximum number of cached policy evaluations. Caching helps because a fleet pulls the same images repeatedly.
pub(super) const MAX_CACHED_EVALUATIONS: usize = 16_384;

/// How long a policy evaluation stays cached.
const EVALUATION_TTL: Duration = Duration::from_secs(60);

/// The actions that root may perform whatever the repository and registry policies say. This lets root repair a policy
/// that locks everybody out.
const POLICY_REPAIR_ACTIONS: [&str; 6] = [
    "ecr:GetRegistryPolicy",
    "ecr:PutRegistryPolicy",
    "ecr:DeleteRegistryPolicy",
    "ecr:GetRepositoryPolicy",
    "ecr:SetRepositoryPolicy",
    "ecr:DeleteRepositoryPolicy",
];

/// Repository and registry policies have no effect on this action, as in ECR. Only the caller's own policies can allow
/// or deny it.
const IDENTITY_ONLY_ACTION: &str = "ecr:GetAuthorizationToken";

pub(super) const DESCRIBE_REPOSITORIES: Action = Action("ecr:DescribeRepositories");

/// The listings that a caller may request if they are allowed on at least one repository.
const FILTERED_LISTINGS: [Action; 3] =
    [DESCRIBE_REPOSITORIES, Action("flotilla:ListPulls"), Action("flotilla:DescribeUsage")];

/// The caller's principal, resolved against the state.
pub(super) enum ResolvedPrincipal {
    Root,
    Iam(Arc<IamIdentity>),
    Robot(Arc<RobotRights>),
    Anonymous,
    OtherAccount,
    Unknown,
}

/// Cached policy decisions for a list of actions.
///
/// They stay valid until a policy or a repository changes. To detect that, compare `snapshot` (for policies) and
/// `repositories_since` (for repositories) with their current values.
pub(super) struct CachedEvaluation {
    snapshot: u64,
    repositories_since: LogIndex,
    decisions: Vec<PolicyDecision>,
}

/// Decides what one caller may do, according to one snapshot of the replicated state.
pub(crate) struct Authorizer<'a> {
    pub(super) engine: &'a PolicyEngine,
    pub(super) view: Arc<View>,
    pub(super) snapshot: Arc<PolicySnapshot>,
    pub(super) resolved: ResolvedPrincipal,
    pub(super) caller: &'a Caller,
}

/// The resource of a request, in the form that policies are evaluated against.
struct ResourceFacts<'a> {
    arn: String,
    tags: Option<&'a Tags>,
    policy: Option<Policies>,
    reach: ResourceScope,
    key: Option<KeyFacts>,
}

/// The additional facts of a request about a KMS key.
struct KeyFacts {
    /// `None` unless the key is a built-in one.
    policy: Option<Arc<Policy>>,
    is_via_ecr: bool,
}

impl Authorizer<'_> {
    /// Returns whether the caller may see the repository in listings.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub(crate) fn can_see(&self, repository: &Repository) -> Result<bool, StoreError> {
        self.is_allowed(DESCRIBE_REPOSITORIES, repository)
    }

    /// Returns whether `action` is allowed on `repository`. The record is used as passed, so it may contain a new
    /// policy that is not stored yet.
    pub(crate) fn is_allowed(&self, action: Action, repository: &Repository) -> Result<bool, StoreError> {
        let on = Resource::Repository(repository.name.clone());
        let about = self.repository_facts(&repository.name, Some(repository));
        let policy_result = self.evaluate(action.0, &about, &NO_TAGS).decision;
        self.with_requester(Some(&repository.name), |requester| {
            decide(requester, &policy_result, &self.access_request(action.0, Cause::Call, &on)).is_ok()
        })
    }

    /// Returns whether a policy exempts the caller from the repository's gates. Even root needs one.
    pub(crate) fn bypasses_gates(&self, repository: &Name) -> Result<bool, StoreError> {
        let on = Resource::Repository(repository.clone());
        let evaluation = self.evaluate_cached(&[Action::BYPASS_GATE], &on, &NO_TAGS)?;
        Ok(matches!(evaluation.decisions[..], [PolicyDecision::Allowed(_)]))
    }

    /// Returns whether `action` is allowed on `key`, whose policy may not be stored yet.
    pub(crate) fn is_allowed_on_key(&self, action: Action, key: &KmsKey) -> Result<bool, StoreError> {
        let on = Resource::Key { reference: key.name.clone(), is_via_ecr: false };
        let policy_result = self.evaluate(action.0, &self.key_facts(&key.name, Some(key), false), &NO_TAGS).decision;
        self.with_requester(None, |requester| {
            decide(requester, &policy_result, &self.access_request(action.0, Cause::Call, &on)).is_ok()
        })
    }

    /// Returns whether `profile` may sign the caller's pushes.
    pub(crate) fn may_sign_with(&self, profile: &SigningProfile) -> Result<bool, StoreError> {
        let (action, on) = (Action::SIGN_PAYLOAD, Resource::SigningProfile(profile.name.clone()));
        let policy_result = self.evaluate_for_profile(action, &profile.name, Some(profile), &NO_TAGS);
        self.with_requester(None, |requester| {
            decide(requester, &policy_result, &self.access_request(action.0, Cause::Call, &on)).is_ok()
        })
    }

    /// Decides for each action, in order, whether it is allowed, and passes the decision to the callback `about`. As
    /// soon as `about` returns `Some`, stops and returns that value.
    pub(super) fn decide<T>(
        &self,
        actions: &[Action],
        cause: Cause,
        on: &Resource,
        request_tags: &Tags,
        mut about: impl FnMut(Action, Result<AllowReason<'_>, Denial>) -> Option<T>,
    ) -> Result<Option<T>, StoreError> {
        let evaluation = self.evaluate_cached(actions, on, request_tags)?;
        let name = if let Resource::Repository(name) = on { Some(name) } else { None };
        self.with_requester(name, |requester| {
            actions.iter().enumerate().find_map(|(at, action)| {
                let policy_result = evaluation.decisions.get(at).unwrap_or(&PolicyDecision::NoMatch);
                about(*action, decide(requester, policy_result, &self.access_request(action.0, cause, on)))
            })
        })
    }

    fn access_request<'q>(&self, action: &'q str, cause: Cause, on: &'q Resource) -> AccessRequest<'q> {
        let settings = &self.snapshot.settings().account_settings;
        let imports_by_rule = settings.get("PULL_THROUGH_IMPORT_PERMISSION").is_some_and(|value| value == "RULE");
        AccessRequest { action, cause, on, imports_by_rule }
    }

    fn evaluate_cached(
        &self,
        actions: &[Action],
        on: &Resource,
        request_tags: &Tags,
    ) -> Result<Arc<CachedEvaluation>, StoreError> {
        let cache_key = self.cache_key(actions, on);
        let (snapshot, repositories_since) = (self.snapshot.number, self.view.repositories_since);
        let is_current = |evaluation: &Arc<CachedEvaluation>| {
            evaluation.snapshot == snapshot && evaluation.repositories_since == repositories_since
        };
        if let Some(evaluation) = self.engine.evaluations.get(&cache_key).filter(is_current) {
            return Ok(evaluation);
        }
        let tables = self.view.tables();
        let repository;
        let secret;
        let account_id = &self.snapshot.settings().account_id;
        let any_resource =
            |reach| ResourceFacts { arn: "*".into(), tags: Some(&NO_TAGS), policy: None, reach, key: None };
        // Do not cache decisions about secrets. Such a decision can depend on the secret's tags or ARN, and the cache
        // would not notice when they change. It only notices changes to policies and repositories.
        let mut is_cacheable = !matches!(on, Resource::Secret(_));
        let about = match on {
            Resource::Repository(name) => {
                repository = tables.repository(name)?;
                self.repository_facts(name, repository.as_ref())
            }
            Resource::Secret(name) => {
                secret = tables.secret(name)?;
                let suffix = secret.as_ref().map_or("??????", |secret| secret.suffix.as_str());
                let arn = format!("arn:aws:secretsmanager::{account_id}:secret:{name}-{suffix}");
                ResourceFacts {
                    arn,
                    tags: secret.as_ref().map(|secret| &secret.tags).or(Some(&NO_TAGS)),
                    ..any_resource(ResourceScope::One)
                }
            }
            Resource::Key { reference, is_via_ecr } => {
                let key = self.view.documents.find_key(reference, account_id).map(|(_, key)| key);
                self.key_facts(reference, key, *is_via_ecr)
            }
            Resource::KeyAlias(name) => self.key_facts(name, None, false),
            Resource::Role(arn) => ResourceFacts { arn: arn.clone(), ..any_resource(ResourceScope::One) },
            // These decisions depend on the profile's tags and permissions, so they are not cached.
            Resource::SigningProfile(name) => {
                let profile = self.view.documents.get::<SigningProfile>(name);
                let decisions = actions.iter().map(|it| self.evaluate_for_profile(*it, name, profile, request_tags));
                return Ok(Arc::new(CachedEvaluation { snapshot, repositories_since, decisions: decisions.collect() }));
            }
            // The ARN ends with the prefix's slash, so a pattern matches it if it covers everything below.
            Resource::Prefix(prefix) => {
                let arn = format!("arn:aws:ecr::{account_id}:repository/{}", prefix.beginning());
                ResourceFacts { arn, ..any_resource(ResourceScope::One) }
            }
            // Allow the listing if the caller has access to at least one repository. Repositories that the caller may
            // not see are filtered out later.
            Resource::Registry if matches!(actions, [action] if FILTERED_LISTINGS.contains(action)) => {
                let arn = format!("arn:aws:ecr::{account_id}:repository/*");
                ResourceFacts { arn, tags: None, ..any_resource(ResourceScope::Some) }
            }
            Resource::Registry | Resource::Cluster => any_resource(ResourceScope::One),
        };
        let mut decisions = Vec::with_capacity(actions.len());
        for action in actions {
            let result = self.evaluate(action.0, &about, request_tags);
            is_cacheable &= result.is_cacheable;
            decisions.push(result.decision);
        }
        let evaluation = Arc::new(CachedEvaluation { snapshot, repositories_since, decisions });
        if is_cacheable {
            self.engine.evaluations.put(cache_key, evaluation.clone(), EVALUATION_TTL);
        }
        Ok(evaluation)
    }

    /// Returns the cache key for a request. The hash is keyed, so a caller cannot craft a collision with another
    /// caller's request.
    fn cache_key(&self, actions: &[Action], on: &Resource) -> [u8; 32] {
        let (kind, name) = match on {
            Resource::Registry => (0, ""),
            Resource::Cluster => (1, ""),
            Resource::Repository(name) => (2, name.as_str()),
            Resource::Secret(name) => (3, name.as_str()),
            Resource::Key { reference, is_via_ecr } => (4 + u8::from(*is_via_ecr), reference.as_str()),
            Resource::KeyAlias(name) => (6, name.as_str()),
            Resource::Role(arn) => (7, arn.as_str()),
            Resource::Prefix(prefix) => (8, prefix.as_str()),
            Resource::SigningProfile(name) => (9, name.as_str()),
        };
        // Include the kind of principal, so that a cached decision is not reused after the kind has changed. For
        // example, an ARN is `Unknown` at first, and becomes `Robot` when a robot with that name is created. Creating a
        // robot changes no policy, so it does not clear the cache.
        let requester = match &self.resolved {
            ResolvedPrincipal::Root => 0,
            ResolvedPrincipal::Iam(_) => 1,
            ResolvedPrincipal::Robot(_) => 2,
            ResolvedPrincipal::Anonymous => 3,
            ResolvedPrincipal::Unknown => 4,
            ResolvedPrincipal::OtherAccount => 5,
        };
        let mut hasher = blake3::Hasher::new_keyed(&self.engine.hash_key);
        hasher.update(&[requester, kind, u8::try_from(actions.len()).unwrap_or(u8::MAX)]);
        let session = self.caller.session_policy.as_deref().unwrap_or_default();
        let actions = actions.iter().map(|action| action.0);
        for text in [self.caller.principal.0.as_str(), name, session].into_iter().chain(actions) {
            // Hash each text's length too. Otherwise "ab" + "c" would give the same hash as "a" + "bc".
            hasher.update(&(text.len() as u64).to_be_bytes()).update(text.as_bytes());
        }
        *hasher.finalize().as_bytes()
    }

    fn repository_facts<'r>(&self, name: &Name, repository: Option<&'r Repository>) -> ResourceFacts<'r> {
        let settings = repository.map(|repository| &repository.settings);
        let text = settings.and_then(|settings| settings.policy.as_deref());
        ResourceFacts {
            arn: format!("arn:aws:ecr::{}:repository/{name}", self.snapshot.settings().account_id),
            tags: settings.map(|settings| &settings.resource_tags).or(Some(&NO_TAGS)),
            policy: text.map(|text| self.engine.repository_policy(text)),
            reach: ResourceScope::One,
            key: None,
        }
    }

    fn key_facts<'k>(&self, reference: &str, key: Option<&'k KmsKey>, is_via_ecr: bool) -> ResourceFacts<'k> {
        let account_id = &self.snapshot.settings().account_id;
        let arn = match (key, &reference.splitn(5, ':').collect::<Vec<_>>()[..]) {
            (Some(key), _) => key.arn("", account_id),
            (None, ["arn", _, "kms", _, rest]) => format!("arn:aws:kms::{rest}"),
            (None, _) if reference.starts_with("alias/") => format!("arn:aws:kms::{account_id}:{reference}"),
            (None, _) => format!("arn:aws:kms::{account_id}:key/{reference}"),
        };
        let facts = KeyFacts { policy: key.map(|key| self.engine.key_policy(&key.policy)), is_via_ecr };
        let tags = Some(key.map_or(&NO_TAGS, |key| &key.tags));
        ResourceFacts { arn, tags, policy: None, reach: ResourceScope::One, key: Some(facts) }
    }

    /// Evaluates the caller's policies for a signing profile. If none applies, the profile's permissions can allow
    /// signing.
    fn evaluate_for_profile(
        &self,
        action: Action,
        name: &str,
        profile: Option<&SigningProfile>,
        request_tags: &Tags,
    ) -> PolicyDecision {
        let arn = SigningProfile::arn_of(name, "", &self.snapshot.settings().account_id);
        let tags = Some(profile.map_or(&NO_TAGS, |profile| &profile.tags));
        let about = ResourceFacts { arn, tags, policy: None, reach: ResourceScope::One, key: None };
        let decision = self.evaluate(action.0, &about, request_tags).decision;
        let own_arn =
            if let ResolvedPrincipal::Iam(member) = &self.resolved { &member.arn } else { &self.caller.principal.0 };
        let permission = profile.and_then(|profile| profile.permissions.iter().find(|(_, arn)| *arn == own_arn));
        match (decision, permission) {
            (PolicyDecision::NoMatch, Some((id, _))) if action == Action::SIGN_PAYLOAD => {
                PolicyDecision::Allowed(DecidingStatement {
                    policy: "profile's permissions".into(),
                    statement: id.as_str().into(),
                })
            }
            (decision, _) => decision,
        }
    }

    fn evaluate(&self, action: &str, about: &ResourceFacts<'_>, request_tags: &Tags) -> Evaluation {
        let is_policy_repair =
            matches!(self.resolved, ResolvedPrincipal::Root) && POLICY_REPAIR_ACTIONS.contains(&action);
        let uses_resource_policies = action.starts_with("ecr:") && action != IDENTITY_ONLY_ACTION && !is_policy_repair;
        let session = self.caller.session_policy.as_deref().map(|text| self.engine.session_policy(text));
        let member = if let ResolvedPrincipal::Iam(member) = &self.resolved { Some(&**member) } else { None };
        let policy_set = PolicySet {
            identity: member.map(|member| &member.policies),
            session: session.as_ref(),
            registry: self.snapshot.registry_policy_for(action).filter(|_| uses_resource_policies),
            resource: about.policy.as_ref().filter(|_| uses_resource_policies),
        };
        let settings = self.snapshot.settings();
        let principal = self.caller.principal.0.as_str();
        let session_id = member.filter(|member| member.kind == SubjectKind::Session).map(|member| {
            let session = self.caller.principal.session_of(&settings.account_id).map_or("", |(_, session)| session);
            format!("{}:{session}", member.id)
        });
        let other_account = self.caller.principal.other_account(&settings.account_id);
        let account = other_account.unwrap_or(&settings.account_id);
        let subject = Subject {
            kind: match &self.resolved {
                ResolvedPrincipal::Root | ResolvedPrincipal::OtherAccount => SubjectKind::Root,
                ResolvedPrincipal::Iam(member) => member.kind,
                ResolvedPrincipal::Robot(_) => SubjectKind::User,
                ResolvedPrincipal::Anonymous | ResolvedPrincipal::Unknown => SubjectKind::Anonymous,
            },
            arn: principal,
            role_arn: session_id.as_ref().and(member).map(|member| member.arn.as_str()),
            account,
            id: match (&session_id, &self.resolved) {
                (Some(id), _) => Some(id),
                (None, ResolvedPrincipal::Iam(member)) => Some(&member.id),
                (None, ResolvedPrincipal::Root | ResolvedPrincipal::OtherAccount) => Some(account),
                (None, _) => None,
            },
            name: match &self.resolved {
                ResolvedPrincipal::Iam(member) if member.kind == SubjectKind::User => Some(&member.name),
                ResolvedPrincipal::Robot(rights) => Some(&rights.robot.name),
                _ => None,
            },
            tags: member.map_or(&NO_TAGS, |member| &member.tags),
        };
        let region = self.caller.region.as_deref().filter(|region| !region.is_empty());
        let context = ConditionContext {
            source_ip: self.caller.source_ip,
            secure: Some(self.caller.private),
            region: region.or(Some(&settings.home_region)),
            resource_tags: about.tags,
            request_tags,
            ..ConditionContext::at(self.engine.now())
        };
        let request = Request { subject, action, resource: &about.arn, context };
        if other_account.is_some() {
            let grants = grants_for(action);
            let registry = grants.last().and_then(|grant| self.snapshot.registry_policy_for(grant));
            return PolicySet { registry, ..policy_set }.evaluate_for_other_account(&request, grants);
        }
        let Some(key) = &about.key else { return policy_set.evaluate(&request, about.reach) };
        let via_service = format!("ecr.{}.amazonaws.com", context.region.unwrap_or_default());
        let others = [
            ("kms:CallerAccount", settings.account_id.as_str()),
            ("kms:GrantIsForAWSResource", if key.is_via_ecr { "true" } else { "false" }),
            ("kms:ViaService", if key.is_via_ecr { &via_service } else { "" }),
        ];
        let request = Request { context: ConditionContext { others: &others, ..context }, ..request };
        let decision = match &key.policy {
            Some(policy) => policy_set.evaluate_for_key(policy, &request),
            None => policy_set.evaluate(&request, about.reach).decision,
        };
        Evaluation { decision, is_cacheable: false }
    }

    /// Describes the caller as a [`Requester`], and passes that to `about`. `name` is the repository being accessed. It
    /// is needed only to describe an anonymous caller, whose rights depend on the repository.
    fn with_requester<T>(&self, name: Option<&Name>, about: impl FnOnce(&Requester<'_>) -> T) -> Result<T, StoreError> {
        Ok(match &self.resolved {
            ResolvedPrincipal::Root => about(&Requester::Root),
            ResolvedPrincipal::Iam(_) => about(&Requester::Iam),
            ResolvedPrincipal::OtherAccount => about(&Requester::OtherAccount),
            ResolvedPrincipal::Unknown => about(&Requester::Unknown),
            ResolvedPrincipal::Robot(rights) => {
                let RobotRights { robot, pushes } = &**rights;
                let expired = self.engine.is_expired(robot);
                about(&Requester::Robot { repositories: &robot.repositories, pushes, expired })
            }
            ResolvedPrincipal::Anonymous => about(&Requester::Anonymous(self.anonymous(name)?)),
        })
    }

    fn anonymous(&self, name: Option<&Name>) -> Result<AnonymousFacts<'_>, StoreError> {
        let config = self.engine.anonymous();
        let is_source_allowed = config.allows_source(self.caller.source_ip);
        let facts = AnonymousFacts { config, is_source_allowed, rule: None, is_private: false, exists: true };
        let Some(name) = name.filter(|_| is_source_allowed) else { return Ok(facts) };
        let rules = &self.view.rules;
        let rule = rules.rule_of(name).map(|rule| RuleFacts {
            prefix: &rule.prefix,
            has_credential: rule.credential_arn.is_some() || (self.view.meta.knows_buckets() && rule.role().is_some()),
            anonymous_allowed: rules.options(&rule.prefix).anonymous_allowed,
        });
        let tables = self.view.tables();
        // Skip the lookup if anonymous callers may create repositories, as they usually may. It then makes no
        // difference whether the repository exists, so just assume that it does.
        let exists = config.create_repositories || tables.repository(name)?.is_some();
        Ok(AnonymousFacts { rule, is_private: tables.is_private(name)?, exists, ..facts })
    }
}

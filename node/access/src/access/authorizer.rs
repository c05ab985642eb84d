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
        CONTENT_READS, CallKeys, ConditionContext, DecidingStatement, Evaluation, NO_KEYS, NO_TAGS, PolicyDecision,
        PolicySet, Request, ResourceScope, Subject, SubjectKind,
    },
};
use flotilla_state::View;

use super::{
    decision::{AccessRequest, AllowReason, AnonymousFacts, Cause, Denial, Requester, RuleFacts, decide},
    engine::{PolicyEngine, RobotRights},
    facts::ResourceFacts,
    other_account::grants_for,
    policy_cache::{IamIdentity, PolicySnapshot},
};
use crate::Caller;

/// Maximum number of cached policy evaluations. Caching helps because a fleet pulls the same images repeatedly.
pub(super) const MAX_CACHED_EVALUATIONS: usize = 16_384;

/// How long a policy evaluation stays cached.
const EVALUATION_TTL: Duration = Duration::from_secs(60);

/// The actions that root may perform whatever the policies of resources say. This lets root repair a policy
/// that locks everybody out.
const POLICY_REPAIR_ACTIONS: [&str; 9] = [
    "secretsmanager:GetResourcePolicy",
    "secretsmanager:PutResourcePolicy",
    "secretsmanager:DeleteResourcePolicy",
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
pub struct Authorizer<'a> {
    pub(super) engine: &'a PolicyEngine,
    pub(super) view: Arc<View>,
    pub(super) snapshot: Arc<PolicySnapshot>,
    pub(super) resolved: ResolvedPrincipal,
    pub(super) caller: &'a Caller,
}

impl Authorizer<'_> {
    /// Returns whether the caller may see the repository in listings.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn can_see(&self, repository: &Repository) -> Result<bool, StoreError> {
        self.is_allowed(DESCRIBE_REPOSITORIES, repository)
    }

    /// Returns whether `action` is allowed on `repository`. The record is used as passed, so it may contain a new
    /// policy that is not stored yet.
    pub fn is_allowed(&self, action: Action, repository: &Repository) -> Result<bool, StoreError> {
        self.is_allowed_on_record(action, &repository.name, Some(repository))
    }

    /// Returns whether `action` is allowed on the repository `name`, which need not exist.
    pub fn is_allowed_on_name(&self, action: Action, name: &Name) -> Result<bool, StoreError> {
        self.is_allowed_on_record(action, name, self.view.tables().repository(name)?.as_ref())
    }

    fn is_allowed_on_record(
        &self,
        action: Action,
        name: &Name,
        record: Option<&Repository>,
    ) -> Result<bool, StoreError> {
        let on = Resource::Repository(name.clone());
        let policy_result = self.evaluate(action.0, &self.repository_facts(name, record), &NO_KEYS).decision;
        self.with_requester(Some(name), |requester| {
            decide(requester, &policy_result, &self.access_request(action.0, Cause::Call, &on)).is_ok()
        })
    }

    /// Returns whether a policy exempts the caller from the repository's gates. Even root needs one.
    pub fn bypasses_gates(&self, repository: &Name) -> Result<bool, StoreError> {
        let on = Resource::Repository(repository.clone());
        let evaluation = self.evaluate_cached(&[Action::BYPASS_GATE], &on, &NO_KEYS)?;
        Ok(matches!(evaluation.decisions[..], [PolicyDecision::Allowed(_)]))
    }

    /// Returns whether `action` is allowed on `key`, whose policy may not be stored yet.
    pub fn is_allowed_on_key(&self, action: Action, key: &KmsKey) -> Result<bool, StoreError> {
        let on = Resource::Key { reference: key.name.clone(), is_via_ecr: false };
        let policy_result = self.evaluate(action.0, &self.key_facts(&key.name, Some(key), false), &NO_KEYS).decision;
        self.with_requester(None, |requester| {
            decide(requester, &policy_result, &self.access_request(action.0, Cause::Call, &on)).is_ok()
        })
    }

    /// Returns whether `profile` may sign the caller's pushes.
    pub fn may_sign_with(&self, profile: &SigningProfile) -> Result<bool, StoreError> {
        let (action, on) = (Action::SIGN_PAYLOAD, Resource::SigningProfile(profile.name.clone()));
        let policy_result =
            self.evaluate(action.0, &self.profile_facts(&profile.name, Some(profile)), &NO_KEYS).decision;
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
        keys: &CallKeys,
        mut about: impl FnMut(Action, Result<AllowReason<'_>, Denial>) -> Option<T>,
    ) -> Result<Option<T>, StoreError> {
        let evaluation = self.evaluate_cached(actions, on, keys)?;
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
        keys: &CallKeys,
    ) -> Result<Arc<CachedEvaluation>, StoreError> {
        // A new repository has the tags of its request.
        let cache_key = self.cache_key(actions, on).filter(|_| keys.tags.is_empty());
        let (snapshot, repositories_since) = (self.snapshot.number, self.view.repositories_since);
        let is_current = |evaluation: &Arc<CachedEvaluation>| {
            evaluation.snapshot == snapshot && evaluation.repositories_since == repositories_since
        };
        if let Some(evaluation) = cache_key.and_then(|key| self.engine.evaluations.get(&key)).filter(is_current) {
            return Ok(evaluation);
        }
        let (mut is_cacheable, other) = (true, self.other_spelling(on)?);
        let decisions = self.with_facts(actions, on, &mut |about| {
            let mut evaluate = |action: &Action, about: &ResourceFacts<'_>| {
                let result = self.evaluate(action.0, about, keys);
                is_cacheable &= result.is_cacheable;
                result.decision
            };
            let mut decisions = Vec::from_iter(actions.iter().map(|action| evaluate(action, &about)));
            let Some((name, repository)) = &other else { return decisions };
            let other = self.repository_facts(name, repository.as_ref());
            // A spelling that merely lacks tags must not close this one, because any first pull may create it.
            let is_new = |(key, value): (&String, &String)| about.tags.and_then(|own| own.get(key)) != Some(value);
            let tags = other.tags.filter(|tags| tags.iter().any(is_new)).or(about.tags);
            let about = ResourceFacts { other_arn: Some(other.arn), policy: other.policy, tags, ..about };
            for (action, decision) in actions.iter().zip(&mut decisions) {
                if CONTENT_READS.contains(&action.0)
                    && let denied @ PolicyDecision::Denied(_) = evaluate(action, &about)
                {
                    *decision = denied;
                }
            }
            decisions
        })?;
        let evaluation = Arc::new(CachedEvaluation { snapshot, repositories_since, decisions });
        if let Some(cache_key) = cache_key.filter(|_| is_cacheable) {
            self.engine.evaluations.put(cache_key, evaluation.clone(), EVALUATION_TTL);
        }
        Ok(evaluation)
    }

    /// Returns the cache key for a request. The hash is keyed, so a caller cannot craft a collision with another
    /// caller's request.
    fn cache_key(&self, actions: &[Action], on: &Resource) -> Option<[u8; 32]> {
        let (kind, name) = match on {
            Resource::Registry => (0, ""),
            Resource::Cluster => (1, ""),
            Resource::Repository(name) => (2, name.as_str()),
            Resource::Prefix(prefix) => (3, prefix.as_str()),
            // The cache notices only changes of policies and repositories.
            _ => return None,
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
        Some(*hasher.finalize().as_bytes())
    }

    pub(super) fn evaluate(&self, action: &str, about: &ResourceFacts<'_>, keys: &CallKeys) -> Evaluation {
        self.with_request(action, about, keys, |policy_set, request| {
            if matches!(self.resolved, ResolvedPrincipal::OtherAccount) {
                let grants = grants_for(action);
                let registry = grants.last().and_then(|grant| self.snapshot.registry_policy_for(grant));
                return PolicySet { registry, ..policy_set }.evaluate_for_other_account(request, grants);
            }
            let is_robot = matches!(self.resolved, ResolvedPrincipal::Robot(_));
            let decision = match (&about.guard, about.profile.filter(|_| action == Action::SIGN_PAYLOAD.0)) {
                (Some(guard), _) if is_robot && !guard.name_subject(request) => PolicyDecision::OutsideGuard,
                (Some(guard), _) => policy_set.evaluate_with_guard(guard, request),
                (None, Some(profile)) => match policy_set.evaluate(request, about.scope).decision {
                    PolicyDecision::NoMatch => permission_in(profile, &request.subject),
                    decision => decision,
                },
                (None, None) => return policy_set.evaluate(request, about.scope),
            };
            Evaluation { decision, is_cacheable: false }
        })
    }

    /// Returns the region that the caller has signed for, or else the home region.
    pub(super) fn region(&self) -> &str {
        self.caller.region.as_deref().filter(|it| !it.is_empty()).unwrap_or(&self.snapshot.settings().home_region)
    }

    /// Passes the policies that apply to a request, and the request as they see it, to `work`.
    pub(super) fn with_request<T>(
        &self,
        action: &str,
        about: &ResourceFacts<'_>,
        keys: &CallKeys,
        work: impl FnOnce(PolicySet<'_>, &Request<'_>) -> T,
    ) -> T {
        let is_policy_repair =
            matches!(self.resolved, ResolvedPrincipal::Root) && POLICY_REPAIR_ACTIONS.contains(&action);
        let is_of = |service: &str| action.starts_with(service) && action != IDENTITY_ONLY_ACTION && !is_policy_repair;
        let session = self.caller.session_policy.as_deref().map(|text| self.engine.session_policy(text));
        let member = if let ResolvedPrincipal::Iam(member) = &self.resolved { Some(&**member) } else { None };
        let policy_set = PolicySet {
            identity: member.map(|member| &member.policies),
            session: session.as_ref(),
            registry: self.snapshot.registry_policy_for(action).filter(|_| is_of("ecr:")),
            resource: about.policy.as_ref().filter(|_| is_of("ecr:") || is_of("secretsmanager:")),
            account_admits_all: !self.view.meta.has_strict_policies(),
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
                (None, ResolvedPrincipal::Robot(rights)) => Some(&rights.robot.name),
                (None, _) => None,
            },
            name: match &self.resolved {
                ResolvedPrincipal::Iam(member) if member.kind == SubjectKind::User => Some(&member.name),
                ResolvedPrincipal::Robot(rights) => Some(&rights.robot.name),
                _ => None,
            },
            tags: member.map_or(&NO_TAGS, |member| &member.tags),
        };
        let context = ConditionContext {
            now: self.engine.now(),
            source_ip: self.caller.source_ip,
            secure: Some(self.caller.private),
            region: Some(self.region()),
            resource_tags: (about.scope == ResourceScope::One).then(|| about.tags.unwrap_or(&keys.tags)),
            request_tags: &keys.tags,
            others: &Vec::from_iter(about.values.iter().map(|(key, value)| (*key, value.as_str()))),
            lists: &[&keys.lists[..], &about.lists].concat(),
            unknown: &keys.unknown,
            recipient: None,
            is_for_any_request: false,
            other_arn: about.other_arn.as_deref(),
        };
        work(policy_set, &Request { subject, action, resource: &about.arn, context })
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

/// Allows signing if one of the profile's permissions names the subject.
fn permission_in(profile: &SigningProfile, subject: &Subject<'_>) -> PolicyDecision {
    let permission = profile.permissions.iter().find(|(_, arn)| *arn == subject.role_arn.unwrap_or(subject.arn));
    permission.map_or(PolicyDecision::NoMatch, |(id, _)| {
        PolicyDecision::Allowed(DecidingStatement {
            policy: "profile's permissions".into(),
            statement: id.as_str().into(),
        })
    })
}

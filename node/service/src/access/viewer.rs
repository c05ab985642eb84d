//! Evaluates the policies for one caller against one view of the state.

use std::{sync::Arc, time::Duration};

use flotilla_base::{LogIndex, store::StoreError};
use flotilla_oci::Name;
use flotilla_registry::{
    Repository,
    access::{Action, Resource, Robot},
    policy::{Facts, Judgement, NO_TAGS, Policies, Reach, Request, Subject, SubjectKind, Tags, Verdict, Voices},
};
use flotilla_state::View;

use super::{
    decision::{AnonymousFacts, Asked, Cause, Denial, Ground, RuleFacts, Who, decide},
    library::{Member, Shelf},
    policy::Policy,
};
use crate::Caller;

/// Maximum number of cached policy evaluations. Caching helps because a fleet pulls the same images repeatedly.
pub(super) const JUDGED: usize = 16_384;

/// How long a policy evaluation stays cached.
const JUDGED_KNOWN: Duration = Duration::from_secs(60);

/// Actions for which root ignores repository and registry policies, so that it can repair a policy that locks everybody
/// out.
const MENDING: [&str; 6] = [
    "ecr:GetRegistryPolicy",
    "ecr:PutRegistryPolicy",
    "ecr:DeleteRegistryPolicy",
    "ecr:GetRepositoryPolicy",
    "ecr:SetRepositoryPolicy",
    "ecr:DeleteRepositoryPolicy",
];

/// The action that only identity policies can allow or deny, as in ECR.
const OF_IDENTITY: &str = "ecr:GetAuthorizationToken";

pub(super) const SEE: Action = Action("ecr:DescribeRepositories");

/// The caller's principal, resolved against the state.
pub(super) enum Known {
    Root,
    Member(Arc<Member>),
    Robot(Arc<Robot>),
    Anonymous,
    Unknown,
}

/// The policy results for a list of actions, with the state versions for which they are valid.
pub(super) struct Judged {
    shelf: u64,
    repositories_since: LogIndex,
    verdicts: Vec<Verdict>,
}

/// Decides what one caller may do under one view of the state.
pub(crate) struct Viewer<'a> {
    pub(super) policy: &'a Policy,
    pub(super) view: Arc<View>,
    pub(super) shelf: Arc<Shelf>,
    pub(super) known: Known,
    pub(super) caller: &'a Caller,
}

/// The resource of a request, in the form that policies are evaluated against.
struct About<'a> {
    arn: String,
    tags: Option<&'a Tags>,
    policy: Option<Policies>,
    reach: Reach,
}

impl Viewer<'_> {
    /// Returns whether the caller can see all or nearly all repositories.
    pub(crate) fn sees_most(&self) -> bool {
        matches!(self.known, Known::Root)
    }

    /// Returns whether the caller may see the repository in listings.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub(crate) fn sees(&self, repository: &Repository) -> Result<bool, StoreError> {
        self.may(SEE, repository)
    }

    /// Returns whether `action` is allowed, using the given `repository` record instead of the stored one.
    pub(super) fn may(&self, action: Action, repository: &Repository) -> Result<bool, StoreError> {
        let on = Resource::Repository(repository.name.clone());
        let about = self.about_repository(&repository.name, Some(repository));
        let said = self.judge(action.0, &about, &NO_TAGS).verdict;
        self.with(Some(&repository.name), |who| decide(who, &said, &self.asked(action.0, Cause::Call, &on)).is_ok())
    }

    /// Decides each action in order and passes the result to the callback. Stops at the first `Some` that the callback
    /// returns.
    pub(super) fn decide<T>(
        &self,
        actions: &[Action],
        cause: Cause,
        on: &Resource,
        request_tags: &Tags,
        mut about: impl FnMut(Action, Result<Ground<'_>, Denial>) -> Option<T>,
    ) -> Result<Option<T>, StoreError> {
        let judged = self.verdicts(actions, on, request_tags)?;
        let name = if let Resource::Repository(name) = on { Some(name) } else { None };
        self.with(name, |who| {
            actions.iter().enumerate().find_map(|(at, action)| {
                let said = judged.verdicts.get(at).unwrap_or(&Verdict::Silent);
                about(*action, decide(who, said, &self.asked(action.0, cause, on)))
            })
        })
    }

    fn asked<'q>(&self, action: &'q str, cause: Cause, on: &'q Resource) -> Asked<'q> {
        let settings = &self.shelf.settings().account_settings;
        let imports_by_rule = settings.get("PULL_THROUGH_IMPORT_PERMISSION").is_some_and(|value| value == "RULE");
        Asked { action, cause, on, imports_by_rule }
    }

    fn verdicts(&self, actions: &[Action], on: &Resource, request_tags: &Tags) -> Result<Arc<Judged>, StoreError> {
        let mark = self.mark(actions, on);
        let (shelf, repositories_since) = (self.shelf.number, self.view.repositories_since);
        let counts = |judged: &Arc<Judged>| judged.shelf == shelf && judged.repositories_since == repositories_since;
        if let Some(judged) = self.policy.judged.get(&mark).filter(counts) {
            return Ok(judged);
        }
        let tables = self.view.tables();
        let repository;
        let secret;
        let account_id = &self.shelf.settings().account_id;
        let nothing = |reach| About { arn: "*".into(), tags: Some(&NO_TAGS), policy: None, reach };
        // Results for secrets are not cached: their tags and ARN suffix can change without changing the versions that
        // the cache checks.
        let mut is_steady = !matches!(on, Resource::Secret(_));
        let about = match on {
            Resource::Repository(name) => {
                repository = tables.repository(name)?;
                self.about_repository(name, repository.as_ref())
            }
            Resource::Secret(name) => {
                secret = tables.secret(name)?;
                let suffix = secret.as_ref().map_or("??????", |secret| secret.suffix.as_str());
                let arn = format!("arn:aws:secretsmanager::{account_id}:secret:{name}-{suffix}");
                About {
                    arn,
                    tags: secret.as_ref().map(|secret| &secret.tags).or(Some(&NO_TAGS)),
                    ..nothing(Reach::One)
                }
            }
            // Listing needs access to only some repositories, because the list is filtered afterwards.
            Resource::Registry if actions == [SEE] => {
                let arn = format!("arn:aws:ecr::{account_id}:repository/*");
                About { arn, tags: None, ..nothing(Reach::Some) }
            }
            Resource::Registry | Resource::Cluster => nothing(Reach::One),
        };
        let mut verdicts = Vec::with_capacity(actions.len());
        for action in actions {
            let judgement = self.judge(action.0, &about, request_tags);
            is_steady &= judgement.is_steady;
            verdicts.push(judgement.verdict);
        }
        let judged = Arc::new(Judged { shelf, repositories_since, verdicts });
        if is_steady {
            self.policy.judged.put(mark, judged.clone(), JUDGED_KNOWN);
        }
        Ok(judged)
    }

    /// Returns the cache key for a request. The hash is keyed, so a caller cannot craft a collision with another
    /// caller's request.
    fn mark(&self, actions: &[Action], on: &Resource) -> [u8; 32] {
        let (kind, name) = match on {
            Resource::Registry => (0, ""),
            Resource::Cluster => (1, ""),
            Resource::Repository(name) => (2, name.as_str()),
            Resource::Secret(name) => (3, name.as_str()),
        };
        // Include the kind of principal: a name can pass to a different principal without any document changing.
        let who = match &self.known {
            Known::Root => 0,
            Known::Member(_) => 1,
            Known::Robot(_) => 2,
            Known::Anonymous => 3,
            Known::Unknown => 4,
        };
        let mut hasher = blake3::Hasher::new_keyed(&self.policy.key);
        hasher.update(&[who, kind, u8::try_from(actions.len()).unwrap_or(u8::MAX)]);
        let session = self.caller.session_policy.as_deref().unwrap_or_default();
        let actions = actions.iter().map(|action| action.0);
        for text in [self.caller.principal.0.as_str(), name, session].into_iter().chain(actions) {
            // Include the length, so that different splits of the same bytes hash differently.
            hasher.update(&(text.len() as u64).to_be_bytes()).update(text.as_bytes());
        }
        *hasher.finalize().as_bytes()
    }

    fn about_repository<'r>(&self, name: &Name, repository: Option<&'r Repository>) -> About<'r> {
        let settings = repository.map(|repository| &repository.settings);
        let text = settings.and_then(|settings| settings.policy.as_deref());
        About {
            arn: format!("arn:aws:ecr::{}:repository/{name}", self.shelf.settings().account_id),
            tags: settings.map(|settings| &settings.resource_tags).or(Some(&NO_TAGS)),
            policy: text.map(|text| self.policy.repository_policy(text)),
            reach: Reach::One,
        }
    }

    fn judge(&self, action: &str, about: &About<'_>, request_tags: &Tags) -> Judgement {
        let mends = matches!(self.known, Known::Root) && MENDING.contains(&action);
        let of_registry = action.starts_with("ecr:") && action != OF_IDENTITY && !mends;
        let session = self.caller.session_policy.as_deref().map(|text| self.policy.session_policy(text));
        let member = if let Known::Member(member) = &self.known { Some(&**member) } else { None };
        let voices = Voices {
            identity: member.map(|member| &member.policies),
            session: session.as_ref(),
            registry: self.shelf.registry_on(action).filter(|_| of_registry),
            resource: about.policy.as_ref().filter(|_| of_registry),
        };
        let settings = self.shelf.settings();
        let principal = self.caller.principal.0.as_str();
        let session_id = member.filter(|member| member.kind == SubjectKind::Session).map(|member| {
            let session = self.caller.principal.session_of(&settings.account_id).map_or("", |(_, session)| session);
            format!("{}:{session}", member.id)
        });
        let subject = Subject {
            kind: match &self.known {
                Known::Root => SubjectKind::Root,
                Known::Member(member) => member.kind,
                Known::Robot(_) => SubjectKind::User,
                Known::Anonymous | Known::Unknown => SubjectKind::Anonymous,
            },
            arn: principal,
            role_arn: session_id.as_ref().and(member).map(|member| member.arn.as_str()),
            account: &settings.account_id,
            id: match (&session_id, &self.known) {
                (Some(id), _) => Some(id),
                (None, Known::Member(member)) => Some(&member.id),
                (None, Known::Root) => Some(&settings.account_id),
                (None, _) => None,
            },
            name: match &self.known {
                Known::Member(member) if member.kind == SubjectKind::User => Some(&member.name),
                Known::Robot(robot) => Some(&robot.name),
                _ => None,
            },
            tags: member.map_or(&NO_TAGS, |member| &member.tags),
        };
        let region = self.caller.region.as_deref().filter(|region| !region.is_empty());
        let facts = Facts {
            source_ip: self.caller.source_ip,
            secure: Some(self.caller.private),
            region: region.or(Some(&settings.home_region)),
            resource_tags: about.tags,
            request_tags,
            ..Facts::at(self.policy.now())
        };
        voices.judge(&Request { subject, action, resource: &about.arn, facts }, about.reach)
    }

    /// Calls the callback with the facts about the caller that matter for repository `name`.
    fn with<T>(&self, name: Option<&Name>, about: impl FnOnce(&Who<'_>) -> T) -> Result<T, StoreError> {
        Ok(match &self.known {
            Known::Root => about(&Who::Root),
            Known::Member(_) => about(&Who::Member),
            Known::Unknown => about(&Who::Unknown),
            Known::Robot(robot) => {
                let expired = self.policy.is_expired(robot);
                about(&Who::Robot { repositories: &robot.repositories, expired })
            }
            Known::Anonymous => about(&Who::Anonymous(self.anonymous(name)?)),
        })
    }

    fn anonymous(&self, name: Option<&Name>) -> Result<AnonymousFacts<'_>, StoreError> {
        let config = self.policy.anonymous();
        let is_near = config.serves(self.caller.source_ip);
        let facts = AnonymousFacts { config, is_near, rule: None, is_private: false, exists: true };
        let Some(name) = name.filter(|_| is_near) else { return Ok(facts) };
        let rules = &self.view.rules;
        let rule = rules.rule_of(name).map(|rule| RuleFacts {
            prefix: &rule.prefix,
            has_credential: rule.credential_arn.is_some(),
            anonymous_allowed: rules.options(&rule.prefix).anonymous_allowed,
        });
        let tables = self.view.tables();
        // Skip the lookup if anonymous callers may create repositories, which is the common case.
        let exists = config.create_repositories || tables.repository(name)?.is_some();
        Ok(AnonymousFacts { rule, is_private: tables.is_private(name)?, exists, ..facts })
    }
}

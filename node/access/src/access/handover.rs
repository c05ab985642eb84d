//! Keeps a caller from creating a robot or an access key that can do more than the caller itself.

use flotilla_base::{Glob, store::StoreError};
use flotilla_registry::{
    access::{Action, PrincipalArn, Resource},
    document::{Role, SigningProfile},
    policy::{ConditionContext, Kind, NO_KEYS, NO_TAGS, PolicyDecision, PolicySet, Request, Subject, SubjectKind},
};

use super::{
    authorizer::{Authorizer, ResolvedPrincipal},
    decision::{CREATE, Cause, Denial, IMPORT, PUSHES, READS},
    demand::{Demand, Handover, Lack},
    facts::ResourceFacts,
    resolve::resolve,
};

/// The actions of a robot that its creator must be allowed. The others must only not be denied.
const MAIN_ACTIONS: [&str; 3] = ["ecr:BatchGetImage", "ecr:GetDownloadUrlForLayer", "ecr:PutImage"];

impl Authorizer<'_> {
    /// Returns whether an administrator has granted exactly the call's action. Below level 18, a wildcard counts too.
    pub(super) fn is_granted_by_name(&self, demand: &Demand) -> Result<bool, StoreError> {
        let is_named = self.test(demand.action, &demand.resource, &|policies, request| {
            policies.identity.is_some_and(|own| own.name_action(request))
                && policies.session.is_none_or(|session| session.name_action(request))
        })?;
        Ok(is_named || !self.view.meta.has_strict_policies())
    }

    /// Finds a permission that the call's new robot or key would have, and that the caller may not pass on.
    pub(super) fn find_excess(&self, demand: &Demand) -> Result<Option<Lack>, StoreError> {
        let globs = |texts: &[String]| Vec::from_iter(texts.iter().cloned().map(Glob));
        match demand.handover.as_ref().filter(|_| !matches!(self.resolved, ResolvedPrincipal::Root)) {
            Some(Handover::Robot { name, pulls, pushes }) => {
                self.excess_of_robot(demand, name, &globs(pulls), &globs(pushes))
            }
            Some(Handover::Key(action, owner)) => self.excess_of_key(demand, *action, owner),
            Some(Handover::ClusterKeys) if !self.is_granted_by_name(demand)? => self.excess_of_root(),
            _ => Ok(None),
        }
    }

    fn excess_of_key(&self, demand: &Demand, action: Action, owner: &Resource) -> Result<Option<Lack>, StoreError> {
        let Resource::Arn(arn) = resolve(&self.view, &self.caller.principal, owner)? else { return Ok(None) };
        let (owner, tables, account_id) =
            (PrincipalArn(arn.clone()), self.view.tables(), &self.view.settings.account_id);
        let robot = owner.user_name().map(|name| tables.robot(name)).transpose()?.flatten();
        let (lack, is_new) = (self.lack(action, Resource::Arn(arn))?, action == Action::CREATE_ACCESS_KEY);
        match robot {
            _ if lack.as_ref().is_some_and(Lack::is_denied) => Ok(lack),
            Some(robot) if is_new => {
                self.excess_of_robot(demand, &robot.name, &robot.repositories, &tables.robot_pushes(&robot.name)?)
            }
            None if is_new && owner.is_root(account_id) => self.excess_of_root(),
            None if is_new || (owner.other_account(account_id).is_none() && !self.is_granted_by_name(demand)?) => {
                Ok(lack)
            }
            _ => Ok(None),
        }
    }

    fn excess_of_root(&self) -> Result<Option<Lack>, StoreError> {
        let (action, on) =
            (Action::CREATE_ACCESS_KEY, Resource::Arn(PrincipalArn::root(&self.view.settings.account_id).0));
        let may_become_root = self.test(action, &on, &|policies, request| {
            let (kind, arn, account) = (SubjectKind::Root, request.resource, request.subject.account);
            let root = Subject { kind, arn, role_arn: None, account, id: Some(account), name: None, tags: &NO_TAGS };
            let request =
                &Request { context: ConditionContext { recipient: Some(&root), ..request.context }, ..*request };
            policies.identity.is_some_and(|own| own.name_resource(request))
                || PolicySet { registry: self.snapshot.registry_policy_for(CREATE), ..policies }
                    .is_unrestricted(request)
        })?;
        let lack = self.lack(action, on.clone())?;
        Ok(lack.or((!may_become_root).then_some(Lack { action, on, denial: Denial::RootKey })))
    }

    /// Finds a role or a signing profile that admits the robot by its name, but not the caller.
    fn excess_of_name(&self, demand: &Demand, name: &str) -> Result<Option<Lack>, StoreError> {
        let (documents, account_id) = (&self.view.documents, &self.view.settings.account_id);
        let arn = PrincipalArn::user(account_id, name).0;
        for (_, role) in documents.all::<Role>() {
            if self.engine.policy("trust policy", &role.trust, Kind::Trust).may_admit(&arn)
                && let Some(lack) = self.lack(Action::ASSUME_ROLE, Resource::Arn(role.arn(account_id)))?
                && self.excess_of_root()?.is_some()
            {
                return Ok(Some(lack));
            }
        }
        for (_, profile) in documents.all::<SigningProfile>() {
            if profile.permissions.values().any(|named| *named == arn)
                && let Some(lack) = self.lack(Action::SIGN_PAYLOAD, Resource::SigningProfile(profile.name.clone()))?
                && (lack.is_denied() || !self.is_granted_by_name(demand)?)
            {
                return Ok(Some(lack));
            }
        }
        Ok(None)
    }

    fn lack(&self, action: Action, on: Resource) -> Result<Option<Lack>, StoreError> {
        let denial = self.decide(&[action], Cause::Call, &on, &NO_KEYS, |_, decided| decided.err())?;
        Ok(denial.map(|denial| Lack { action, on, denial }))
    }

    fn excess_of_robot(
        &self,
        demand: &Demand,
        name: &str,
        pulls: &[Glob],
        pushes: &[Glob],
    ) -> Result<Option<Lack>, StoreError> {
        let (is_named, all) = (self.is_granted_by_name(demand)?, [Glob("*".into())]);
        let (reads, writes) = ([&READS[..], &[IMPORT]].concat(), [&PUSHES[..], &[CREATE]].concat());
        let pulls = if pulls.is_empty() { &all } else { pulls };
        let rights = pulls.iter().chain(pushes).map(|glob| (glob, &reads)).chain(pushes.iter().map(|it| (it, &writes)));
        let (account, id) = (&self.view.settings.account_id, Some(name));
        let arn = &PrincipalArn::user(account, name).0;
        let robot = Subject { kind: SubjectKind::User, arn, role_arn: None, account, id, name: id, tags: &NO_TAGS };
        let find = |actions: &[&'static str], on: &Resource, about: &ResourceFacts<'_>| {
            actions.iter().find_map(|action| {
                let evaluation = self.with_request(action, about, &NO_KEYS, |policies, request| {
                    let context =
                        ConditionContext { recipient: Some(&robot), is_for_any_request: !is_named, ..request.context };
                    policies.evaluate(&Request { context, ..*request }, about.scope)
                });
                let denial = match evaluation.decision {
                    PolicyDecision::Denied(ruling) => Denial::Statement(ruling),
                    PolicyDecision::Allowed(_) => return None,
                    _ if is_named || !MAIN_ACTIONS.contains(action) => return None,
                    _ => Denial::NoPolicyAllows,
                };
                Some(Lack { action: Action(action), on: on.clone(), denial })
            })
        };
        for (glob, actions) in rights.clone() {
            let start = glob.0.split('*').next().unwrap_or_default();
            let on = glob.0.parse().map_or_else(|_| Resource::Repositories(start.to_owned()), Resource::Repository);
            let lack = self.with_facts(&[], &on, &mut |about| find(actions, &on, &about))?;
            if lack.is_some() {
                return Ok(lack);
            }
        }
        let mut lack = self.excess_of_name(demand, name)?;
        for template in self.view.templates.iter() {
            let (Some(text), prefix) = (&template.settings.policy, template.prefix.beginning()) else { continue };
            for (glob, actions) in rights.clone() {
                let start = glob.0.split('*').next().unwrap_or_default();
                let shared = if prefix.starts_with(start) { &prefix } else { start };
                if lack.is_none() && shared.starts_with(&prefix) {
                    let on = Resource::Repositories(shared.to_owned());
                    lack = self
                        .with_facts(&[], &on, &mut |about| {
                            find(
                                actions,
                                &on,
                                &ResourceFacts { policy: Some(self.engine.repository_policy(text)), ..about },
                            )
                        })?
                        .filter(Lack::is_denied);
                }
            }
        }
        self.view.tables().for_each_with_policy(|repository| {
            let (name, on) = (&repository.name, Resource::Repository(repository.name.clone()));
            for (_, actions) in rights.clone().filter(|(glob, _)| glob.matches(name.as_str())) {
                lack = lack.take().or_else(|| find(actions, &on, &self.repository_facts(name, Some(&repository))));
            }
        })?;
        Ok(lack)
    }

    fn test(
        &self,
        action: Action,
        on: &Resource,
        test: &dyn Fn(PolicySet<'_>, &Request<'_>) -> bool,
    ) -> Result<bool, StoreError> {
        self.with_facts(&[action], on, &mut |about| self.with_request(action.0, &about, &NO_KEYS, test))
    }
}

impl Lack {
    fn is_denied(&self) -> bool {
        matches!(self.denial, Denial::Statement(_))
    }
}

//! Authorizes an AWS call as a whole: its own action, and the further actions that its input amounts to.

use std::time::Duration;

use flotilla_registry::{
    access::{Action, Resource},
    policy::{CallKeys, Tags},
};

use super::{
    Access, Permit,
    decision::{Cause, Denial},
    resolve,
};
use crate::{Caller, ServiceError};

/// Maximum time for which a check waits for the leader.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

/// Everything that the policies must allow for one call.
pub struct Demand {
    pub(super) action: Action,
    pub resource: Resource,
    pub keys: CallKeys,
    further: Vec<(Need, Action, Resource)>,
    pub(super) handover: Option<Handover>,
    /// The action of the permit, which the audit log shows.
    pub recorded_action: Action,
}

/// A credential that a call hands out or controls.
pub enum Handover {
    /// A new robot, with the globs of the repositories that it may pull from and push to.
    Robot { name: String, pulls: Vec<String>, pushes: Vec<String> },
    /// An action of IAM on an access key of this principal.
    Key(Action, Resource),
    /// The cluster's keys, with which anybody can act as root.
    ClusterKeys,
}

/// The decision that the caller's policies must give for an additional action of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    Allowed,
    NotDenied,
    /// The action must be allowed, unless the caller was granted the call's own action by its name.
    UnlessNamed,
}

impl Demand {
    pub fn new(action: Action, resource: Resource) -> Self {
        Self {
            action,
            resource,
            keys: CallKeys::default(),
            further: Vec::new(),
            handover: None,
            recorded_action: action,
        }
    }

    /// Gives a condition key its values. Without any, the key is absent.
    pub fn key(&mut self, name: &str, values: impl IntoIterator<Item = impl ToString>) -> &mut Self {
        self.keys.lists.push((name.to_owned(), values.into_iter().map(|value| value.to_string()).collect()));
        self
    }

    pub fn tags(&mut self, tags: Tags) -> &mut Self {
        self.keys.tags = tags;
        self
    }

    pub fn removed_tags(&mut self, keys: &[String]) -> &mut Self {
        self.tags(keys.iter().map(|key| (key.clone(), String::new())).collect())
    }

    /// Notes the tags of a new resource. Setting any amounts to `action`.
    pub fn first_tags(&mut self, tags: Tags, need: Need, action: &'static str) -> &mut Self {
        if tags.is_empty() { self } else { self.tags(tags).also(need, action) }
    }

    /// Adds an action on the call's own resource.
    pub fn also(&mut self, need: Need, action: &'static str) -> &mut Self {
        self.also_on(need, action, self.resource.clone())
    }

    pub fn also_on(&mut self, need: Need, action: &'static str, resource: Resource) -> &mut Self {
        self.further.push((need, Action(action), resource));
        self
    }

    /// Lets a Deny of `action` on the repository `name` stop the call. The call's handler reports an invalid name.
    pub fn also_on_named(&mut self, action: Action, name: &str) -> &mut Self {
        self.further.extend(name.parse().map(|name| (Need::NotDenied, action, Resource::Repository(name))));
        self
    }

    /// Returns whether a further action is checked on a repository.
    pub fn involves_repository(&self) -> bool {
        self.further.iter().any(|(_, _, on)| matches!(on, Resource::Repository(_)))
    }

    pub fn hands_over(&mut self, handover: Handover) -> &mut Self {
        self.handover = Some(handover);
        self
    }
}

impl Access {
    /// Resolves the call's resource. The node first catches up if it lacks one, because the handler would then find it,
    /// with tags and a policy that the check has not seen.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub async fn resolve(&self, caller: &Caller, demand: &mut Demand) -> Result<(), ServiceError> {
        let resolve = |resource| resolve::resolve(&self.view.load(), &caller.principal, resource);
        let owner = if let Some(Handover::Key(_, owner)) = &demand.handover { Some(owner) } else { None };
        for resource in demand.further.iter().map(|(_, _, on)| on).chain(owner).chain([&demand.resource]) {
            if resolve::is_missing(&self.view.load(), &resolve(resource)?)? {
                self.catch_up().await;
                break;
            }
        }
        demand.resource = resolve(&demand.resource)?;
        Ok(())
    }

    /// Waits for the changes that other nodes have acknowledged. Without a majority, the node decides by what it knows.
    pub async fn catch_up(&self) {
        if !self.proposer.is_isolated() {
            let _best_effort = tokio::time::timeout(CATCH_UP_TIMEOUT, self.proposer.barrier()).await;
        }
    }

    /// Catches up before the caller of a change is judged, because a revocation does not wait for a node that is down,
    /// cut off or slow.
    ///
    /// # Errors
    /// `Unavailable` if the node cannot catch up. The request must then be refused before its handler runs, which may
    /// propose as the node.
    pub async fn catch_up_for_change(&self) -> Result<(), ServiceError> {
        self.proposer.barrier_before_change().await
    }

    /// Waits for the recovery regions before a change is answered. A repeated call may find its work done, although the
    /// first one could not be acknowledged.
    ///
    /// # Errors
    /// `Apart` if `dr.fence` or `dr.sync` forbids an acknowledgement.
    pub async fn confirm_change(&self) -> Result<(), ServiceError> {
        self.proposer.confirm_survival().await
    }

    /// Returns a permit for the demand's resource without any check.
    pub fn waive<'a>(&self, caller: &'a Caller, demand: &'a Demand) -> Permit<'a> {
        Permit::new(caller, demand.recorded_action).on(&demand.resource)
    }

    /// Checks all of a demand.
    ///
    /// # Errors
    /// [`ServiceError::Denied`] with the first action that the caller lacks.
    pub fn authorize<'a>(&self, caller: &'a Caller, demand: &'a Demand) -> Result<Permit<'a>, ServiceError> {
        match self.find_lack(caller, demand)? {
            Some(Lack { action, on, denial }) => Err(self.denied(caller, action, &denial, &on)),
            None => Ok(self.waive(caller, demand)),
        }
    }

    /// Like [`Access::authorize`], but gives no permit and audits nothing.
    ///
    /// # Errors
    /// As [`Access::authorize`].
    pub fn try_out(&self, caller: &Caller, demand: &Demand) -> Result<(), ServiceError> {
        self.find_lack(caller, demand)?
            .map_or(Ok(()), |lack| Err(ServiceError::Denied { action: lack.action, resource: lack.on }))
    }

    pub(super) fn find_lack(&self, caller: &Caller, demand: &Demand) -> Result<Option<Lack>, ServiceError> {
        let authorizer = self.policy_engine.authorizer(caller)?;
        // The settings in a call by another account are ignored.
        let further = demand.further.iter().filter(|_| self.other_account(caller).is_none());
        let further = further.map(|(need, action, on)| (*need, *action, on));
        for (need, action, on) in [(Need::Allowed, demand.action, &demand.resource)].into_iter().chain(further) {
            let Some(denial) = authorizer.decide(&[action], Cause::Call, on, &demand.keys, |_, it| it.err())? else {
                continue;
            };
            let counts = match need {
                Need::Allowed => true,
                Need::NotDenied => matches!(denial, Denial::Statement(_)),
                Need::UnlessNamed => !authorizer.is_granted_by_name(demand)?,
            };
            if counts {
                return Ok(Some(Lack {
                    action,
                    on: resolve::resolve(&authorizer.view, &caller.principal, on)?,
                    denial,
                }));
            }
        }
        Ok(authorizer.find_excess(demand)?)
    }
}

/// A permission that a call needs and its caller lacks.
pub(super) struct Lack {
    pub(super) action: Action,
    pub(super) on: Resource,
    pub(super) denial: Denial,
}

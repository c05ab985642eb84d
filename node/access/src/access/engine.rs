//! The policy engine: evaluates permissions against the current state, and owns the caches that all authorization
//! checks share.

use std::{sync::Arc, time::Duration};

use flotilla_base::{LogIndex, Timestamp, store::StoreError};
use flotilla_registry::{
    Glob,
    access::{Action, PrincipalArn, Resource, Robot},
    policy::{CallKeys, Kind, Policies},
};
use flotilla_runtime::{Clock, Entropy, Published, TtlCache};
use flotilla_state::View;

use super::{
    Anonymous,
    authorizer::{Authorizer, CachedEvaluation, MAX_CACHED_EVALUATIONS, ResolvedPrincipal},
    decision::{Cause, Denial},
    policy_cache::PolicyCache,
};
use crate::Caller;

/// Capacity of the cache of robots. It fits the maximum number of robots.
const MAX_CACHED_ROBOTS: usize = 1000;

/// How long a robot account stays cached at most. A longer time would not help, because every change to the replicated
/// state invalidates the cache. Even an idle cluster makes about one change a minute.
const ROBOT_TTL: Duration = Duration::from_secs(60);

/// A robot with the repositories that it may push to.
pub(super) struct RobotRights {
    pub(super) robot: Robot,
    pub(super) pushes: Vec<Glob>,
}

pub struct PolicyEngine {
    clock: Clock,
    view: Published<View>,
    anonymous: Anonymous,
    /// Cached robot accounts by name, each with the log index at which it was read. An entry is valid only until the
    /// next log entry is applied.
    robots: TtlCache<String, (LogIndex, Arc<RobotRights>)>,
    policy_cache: PolicyCache,
    /// Recent policy evaluations, keyed by a hash of the request.
    pub(super) evaluations: TtlCache<[u8; 32], Arc<CachedEvaluation>>,
    /// The secret with which a request is hashed to look it up in `evaluations`. It is random and never leaves this
    /// process.
    pub(super) hash_key: [u8; 32],
}

impl PolicyEngine {
    pub fn new(clock: Clock, entropy: &Entropy, view: Published<View>, anonymous: Anonymous) -> Self {
        let policy_cache = PolicyCache::new(&view.load());
        let (robots, evaluations) = (TtlCache::new(MAX_CACHED_ROBOTS), TtlCache::new(MAX_CACHED_EVALUATIONS));
        Self { clock, view, anonymous, robots, policy_cache, evaluations, hash_key: entropy.bytes() }
    }

    pub(super) fn anonymous(&self) -> &Anonymous {
        &self.anonymous
    }

    pub(super) fn now(&self) -> Timestamp {
        self.clock.now()
    }

    /// Authorizes all of `actions` on one resource. Returns the first denied action, if any.
    pub(super) fn decide(
        &self,
        caller: &Caller,
        actions: &[Action],
        cause: Cause,
        on: &Resource,
        keys: &CallKeys,
    ) -> Result<Result<(), (Action, Denial)>, StoreError> {
        let authorizer = self.authorizer(caller)?;
        let denied = authorizer.decide(actions, cause, on, keys, |action, decided| Some((action, decided.err()?)))?;
        Ok(denied.map_or(Ok(()), Err))
    }

    /// Returns an authorizer for `caller` under the current state.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn authorizer<'a>(&'a self, caller: &'a Caller) -> Result<Authorizer<'a>, StoreError> {
        let view = self.view.load();
        let snapshot = self.policy_cache.snapshot(&view);
        let resolved = match self.policy_cache.identity(&snapshot, &caller.principal) {
            Some(member) => ResolvedPrincipal::Iam(member),
            None => self.resolve_principal(&view, &caller.principal)?,
        };
        Ok(Authorizer { engine: self, view, snapshot, resolved, caller })
    }

    fn resolve_principal(&self, view: &View, principal: &PrincipalArn) -> Result<ResolvedPrincipal, StoreError> {
        let account = &view.settings.account_id;
        if principal.is_root(account) {
            return Ok(ResolvedPrincipal::Root);
        }
        if principal.is_anonymous() {
            return Ok(ResolvedPrincipal::Anonymous);
        }
        if principal.other_account(account).is_some() {
            return Ok(ResolvedPrincipal::OtherAccount);
        }
        let robot = match principal.user_of(account) {
            Some(name) => self.robot(view, name)?,
            None => None,
        };
        Ok(robot.map_or(ResolvedPrincipal::Unknown, ResolvedPrincipal::Robot))
    }

    fn robot(&self, view: &View, name: &str) -> Result<Option<Arc<RobotRights>>, StoreError> {
        if let Some((_, robot)) = self.robots.get(name).filter(|(cached_at, _)| *cached_at == view.applied) {
            return Ok(Some(robot));
        }
        let tables = view.tables();
        let Some(robot) = tables.robot(name)? else { return Ok(None) };
        let rights = Arc::new(RobotRights { robot, pushes: tables.robot_pushes(name)? });
        self.robots.put(name.to_owned(), (view.applied, rights.clone()), ROBOT_TTL);
        Ok(Some(rights))
    }

    pub(super) fn is_expired(&self, robot: &Robot) -> bool {
        robot.expires_at.is_some_and(|expires_at| expires_at <= self.clock.now())
    }

    pub(super) fn policy(&self, name: &str, text: &str, kind: Kind) -> Policies {
        [(Arc::from(name), self.policy_cache.compile(text, kind))].into_iter().collect()
    }

    pub(super) fn repository_policy(&self, text: &str) -> Policies {
        self.policy("repository policy", text, Kind::Repository)
    }

    pub(super) fn session_policy(&self, text: &str) -> Policies {
        self.policy("session policy", text, Kind::Identity)
    }
}

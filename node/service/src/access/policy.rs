//! The policy engine: evaluates permissions against the current state, and owns the caches that all authorization
//! checks share.

use std::{sync::Arc, time::Duration};

use flotilla_base::{LogIndex, Timestamp, store::StoreError};
use flotilla_registry::{
    access::{Action, PrincipalArn, Resource, Robot},
    policy::{Kind, Policies, Tags},
};
use flotilla_runtime::{Clock, Entropy, Published, Recent};
use flotilla_state::View;

use super::{
    Anonymous,
    decision::{Cause, Denial},
    library::Library,
    viewer::{JUDGED, Judged, Known, Viewer},
};
use crate::Caller;

/// Capacity of the robot cache, equal to the maximum number of robots.
const ROBOTS: usize = 1000;

/// How long a robot stays cached. Any state change invalidates the entry, and even an idle cluster changes state about
/// this often.
const ROBOT_KNOWN: Duration = Duration::from_secs(60);

pub(crate) struct Policy {
    clock: Clock,
    view: Published<View>,
    anonymous: Anonymous,
    /// Robots by name, each with the log index at which it was read. An entry is valid only at that index.
    robots: Recent<String, (LogIndex, Arc<Robot>)>,
    library: Library,
    /// Recent policy evaluations, keyed by a hash of the request.
    pub(super) judged: Recent<[u8; 32], Arc<Judged>>,
    /// The random key for that hash, private to this process.
    pub(super) key: [u8; 32],
}

impl Policy {
    pub(super) fn new(clock: Clock, entropy: &Entropy, view: Published<View>, anonymous: Anonymous) -> Self {
        let library = Library::new(&view.load());
        let (robots, judged) = (Recent::new(ROBOTS), Recent::new(JUDGED));
        Self { clock, view, anonymous, robots, library, judged, key: entropy.bytes() }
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
        request_tags: &Tags,
    ) -> Result<Result<(), (Action, Denial)>, StoreError> {
        let viewer = self.viewer(caller)?;
        let denied =
            viewer.decide(actions, cause, on, request_tags, |action, decided| Some((action, decided.err()?)))?;
        Ok(denied.map_or(Ok(()), Err))
    }

    /// Returns an authorizer for `caller` under the current state.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub(crate) fn viewer<'a>(&'a self, caller: &'a Caller) -> Result<Viewer<'a>, StoreError> {
        let view = self.view.load();
        let shelf = self.library.shelf(&view);
        let known = match self.library.member(&shelf, &caller.principal) {
            Some(member) => Known::Member(member),
            None => self.known(&view, &caller.principal)?,
        };
        Ok(Viewer { policy: self, view, shelf, known, caller })
    }

    fn known(&self, view: &View, principal: &PrincipalArn) -> Result<Known, StoreError> {
        let account = &view.settings.account_id;
        if principal.is_root(account) {
            return Ok(Known::Root);
        }
        if principal.is_anonymous() {
            return Ok(Known::Anonymous);
        }
        let robot = match principal.user_of(account) {
            Some(name) => self.robot(view, name)?,
            None => None,
        };
        Ok(robot.map_or(Known::Unknown, Known::Robot))
    }

    fn robot(&self, view: &View, name: &str) -> Result<Option<Arc<Robot>>, StoreError> {
        if let Some((_, robot)) = self.robots.get(name).filter(|(under, _)| *under == view.applied) {
            return Ok(Some(robot));
        }
        let robot = view.tables().robot(name)?.map(Arc::new);
        if let Some(robot) = &robot {
            self.robots.put(name.to_owned(), (view.applied, robot.clone()), ROBOT_KNOWN);
        }
        Ok(robot)
    }

    pub(super) fn is_expired(&self, robot: &Robot) -> bool {
        robot.expires_at.is_some_and(|expires_at| expires_at <= self.clock.now())
    }

    pub(super) fn repository_policy(&self, text: &str) -> Policies {
        [(Arc::from("repository policy"), self.library.read(text, Kind::Repository))].into_iter().collect()
    }

    pub(super) fn session_policy(&self, text: &str) -> Policies {
        [(Arc::from("session policy"), self.library.read(text, Kind::Identity))].into_iter().collect()
    }
}

//! Simulates authorization decisions, so that policy authors can see the result and the statement that decided it.

use flotilla_registry::{
    Repository,
    access::{Action, Resource},
    policy::DecidingStatement,
};

use super::{
    Access, Demand,
    decision::{AllowReason, Cause, Denial, IMPORT},
};
use crate::{Caller, Permit, ServiceError};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Simulation {
    pub decision: SimulatedDecision,
    /// The policy statement that decided, if any.
    pub ruling: Option<DecidingStatement>,
    pub text: String,
    pub hint: Option<&'static str>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SimulatedDecision {
    Allowed,
    ExplicitDeny,
    ImplicitDeny,
}

impl Access {
    /// Returns whether an ARN of this account names no principal. A caller who may not list roles always gets `false`.
    pub fn is_unknown_principal(&self, permit: Permit<'_>, arn: &str) -> bool {
        self.view.load().lacks_principal(arn)
            && self.would_allow(permit.caller(), Action("iam:ListRoles"), &Resource::Cluster)
    }

    /// Returns whether a new repository policy would lock the caller out, so that they could never change it again.
    /// `repository` contains the new policy, which is not stored yet.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub(crate) fn would_lock_out(&self, permit: Permit<'_>, repository: &Repository) -> Result<bool, ServiceError> {
        Ok(!self
            .policy_engine
            .authorizer(permit.caller())?
            .is_allowed(Action("ecr:SetRepositoryPolicy"), repository)?)
    }

    /// Returns the decision that `caller` would get for this action, without side effects.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn simulate(&self, _: Permit<'_>, caller: &Caller, demand: &Demand) -> Result<Simulation, ServiceError> {
        let Demand { action, resource: ref on, ref keys, .. } = *demand;
        // Simulate an import as part of a pull, because that is the only way in which a caller can trigger one.
        let cause = if action.0 == IMPORT { Cause::Pull } else { Cause::Call };
        let authorizer = self.policy_engine.authorizer(caller)?;
        let simulated = authorizer.decide(&[action], cause, on, keys, |_, decided| Some(to_simulation(decided)))?;
        if cause == Cause::Call
            && let Some(lack) = self.find_lack(caller, demand)?
        {
            let denied = to_simulation(Err(lack.denial));
            let further =
                Some(lack.action).filter(|it| *it != action).map(|it| format!("the call needs {}, but ", it.0));
            return Ok(Simulation { text: further.unwrap_or_default() + &denied.text, ..denied });
        }
        simulated.ok_or(ServiceError::Unexpected("a simulation"))
    }
}

fn to_simulation(decided: Result<AllowReason<'_>, Denial>) -> Simulation {
    let allowed = |ruling, text: String| Simulation { decision: SimulatedDecision::Allowed, ruling, text, hint: None };
    let reason = match decided {
        Ok(AllowReason::Statement(ruling)) => {
            let text = format!("statement '{}' of the {} allows it", ruling.statement, ruling.policy);
            return allowed(Some(ruling.clone()), text);
        }
        Ok(AllowReason::Root) => "root may do anything that no policy denies",
        Ok(AllowReason::Rule) => {
            "everybody who may pull through the cache rule may import, too (PULL_THROUGH_IMPORT_PERMISSION)"
        }
        Ok(AllowReason::Robot) => "robots may pull their repositories",
        Ok(AllowReason::PushingRobot) => "the robot may push to this repository",
        Ok(AllowReason::OpenToAnonymous) => "it is open to anonymous callers",
        Ok(AllowReason::AlwaysAllowed) => "everybody who signs in may do it",
        Err(denial) => {
            let (text, hint) = (denial.to_string(), Some(denial.hint()));
            return match denial {
                Denial::Statement(ruling) => {
                    Simulation { decision: SimulatedDecision::ExplicitDeny, ruling: Some(ruling), text, hint }
                }
                _ => Simulation { decision: SimulatedDecision::ImplicitDeny, ruling: None, text, hint },
            };
        }
    };
    allowed(None, reason.to_owned())
}

//! Simulates authorization decisions, so that policy authors can see the result and the statement that decided it.

use flotilla_registry::{
    Repository,
    access::{Action, Resource},
    policy::{NO_TAGS, Ruling},
};

use super::{
    Access,
    decision::{Cause, Denial, Ground, IMPORT},
};
use crate::{Caller, Permit, ServiceError};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Simulated {
    pub decision: SimulatedDecision,
    /// The policy statement that decided, if any.
    pub ruling: Option<Ruling>,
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
    /// Returns whether the policy in `repository` would prevent the caller from setting another policy.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub(crate) fn shuts_out(&self, permit: Permit<'_>, repository: &Repository) -> Result<bool, ServiceError> {
        Ok(!self.policy.viewer(permit.caller())?.may(Action("ecr:SetRepositoryPolicy"), repository)?)
    }

    /// Returns the decision that `caller` would get for this action, without side effects.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn simulate(
        &self,
        _: Permit<'_>,
        who: &Caller,
        action: Action,
        on: &Resource,
    ) -> Result<Simulated, ServiceError> {
        // An import is never requested directly, only as part of a pull.
        let cause = if action.0 == IMPORT { Cause::Pull } else { Cause::Call };
        let viewer = self.policy.viewer(who)?;
        let simulated = viewer.decide(&[action], cause, on, &NO_TAGS, |_, decided| Some(told(decided)))?;
        simulated.ok_or(ServiceError::Unexpected("a simulation"))
    }
}

fn told(decided: Result<Ground<'_>, Denial>) -> Simulated {
    let allowed = |ruling, text: String| Simulated { decision: SimulatedDecision::Allowed, ruling, text, hint: None };
    let ground = match decided {
        Ok(Ground::Statement(ruling)) => {
            let text = format!("statement '{}' of the {} allows it", ruling.statement, ruling.policy);
            return allowed(Some(ruling.clone()), text);
        }
        Ok(Ground::Root) => "root may do anything that no policy denies",
        Ok(Ground::Rule) => {
            "everybody who may pull through the cache rule may import, too (PULL_THROUGH_IMPORT_PERMISSION)"
        }
        Ok(Ground::Robot) => "robots may pull their repositories",
        Ok(Ground::Open) => "it is open to anonymous callers",
        Ok(Ground::Free) => "everybody who signs in may do it",
        Err(denial) => {
            let (text, hint) = (denial.to_string(), Some(denial.hint()));
            return match denial {
                Denial::Statement(ruling) => {
                    Simulated { decision: SimulatedDecision::ExplicitDeny, ruling: Some(ruling), text, hint }
                }
                _ => Simulated { decision: SimulatedDecision::ImplicitDeny, ruling: None, text, hint },
            };
        }
    };
    allowed(None, ground.to_owned())
}

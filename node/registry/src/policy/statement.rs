use std::sync::Arc;

use super::{
    Truth,
    condition::Condition,
    element::{Actions, Principals, Resources},
    request::{Reach, Request},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    Allow,
    Deny,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Statement {
    /// The statement's Sid, or its position, such as `#1`.
    pub(super) name: Arc<str>,
    pub(super) effect: Effect,
    /// `None` means the principal that has the policy.
    pub(super) principals: Option<Principals>,
    pub(super) actions: Actions,
    /// `None` means the resource that the policy is attached to.
    pub(super) resources: Option<Resources>,
    pub(super) conditions: Vec<Condition>,
}

impl Statement {
    /// Returns whether the statement applies to `request`, whose action the caller has already matched. Clears
    /// `cacheable` if the result depends on something that can differ between requests.
    pub(super) fn decides(&self, request: &Request<'_>, reach: Reach, steady: &mut bool) -> bool {
        let denies = self.effect == Effect::Deny;
        let holds = self.holds(request, reach, denies, steady);
        match reach {
            Reach::One => {
                if denies {
                    holds != Truth::No
                } else {
                    holds == Truth::Yes
                }
            }
            // With several resources, an uncertain result counts in the caller's favour, because each resource is
            // checked individually later.
            Reach::Some => {
                if denies {
                    holds == Truth::Yes
                } else {
                    holds != Truth::No
                }
            }
        }
    }

    fn holds(&self, request: &Request<'_>, reach: Reach, denies: bool, steady: &mut bool) -> Truth {
        if self.principals.as_ref().is_some_and(|principals| !principals.cover(&request.subject, denies)) {
            return Truth::No;
        }
        let mut truth = match &self.resources {
            Some(resources) if reach == Reach::One || denies => {
                *steady &= resources.is_steady();
                resources.cover(request)
            }
            _ => Truth::Yes,
        };
        for condition in &self.conditions {
            if truth == Truth::No {
                break;
            }
            *steady &= condition.is_steady();
            truth = truth.min(condition.holds(request));
        }
        truth
    }
}

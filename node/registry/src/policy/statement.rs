use std::sync::Arc;

use super::{
    Truth,
    condition::Condition,
    element::{Actions, Principals, Resources},
    request::{Request, ResourceScope},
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
    /// The principals that the statement applies to. `None` means the principal that the policy is attached to.
    pub(super) principals: Option<Principals>,
    pub(super) actions: Actions,
    /// The resources that the statement applies to. `None` means the resource that the policy is attached to.
    pub(super) resources: Option<Resources>,
    pub(super) conditions: Vec<Condition>,
}

impl Statement {
    /// Returns whether the statement applies to `request`. The action is not checked here, because the caller has done
    /// that.
    ///
    /// Sets `cacheable` to `false` if the result depends on a detail of this request, and so cannot be reused for
    /// others.
    pub(super) fn decides(&self, request: &Request<'_>, scope: ResourceScope, cacheable: &mut bool) -> bool {
        let denies = self.effect == Effect::Deny;
        let holds = self.holds(request, scope, denies, cacheable);
        match scope {
            ResourceScope::One => {
                if denies {
                    holds != Truth::No
                } else {
                    holds == Truth::Yes
                }
            }
            // The question is only whether the caller may act on some resources, as for a listing. In case of doubt,
            // decide in the caller's favour: apply an Allow, but not a Deny. That is safe, because each resource is
            // checked separately later.
            ResourceScope::Some => {
                if denies {
                    holds == Truth::Yes
                } else {
                    holds != Truth::No
                }
            }
        }
    }

    fn holds(&self, request: &Request<'_>, scope: ResourceScope, denies: bool, cacheable: &mut bool) -> Truth {
        if self.principals.as_ref().is_some_and(|principals| !principals.cover(&request.subject, denies)) {
            return Truth::No;
        }
        let mut truth = match &self.resources {
            Some(resources) if scope == ResourceScope::One || denies => {
                *cacheable &= resources.is_cacheable();
                resources.cover(request)
            }
            _ => Truth::Yes,
        };
        for condition in &self.conditions {
            if truth == Truth::No {
                break;
            }
            *cacheable &= condition.is_cacheable();
            truth = truth.min(condition.holds(request));
        }
        truth
    }
}

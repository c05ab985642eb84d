use super::{Policies, Reach, Request, Ruling};

/// All policies that apply to one decision about a principal of the registry's own account.
#[derive(Clone, Copy, Debug, Default)]
pub struct Voices<'a> {
    /// The principal's own policies.
    pub identity: Option<&'a Policies>,
    /// The session's policy, which can only restrict permissions.
    pub session: Option<&'a Policies>,
    pub registry: Option<&'a Policies>,
    /// The policy of the repository, or of whichever resource the request is about.
    pub resource: Option<&'a Policies>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// An explicit Deny, which wins.
    Denied(Ruling),
    /// An Allow in the principal's, the registry's or the resource's policies. Any one is enough.
    Allowed(Ruling),
    /// The session's policy does not allow the request, whatever the other policies say.
    OutsideSession,
    /// No statement applies.
    Silent,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Judgement {
    pub verdict: Verdict,
    /// Whether the decision holds for every request of this principal for this action and resource, until one of their
    /// records changes.
    pub is_steady: bool,
}

impl Voices<'_> {
    pub fn judge(&self, request: &Request<'_>, reach: Reach) -> Judgement {
        let mut is_steady = true;
        let verdict = self.verdict(request, reach, &mut is_steady);
        Judgement { verdict, is_steady }
    }

    fn verdict(&self, request: &Request<'_>, reach: Reach, steady: &mut bool) -> Verdict {
        let grants = [self.identity, self.registry, self.resource];
        let mut all = grants.into_iter().chain([self.session]).flatten();
        if let Some(ruling) = all.find_map(|policies| policies.denial(request, reach, steady)) {
            return Verdict::Denied(ruling);
        }
        if let Some(session) = self.session
            && session.allowance(request, reach, steady).is_none()
        {
            return Verdict::OutsideSession;
        }
        let allowed = grants.into_iter().flatten().find_map(|policies| policies.allowance(request, reach, steady));
        allowed.map_or(Verdict::Silent, Verdict::Allowed)
    }
}

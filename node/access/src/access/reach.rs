//! Rules out, by name alone, most of the repositories on which a caller may not act. Reading a repository and
//! evaluating the policies takes a hundred times as long, so a listing does that only for the others.
//!
//! Invariant: a repository that is ruled out would also be refused by [`Authorizer::is_allowed`].

use flotilla_base::store::StoreError;
use flotilla_registry::{
    Prefix,
    access::{Action, Resource},
    policy::{NO_KEYS, NO_TAGS, Policies, Subject, SubjectKind},
};

use super::{
    authorizer::{Authorizer, ResolvedPrincipal},
    decision::Cause,
    policy_cache::IamIdentity,
};

/// The names on which a caller might be allowed one action.
pub struct Reach {
    /// The names that the caller's own rights or the registry policy cover.
    granted: Beginnings,
    session: Beginnings,
    /// Whether a repository's policy can allow the action.
    heeds_repository_policies: bool,
}

/// Whether a name is within a [`Reach`], from the least to the most promising answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Within {
    No,
    ByRepositoryPolicy,
    Maybe,
}

/// Sorted beginnings of names, none of which begins with another.
struct Beginnings(Vec<String>);

impl Beginnings {
    fn all() -> Self {
        Self(vec![String::new()])
    }

    fn of(mut texts: Vec<String>) -> Self {
        texts.sort_unstable();
        texts.dedup_by(|later, earlier| later.starts_with(earlier.as_str()));
        Self(texts)
    }

    fn cover(&self, name: &str) -> bool {
        let before = &self.0[..self.0.partition_point(|beginning| beginning.as_str() <= name)];
        before.last().is_some_and(|beginning| name.starts_with(beginning))
    }
}

impl Reach {
    pub fn of_name(&self, name: &str) -> Within {
        match (self.session.cover(name), self.granted.cover(name)) {
            (true, true) => Within::Maybe,
            (true, false) if self.heeds_repository_policies => Within::ByRepositoryPolicy,
            _ => Within::No,
        }
    }
}

impl Authorizer<'_> {
    /// Returns whether the caller is root, who sees every repository unless a policy explicitly denies it.
    pub(crate) fn sees_nearly_all(&self) -> bool {
        matches!(self.resolved, ResolvedPrincipal::Root)
    }

    pub fn reach(&self, action: Action) -> Reach {
        let everything =
            Reach { granted: Beginnings::all(), session: Beginnings::all(), heeds_repository_policies: false };
        match &self.resolved {
            ResolvedPrincipal::Iam(member) => {
                let (subject, is_ecr) = (self.subject_of(member), action.0.starts_with("ecr:"));
                let beginnings = |policies: &Policies| policies.name_beginnings(&subject, action.0);
                let registry = self.snapshot.registry_policy_for(action.0).filter(|_| is_ecr);
                let granted = registry.into_iter().chain([&member.policies]).flat_map(beginnings).collect();
                let session = self.caller.session_policy.as_deref().map(|text| self.engine.session_policy(text));
                let session = session.map_or_else(Beginnings::all, |session| Beginnings::of(beginnings(&session)));
                Reach { granted: Beginnings::of(granted), session, heeds_repository_policies: is_ecr }
            }
            ResolvedPrincipal::Robot(rights) if !rights.robot.repositories.is_empty() => {
                let globs = rights.robot.repositories.iter().chain(&rights.pushes);
                let beginnings = globs.map(|glob| glob.0.split('*').next().unwrap_or_default().to_owned());
                Reach { granted: Beginnings::of(beginnings.collect()), ..everything }
            }
            _ => everything,
        }
    }

    /// Returns whether a repository with this policy might allow the caller one of `actions`.
    pub fn might_be_allowed_by(&self, repository_policy: &str, actions: &[Action]) -> bool {
        let ResolvedPrincipal::Iam(member) = &self.resolved else { return true };
        let (policies, subject) = (self.engine.repository_policy(repository_policy), self.subject_of(member));
        actions.iter().any(|action| !policies.name_beginnings(&subject, action.0).is_empty())
    }

    /// Returns whether `action` is allowed on a prefix as a whole.
    pub fn is_allowed_below(&self, action: Action, prefix: &Prefix) -> Result<bool, StoreError> {
        let on = Resource::Prefix(prefix.clone());
        Ok(self.decide(&[action], Cause::Call, &on, &NO_KEYS, |_, decided| decided.err())?.is_none())
    }

    /// Returns the caller with the facts that a `Principal` element tests. Those for conditions are left out.
    fn subject_of<'s>(&'s self, member: &'s IamIdentity) -> Subject<'s> {
        Subject {
            kind: member.kind,
            arn: &self.caller.principal.0,
            role_arn: (member.kind == SubjectKind::Session).then_some(member.arn.as_str()),
            account: &self.snapshot.settings().account_id,
            id: None,
            name: None,
            tags: &NO_TAGS,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_covered_by_any_of_the_beginnings() {
        let beginnings = Beginnings::of(["team/a/", "team/", "app", "team/b"].map(str::to_owned).into());
        for (name, expected) in [("team/z", true), ("team/a/x", true), ("apps/x", true), ("team", false), ("aa", false)]
        {
            assert_eq!(beginnings.cover(name), expected, "{name}");
        }
        assert!(Beginnings::all().cover("a") && !Beginnings::of(Vec::new()).cover("a"));
    }
}

//! Evaluates a role's trust policy for the holder of an identity token. [`crate::Access`] does so for other callers.

use flotilla_base::Timestamp;
use flotilla_registry::{
    document::Role,
    policy::{
        ConditionContext, Kind, NO_TAGS, Policies, Policy, PolicyDecision, PolicySet, Request, ResourceScope, Subject,
        SubjectKind,
    },
};
use flotilla_state::View;

use super::WebIdentity;
use crate::Caller;

/// The holder of a token, who asks for a session.
#[derive(Clone, Copy)]
pub(super) struct Applicant<'a> {
    pub(super) caller: &'a Caller,
    pub(super) identity: &'a WebIdentity,
    pub(super) session_name: &'a str,
}

impl Applicant<'_> {
    pub(super) fn is_trusted_by(self, role: &Role, view: &View, now: Timestamp) -> bool {
        // A form without ids can exclude but not admit, because a stranger may have taken over a former name.
        let mut others = self.identity.subjects_without_ids().into_iter().flatten();
        self.passes(role, view, now, None) && others.all(|other| self.passes(role, view, now, Some(&other)))
    }

    fn passes(self, role: &Role, view: &View, now: Timestamp, other_subject: Option<&str>) -> bool {
        let (Self { caller, identity, session_name }, settings) = (self, &view.settings);
        let Ok(mut trust) = Policy::parse(&role.trust, Kind::Trust) else { return false };
        trust.close_to_strangers();
        let key = |claim: &str| format!("{}:{claim}", identity.provider.name());
        let (subject_key, audience_key, issuer_key) = (key("sub"), key("aud"), key("iss"));
        let mut others = vec![
            (subject_key.as_str(), identity.subject.as_str()),
            (&audience_key, &identity.audience),
            (&issuer_key, &identity.provider.issuer),
            ("sts:RoleSessionName", session_name),
        ];
        others.extend(other_subject.map(|subject| (subject_key.as_str(), subject)));
        let known = identity.claims.iter().filter(|(claim, _)| !identity.unknown.contains(claim));
        let subject = Subject {
            kind: SubjectKind::Federated,
            arn: &identity.provider.arn(&settings.account_id),
            // AWS names Google by its host alone.
            role_arn: Some(identity.provider.name()),
            account: &settings.account_id,
            id: Some(&format!("{}:{session_name}", role.id)),
            name: None,
            tags: &NO_TAGS,
        };
        let context = ConditionContext {
            source_ip: caller.source_ip,
            secure: Some(caller.private),
            region: caller.region.as_deref().or(Some(&settings.home_region)),
            resource_tags: Some(&role.tags),
            others: &others,
            lists: &Vec::from_iter(known.map(|(claim, values)| (key(claim), values.clone()))),
            ..ConditionContext::at(now)
        };
        let request = Request {
            subject,
            action: "sts:AssumeRoleWithWebIdentity",
            resource: &role.arn(&settings.account_id),
            context,
        };
        let trust = Policies::one("trust policy", trust);
        let policy_set = PolicySet { resource: Some(&trust), ..PolicySet::default() };
        matches!(policy_set.evaluate(&request, ResourceScope::One).decision, PolicyDecision::Allowed(_))
    }
}

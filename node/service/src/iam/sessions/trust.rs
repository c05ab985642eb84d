//! Evaluates a role's trust policy, which decides who may assume the role.

use flotilla_base::Timestamp;
use flotilla_registry::{
    access::Resource,
    document::{Role, User},
    policy::{
        ConditionContext, Kind, NO_TAGS, Policies, Policy, PolicyDecision, PolicySet, Request, ResourceScope, Subject,
        SubjectKind,
    },
};
use flotilla_state::View;

use super::{ASSUME_ROLE, WebIdentity};
use crate::{Access, Caller, ServiceError, SimulatedDecision};

/// The party that wants to assume a role.
pub(super) enum RoleRequester<'a> {
    Caller { caller: &'a Caller, external_id: Option<&'a str> },
    WebIdentity { caller: &'a Caller, identity: &'a WebIdentity },
}

/// Checks that `requester` may assume `role`.
///
/// # Errors
/// `Denied` if the policies do not allow it, or if the role's trust policy cannot be parsed.
pub(super) async fn check(
    access: &Access,
    view: &View,
    role: &Role,
    requester: &RoleRequester<'_>,
    now: Timestamp,
) -> Result<(), ServiceError> {
    let denied = || ServiceError::Denied { action: ASSUME_ROLE, resource: Resource::Cluster };
    let account_id = view.settings.account_id.as_str();
    match requester {
        RoleRequester::WebIdentity { caller, identity } => {
            allows_identity(account_id, role, caller, identity, now).then_some(()).ok_or_else(denied)
        }
        RoleRequester::Caller { caller, external_id } => {
            let trust = trust_of(role).ok_or_else(denied)?;
            let others: Vec<_> = external_id.iter().map(|id| ("sts:ExternalId", *id)).collect();
            let context = ConditionContext {
                source_ip: caller.source_ip,
                region: caller.region.as_deref(),
                others: &others,
                ..ConditionContext::at(now)
            };
            let arn = role.arn(account_id);
            let caller_facts = CallerFacts::of(view, caller);
            let request = |account| Request {
                subject: caller_facts.subject(&caller.principal.0, account),
                action: ASSUME_ROLE.0,
                resource: &arn,
                context,
            };
            if !allows(&trust, &request(account_id)) {
                return Err(denied());
            }
            // The role's trust policy allows the caller. As in AWS, the caller's own policies normally have to allow
            // the action too.
            //
            // That is not required if the trust policy names the caller itself, rather than its whole account. Such a
            // caller is refused only by an explicit Deny in its own policies. To detect this case, evaluate the trust
            // policy again with an empty account id, so that statements about the account no longer match.
            //
            // A caller with a session policy never gets this shortcut. It could otherwise escape the session policy by
            // assuming another role.
            if caller.session_policy.is_none() && allows(&trust, &request("")) {
                let permit = access.allow_unchecked(caller, ASSUME_ROLE);
                let simulation = access.simulate(permit, caller, ASSUME_ROLE, &Resource::Cluster)?;
                return match simulation.decision {
                    SimulatedDecision::ExplicitDeny => Err(denied()),
                    SimulatedDecision::Allowed | SimulatedDecision::ImplicitDeny => Ok(()),
                };
            }
            access.allow(caller, ASSUME_ROLE, &Resource::Cluster).await.map(drop)
        }
    }
}

/// Returns whether the role's trust policy allows the holder of an identity token, who calls as `caller`.
pub(super) fn allows_identity(
    account_id: &str,
    role: &Role,
    caller: &Caller,
    identity: &WebIdentity,
    now: Timestamp,
) -> bool {
    let key = |claim: &str| format!("{}:{claim}", identity.provider.name());
    let (subject_key, audience_key) = (key("sub"), key("aud"));
    let others = [(subject_key.as_str(), identity.subject.as_str()), (&audience_key, &identity.audience)];
    let lists: Vec<_> = identity.claims.iter().map(|(claim, values)| (key(claim), values.as_slice())).collect();
    let subject = Subject {
        kind: SubjectKind::Federated,
        arn: &identity.provider.arn(account_id),
        role_arn: None,
        account: account_id,
        id: None,
        name: None,
        tags: &NO_TAGS,
    };
    let context =
        ConditionContext { source_ip: caller.source_ip, others: &others, lists: &lists, ..ConditionContext::at(now) };
    let (action, resource) = ("sts:AssumeRoleWithWebIdentity", &role.arn(account_id));
    trust_of(role).is_some_and(|trust| allows(&trust, &Request { subject, action, resource, context }))
}

/// Parses the role's trust policy. It was valid when it was stored, but a later release may parse more strictly.
fn trust_of(role: &Role) -> Option<Policies> {
    Some(Policies::one("trust", Policy::parse(&role.trust, Kind::Trust).ok()?))
}

fn allows(trust: &Policies, request: &Request<'_>) -> bool {
    let policy_set = PolicySet { resource: Some(trust), ..PolicySet::default() };
    matches!(policy_set.evaluate(request, ResourceScope::One).decision, PolicyDecision::Allowed(_))
}

/// The facts about a caller that a trust policy is evaluated against.
struct CallerFacts {
    kind: SubjectKind,
    role_arn: Option<String>,
    user: Option<User>,
}

impl CallerFacts {
    fn of(view: &View, caller: &Caller) -> Self {
        let account_id = view.settings.account_id.as_str();
        let principal = &caller.principal;
        if principal.is_root(account_id) {
            return Self { kind: SubjectKind::Root, role_arn: None, user: None };
        }
        if let Some(name) = principal.user_of(account_id) {
            let user = view.documents.get::<User>(name.rsplit('/').next().unwrap_or_default()).cloned();
            return Self { kind: SubjectKind::User, role_arn: None, user };
        }
        let role = principal.0.split("assumed-role/").nth(1).and_then(|rest| rest.split('/').next());
        let role = role.and_then(|name| view.documents.get::<Role>(name));
        match role {
            Some(role) => Self { kind: SubjectKind::Session, role_arn: Some(role.arn(account_id)), user: None },
            None => Self { kind: SubjectKind::Anonymous, role_arn: None, user: None },
        }
    }

    fn subject<'a>(&'a self, arn: &'a str, account: &'a str) -> Subject<'a> {
        let user = self.user.as_ref();
        Subject {
            kind: self.kind,
            arn,
            role_arn: self.role_arn.as_deref(),
            account,
            id: user.map(|user| user.id.as_str()),
            name: user.map(|user| user.name.as_str()),
            tags: user.map_or(&NO_TAGS, |user| &user.tags),
        }
    }
}

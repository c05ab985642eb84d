//! The authorization decision. It is a pure function of a few facts, so every case can be tested in a table.
//!
//! Invariants:
//! - Except for root, an action is denied unless this module or a policy allows it.
//! - An explicit Deny in a policy applies to all principals (invariant 10 in `docs/invariants.md`). The only exception
//!   is [`ALWAYS_ALLOWED`], which is checked first.

#[cfg(test)]
mod tests;

use flotilla_oci::Name;
use flotilla_registry::{
    Glob, Prefix,
    access::{Action, Resource},
    policy::{DecidingStatement, PolicyDecision},
};

use super::{
    Anonymous,
    other_account::{SIGN_INS, grants_for},
};

/// The read actions that robots and anonymous callers may request.
pub(super) const READS: [&str; 7] = [
    "ecr:BatchGetImage",
    "ecr:GetDownloadUrlForLayer",
    "ecr:BatchCheckLayerAvailability",
    "ecr:DescribeImages",
    "ecr:DescribeRepositories",
    "ecr:ListImages",
    "ecr:ListTagsForResource",
];

/// The further actions that a robot may request on the repositories that it pushes to.
pub(super) const PUSHES: [&str; 4] =
    ["ecr:InitiateLayerUpload", "ecr:UploadLayerPart", "ecr:CompleteLayerUpload", "ecr:PutImage"];

/// The permission to create a repository. A first pull through a cache rule needs it too, and so does a first push.
/// Robots and anonymous callers can create repositories only in these ways.
pub const CREATE: &str = "ecr:CreateRepository";
pub(super) const IMPORT: &str = "ecr:BatchImportUpstreamImage";
const IMPORTS: [&str; 2] = [IMPORT, CREATE];

/// Actions that need no permission in AWS, and that no policy can deny.
const ALWAYS_ALLOWED: [&str; 2] = ["sts:GetCallerIdentity", "sts:GetSessionToken"];

/// The registry-wide actions that robots may request. A robot's repository listing shows only the
/// repositories that it may see.
const ROBOT_REGISTRY_ACTIONS: [&str; 2] = ["ecr:GetAuthorizationToken", "ecr:DescribeRepositories"];

/// Whether an action is requested directly, or happens as part of a pull or a push.
///
/// Different permission rules apply to the two. For example, a pull may have to create a repository. That is judged by
/// the rules for importing from an upstream, unlike a direct call of `CreateRepository`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// The caller requested this action directly.
    Call,
    /// The action is part of a pull.
    Pull,
    /// A push creates its repository from a template.
    Push,
}

/// The principal making the request, with the facts about it that the decision needs.
#[derive(Clone, Copy, Debug)]
pub(super) enum Requester<'a> {
    Root,
    /// An IAM user or a role session, whose permissions come from its policies.
    Iam,
    Robot {
        repositories: &'a [Glob],
        /// The repositories that the robot may push to, and also pull from.
        pushes: &'a [Glob],
        expired: bool,
    },
    Anonymous(AnonymousFacts<'a>),
    /// Another account, whose permissions come from the registry policy.
    OtherAccount,
    /// A principal that does not exist, or is of an unknown kind.
    Unknown,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct AnonymousFacts<'a> {
    pub(super) config: &'a Anonymous,
    /// Whether the caller's address is one from which anonymous access is allowed.
    pub(super) is_source_allowed: bool,
    /// The cache rule that covers the requested repository.
    pub(super) rule: Option<RuleFacts<'a>>,
    /// Whether any content of the repository was fetched through a rule with a credential.
    pub(super) is_private: bool,
    pub(super) exists: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct RuleFacts<'a> {
    pub(super) prefix: &'a Prefix,
    pub(super) has_credential: bool,
    pub(super) anonymous_allowed: bool,
}

/// The action to authorize and its context.
#[derive(Clone, Copy, Debug)]
pub(super) struct AccessRequest<'a> {
    pub(super) action: &'a str,
    pub(super) cause: Cause,
    pub(super) on: &'a Resource,
    /// Whether permission to pull from a repository also allows importing into it from its upstream. The account
    /// setting `PULL_THROUGH_IMPORT_PERMISSION` controls this.
    pub(super) imports_by_rule: bool,
}

/// The reason why an action is allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AllowReason<'a> {
    Root,
    Statement(&'a DecidingStatement),
    /// The caller may import an image from the upstream because it may read the repository. An account setting grants
    /// this to every reader of a repository that has a cache rule.
    Rule,
    Robot,
    PushingRobot,
    OpenToAnonymous,
    AlwaysAllowed,
}

/// The reason why an action is denied. It appears in the node's log and in simulations and explanations. A denied
/// caller learns only which action was denied, not why.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Denial {
    #[error("no such principal")]
    Principal,
    #[error("statement '{}' of the {} denies it", .0.statement, .0.policy)]
    Statement(DecidingStatement),
    #[error("the session policy does not allow it")]
    Session,
    #[error("the key policy does not allow it")]
    KeyPolicy,
    #[error("the role's trust policy does not allow it")]
    Trust,
    #[error("a key of root could do more than the principal")]
    RootKey,
    #[error("no policy allows it")]
    NoPolicyAllows,
    #[error("the principal has expired")]
    Expired,
    #[error("the principal may only pull")]
    Action,
    #[error("the principal may not pull from this repository")]
    Repository,
    #[error("the robot may only pull and push")]
    NotPullOrPush,
    #[error("the robot may not push to this repository")]
    PushRepository,
    #[error("another account may only replicate images into repositories")]
    NotReplication,
    #[error("the account needs {} from the registry policy", .0.join(" and "))]
    NotGranted(&'static [&'static str]),
    #[error("anonymous access is not allowed from this address")]
    AnonymousDisabled,
    #[error("no rule in access.anonymous.rules covers the repository")]
    Rule,
    #[error("the repository's cache rule uses a credential")]
    Credential,
    #[error("the repository has content that was fetched with a credential")]
    Private,
    #[error("anonymous callers may not create repositories")]
    Create,
    #[error("neither a policy nor a permission of the profile allows it")]
    Signing,
}

impl Denial {
    /// Returns advice on how an operator can allow the action.
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Principal => {
                "`flotilla key list` shows the robots, and IAM the users and roles; the only other \
                 principals are `root`, `anonymous` and other accounts (`arn:aws:iam::ID:root`)"
            }
            Self::Statement(_) => "an explicit Deny wins over every Allow: change that statement",
            Self::Session => "allow it in the session policy passed when assuming the role, or pass none",
            Self::KeyPolicy => "name the principal, or its account, in the policy of the key",
            Self::RootKey => "allow iam:CreateAccessKey on the ARN of root, without a wildcard",
            Self::Trust => "name the principal in the trust policy; for a user or a role, its account is enough",
            Self::NoPolicyAllows => {
                "attach a policy to the principal, or allow it in the repository policy or the registry policy"
            }
            Self::Expired => "renew the robot: `flotilla key rotate ID --expires WHEN`",
            Self::Action => {
                "create a robot that pushes with `flotilla robot create NAME --push`, or a user with a policy"
            }
            Self::NotPullOrPush => "robots cannot delete or change settings; create a user and attach a policy",
            Self::PushRepository => "create a robot for this name: `flotilla robot create NAME --push --prefix PREFIX`",
            Self::Repository => "none of the robot's globs matches the name: `flotilla key create --repositories GLOB`",
            Self::NotReplication => "no policy can extend that; create a user or a robot for other access",
            Self::NotGranted(_) => {
                "allow it in the registry policy; for deletions, the statement must name both the account and \
                 ecr:BatchDeleteImage, without wildcards"
            }
            Self::AnonymousDisabled => {
                "set access.anonymous.pull and list the address in access.anonymous.networks, or sign in"
            }
            Self::Rule => "add the rule's prefix to access.anonymous.rules, or sign in",
            Self::Credential => "`flotilla rule update PREFIX --anonymous` opens it to everybody; or sign in",
            Self::Private => "content fetched with a credential stays closed to anonymous callers; sign in",
            Self::Create => "set access.anonymous.create_repositories, or pull the image once after signing in",
            Self::Signing => "name the principal with `aws signer add-profile-permission`",
        }
    }
}

/// Decides whether a request is allowed. `policy_result` is the combined result of the identity and resource policies.
pub(super) fn decide<'a>(
    requester: &Requester<'_>,
    policy_result: &'a PolicyDecision,
    request: &AccessRequest<'_>,
) -> Result<AllowReason<'a>, Denial> {
    let is_import = request.cause == Cause::Pull && IMPORTS.contains(&request.action);
    let implied_by_rule = is_import && request.imports_by_rule;
    match (requester, policy_result) {
        (Requester::Unknown, _) => return Err(Denial::Principal),
        (Requester::Root | Requester::Iam | Requester::Robot { expired: false, .. }, _)
            if ALWAYS_ALLOWED.contains(&request.action) =>
        {
            return Ok(AllowReason::AlwaysAllowed);
        }
        (_, PolicyDecision::Denied(ruling)) => return Err(Denial::Statement(ruling.clone())),
        (_, PolicyDecision::OutsideGuard) if request.action == Action::ASSUME_ROLE.0 => return Err(Denial::Trust),
        // The trust policy names this very robot.
        (Requester::Robot { expired: false, .. }, PolicyDecision::Allowed(ruling))
            if request.action == Action::ASSUME_ROLE.0 =>
        {
            return Ok(AllowReason::Statement(ruling));
        }
        (_, PolicyDecision::OutsideGuard) => return Err(Denial::KeyPolicy),
        (_, PolicyDecision::OutsideSession) if !implied_by_rule => return Err(Denial::Session),
        _ => {}
    }
    match (requester, request.on) {
        (Requester::Root, _) => Ok(AllowReason::Root),
        (Requester::Unknown, _) => Err(Denial::Principal),
        (Requester::Iam | Requester::Robot { expired: false, .. }, Resource::SigningProfile(_))
            if request.action == Action::SIGN_PAYLOAD.0 =>
        {
            match policy_result {
                PolicyDecision::Allowed(ruling) => Ok(AllowReason::Statement(ruling)),
                _ => Err(Denial::Signing),
            }
        }
        (Requester::Iam, _) => match policy_result {
            PolicyDecision::Allowed(ruling) => Ok(AllowReason::Statement(ruling)),
            _ if implied_by_rule => Ok(AllowReason::Rule),
            _ => Err(Denial::NoPolicyAllows),
        },
        (Requester::OtherAccount, _) => decide_for_other_account(policy_result, request),
        (Requester::Robot { expired: true, .. }, _) => Err(Denial::Expired),
        (Requester::Robot { repositories, pushes, .. }, Resource::Repository(name)) => {
            decide_for_robot(repositories, pushes, name, request, is_import)
        }
        (Requester::Robot { .. }, Resource::Registry | Resource::Cluster)
            if ROBOT_REGISTRY_ACTIONS.contains(&request.action) =>
        {
            Ok(AllowReason::Robot)
        }
        (Requester::Anonymous(facts), _) if !facts.is_source_allowed => Err(Denial::AnonymousDisabled),
        (Requester::Anonymous(facts), Resource::Repository(_)) => {
            check_pull_action(request.action, is_import)?;
            check_open_to_anonymous(facts)?;
            let may_create = facts.config.create_repositories || facts.exists;
            if request.action == CREATE && !may_create { Err(Denial::Create) } else { Ok(AllowReason::OpenToAnonymous) }
        }
        (Requester::Anonymous(_), Resource::Registry) if request.action == "ecr:DescribeRepositories" => {
            Ok(AllowReason::OpenToAnonymous)
        }
        (Requester::Robot { pushes: [_, ..], .. }, _) => Err(Denial::NotPullOrPush),
        (Requester::Robot { .. } | Requester::Anonymous(_), _) => Err(Denial::Action),
    }
}

fn decide_for_other_account<'a>(
    policy_result: &'a PolicyDecision,
    request: &AccessRequest<'_>,
) -> Result<AllowReason<'a>, Denial> {
    if SIGN_INS.contains(&request.action) {
        return Ok(AllowReason::AlwaysAllowed);
    }
    let grants = grants_for(request.action);
    let is_import = request.cause == Cause::Pull && request.action == CREATE;
    match (request.on, policy_result) {
        _ if grants.is_empty() || is_import => Err(Denial::NotReplication),
        (Resource::Repository(_), PolicyDecision::Allowed(ruling)) => Ok(AllowReason::Statement(ruling)),
        (Resource::Repository(_), _) => Err(Denial::NotGranted(grants)),
        _ => Err(Denial::NotReplication),
    }
}

fn check_pull_action(action: &str, is_import: bool) -> Result<(), Denial> {
    if READS.contains(&action) || is_import { Ok(()) } else { Err(Denial::Action) }
}

/// Decides a robot's request on the repository `name`. Empty `pulls` allow all repositories, and empty `pushes` none.
fn decide_for_robot(
    pulls: &[Glob],
    pushes: &[Glob],
    name: &Name,
    request: &AccessRequest<'_>,
    is_import: bool,
) -> Result<AllowReason<'static>, Denial> {
    let is_in = |globs: &[Glob]| globs.iter().any(|glob| glob.matches(name.as_str()));
    let is_push = PUSHES.contains(&request.action) || (request.cause == Cause::Push && request.action == CREATE);
    match check_pull_action(request.action, is_import) {
        Ok(()) if pulls.is_empty() || is_in(pulls) || is_in(pushes) => Ok(AllowReason::Robot),
        Ok(()) => Err(Denial::Repository),
        Err(denial) if pushes.is_empty() => Err(denial),
        Err(_) if !is_push => Err(Denial::NotPullOrPush),
        Err(_) if is_in(pushes) => Ok(AllowReason::PushingRobot),
        Err(_) => Err(Denial::PushRepository),
    }
}

/// Checks that anonymous callers may use the repository.
///
/// Content that was fetched with an upstream credential may be private. So if the cache rule has a credential, the rule
/// must explicitly allow anonymous access.
///
/// Such content may outlast the credential, for example when the rule is deleted or replaced by one without a
/// credential. The repository is then closed to anonymous callers.
fn check_open_to_anonymous(facts: &AnonymousFacts<'_>) -> Result<(), Denial> {
    if let Some(prefixes) = &facts.config.rules
        && !facts.rule.is_some_and(|rule| prefixes.contains(rule.prefix))
    {
        return Err(Denial::Rule);
    }
    match facts.rule.filter(|rule| rule.has_credential) {
        Some(rule) if rule.anonymous_allowed => Ok(()),
        Some(_) => Err(Denial::Credential),
        None if facts.is_private => Err(Denial::Private),
        None => Ok(()),
    }
}

//! The authorization decision. It is a pure function of a few facts, so every case can be tested in a table.
//!
//! Invariants: for every principal except root, an action is denied unless it is listed here or a policy allows it. An
//! explicit Deny in a policy applies to all principals (invariant 10).

#[cfg(test)]
mod tests;

use flotilla_oci::Name;
use flotilla_registry::{
    Glob, Prefix,
    access::Resource,
    policy::{Ruling, Verdict},
};

use super::Anonymous;

/// The read actions that robots and anonymous callers may request.
const READS: [&str; 7] = [
    "ecr:BatchGetImage",
    "ecr:GetDownloadUrlForLayer",
    "ecr:BatchCheckLayerAvailability",
    "ecr:DescribeImages",
    "ecr:DescribeRepositories",
    "ecr:ListImages",
    "ecr:ListTagsForResource",
];

/// An action that a pull through a cache rule can imply. Robots and anonymous callers may not request it directly.
pub(crate) const CREATE: &str = "ecr:CreateRepository";
pub(super) const IMPORT: &str = "ecr:BatchImportUpstreamImage";
const IMPORTS: [&str; 2] = [IMPORT, CREATE];

/// Actions that need no permission in AWS, and that no policy can deny.
const FREE: [&str; 2] = ["sts:GetCallerIdentity", "sts:GetSessionToken"];

/// Actions open to robots that concern no single repository. The repository list is filtered to those the robot may
/// see.
const OF_REGISTRY: [&str; 2] = ["ecr:GetAuthorizationToken", "ecr:DescribeRepositories"];

/// Why an action happens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// The caller requested this action directly.
    Call,
    /// The action is part of a pull.
    Pull,
}

/// The principal making the request, with the facts about it that the decision needs.
#[derive(Clone, Copy, Debug)]
pub(super) enum Who<'a> {
    Root,
    /// An IAM user or a role session, whose permissions come from its policies.
    Member,
    Robot {
        repositories: &'a [Glob],
        expired: bool,
    },
    Anonymous(AnonymousFacts<'a>),
    /// A principal that does not exist, or is of an unknown kind.
    Unknown,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct AnonymousFacts<'a> {
    pub(super) config: &'a Anonymous,
    /// Whether the caller's address is one from which anonymous access is allowed.
    pub(super) is_near: bool,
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
pub(super) struct Asked<'a> {
    pub(super) action: &'a str,
    pub(super) cause: Cause,
    pub(super) on: &'a Resource,
    /// Whether permission to read a repository under a cache rule also permits imports into it
    /// (`PULL_THROUGH_IMPORT_PERMISSION`).
    pub(super) imports_by_rule: bool,
}

/// The reason why an action is allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ground<'a> {
    Root,
    Statement(&'a Ruling),
    /// The import is implied by the permission to read the repository that the cache rule covers.
    Rule,
    Robot,
    Open,
    Free,
}

/// The reason why an action is denied. It appears in the node's log and in simulations and explanations. A denied
/// caller learns only which action was denied, not why.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Denial {
    #[error("no such principal")]
    Principal,
    #[error("statement '{}' of the {} denies it", .0.statement, .0.policy)]
    Statement(Ruling),
    #[error("the session policy does not allow it")]
    Session,
    #[error("no policy allows it")]
    Silence,
    #[error("the principal has expired")]
    Expired,
    #[error("the principal may only pull")]
    Action,
    #[error("the principal may not pull from this repository")]
    Repository,
    #[error("anonymous access is not allowed from this address")]
    NotServed,
    #[error("no rule in access.anonymous.rules covers the repository")]
    Rule,
    #[error("the repository's cache rule uses a credential")]
    Credential,
    #[error("the repository has content that was fetched with a credential")]
    Private,
    #[error("anonymous callers may not create repositories")]
    Create,
}

impl Denial {
    /// Returns advice on how an operator can allow the action.
    pub(crate) fn hint(&self) -> &'static str {
        match self {
            Self::Principal => {
                "`flotilla key list` shows the robots, and IAM the users and roles; the only other \
                 principals are `root` and `anonymous`"
            }
            Self::Statement(_) => "an explicit Deny wins over every Allow: change that statement",
            Self::Session => "allow it in the session policy passed when assuming the role, or pass none",
            Self::Silence => "attach a policy to the principal, or allow it in the repository policy or the registry policy",
            Self::Expired => "create another robot: `flotilla key create --pull-only --name NAME --expires WHEN`",
            Self::Action => "robots can only pull; create a user and attach a policy",
            Self::Repository => "none of the robot's globs matches the name: `flotilla key create --repositories GLOB`",
            Self::NotServed => {
                "set access.anonymous.pull and list the address in access.anonymous.networks, or sign in"
            }
            Self::Rule => "add the rule's prefix to access.anonymous.rules, or sign in",
            Self::Credential => "`flotilla rule set PREFIX --anonymous` opens it to everybody; or sign in",
            Self::Private => "content fetched with a credential stays closed to anonymous callers; sign in",
            Self::Create => "set access.anonymous.create_repositories, or pull the image once after signing in",
        }
    }
}

/// Decides whether a request is allowed. `policy_result` is the combined result of the identity and resource policies.
pub(super) fn decide<'a>(who: &Who<'_>, said: &'a Verdict, asked: &Asked<'_>) -> Result<Ground<'a>, Denial> {
    let is_import = asked.cause == Cause::Pull && IMPORTS.contains(&asked.action);
    let comes_with_rule = is_import && asked.imports_by_rule;
    match (who, said) {
        (Who::Unknown, _) => return Err(Denial::Principal),
        (Who::Root | Who::Member | Who::Robot { expired: false, .. }, _) if FREE.contains(&asked.action) => {
            return Ok(Ground::Free);
        }
        (_, Verdict::Denied(ruling)) => return Err(Denial::Statement(ruling.clone())),
        (_, Verdict::OutsideSession) if !comes_with_rule => return Err(Denial::Session),
        _ => {}
    }
    match (who, asked.on) {
        (Who::Root, _) => Ok(Ground::Root),
        (Who::Unknown, _) => Err(Denial::Principal),
        (Who::Member, _) => match said {
            Verdict::Allowed(ruling) => Ok(Ground::Statement(ruling)),
            _ if comes_with_rule => Ok(Ground::Rule),
            _ => Err(Denial::Silence),
        },
        (Who::Robot { expired: true, .. }, _) => Err(Denial::Expired),
        (Who::Robot { repositories, .. }, Resource::Repository(name)) => {
            pulls(asked.action, is_import)?;
            admits(repositories, name).map(|()| Ground::Robot)
        }
        (Who::Robot { .. }, Resource::Registry | Resource::Cluster) if OF_REGISTRY.contains(&asked.action) => {
            Ok(Ground::Robot)
        }
        (Who::Anonymous(facts), _) if !facts.is_near => Err(Denial::NotServed),
        (Who::Anonymous(facts), Resource::Repository(_)) => {
            pulls(asked.action, is_import)?;
            opens(facts)?;
            let may_create = facts.config.create_repositories || facts.exists;
            if asked.action == CREATE && !may_create { Err(Denial::Create) } else { Ok(Ground::Open) }
        }
        (Who::Anonymous(_), Resource::Registry) if asked.action == "ecr:DescribeRepositories" => Ok(Ground::Open),
        (Who::Robot { .. } | Who::Anonymous(_), _) => Err(Denial::Action),
    }
}

fn pulls(action: &str, is_import: bool) -> Result<(), Denial> {
    if READS.contains(&action) || is_import { Ok(()) } else { Err(Denial::Action) }
}
fn admits(repositories: &[Glob], name: &Name) -> Result<(), Denial> {
    let is_listed = repositories.is_empty() || repositories.iter().any(|glob| glob.matches(name.as_str()));
    if is_listed { Ok(()) } else { Err(Denial::Repository) }
}

/// Checks that the repository is open to anonymous callers. Content fetched with a credential is open only if the
/// covering rule has a credential and explicitly allows anonymous access. This also applies if the rule that fetched
/// the content was deleted or no longer covers the repository.
fn opens(facts: &AnonymousFacts<'_>) -> Result<(), Denial> {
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

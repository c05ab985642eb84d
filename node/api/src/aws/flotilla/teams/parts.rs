//! Finds the parts of teams among all roles, policies, templates and robots.
//!
//! A role or policy belongs to a team only if it has the team's tag, and a template only if it has the team's
//! description. Anything else is somebody's own work, and is never changed or deleted.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_aws::{
    flotilla::{DescribeUsage, DescribeUsageInput, Team, TeamMembers, glob_below, team_part_name},
    iam::trust::GroupTrust,
};
use flotilla_registry::{
    access::Resource,
    document::{ManagedPolicy, Role},
    repository::Mutability,
    template::{Scenario, Template},
};
use flotilla_service::RobotView;

use super::{plan::read, policies::Members};
use crate::aws::{Call, Failure, Handle, flotilla::keys::robot_shape, shapes};

/// The key of the tag whose value is the prefix of a role's or policy's team.
pub(super) const TEAM_TAG: &str = "flotilla:team";

pub(super) fn template_description(prefix: &str) -> String {
    format!("New repositories of the team {prefix}")
}

pub(super) fn robot_name(prefix: &str) -> String {
    team_part_name(prefix, "ci")
}

/// The holder of a name that a team needs.
pub(super) enum Part<'a, T> {
    Missing,
    Own(&'a T),
    Foreign(&'a T),
}

impl<'a, T> Part<'a, T> {
    fn of(found: Option<&'a T>, is_own: impl FnOnce(&T) -> bool) -> Self {
        found.map_or(Self::Missing, |found| if is_own(found) { Self::Own(found) } else { Self::Foreign(found) })
    }

    pub(super) fn own(&self) -> Option<&'a T> {
        if let Self::Own(part) = self { Some(*part) } else { None }
    }

    pub(super) fn any(&self) -> Option<&'a T> {
        if let Self::Own(part) | Self::Foreign(part) = self { Some(*part) } else { None }
    }
}

pub(super) struct Inventory {
    pub(super) account_id: String,
    pub(super) roles: Vec<Role>,
    policies: Vec<ManagedPolicy>,
    templates: Vec<Template>,
    pub(super) robots: Vec<RobotView>,
}

impl Inventory {
    /// Reads the documents. Of the templates, it reads only that of `prefix` if one is given.
    pub(super) async fn read(call: Call<'_>, prefix: Option<&str>) -> Result<Self, Failure> {
        let (services, permit) = (call.services(), call.permit);
        // The templates come first. If the named one is missing, this node catches up with the leader.
        let named = prefix.map(|prefix| shapes::prefix("prefix", prefix).map(|prefix| vec![prefix])).transpose()?;
        let templates = services.templates.describe(permit, named.as_deref(), None, usize::MAX).await?;
        let robots = services.principals.list_robots(permit, None, usize::MAX).await?;
        Ok(Self {
            account_id: call.app.account_id(),
            roles: services.principals.all::<Role>(permit).into_iter().map(|role| role.value).collect(),
            policies: services.principals.all::<ManagedPolicy>(permit).into_iter().map(|it| it.value).collect(),
            templates,
            robots,
        })
    }

    /// Returns the prefixes of all teams. A team's policies are created first and deleted last, so they reveal it.
    pub(super) fn prefixes(&self) -> BTreeSet<&str> {
        let tagged = self.policies.iter().filter_map(|policy| Some((&policy.name, policy.tags.get(TEAM_TAG)?)));
        let own = tagged.filter(|(name, prefix)| Members::ALL.iter().any(|it| it.policy_name(prefix) == **name));
        own.map(|(_, prefix)| prefix.as_str()).collect()
    }

    pub(super) fn role(&self, prefix: &str, members: Members) -> Part<'_, Role> {
        let name = members.role_name(prefix);
        Part::of(self.roles.iter().find(|role| role.name == name), |role| is_tagged(&role.tags, prefix))
    }

    pub(super) fn policy(&self, prefix: &str, members: Members) -> Part<'_, ManagedPolicy> {
        let name = members.policy_name(prefix);
        Part::of(self.policies.iter().find(|policy| policy.name == name), |policy| is_tagged(&policy.tags, prefix))
    }

    pub(super) fn policy_arn(&self, prefix: &str, members: Members) -> String {
        format!("arn:aws:iam::{}:policy/{}", self.account_id, members.policy_name(prefix))
    }

    pub(super) fn template(&self, prefix: &str) -> Part<'_, Template> {
        let found = self.templates.iter().find(|template| template.prefix.as_str() == prefix);
        Part::of(found, |template| template.description == Some(template_description(prefix)))
    }

    /// Returns the team's robot. A robot has no tags, so it is recognized by its name and by where it pushes.
    pub(super) fn robot(&self, prefix: &str) -> Part<'_, RobotView> {
        let name = robot_name(prefix);
        let found = self.robots.iter().find(|view| view.robot.name == name);
        Part::of(found, |view| matches!(&view.pushes[..], [glob] if glob.0 == glob_below(prefix)))
    }

    /// Describes a team. Its usage is left out if the caller may not see it.
    pub(super) async fn describe(&self, call: Call<'_>, prefix: &str) -> Team {
        let below = format!("{prefix}/");
        let pushes_here =
            |view: &&RobotView| !view.pushes.is_empty() && view.pushes.iter().all(|glob| glob.0.starts_with(&below));
        let settings = self.template(prefix).any().map(|template| &template.settings);
        let (size_bytes, limit_bytes) = usage(call, prefix).await.unzip();
        Team {
            prefix: prefix.to_owned(),
            readers: self.members(prefix, Members::Readers),
            writers: self.members(prefix, Members::Writers),
            robots: self.robots.iter().filter(pushes_here).cloned().map(robot_shape).collect(),
            immutable_tags: settings.is_some_and(|settings| is_immutable(&settings.mutability)),
            scan_on_push: settings.is_some_and(|settings| settings.scan_on_push),
            missing: self.missing(prefix),
            size_bytes,
            limit_bytes: limit_bytes.flatten(),
        }
    }

    fn members(&self, prefix: &str, members: Members) -> TeamMembers {
        let role = self.role(prefix, members).own();
        let trust = role.and_then(|role| GroupTrust::parse(&role.trust));
        TeamMembers {
            policy_name: members.policy_name(prefix),
            has_custom_trust: role.is_some() && trust.is_none(),
            groups: trust.map(|trust| trust.groups).unwrap_or_default(),
            role_name: role.map(|role| role.name.clone()),
        }
    }

    fn missing(&self, prefix: &str) -> Vec<String> {
        let lacks_policy = |members: &Members| {
            let arn = self.policy_arn(prefix, *members);
            self.policy(prefix, *members).own().is_none()
                || self.role(prefix, *members).own().is_some_and(|role| !role.policies.attached.contains(&arn))
        };
        let policies = Members::ALL.into_iter().filter(lacks_policy).map(|it| format!("the {}' policy", it.noun()));
        let has_template = self.template(prefix).any().is_some_and(creates_on_push);
        policies.chain((!has_template).then(|| "the creation template".to_owned())).collect()
    }
}

pub(super) fn creates_on_push(template: &Template) -> bool {
    template.applied_for.contains(&Scenario::CreateOnPush)
}

pub(super) fn is_immutable(mutability: &Mutability) -> bool {
    matches!(mutability, Mutability::Immutable | Mutability::ImmutableExcept(_))
}

/// Returns the pushed bytes below a prefix and their limit, or `None` if the caller or the cluster's level cannot tell.
pub(super) async fn usage(call: Call<'_>, prefix: &str) -> Option<(u64, Option<u64>)> {
    // A refused call would put a denial into the audit log for every team of a listing.
    let on = Resource::Prefix(prefix.parse().ok()?);
    if !call.services().access.would_allow(call.permit.caller(), DescribeUsage::ACTION, &on) {
        return None;
    }
    // Only the limits above the prefix precede its own entry.
    let max_results = i64::try_from(prefix.split('/').count() + 1).ok();
    let input = DescribeUsageInput { prefix: Some(prefix.to_owned()), next_token: None, max_results };
    let prefixes = read::<DescribeUsage>(call, &input).await.ok()?.prefixes;
    let found = prefixes.iter().find(|usage| usage.prefix.trim_end_matches('/') == prefix)?;
    Some((found.pushed_bytes, found.limit_bytes))
}

fn is_tagged(tags: &BTreeMap<String, String>, prefix: &str) -> bool {
    tags.get(TEAM_TAG).is_some_and(|team| team == prefix)
}

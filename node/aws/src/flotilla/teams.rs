//! Operations on teams. A team is no record: it is the ordinary policies, roles, template, quota and robot of a prefix.
//!
//! `PutTeam` and `DeleteTeam` call the operations of those parts as the caller, who needs their permissions too.

use super::{
    NewAccessKey, Robot,
    keys::{check_expiry, check_page},
};
use crate::{
    iam::trust::check_groups,
    operation::operation,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

/// Maximum length of a team's prefix. A role's name has at most 64 characters, and ends with `-readers`.
const TEAM_PREFIX_MAX: usize = 56;

operation!(
    /// Creates the missing parts of a team, and changes those that the input names. Absent members are left unchanged.
    Flotilla::PutTeam(PutTeamInput) -> PutTeamOutput, check = check_put
);
operation!(
    /// Lists all teams with their groups and robots, whichever repositories the caller may see.
    Flotilla::ListTeams(ListTeamsInput) -> ListTeamsOutput, check = check_list
);
operation!(
    /// Deletes the parts that `PutTeam` made, and the prefix's quota. Repositories and images stay.
    Flotilla::DeleteTeam(DeleteTeamInput) -> DeleteTeamOutput, check = |input| check_team_prefix(&input.prefix)
);

shapes! {
    PutTeamInput {
        /// The team's repositories are those below this prefix. A trailing `/` is ignored.
        prefix: String,
        + /// The groups that may pull and browse. An empty list deletes their role.
        reader_groups: Vec<String>,
        + /// The groups that may also push and delete images. An empty list deletes their role.
        writer_groups: Vec<String>,
        + /// The identity provider of the groups. Required only if several are configured.
        issuer: String,
        + /// Whether new repositories have immutable tags.
        immutable_tags: bool,
        + /// Whether new repositories scan each pushed image.
        scan_on_push: bool,
        + limit_bytes: u64,
        + /// Whether the prefix's quota is removed.
        remove_limit: bool,
        + /// Creates the team's robot, unless it exists.
        robot: TeamRobotSettings,
    }

    TeamRobotSettings {
        /// Globs of further repositories that the robot may pull from, such as those of base images.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        repositories: Vec<String>,
        + /// When the robot expires. Default: never.
        expires_at: f64,
    }

    PutTeamOutput {
        team: Team,
        /// Human-readable hints.
        notes: Vec<String>,
        + /// The key of the robot, if this call created it.
        robot_key: NewAccessKey,
    }

    Team {
        /// The prefix of the team's repositories, which is also its name.
        prefix: String,
        /// The members who may pull and browse. Change them with `reader_groups`.
        readers: TeamMembers,
        /// The members who may also push and delete images. Change them with `writer_groups`.
        writers: TeamMembers,
        /// The robots that push below the prefix and nowhere else.
        robots: Vec<Robot>,
        /// Whether new repositories have immutable tags.
        immutable_tags: bool,
        /// Whether new repositories scan each pushed image.
        scan_on_push: bool,
        /// The parts that `PutTeam` would add, in words.
        missing: Vec<String>,
        + /// The bytes of pushed images. Absent, like the limit, if the caller may not see them.
        size_bytes: u64,
        + limit_bytes: u64,
    }

    TeamMembers {
        /// The managed policy that grants this access. It can be attached to other users and roles too.
        policy_name: String,
        /// The identity provider's groups that may assume the role.
        groups: Vec<String>,
        /// Whether the role's trust policy was written by hand. `groups` is then empty.
        has_custom_trust: bool,
        + /// Absent if the team has no role for these members.
        role_name: String,
    }

    ListTeamsInput {
        + /// Lists only the team with this prefix.
        prefix: String,
        + next_token: String,
        + max_results: i64,
    }

    ListTeamsOutput {
        teams: Vec<Team>,
        + next_token: String,
    }

    DeleteTeamInput {
        /// The prefix of the team's repositories, which is also its name.
        prefix: String,
    }

    DeleteTeamOutput {
        /// Human-readable hints.
        notes: Vec<String>,
    }
}

/// Checks a prefix that names a team or limits a robot.
///
/// # Errors
/// Fails unless it is a repository name, with or without a trailing `/`.
pub fn check_team_prefix(prefix: &str) -> Checked {
    let name = prefix.strip_suffix('/').unwrap_or(prefix);
    validate::required("prefix", name)?;
    validate::length("prefix", name, 2, TEAM_PREFIX_MAX)?;
    validate::repository_name("prefix", name).map_err(|_| {
        InvalidParameter::new(
            "prefix",
            "must be lower-case letters and digits, which `.`, `_`, `-` or `/` may separate",
        )
    })
}

/// Returns the glob of the repositories below `prefix`. For `team`, it matches neither `team` nor `team-b/app`.
pub fn glob_below(prefix: &str) -> String {
    format!("{}/*", prefix.strip_suffix('/').unwrap_or(prefix))
}

/// Returns the name of a team's role, policy or robot. Such a name cannot contain `/`, and a prefix cannot contain `+`.
pub fn team_part_name(prefix: &str, suffix: &str) -> String {
    format!("{}-{suffix}", prefix.replace('/', "+"))
}

fn check_put(input: &PutTeamInput) -> Checked {
    check_team_prefix(&input.prefix)?;
    check_groups("readerGroups", input.reader_groups.as_deref().unwrap_or_default())?;
    check_groups("writerGroups", input.writer_groups.as_deref().unwrap_or_default())?;
    if input.limit_bytes.is_some() && input.remove_limit == Some(true) {
        return Err(InvalidParameter::new("limitBytes", "must not be given together with removeLimit"));
    }
    check_expiry("robot.expiresAt", input.robot.as_ref().and_then(|robot| robot.expires_at))
}

fn check_list(input: &ListTeamsInput) -> Checked {
    input.prefix.as_deref().map_or(Ok(()), check_team_prefix)?;
    check_page(input.next_token.as_deref(), input.max_results)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_is_a_repository_name_without_wildcards() {
        for good in ["team", "team/", "org/team-a", &"a".repeat(56)] {
            assert_eq!(check_team_prefix(good), Ok(()), "{good}");
        }
        for bad in ["", "/", "ROOT", "Team", "team*", "team/*", "team//", "/team", "a b", "${x}", &"a".repeat(57)] {
            assert_eq!(check_team_prefix(bad).unwrap_err().member, "prefix", "{bad}");
        }
    }
}

//! The command `team`, which onboards, changes, lists and removes teams.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use flotilla_aws::flotilla::{
    DeleteTeam, DeleteTeamInput, ListTeams, ListTeamsInput, PutTeam, PutTeamInput, Team, TeamMembers, TeamRobotSettings,
};
use flotilla_base::{ByteLen, Timestamp};

use crate::{
    access::{
        key::{discard_file, output_secret},
        robot,
    },
    error::CliError,
    files::private_file::PrivateFile,
    output::{facts, plain, table},
    session::{Report, Session, WARNING, paged},
    time_arg,
};

#[derive(Subcommand, Clone, Debug)]
pub enum TeamCommand {
    /// Onboard a team: policies, roles, a creation template, a quota and a robot; repeating it adds what is missing
    #[command(after_long_help = "Examples:\n  \
        flotilla team create shop --writers shop-developers --readers support --quota 50GiB\n  \
        flotilla team create shop --robot --robot-expires 90d --robot-pulls 'docker-hub/*'\n\n\
        The team gets the repositories below shop/, and the first push creates each of them.")]
    Create(TeamOptions),
    /// Change a team; whatever the options do not name stays as it is
    Update(TeamOptions),
    /// List the teams with their usage
    List,
    /// Show a team with its roles, policies and robots
    Show {
        /// Prefix of the team
        prefix: String,
    },
    /// Remove a team's policies, roles, template, quota and robot; its images stay
    Delete {
        /// Prefix of the team
        prefix: String,
    },
}

#[derive(Args, Clone, Debug)]
pub struct TeamOptions {
    /// Prefix of the team's repositories, which is also its name
    prefix: String,
    /// Group that may pull and browse (repeatable); replaces the earlier groups
    #[arg(long, value_name = "GROUP")]
    readers: Vec<String>,
    /// Group that may also push and delete images (repeatable); replaces the earlier groups
    #[arg(long, value_name = "GROUP")]
    writers: Vec<String>,
    /// Remove the readers' role
    #[arg(long, conflicts_with = "readers")]
    no_readers: bool,
    /// Remove the writers' role
    #[arg(long, conflicts_with = "writers")]
    no_writers: bool,
    /// Identity provider of the groups, if there are several
    #[arg(long, value_name = "URL")]
    issuer: Option<String>,
    /// Limit of the pushed images, such as 50GiB
    #[arg(long, value_name = "SIZE")]
    quota: Option<ByteLen>,
    /// Remove the limit
    #[arg(long, conflicts_with = "quota")]
    no_quota: bool,
    /// Give new repositories immutable tags
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    immutable_tags: Option<bool>,
    /// Scan the images of new repositories on push
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    scan_on_push: Option<bool>,
    /// Create the robot PREFIX-ci, which may pull and push below the prefix, and print its secret once
    #[arg(long)]
    robot: bool,
    /// When the robot expires: after a duration such as 90d, or at a time such as 2027-01-31T12:00:00Z
    #[arg(long, value_name = "WHEN", requires = "robot")]
    robot_expires: Option<String>,
    /// Further repositories that the robot may pull from, where `*` matches any text (repeatable)
    #[arg(long, value_name = "GLOB", requires = "robot")]
    robot_pulls: Vec<String>,
    /// Write the robot's key to a new AWS credentials file that only you can read, instead of printing its secret
    #[arg(long = "output", short = 'o', value_name = "FILE", requires = "robot")]
    write: Option<PathBuf>,
}

paged!(ListTeams, teams);

pub(crate) async fn run(command: TeamCommand, session: &Session) -> Result<Report, CliError> {
    match command {
        TeamCommand::Create(options) => {
            let existed = find(&options.prefix, session).await.is_ok();
            let mut report = put(options, session).await?;
            report.notes.extend(existed.then(|| "the team already existed, and keeps its other settings".to_owned()));
            Ok(report)
        }
        TeamCommand::Update(options) => {
            find(&options.prefix, session).await?;
            put(options, session).await
        }
        TeamCommand::List => {
            let all = session.call_all::<ListTeams>(ListTeamsInput::default()).await?;
            let mut report = session.report(&all, || list(&all.teams));
            report.notes.extend(all.teams.iter().filter_map(incompleteness));
            Ok(report)
        }
        TeamCommand::Show { prefix } => {
            let team = find(&prefix, session).await?;
            let mut report = session.report(&team, || show(&team, session.now));
            report.notes.extend(incompleteness(&team));
            Ok(report)
        }
        TeamCommand::Delete { prefix } => {
            let done = session.call::<DeleteTeam>(&DeleteTeamInput { prefix: prefix.clone() }).await?;
            let mut report =
                session.report(&done, || format!("removed the team {}; its images stay\n", plain(&prefix)));
            report.notes.extend(done.notes);
            Ok(report)
        }
    }
}

async fn put(options: TeamOptions, session: &Session) -> Result<Report, CliError> {
    let groups = |groups: Vec<String>, are_removed: bool| (are_removed || !groups.is_empty()).then_some(groups);
    let expires_at = options.robot_expires.map(|when| time_arg::parse(&when, session.now)).transpose()?;
    let robot = TeamRobotSettings { repositories: options.robot_pulls, expires_at: expires_at.map(Timestamp::seconds) };
    let input = PutTeamInput {
        prefix: options.prefix,
        reader_groups: groups(options.readers, options.no_readers),
        writer_groups: groups(options.writers, options.no_writers),
        issuer: options.issuer,
        immutable_tags: options.immutable_tags,
        scan_on_push: options.scan_on_push,
        limit_bytes: options.quota.map(|size| size.0),
        remove_limit: options.no_quota.then_some(true),
        robot: options.robot.then_some(robot),
    };
    let file = options.write.as_deref().map(PrivateFile::create).transpose()?;
    let mut done = match session.call::<PutTeam>(&input).await {
        Ok(done) => done,
        Err(error) => return Err(discard_file(file, error)),
    };
    let secret = match &mut done.robot_key {
        Some(key) => format!("\n{}", output_secret(key, file)?) + &robot::docker_login(key, session),
        None => {
            file.into_iter().for_each(PrivateFile::discard);
            String::new()
        }
    };
    let mut report = session.report(&done, || show(&done.team, session.now) + &secret);
    report.notes.extend(done.notes);
    Ok(report)
}

async fn find(prefix: &str, session: &Session) -> Result<Team, CliError> {
    let input = ListTeamsInput { prefix: Some(prefix.to_owned()), ..ListTeamsInput::default() };
    let found = session.call::<ListTeams>(&input).await?.teams.pop();
    found.ok_or_else(|| CliError::Usage(format!("there is no team '{prefix}'; see `flotilla team list`")))
}

fn list(teams: &[Team]) -> String {
    let size = |bytes: Option<u64>| bytes.map_or_else(|| "-".to_owned(), |bytes| ByteLen(bytes).to_string());
    let rows = teams.iter().map(|team| {
        let robots: Vec<&str> = team.robots.iter().map(|robot| robot.robot_name.as_str()).collect();
        let robots = if robots.is_empty() { "-".to_owned() } else { robots.join(", ") };
        let [readers, writers] = [&team.readers, &team.writers].map(groups);
        [team.prefix.clone(), readers, writers, robots, size(team.size_bytes), size(team.limit_bytes)]
    });
    table(["TEAM", "READERS", "WRITERS", "ROBOTS", "USED", "QUOTA"], rows)
}

fn show(team: &Team, now: Timestamp) -> String {
    let members = |members: &TeamMembers| match &members.role_name {
        Some(role) => format!("{} (role {role}, policy {})", groups(members), members.policy_name),
        None => format!("no group (policy {})", members.policy_name),
    };
    let tags = if team.immutable_tags { "immutable tags" } else { "mutable tags" };
    let usage = team.size_bytes.map(|bytes| match team.limit_bytes {
        Some(limit) => format!("{} of {}", ByteLen(bytes), ByteLen(limit)),
        None => format!("{}, no quota", ByteLen(bytes)),
    });
    let robots = team.robots.iter().map(|robot| {
        let ends = robot::ends(robot, now).map(|ends| format!(" ({ends})").replace("(in", "(ends in"));
        ("robot", Some(format!("{}: {}{}", robot.robot_name, robot::rights(robot), ends.unwrap_or_default())))
    });
    let described = [
        ("team", Some(team.prefix.clone())),
        ("readers", Some(members(&team.readers))),
        ("writers", Some(members(&team.writers))),
        ("template", Some(format!("{tags}{}", if team.scan_on_push { ", scan on push" } else { "" }))),
        ("used", usage),
    ];
    facts(described.into_iter().chain(robots))
}

fn groups(members: &TeamMembers) -> String {
    match &members.groups[..] {
        _ if members.has_custom_trust => "as the trust policy says".to_owned(),
        [] => "-".to_owned(),
        groups => groups.join(", "),
    }
}

fn incompleteness(team: &Team) -> Option<String> {
    let (prefix, missing) = (&team.prefix, team.missing.join(" and "));
    (!missing.is_empty()).then(|| format!("{WARNING}{prefix} lacks {missing}: run `flotilla team update {prefix}`"))
}

#[cfg(test)]
mod tests {
    use crate::{
        fake_node::FakeNode,
        run::tests::{calls, execute_line},
    };

    #[tokio::test]
    async fn only_the_named_settings_are_sent_and_the_secret_comes_with_a_login_command() {
        let done = r#"{"team": {"prefix": "shop", "sizeBytes": 0, "limitBytes": 1024},
            "robotKey": {"accessKeyId": "A", "secretAccessKey": "hush"}}"#;
        let node = FakeNode::start(&[(200, "{}"), (200, done), (200, "{}")]).await;
        let line = ["team", "create", "shop", "--writers", "cn=a, ou=b", "--no-readers", "--quota", "1KiB", "--robot"];
        let text = execute_line(&node, &line).await.unwrap().text;
        let body = r#"{"prefix":"shop","readerGroups":[],"writerGroups":["cn=a, ou=b"],"limitBytes":1024,"robot":{}}"#;
        assert_eq!(calls(&node)[1].1, body);
        assert!(text.contains("0 B of 1 KiB") && text.contains("echo hush | docker login --username A"), "{text}");
        // An update does not create a team from a mistyped name.
        assert_eq!(execute_line(&node, &["team", "update", "shpo", "--robot"]).await.unwrap_err().code(), 2);
        assert_eq!(calls(&node).len(), 3);
    }
}

//! `flotilla robot`, and the descriptions of robots for the commands `key` and `team`.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use flotilla_aws::flotilla::{
    CreateRobot, CreateRobotInput, DeleteRobot, DeleteRobotInput, ListRobots, ListRobotsInput, NewAccessKey, Robot,
    check_team_prefix, glob_below,
};
use flotilla_base::Timestamp;

use crate::{
    access::{
        holder::listed,
        key::{self, discard_file, output_secret},
    },
    error::CliError,
    files::private_file::PrivateFile,
    output::{age, duration, facts, plain, table},
    session::{Report, Session, WARNING},
    time_arg,
};

#[derive(Subcommand, Clone, Debug)]
pub enum RobotCommand {
    /// Create a robot with its first key; without --push, it may only pull
    #[command(after_long_help = "Examples:\n  \
        flotilla robot create ci\n  \
        flotilla robot create edge --repositories 'docker-hub/library/*' --expires 90d\n  \
        flotilla robot create builder --push --prefix team --repositories 'docker-hub/*' --expires 90d\n\n\
        The secret is shown once. `docker login -u ID -p SECRET` takes the key as it is. `flotilla key rotate` gives \
        the robot a new key, and can move its expiry.")]
    Create {
        #[command(flatten)]
        robot: NewRobot,
        /// Write the key to a new AWS credentials file that only you can read, instead of printing its secret
        #[arg(long, short, value_name = "FILE")]
        output: Option<PathBuf>,
    },
    /// List the robots, and what each may do
    List,
    /// Show a robot with its keys
    Show {
        /// Name of the robot
        name: String,
    },
    /// Delete a robot with its keys
    Delete {
        /// Name of the robot
        name: String,
    },
}

#[derive(Args, Clone, Debug)]
pub struct NewRobot {
    /// Name of the robot
    pub(super) name: String,
    /// Also let it push below its prefixes; it can neither delete nor change settings
    #[arg(long, requires = "prefixes")]
    pub(super) push: bool,
    /// Limit the robot to the repositories below this prefix (repeatable)
    #[arg(long = "prefix", value_name = "PREFIX")]
    pub(super) prefixes: Vec<String>,
    /// Repositories that the robot may pull from, where `*` matches any text; default: its prefixes, or all
    #[arg(long, value_name = "GLOB", value_parser = crate::names::pattern, num_args = 1..)]
    pub(super) repositories: Vec<String>,
    /// When the robot expires: after a duration such as 90d, 12h or 30m, or at a time such as 2027-01-31T12:00:00Z
    #[arg(long, value_name = "WHEN")]
    pub(super) expires: Option<String>,
}

pub(crate) async fn run(command: RobotCommand, session: &Session) -> Result<Report, CliError> {
    let now = session.now;
    match command {
        RobotCommand::Create { robot, output } => create(robot, output.as_deref(), session).await,
        RobotCommand::List => {
            let found = session.call_all::<ListRobots>(ListRobotsInput::default()).await?;
            let row = |robot: &Robot| {
                let ends = ends(robot, now).unwrap_or_else(|| "-".into());
                [robot.robot_name.clone(), rights(robot), ends, age(robot.created_at, now)]
            };
            Ok(session.report(&found, || table(["ROBOT", "MAY", "ENDS", "AGE"], found.robots.iter().map(row))))
        }
        RobotCommand::Show { name } => {
            let mut found = key::listing(session).await?;
            found.robots.retain(|robot| robot.robot_name == name);
            found.access_keys.retain(|key| key.robot_name.as_ref() == Some(&name));
            let robot = found.robots.first().ok_or_else(|| CliError::Outcome(format!("there is no robot '{name}'")))?;
            Ok(session.report(&found, || format!("{}\n{}", describe(robot, now), key::list(&found, now))))
        }
        RobotCommand::Delete { name } => delete(name, session).await,
    }
}

pub(super) async fn delete(robot_name: String, session: &Session) -> Result<Report, CliError> {
    let input = DeleteRobotInput { robot_name };
    let done = session.call::<DeleteRobot>(&input).await?;
    Ok(session.report(&done, || format!("removed robot {} with its keys\n", plain(&input.robot_name))))
}

fn describe(robot: &Robot, now: Timestamp) -> String {
    facts([
        ("robot", Some(robot.robot_name.clone())),
        ("pulls", listed(&robot.repositories).or_else(|| Some("all".to_owned()))),
        ("pushes", listed(&robot.push_repositories)),
        ("ends", ends(robot, now)),
    ])
}

pub(super) async fn create(new: NewRobot, write: Option<&Path>, session: &Session) -> Result<Report, CliError> {
    new.prefixes.iter().try_for_each(|prefix| check_team_prefix(prefix))?;
    let own: Vec<String> = new.prefixes.iter().map(|prefix| glob_below(prefix)).collect();
    let expires_at = new.expires.map(|when| time_arg::parse(&when, session.now)).transpose()?;
    let input = CreateRobotInput {
        robot_name: new.name,
        repositories: [&own[..], &new.repositories].concat(),
        push_repositories: if new.push { own } else { Vec::new() },
        expires_at: expires_at.map(Timestamp::seconds),
    };
    let file = write.map(PrivateFile::create).transpose()?;
    let mut made = match session.call::<CreateRobot>(&input).await {
        Ok(made) => made,
        Err(error) => return Err(discard_file(file, error)),
    };
    let shown = output_secret(&mut made.access_key, file)?;
    let robot = &made.robot;
    let mut report = session.report(&made, || {
        let described = describe(robot, session.now);
        described + &shown + &if new.push { docker_login(&made.access_key, session) } else { String::new() }
    });
    if new.push && robot.push_repositories.is_empty() {
        report
            .notes
            .push(format!("{WARNING}the robot may only pull, because the node is too old for robots that push"));
    }
    Ok(report)
}

/// Returns the line with the key's `docker login` command, unless its secret went into a file.
pub(super) fn docker_login(key: &NewAccessKey, session: &Session) -> String {
    let host = session.example_host();
    if key.secret_access_key.is_empty() { String::new() } else { format!("  {}\n", plain(&key.docker_login(host))) }
}

/// Says what a robot may do, such as `push team/*, pull hub/*`.
pub(super) fn rights(robot: &Robot) -> String {
    let pushes = listed(&robot.push_repositories).map(|globs| format!("push {globs}"));
    let others = robot.repositories.iter().filter(|glob| !robot.push_repositories.contains(glob));
    let pulls = match robot.repositories.is_empty() {
        true => Some("all".to_owned()),
        false => listed(&others.cloned().collect::<Vec<_>>()),
    };
    pushes.into_iter().chain(pulls.map(|globs| format!("pull {globs}"))).collect::<Vec<_>>().join(", ")
}

/// Says when a robot expires, such as `in 89d`.
pub(super) fn ends(robot: &Robot, now: Timestamp) -> Option<String> {
    let left = robot.expires_at? - now.seconds();
    Some(if robot.expired { "expired".to_owned() } else { format!("in {}", duration(left as u64)) })
}

/// Returns a robot if it can be read. A rotation must work without that right, and print its secret after any failure.
pub(super) async fn look_up(name: &str, session: &Session) -> Option<Robot> {
    let robots = session.call_all::<ListRobots>(ListRobotsInput::default()).await.ok()?.robots;
    robots.into_iter().find(|robot| robot.robot_name == name)
}

/// Says when a robot's new key stops working, unless the rotation moved the robot's expiry to `wanted`.
pub(super) async fn expiry_note(name: &str, wanted: Option<f64>, session: &Session) -> Option<String> {
    let robot = &look_up(name, session).await?;
    let how = "`flotilla key rotate ID --expires WHEN` moves the robot's expiry";
    match (wanted, robot.expires_at) {
        (Some(wanted), Some(at)) if (wanted - at).abs() < 1.0 => None,
        (Some(_), _) => Some(format!("{WARNING}the expiry is unchanged, because the node is too old to move it")),
        (None, _) => ends(robot, session.now).map(|ends| format!("the new key expires with the robot, {ends}; {how}")),
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        fake_node::FakeNode,
        run::tests::{calls, execute_line},
    };

    #[tokio::test]
    async fn a_robot_pushes_only_below_a_named_prefix() {
        // This reply is that of a node that does not know robots that push.
        let made = r#"{"robot": {"robotName": "ci"}, "accessKey": {"accessKeyId": "A", "secretAccessKey": "hush"}}"#;
        let node = FakeNode::start(&[(200, made)]).await;
        let run = async |line: &str| execute_line(&node, &line.split(' ').collect::<Vec<_>>()).await;
        let report = run("key create --push --name ci --prefix team/ --repositories hub/*").await.unwrap();
        let body = r#"{"robotName":"ci","repositories":["team/*","hub/*"],"pushRepositories":["team/*"]}"#;
        assert_eq!(calls(&node)[0].1, body);
        assert!(report.text.contains("echo hush | docker login --username A --password-stdin 127.0.0.1:"));
        assert!(report.notes[0].starts_with("warning: the robot may only pull"), "{:?}", report.notes);
        for wrong in ["--push", "--push --prefix team*", "--push --pull-only --prefix team"] {
            assert_eq!(run(&format!("key create --name ci {wrong}")).await.unwrap_err().code(), 2, "{wrong}");
        }
    }
}

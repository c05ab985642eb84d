//! Creates and describes robots, for the commands `key` and `team`.

use std::path::Path;

use flotilla_aws::flotilla::{
    CreateRobot, CreateRobotInput, ListRobots, ListRobotsInput, NewAccessKey, Robot, check_team_prefix, glob_below,
};
use flotilla_base::Timestamp;

use crate::{
    access::{
        holder::listed,
        key::{discard_file, output_secret},
    },
    error::CliError,
    files::private_file::PrivateFile,
    output::{duration, facts, plain},
    session::{Report, Session, WARNING},
    settings::CredentialsSource,
    time_arg,
};

pub(super) struct NewRobot {
    pub(super) name: String,
    /// Whether the robot may push below its prefixes.
    pub(super) push: bool,
    pub(super) prefixes: Vec<String>,
    pub(super) repositories: Vec<String>,
    pub(super) expires: Option<String>,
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
        let described = facts([
            ("robot", Some(robot.robot_name.clone())),
            ("pulls", listed(&robot.repositories).or_else(|| Some("all".to_owned()))),
            ("pushes", listed(&robot.push_repositories)),
            ("ends", ends(robot, session.now)),
        ]);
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
    let is_local = matches!(session.keys, CredentialsSource::Socket(_));
    let host = if is_local { "HOST" } else { session.client.endpoint().authority() };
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

/// Says when a robot's new key stops working, unless the rotation moved the robot's expiry to `wanted`.
pub(super) async fn expiry_note(name: &str, wanted: Option<f64>, session: &Session) -> Option<String> {
    // The key exists by now, so a failure here must not keep its secret from being printed.
    let robots = session.call_all::<ListRobots>(ListRobotsInput::default()).await.ok()?.robots;
    let robot = robots.iter().find(|robot| robot.robot_name == name)?;
    let how = "`flotilla key rotate ID --expires WHEN` moves the robot's expiry";
    match (wanted, robot.expires_at) {
        (Some(wanted), Some(at)) if (wanted - at).abs() < 1.0 => None,
        (Some(_), _) => Some(format!("{WARNING}the expiry is unchanged, because the node is too old to move it")),
        (None, _) if robot.expired => Some(format!("{WARNING}the robot has expired, and so has the new key; {how}")),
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

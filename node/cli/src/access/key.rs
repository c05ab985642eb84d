mod account;

use std::path::{Path, PathBuf};

use clap::Subcommand;
use flotilla_aws::{
    flotilla::{
        AccessKey, CreateAccessKey, CreateAccessKeyInput, CreateAccessKeyOutput, CreateAccountKey,
        CreateAccountKeyInput, DeleteAccessKey, DeleteAccessKeyInput, ListAccessKeys, ListAccessKeysInput, ListRobots,
        ListRobotsInput, NewAccessKey, Robot, UpdateAccessKey, UpdateAccessKeyInput,
    },
    iam,
};
use flotilla_base::Timestamp;
use serde::Serialize;

use crate::{
    access::robot,
    cluster::authority,
    error::CliError,
    files::private_file::PrivateFile,
    output::{age, duration, facts, plain, table},
    session::{Report, Session, paged},
    time_arg,
};

#[derive(Subcommand, Clone, Debug)]
pub enum KeyCommand {
    /// Create an access key for a user or another account; `flotilla robot create` creates one with a robot
    #[command(after_long_help = "Examples:\n  \
        flotilla key create --user dev\n  \
        flotilla key create --for-account 111111111111\n\n\
        The secret is shown once. `docker login -u ID -p SECRET` takes the key as it is.")]
    Create {
        /// User who gets the key; a user can have two keys
        #[arg(long, value_name = "NAME", conflicts_with_all = ["robot", "name", "prefixes", "repositories", "expires"])]
        #[arg(required_unless_present_any = ["for_account", "pull_only", "push"])]
        user: Option<String>,
        /// Account whose cluster replicates into this one with the key, as far as the registry policy allows
        #[arg(long, value_name = "ID")]
        #[arg(conflicts_with_all = ["user", "robot", "name", "prefixes", "repositories", "expires"])]
        for_account: Option<String>,
        // The hidden options are the earlier spelling of `robot create`.
        #[arg(long, hide = true, group = "robot", requires = "name")]
        pull_only: bool,
        #[arg(long, hide = true, group = "robot", requires = "name", requires = "prefixes")]
        push: bool,
        #[arg(long, hide = true, requires = "robot")]
        name: Option<String>,
        #[arg(long = "prefix", hide = true, value_name = "PREFIX")]
        prefixes: Vec<String>,
        #[arg(long, hide = true, value_name = "GLOB", num_args = 1..)]
        repositories: Vec<String>,
        #[arg(long, hide = true, value_name = "WHEN")]
        expires: Option<String>,
        /// Write the key to a new AWS credentials file that only you can read, instead of printing its secret
        #[arg(long = "output", short = 'o', value_name = "FILE")]
        write: Option<PathBuf>,
    },
    /// List the keys and their owners
    List,
    /// Disable a key; the key and all tokens issued with it are refused from now on
    Disable {
        /// Id of the key, as `flotilla key list` shows it
        id: String,
    },
    /// Enable a key again; tokens issued before it was disabled remain invalid
    Enable {
        /// Id of the key, as `flotilla key list` shows it
        id: String,
    },
    /// Remove a key for good
    Delete {
        /// Id of the key, as `flotilla key list` shows it
        #[arg(required_unless_present = "robot", conflicts_with = "robot")]
        id: Option<String>,
        /// The earlier spelling of `robot delete`
        #[arg(long, hide = true, value_name = "NAME")]
        robot: Option<String>,
    },
    /// Create a new key for the owner of an existing key; with --cluster, replace the cluster's encryption key instead
    Rotate {
        /// Id of the key, as `flotilla key list` shows it
        #[arg(required_unless_present = "cluster", conflicts_with = "cluster")]
        id: Option<String>,
        /// Write the key to a new AWS credentials file that only you can read, instead of printing its secret
        #[arg(long = "output", short = 'o', value_name = "FILE", conflicts_with = "cluster")]
        write: Option<PathBuf>,
        /// Move the expiry of the key's robot: to after a duration such as 90d, or to a time
        #[arg(long, value_name = "WHEN", conflicts_with = "cluster")]
        expires: Option<String>,
        /// Replace the key that encrypts all secrets in the cluster; users have to sign in again
        #[arg(long)]
        cluster: bool,
    },
}

paged!(ListAccessKeys, access_keys);
paged!(ListRobots, robots);

/// The output of `key list --json`: the combined results of `ListAccessKeys` and `ListRobots`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct KeyListing {
    pub(super) access_keys: Vec<AccessKey>,
    pub(super) robots: Vec<Robot>,
}

pub(crate) async fn run(command: KeyCommand, session: &Session) -> Result<Report, CliError> {
    match command {
        KeyCommand::Create { user: Some(user), write, .. } => {
            let file = write.as_deref().map(PrivateFile::create).transpose()?;
            let mut key = match create_user_key(session, user).await {
                Ok(key) => key,
                Err(error) => return Err(discard_file(file, error)),
            };
            let shown = output_secret(&mut key, file)?;
            Ok(session.report(&CreateAccessKeyOutput { access_key: key }, || shown))
        }
        KeyCommand::Create { for_account: Some(id), write, .. } => account::create(id, write.as_deref(), session).await,
        KeyCommand::Create { push, name, prefixes, repositories, expires, write, .. } => {
            let new = robot::NewRobot { name: name.unwrap_or_default(), push, prefixes, repositories, expires };
            robot::create(new, write.as_deref(), session).await
        }
        KeyCommand::List => {
            let listed = listing(session).await?;
            Ok(session.report(&listed, || list(&listed, session.now)))
        }
        KeyCommand::Disable { id } => set_enabled(session, id, false).await,
        KeyCommand::Enable { id } => set_enabled(session, id, true).await,
        KeyCommand::Delete { id: _, robot: Some(name) } => robot::delete(name, session).await,
        KeyCommand::Delete { id, robot: None } => {
            let access_key_id = id.unwrap_or_default();
            let input = DeleteAccessKeyInput { access_key_id: access_key_id.clone() };
            let done = session.call::<DeleteAccessKey>(&input).await?;
            Ok(session.report(&done, || format!("removed {}\n", plain(&access_key_id))))
        }
        KeyCommand::Rotate { cluster: true, .. } => authority::rotate_key(session).await,
        KeyCommand::Rotate { id, write, expires, cluster: false } => {
            let expires_at = expires.map(|when| time_arg::parse(&when, session.now)).transpose()?;
            rotate(&id.unwrap_or_default(), expires_at.map(Timestamp::seconds), write.as_deref(), session).await
        }
    }
}

pub(super) async fn listing(session: &Session) -> Result<KeyListing, CliError> {
    let access_keys = session.call_all::<ListAccessKeys>(ListAccessKeysInput::default()).await?.access_keys;
    Ok(KeyListing { access_keys, robots: session.call_all::<ListRobots>(ListRobotsInput::default()).await?.robots })
}

async fn rotate(
    id: &str,
    expires_at: Option<f64>,
    write: Option<&Path>,
    session: &Session,
) -> Result<Report, CliError> {
    let keys = session.call_all::<ListAccessKeys>(ListAccessKeysInput::default()).await?.access_keys;
    let old = keys.into_iter().find(|key| key.access_key_id == id);
    let old = old.ok_or_else(|| CliError::Usage(format!("there is no key '{id}'; see `flotilla key list`")))?;
    if expires_at.is_some() && old.robot_name.is_none() {
        return Err(CliError::Usage(format!("{id} is no robot's key, and only robots expire")));
    }
    // A key that cannot work would take the place of the one that `--expires` creates, because a robot has only two.
    if let Some(name) = old.robot_name.as_ref().filter(|_| expires_at.is_none())
        && robot::look_up(name, session).await.is_some_and(|robot| robot.expired)
    {
        return Err(CliError::Usage(format!("the robot '{name}' has expired: give it a new end with --expires WHEN")));
    }
    let file = write.map(PrivateFile::create).transpose()?;
    let input = CreateAccessKeyInput { robot_name: old.robot_name, expires_at };
    let made = match (old.account_id, old.user_name) {
        (Some(account_id), _) => session.call::<CreateAccountKey>(&CreateAccountKeyInput { account_id }).await,
        (None, Some(user)) => {
            create_user_key(session, user).await.map(|access_key| CreateAccessKeyOutput { access_key })
        }
        (None, None) => session.call::<CreateAccessKey>(&input).await,
    };
    let mut made = match made {
        Ok(made) => made,
        Err(error) => return Err(discard_file(file, error)),
    };
    let shown = output_secret(&mut made.access_key, file)?;
    let mut report = session.report(&made, || shown);
    if let Some(name) = &input.robot_name {
        report.notes.extend(robot::expiry_note(name, expires_at, session).await);
    }
    report.notes.push(format!(
        "once all clients use the new key, run `flotilla key disable {id}`, and if nothing breaks, \
         `flotilla key delete {id}`"
    ));
    Ok(report)
}

async fn create_user_key(session: &Session, user_name: String) -> Result<NewAccessKey, CliError> {
    let input = iam::CreateAccessKeyInput { user_name: Some(user_name) };
    let key = session.call::<iam::CreateAccessKey>(&input).await?.access_key;
    Ok(NewAccessKey {
        access_key_id: key.access_key_id.clone(),
        secret_access_key: key.secret_access_key.0.clone(),
        principal_arn: String::new(),
    })
}

async fn set_enabled(session: &Session, access_key_id: String, enabled: bool) -> Result<Report, CliError> {
    let input = UpdateAccessKeyInput { access_key_id, enabled: Some(enabled) };
    let done = session.call::<UpdateAccessKey>(&input).await?;
    let verb = if enabled { "enabled" } else { "disabled" };
    Ok(session.report(&done, || format!("{verb} {}\n", plain(&done.access_key.access_key_id))))
}

pub(super) fn list(listed: &KeyListing, now: Timestamp) -> String {
    let robot = |name: &str| listed.robots.iter().find(|robot| robot.robot_name == name);
    let rows = listed.access_keys.iter().map(|key| {
        let robot = key.robot_name.as_deref().and_then(robot);
        let state = match (key.enabled, robot.is_some_and(|robot| robot.expired)) {
            (false, _) => "disabled",
            (true, true) => "expired",
            (true, false) => "enabled",
        };
        let ends = robot.and_then(|robot| robot.expires_at).filter(|at| *at > now.seconds());
        [
            key.access_key_id.clone(),
            key.robot_name.as_ref().or(key.user_name.as_ref()).cloned().unwrap_or_else(|| "root".into()),
            state.to_owned(),
            match robot {
                Some(robot) => robot::rights(robot),
                None if key.account_id.is_some() => "replicate, as the registry policy says".into(),
                None if key.user_name.is_some() => "as its policies say".into(),
                None => "everything".into(),
            },
            ends.map_or_else(|| "-".into(), |at| format!("in {}", duration((at - now.seconds()) as u64))),
            age(key.created_at, now),
            key.last_used_at.map_or_else(|| "-".into(), |at| format!("{} ago", age(at, now))),
        ]
    });
    table(["KEY", "WHOSE", "STATE", "MAY", "ENDS", "AGE", "USED"], rows)
}

/// Removes the empty key file after creating the key has failed, and returns `error`.
pub(super) fn discard_file(file: Option<PrivateFile>, error: CliError) -> CliError {
    if let Some(file) = file {
        file.discard();
    }
    error
}

/// Returns the text to print for a new access key. This is the user's only chance to get the key's secret.
///
/// If `file` is given, the secret is written there and removed from `key`. Otherwise it is part of the returned text.
pub(super) fn output_secret(key: &mut NewAccessKey, file: Option<PrivateFile>) -> Result<String, CliError> {
    let Some(file) = file else {
        return Ok(facts([("key", Some(key.access_key_id.clone())), ("secret", Some(key.secret_access_key.clone()))])
            + "the secret is not shown again; `docker login` takes key and secret as user name and password\n");
    };
    let secret = std::mem::take(&mut key.secret_access_key);
    let text =
        format!("[default]\naws_access_key_id = {}\naws_secret_access_key = {secret}\n", plain(&key.access_key_id));
    let path = file.write(&text)?;
    Ok(facts([("key", Some(key.access_key_id.clone())), ("file", Some(path.display().to_string()))]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        fake_node::FakeNode,
        run::tests::{calls, execute_line},
    };

    const MADE: &str = r#"{"robot": {"robotName": "ci", "repositories": ["hub/*"], "createdAt": 1.0},
        "accessKey": {"accessKeyId": "AKIA1", "secretAccessKey": "hush", "principalArn": "arn:aws:iam::0:user/ci"}}"#;

    #[tokio::test]
    async fn a_robot_is_made_and_its_secret_shown_once() {
        let node = FakeNode::start(&[(200, MADE)]).await;
        let line = ["key", "create", "--pull-only", "--name", "ci", "--repositories", "hub/*"];
        let report = execute_line(&node, &line).await.unwrap();
        assert_eq!(
            report.text,
            "robot  ci\npulls  hub/*\nkey     AKIA1\nsecret  hush\nthe secret is not shown again; `docker login` takes \
             key and secret as user name and password\n"
        );
        let body = r#"{"robotName":"ci","repositories":["hub/*"]}"#;
        assert_eq!(calls(&node), [("CreateRobot".to_owned(), body.to_owned())]);
        let error = execute_line(&node, &["key", "create", "--name", "ci"]).await.unwrap_err();
        assert_eq!(error.code(), 2, "a key without stated permissions must be a usage error: {error}");
        assert_eq!(execute_line(&node, &["key", "create", "--user", "a", "--pull-only"]).await.unwrap_err().code(), 2);
    }

    #[tokio::test]
    async fn a_key_file_is_private_never_overwritten_and_removed_on_failure() {
        use std::os::unix::fs::PermissionsExt;
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("ci.key");
        let line = ["key", "create", "--pull-only", "--name", "ci", "--write", path.to_str().unwrap()];
        let node =
            FakeNode::start(&[(400, r#"{"__type": "EntityAlreadyExistsException", "message": "there"}"#), (200, MADE)])
                .await;
        assert!(execute_line(&node, &line).await.is_err());
        assert!(!path.exists());
        let report = execute_line(&node, &line).await.unwrap();
        assert!(!report.text.contains("hush"), "{}", report.text);
        let text = std::fs::read_to_string(&path).unwrap();
        assert_eq!(text, "[default]\naws_access_key_id = AKIA1\naws_secret_access_key = hush\n");
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        // An existing key file is never overwritten: the command fails before it calls the node.
        assert!(matches!(execute_line(&node, &line).await, Err(CliError::WriteFile { .. })));
        assert_eq!(calls(&node).len(), 2);
    }

    #[tokio::test]
    async fn keys_are_listed_with_their_permissions() {
        let keys = r#"{"accessKeys": [
            {"accessKeyId": "A", "enabled": true, "createdAt": 9e12},
            {"accessKeyId": "B", "robotName": "ci", "enabled": true, "createdAt": 9e12},
            {"accessKeyId": "C", "robotName": "old", "enabled": true, "createdAt": 9e12},
            {"accessKeyId": "D", "robotName": "ci", "enabled": false, "createdAt": 9e12},
            {"accessKeyId": "E", "userName": "dev", "enabled": true, "createdAt": 9e12, "lastUsedAt": 9e12}]}"#;
        let robots = r#"{"robots": [{"robotName": "ci", "repositories": ["hub/*"]},
            {"robotName": "old", "expired": true, "expiresAt": 1.0}]}"#;
        let node = FakeNode::start(&[(200, keys), (200, robots)]).await;
        let report = execute_line(&node, &["key", "list"]).await.unwrap();
        let text = "KEY  WHOSE  STATE     MAY                  ENDS  AGE  USED\n\
                    A    root   enabled   everything           -     0s   -\n\
                    B    ci     enabled   pull hub/*           -     0s   -\n\
                    C    old    expired   pull all             -     0s   -\n\
                    D    ci     disabled  pull hub/*           -     0s   -\n\
                    E    dev    enabled   as its policies say  -     0s   0s ago\n";
        assert_eq!(report.text, text);
    }

    #[tokio::test]
    async fn a_key_for_another_account_is_made_listed_and_rotated() {
        let keys = r#"{"accessKeys": [{"accessKeyId": "AKIA0", "accountId": "111111111111",
            "userName": "account 111111111111", "enabled": true}]}"#;
        let made = r#"{"accessKey": {"accessKeyId": "AKIA1", "principalArn": "arn:aws:iam::111111111111:root"}}"#;
        let node = FakeNode::start(&[(200, made), (200, keys), (200, made), (200, keys), (200, "{}")]).await;
        let report = execute_line(&node, &["key", "create", "--for-account", "111111111111"]).await.unwrap();
        assert!(report.notes[0].contains(r#"{"AWS":"arn:aws:iam::111111111111:root"}"#), "{:?}", report.notes);
        execute_line(&node, &["key", "rotate", "AKIA0"]).await.unwrap();
        let call = ("CreateAccountKey".to_owned(), r#"{"accountId":"111111111111"}"#.to_owned());
        assert_eq!([&calls(&node)[0], &calls(&node)[2]], [&call, &call]);
        let listed = execute_line(&node, &["key", "list"]).await.unwrap().text;
        assert!(listed.contains("account 111111111111  enabled  replicate,"), "{listed}");
    }

    #[tokio::test]
    async fn an_expired_robot_gets_no_key_that_could_not_work() {
        let keys = r#"{"accessKeys": [{"accessKeyId": "AKIA0", "robotName": "ci", "enabled": true}]}"#;
        let robots = r#"{"robots": [{"robotName": "ci", "expired": true, "expiresAt": 1.0}]}"#;
        let node = FakeNode::start(&[(200, keys), (200, robots), (200, "{}")]).await;
        let error = execute_line(&node, &["key", "rotate", "AKIA0"]).await.unwrap_err();
        assert!(error.to_string().contains("--expires") && calls(&node).len() == 2, "{error}");
    }

    #[tokio::test]
    async fn a_rotation_makes_a_key_of_the_same_principal_and_says_how_to_retire_the_old_one() {
        let keys = r#"{"accessKeys": [{"accessKeyId": "AKIA0", "robotName": "ci", "enabled": true}]}"#;
        let made = r#"{"accessKey": {"accessKeyId": "AKIA1", "secretAccessKey": "hush"}}"#;
        let node = FakeNode::start(&[(200, keys), (200, "{}"), (200, made), (200, "{}"), (200, keys)]).await;
        let report = execute_line(&node, &["key", "rotate", "AKIA0"]).await.unwrap();
        assert!(
            report.text.starts_with("key     AKIA1\nsecret  hush\nthe secret is not shown again"),
            "{}",
            report.text
        );
        assert!(report.notes.iter().any(|note| note.contains("flotilla key disable AKIA0")), "{:?}", report.notes);
        assert_eq!(calls(&node)[2], ("CreateAccessKey".to_owned(), r#"{"robotName":"ci"}"#.to_owned()));
        assert_eq!(execute_line(&node, &["key", "rotate", "AKIA9"]).await.unwrap_err().code(), 2);
    }
}

//! Operations on robots and access keys. A key's secret is returned only by the call that creates it.

use flotilla_base::shell_quote;

use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

const ROBOT_NAME_PATTERN: &str = "[A-Za-z0-9+=,.@_-]{1,64}";
const REPOSITORY_PATTERN: &str = "[a-z0-9._/*-]{1,256}";
const REPOSITORY_PATTERNS_MAX: usize = 100;
const ACCESS_KEY_ID_PATTERN: &str = "[A-Z0-9]{12,128}";
const PAGE_MAX: i64 = 1000;

operation!(
    /// Creates a robot and its first access key. A robot that pushes also needs `flotilla:CreatePushingRobot`.
    Flotilla::CreateRobot(CreateRobotInput) -> CreateRobotOutput, check = check_create_robot
);
operation!(
    /// Lists the robots.
    Flotilla::ListRobots(ListRobotsInput) -> ListRobotsOutput,
    check = |input| check_page(input.next_token.as_deref(), input.max_results)
);
operation!(
    /// Deletes a robot and its keys. Tokens issued for those keys become invalid immediately.
    Flotilla::DeleteRobot(DeleteRobotInput) -> DeleteRobotOutput, check = |input| robot_name(&input.robot_name)
);
operation!(
    /// Creates another access key for a robot or for root.
    Flotilla::CreateAccessKey(CreateAccessKeyInput) -> CreateAccessKeyOutput, check = check_create_key
);
operation!(
    /// Creates an access key with which another account replicates into this registry. It is not a member of
    /// `CreateAccessKey`, because an older node would ignore that and return a key for root.
    Flotilla::CreateAccountKey(CreateAccountKeyInput) -> CreateAccessKeyOutput,
    check = |input| matches("accountId", &input.account_id, 12..=12, |c| c.is_ascii_digit(), "[0-9]{12}")
);
operation!(
    /// Lists access keys, without their secrets.
    Flotilla::ListAccessKeys(ListAccessKeysInput) -> ListAccessKeysOutput,
    check = |input| check_page(input.next_token.as_deref(), input.max_results)
);
operation!(
    /// Enables or disables a key. Either change invalidates the tokens issued for the key so far.
    Flotilla::UpdateAccessKey(UpdateAccessKeyInput) -> UpdateAccessKeyOutput, check = check_update_key
);
operation!(
    /// Deletes an access key.
    Flotilla::DeleteAccessKey(DeleteAccessKeyInput) -> DeleteAccessKeyOutput,
    check = |input| access_key_id(&input.access_key_id)
);

shapes! {
    CreateRobotInput {
        /// Up to 64 letters, digits and characters of `+=,.@_-`.
        robot_name: String,
        /// Globs of the repositories that the robot may pull from, where `*` matches any text. An empty list allows
        /// all, or only `push_repositories` if there are any.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        repositories: Vec<String>,
        /// Globs of the repositories that the robot may push to, and also pull from. An empty list allows none.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        push_repositories: Vec<String>,
        + /// When the robot expires. Default: never.
        expires_at: f64,
    }

    CreateRobotOutput {
        robot: Robot,
        access_key: NewAccessKey,
    }

    Robot {
        robot_name: String,
        principal_arn: String,
        /// Globs of the repositories that the robot may pull from. An empty list allows all.
        repositories: Vec<String>,
        /// Globs of the repositories that it may push to and pull from. An empty list allows none.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        push_repositories: Vec<String>,
        + /// Absent if the robot never expires.
        expires_at: f64,
        expired: bool,
        created_at: f64,
    }

    ListRobotsInput {
        + next_token: String,
        + max_results: i64,
    }

    ListRobotsOutput {
        robots: Vec<Robot>,
        + next_token: String,
    }

    DeleteRobotInput {
        robot_name: String,
    }

    DeleteRobotOutput {}

    CreateAccessKeyInput {
        + /// The robot that gets the key. If absent, the key is for root.
        robot_name: String,
        + /// The robot's new expiry time. If the robot has already expired, its earlier keys are deleted.
        expires_at: f64,
    }

    CreateAccountKeyInput {
        /// The other account, as 12 digits.
        account_id: String,
    }

    CreateAccessKeyOutput {
        access_key: NewAccessKey,
    }

    ListAccessKeysInput {
        + next_token: String,
        + max_results: i64,
    }

    ListAccessKeysOutput {
        access_keys: Vec<AccessKey>,
        + next_token: String,
    }

    AccessKey {
        access_key_id: String,
        principal_arn: String,
        + /// The robot that owns the key, if it is a robot's.
        robot_name: String,
        + /// The user that owns the key, if it is a user's. A key without any owner belongs to root.
        user_name: String,
        + /// The other account that the key stands for, if any. `user_name` is then `account ID`.
        account_id: String,
        enabled: bool,
        created_at: f64,
        + /// When the key was last used, to the minute; absent if no use was recorded.
        last_used_at: f64,
    }

    UpdateAccessKeyInput {
        access_key_id: String,
        + /// Whether the key is accepted. This member is required.
        enabled: bool,
    }

    UpdateAccessKeyOutput {
        access_key: AccessKey,
    }

    DeleteAccessKeyInput {
        access_key_id: String,
    }

    DeleteAccessKeyOutput {}
}

/// A new access key with its secret. `Debug` omits the secret, so that it is not logged by accident.
#[derive(Clone, Default, PartialEq)]
pub struct NewAccessKey {
    /// The key's id, which is also the user name for `docker login`.
    pub access_key_id: String,
    /// The secret, which is also the password. It is never returned again.
    pub secret_access_key: String,
    pub principal_arn: String,
}

crate::shape::members!(NewAccessKey, "camelCase": access_key_id, secret_access_key, principal_arn);

impl NewAccessKey {
    /// Returns the command that signs docker in at `host` with this key.
    pub fn docker_login(&self, host: &str) -> String {
        let [secret, id, host] = [self.secret_access_key.as_str(), &self.access_key_id, host].map(shell_quote);
        format!("echo {secret} | docker login --username {id} --password-stdin {host}")
    }
}

impl std::fmt::Debug for NewAccessKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { access_key_id, principal_arn, .. } = self;
        f.debug_struct("NewAccessKey")
            .field("access_key_id", access_key_id)
            .field("principal_arn", principal_arn)
            .finish_non_exhaustive()
    }
}

fn check_create_robot(input: &CreateRobotInput) -> Checked {
    robot_name(&input.robot_name)?;
    check_globs("repositories", &input.repositories)?;
    check_globs("pushRepositories", &input.push_repositories)?;
    check_expiry("expiresAt", input.expires_at)
}

fn check_globs(member: &str, globs: &[String]) -> Checked {
    validate::count(member, globs, 0, REPOSITORY_PATTERNS_MAX)?;
    for (index, glob) in globs.iter().enumerate() {
        let member = format!("{member}.{}.member", index + 1);
        let is_letter = |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit() || b"._/*-".contains(&c);
        matches(&member, glob, 1..=256, is_letter, REPOSITORY_PATTERN)?;
    }
    Ok(())
}

pub(super) fn check_expiry(member: &str, expires_at: Option<f64>) -> Checked {
    match expires_at {
        // Reject implausible times, such as milliseconds passed as seconds.
        Some(at) if !(at.is_finite() && at > 0.0 && at < 1e11) => {
            Err(InvalidParameter::new(member, "must be seconds since 1970"))
        }
        _ => Ok(()),
    }
}

fn check_create_key(input: &CreateAccessKeyInput) -> Checked {
    if input.robot_name.is_none() && input.expires_at.is_some() {
        return Err(InvalidParameter::new("expiresAt", "must be given only for a robot"));
    }
    check_expiry("expiresAt", input.expires_at)?;
    input.robot_name.as_deref().map_or(Ok(()), robot_name)
}

fn check_update_key(input: &UpdateAccessKeyInput) -> Checked {
    access_key_id(&input.access_key_id)?;
    match input.enabled {
        Some(_) => Ok(()),
        None => Err(InvalidParameter::new("enabled", "must not be null")),
    }
}

pub(super) fn check_page(next_token: Option<&str>, max_results: Option<i64>) -> Checked {
    if next_token == Some("") {
        return Err(InvalidParameter::new("nextToken", "must have length greater than or equal to 1"));
    }
    match max_results {
        Some(max) if !(1..=PAGE_MAX).contains(&max) => {
            Err(InvalidParameter::new("maxResults", format!("must be between 1 and {PAGE_MAX}")))
        }
        _ => Ok(()),
    }
}

fn robot_name(name: &str) -> Checked {
    let is_letter = |c: u8| c.is_ascii_alphanumeric() || b"+=,.@_-".contains(&c);
    matches("robotName", name, 1..=64, is_letter, ROBOT_NAME_PATTERN)
}

fn access_key_id(id: &str) -> Checked {
    let is_letter = |c: u8| c.is_ascii_uppercase() || c.is_ascii_digit();
    matches("accessKeyId", id, 12..=128, is_letter, ACCESS_KEY_ID_PATTERN)
}

fn matches(
    member: &str,
    text: &str,
    len: std::ops::RangeInclusive<usize>,
    is_letter: impl Fn(u8) -> bool,
    pattern: &str,
) -> Checked {
    if len.contains(&text.len()) && text.bytes().all(is_letter) {
        return Ok(());
    }
    Err(InvalidParameter::new(member, format!("must satisfy regular expression '{pattern}'")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Operation;

    #[test]
    fn robot_names_globs_and_expiry_times_are_validated() {
        let robot = |name: &str, glob: &str, expires_at| {
            let repositories = vec![glob.to_owned()];
            let input = CreateRobotInput { robot_name: name.into(), repositories, expires_at, ..Default::default() };
            CreateRobot::check(&input).map_err(|error| error.member)
        };
        assert_eq!(robot("ci.bot+1@x", "team-*/app", Some(2e9)), Ok(()));
        for bad in ["", "a b", "a/b", "é", &"x".repeat(65)] {
            assert_eq!(robot(bad, "a", None), Err("robotName".into()), "{bad}");
        }
        for bad in ["", "A", "a b", &"x".repeat(257)] {
            assert_eq!(robot("ci", bad, None), Err("repositories.1.member".into()), "{bad}");
        }
        for bad in [0.0, -1.0, f64::NAN, f64::INFINITY, 1e300] {
            assert_eq!(robot("ci", "a", Some(bad)), Err("expiresAt".into()), "{bad}");
        }
        let push_repositories = vec!["Team/*".to_owned()];
        let pusher = CreateRobotInput { robot_name: "ci".into(), push_repositories, ..Default::default() };
        assert_eq!(CreateRobot::check(&pusher).unwrap_err().member, "pushRepositories.1.member");
        let for_root = CreateAccessKeyInput { robot_name: None, expires_at: Some(2e9) };
        assert_eq!(CreateAccessKey::check(&for_root).unwrap_err().member, "expiresAt");
        let update = UpdateAccessKeyInput { access_key_id: "AKIA00000000".into(), enabled: None };
        assert_eq!(UpdateAccessKey::check(&update).unwrap_err().member, "enabled");
        for max_results in [0, 1001] {
            let input = ListAccessKeysInput { max_results: Some(max_results), next_token: None };
            assert!(ListAccessKeys::check(&input).is_err());
        }
    }

    #[test]
    fn debug_shows_no_secret() {
        let key = NewAccessKey { secret_access_key: "hush".into(), ..NewAccessKey::default() };
        let shown = format!("{:?}", CreateAccessKeyOutput { access_key: key });
        assert!(!shown.contains("hush"), "{shown}");
    }
}

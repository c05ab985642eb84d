//! `flotilla secret`: manages the credentials of upstream registries. These commands send secret values to the node,
//! but never print them.

use std::path::Path;

use clap::{Args, Subcommand};
use flotilla_aws::{
    ErrorCode, Operation,
    flotilla::{DescribeRemotes, DescribeRemotesInput, RemoteDescription},
    secretsmanager::{
        CreateSecret, CreateSecretInput, DeleteSecret, DeleteSecretInput, DescribeSecret, DescribeSecretInput,
        DescribeSecretOutput, ListSecrets, ListSecretsInput, ListSecretsOutput, NAME_PREFIX, PutSecretValue,
        PutSecretValueInput, Sensitive,
    },
};
use flotilla_base::{ByteLen, Timestamp};

use super::login_options::PasswordArgs;
use crate::{
    client::CallError,
    error::CliError,
    files::input,
    output::{age, facts, plain, table},
    session::{Report, Session, paged},
};

/// Maximum length of a password or token. No registry uses longer ones.
const MAX_PASSWORD_BYTES: u64 = 16 << 10;
/// Maximum size of a password file. It leaves room for the longest password in UTF-16, and for blank lines.
const PASSWORD_FILE_LIMIT: ByteLen = ByteLen::kib(64);

#[derive(Subcommand, Clone, Debug)]
pub enum SecretCommand {
    /// Store a credential, or replace it
    #[command(after_long_help = "Examples:\n  \
        echo \"$TOKEN\" | flotilla secret create hub --username robot --password-stdin\n  \
        flotilla secret create hub --username robot --password-file token.txt\n  \
        flotilla secret create ecr --aws-access-key-id AKIA… --password-file secret-access-key.txt\n\n\
        Then: flotilla rule create docker-hub --secret hub, or for an existing rule: flotilla rule \
        update docker-hub --secret hub\n\n\
        A new value is used at once. In the AWS API the credential is called ecr-pullthroughcache/NAME.")]
    #[command(visible_alias = "update")]
    Create(PutSecret),
    /// List the credentials, without their values
    List,
    /// Show a credential without its value
    Show {
        /// Name of the credential
        name: String,
    },
    /// Remove a credential after 30 days; the cache rules, migrations and remotes that use it stop at once
    #[command(after_long_help = "Stored images are still served. During the 30 days, \
        `aws secretsmanager restore-secret` cancels the removal.")]
    Delete {
        /// Name of the credential
        name: String,
        /// Remove it at once and for good
        #[arg(long)]
        now: bool,
    },
}

#[derive(Args, Clone, Debug)]
#[command(group = clap::ArgGroup::new("who").required(true))]
#[command(group = clap::ArgGroup::new("password").required(true))]
pub struct PutSecret {
    /// Name of the credential; AWS calls it ecr-pullthroughcache/NAME
    name: String,
    #[command(flatten)]
    given: PasswordArgs,
}

paged!(ListSecrets, secret_list);

pub(crate) async fn run(command: SecretCommand, session: &Session) -> Result<Report, CliError> {
    match command {
        SecretCommand::Create(PutSecret { name, given }) => {
            let (value, note) = given.read()?;
            let mut report = match put(&name, value, session).await? {
                Stored::Replaced(put) => session.report(&put, || format!("{} has a new value\n", plain(&put.name))),
                Stored::Created(made) => session.report(&made, || {
                    let name = short(&made.name);
                    format!(
                        "{} is stored\nuse it with `flotilla rule create … --secret {name}`, or \
                         `flotilla rule update PREFIX --secret {name}`\n",
                        plain(&made.name)
                    )
                }),
            };
            report.notes.extend(note);
            Ok(report)
        }
        SecretCommand::List => {
            let input = ListSecretsInput { include_planned_deletion: Some(true), ..ListSecretsInput::default() };
            let secrets = session.call_all::<ListSecrets>(input).await?;
            Ok(session.report(&secrets, || list(&secrets, session.now)))
        }
        SecretCommand::Show { name } => {
            let secret = session.call::<DescribeSecret>(&DescribeSecretInput { secret_id: full_name(&name) }).await?;
            // The remotes are a detail, for which the caller may lack the permission.
            let remotes = session.call::<DescribeRemotes>(&DescribeRemotesInput {}).await.unwrap_or_default().remotes;
            Ok(session.report(&secret, || show(&secret, &remotes, session.now)))
        }
        SecretCommand::Delete { name, now } => {
            let deleted = delete(&name, now, session).await?;
            let when = if now { "now" } else { "in 30 days; its rules do not use it any more" };
            Ok(session.report(&deleted, || format!("{} is deleted {when}\n", plain(&deleted.name))))
        }
    }
}

pub(super) enum Stored {
    Created(<CreateSecret as Operation>::Output),
    Replaced(<PutSecretValue as Operation>::Output),
}

/// Gives the secret `name` a new value, and creates the secret if necessary.
pub(super) async fn put(name: &str, value: String, session: &Session) -> Result<Stored, CliError> {
    let (name, secret_string) = (full_name(name), Some(Sensitive(value)));
    let input =
        PutSecretValueInput { secret_id: name.clone(), secret_string: secret_string.clone(), ..Default::default() };
    match session.call::<PutSecretValue>(&input).await {
        Err(error) if is_missing(&error) => {
            let input = CreateSecretInput { name, secret_string, ..CreateSecretInput::default() };
            session.call::<CreateSecret>(&input).await.map(Stored::Created)
        }
        put => put.map(Stored::Replaced),
    }
}

pub(super) async fn delete(
    name: &str,
    now: bool,
    session: &Session,
) -> Result<<DeleteSecret as Operation>::Output, CliError> {
    let input = DeleteSecretInput {
        secret_id: full_name(name),
        force_delete_without_recovery: now.then_some(true),
        ..DeleteSecretInput::default()
    };
    session.call::<DeleteSecret>(&input).await
}

/// Returns the short name in a secret's full ARN.
pub(crate) fn name_in(arn: &str) -> &str {
    let name = arn.split_once(NAME_PREFIX).map_or(arn, |(_, name)| name);
    name.rsplit_once('-').map_or(name, |(name, _suffix)| name)
}

/// Looks up the ARN of the secret `name`. Cache rules refer to secrets by ARN.
pub(crate) async fn arn(name: &str, session: &Session) -> Result<String, CliError> {
    let secret = session.call::<DescribeSecret>(&DescribeSecretInput { secret_id: full_name(name) }).await;
    match secret {
        Ok(secret) => Ok(secret.arn),
        Err(error) if is_missing(&error) => Err(CliError::Outcome(format!(
            "there is no secret {name}: create it with `flotilla secret create {name} --username USER --password-stdin`"
        ))),
        Err(error) => Err(error),
    }
}

fn is_missing(error: &CliError) -> bool {
    matches!(error, CliError::Call(CallError::Service { code, .. }) if code == ErrorCode::RESOURCE_NOT_FOUND.0)
}

fn full_name(name: &str) -> String {
    if name.starts_with("arn:") || name.starts_with(NAME_PREFIX) {
        name.to_owned()
    } else {
        format!("{NAME_PREFIX}{name}")
    }
}

fn short(name: &str) -> String {
    plain(name.strip_prefix(NAME_PREFIX).unwrap_or(name))
}

/// Returns a note for the user if the secret begins or ends with a space. The space is kept because it may be intended,
/// but it may also be a mistake: `echo TOKEN > FILE` on Windows adds one.
pub(crate) fn note_on_spaces(secret: &str) -> Option<String> {
    (secret.trim() != secret)
        .then(|| "the secret begins or ends with a space, which was stored as part of it".to_owned())
}

/// Reads a secret of one line from a file, or from standard input if `path` is `-`.
pub(crate) fn read_file(path: &Path) -> Result<String, CliError> {
    let text = input::secret(path, PASSWORD_FILE_LIMIT)?;
    let usage = |why: String| Err(CliError::Usage(format!("the password in {} {why}", input::name(path).display())));
    if text.is_empty() {
        return usage("is empty".to_owned());
    }
    if text.len() as u64 > MAX_PASSWORD_BYTES {
        return usage(format!("is longer than {MAX_PASSWORD_BYTES} bytes"));
    }
    if text.chars().any(char::is_control) {
        return usage("has more than one line, or a control character".to_owned());
    }
    Ok(text)
}

fn list(secrets: &ListSecretsOutput, now: Timestamp) -> String {
    table(
        ["NAME", "VALUE", "STATE", "CHANGED"],
        secrets.secret_list.iter().map(|secret| {
            let has_value = secret.secret_versions_to_stages.values().flatten().any(|stage| stage == "AWSCURRENT");
            [
                short(&secret.name),
                if has_value { "sealed" } else { "none" }.to_owned(),
                if secret.deleted_date.is_some() { "scheduled for deletion" } else { "in use" }.to_owned(),
                age(secret.last_changed_date, now),
            ]
        }),
    )
}

fn show(secret: &DescribeSecretOutput, remotes: &[RemoteDescription], now: Timestamp) -> String {
    // The region in an ARN depends on the call that returned it.
    let is_this = |arn: &String| arn.rsplit(':').next() == secret.arn.rsplit(':').next();
    let remotes = remotes.iter().filter(|remote| remote.credential_arn.as_ref().is_some_and(is_this));
    let remotes: Vec<_> = remotes.map(|remote| format!("{} (remote {})", remote.host, remote.name)).collect();
    let ago = |then: f64| format!("{} ago", age(then, now));
    let stages = secret.version_ids_to_stages.iter().map(|(id, stages)| format!("{id} ({})", stages.join(", ")));
    let tags: Vec<_> = secret.tags.iter().map(|tag| format!("{}={}", tag.key, tag.value)).collect();
    facts([
        ("name", Some(secret.name.clone())),
        ("arn", Some(secret.arn.clone())),
        ("description", secret.description.clone()),
        ("writes to", (!remotes.is_empty()).then(|| remotes.join(", "))),
        ("versions", Some(stages.collect::<Vec<_>>().join("; "))),
        ("tags", (!tags.is_empty()).then(|| tags.join(", "))),
        ("created", Some(ago(secret.created_date))),
        ("changed", Some(ago(secret.last_changed_date))),
        ("deleted", secret.deleted_date.map(ago)),
    ])
}

#[cfg(test)]
mod tests {
    use crate::{
        fake_node::FakeNode,
        run::tests::{calls, execute_line},
    };

    const MISSING: (u16, &str) = (400, r#"{"__type": "ResourceNotFoundException", "message": "no"}"#);

    fn file(text: &str) -> (tempfile::TempDir, String) {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("password");
        std::fs::write(&path, text).unwrap();
        let path = path.display().to_string();
        (folder, path)
    }

    #[tokio::test]
    async fn put_replaces_a_value_or_makes_the_secret() {
        let (_folder, path) = file("hunter2\n");
        let name = "ecr-pullthroughcache/hub";
        let made = format!(r#"{{"ARN": "arn", "Name": "{name}", "VersionId": "v"}}"#);
        let node = FakeNode::start(&[MISSING, (200, &made)]).await;
        let line = ["secret", "put", "hub", "--username", "robot", "--password-file", &path];
        let report = execute_line(&node, &line).await.unwrap();
        assert!(report.text.contains("--secret hub") && !report.text.contains("hunter2"), "{}", report.text);
        let value = r#"{\"accessToken\":\"hunter2\",\"username\":\"robot\"}"#;
        let sent = [
            ("PutSecretValue".to_owned(), format!(r#"{{"SecretId":"{name}","SecretString":"{value}"}}"#)),
            ("CreateSecret".to_owned(), format!(r#"{{"Name":"{name}","SecretString":"{value}"}}"#)),
        ];
        assert_eq!(calls(&node), sent);
    }

    #[test]
    fn encoding_and_line_endings_are_not_part_of_the_password() {
        let (_folder, path) = file("");
        let utf16: Vec<u8> = "\u{feff}hunter2\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [&b"\xef\xbb\xbfhunter2"[..], b"hunter2\r\n\r\n", b"\nhunter2\n \n", &utf16] {
            std::fs::write(&path, bytes).unwrap();
            assert_eq!(super::read_file(path.as_ref()).unwrap(), "hunter2", "{bytes:?}");
        }
    }

    #[tokio::test]
    async fn aws_keys_can_be_stored_as_a_credential() {
        let (_folder, path) = file("secret-key ");
        let put = (200, r#"{"ARN": "arn", "Name": "ecr-pullthroughcache/e", "VersionId": "v", "VersionStages": []}"#);
        let node = FakeNode::start(&[put]).await;
        let line = ["secret", "put", "e", "--aws-access-key-id", "AKID", "--password-file", &path];
        let notes = execute_line(&node, &line).await.unwrap().notes;
        assert!(notes[0].contains("ends with a space"), "{notes:?}");
        let body = calls(&node).remove(0).1;
        assert!(body.contains(r#"{\"accessKeyId\":\"AKID\",\"secretAccessKey\":\"secret-key \"}"#), "{body}");
    }

    #[tokio::test]
    async fn a_password_must_be_one_line_from_exactly_one_source() {
        let node = FakeNode::start(&[]).await;
        for text in ["", "\n", "a\nb\n", "a\0"] {
            let (_folder, path) = file(text);
            let line = ["secret", "put", "hub", "--username", "u", "--password-file", &path];
            assert_eq!(execute_line(&node, &line).await.unwrap_err().code(), 2, "{text:?}");
        }
        for line in [
            &["secret", "put", "hub", "--username", "u"][..],
            &["secret", "put", "hub", "--password-stdin"],
            &["secret", "put", "hub", "--username", "u", "--aws-access-key-id", "x", "--password-stdin"],
            &["secret", "put", "hub", "--username", "u", "--password-stdin", "--password-file", "x"],
        ] {
            assert_eq!(execute_line(&node, line).await.unwrap_err().code(), 2, "{line:?}");
        }
    }

    #[tokio::test]
    async fn secrets_are_listed_and_shown() {
        let entry =
            r#"{"ARN": "arn:x", "Name": "ecr-pullthroughcache/hub", "LastChangedDate": 9e12, "CreatedDate": 9e12"#;
        let listed = format!(
            r#"{{"SecretList": [{entry}, "SecretVersionsToStages": {{"v": ["AWSCURRENT"]}}}}, {entry}, "DeletedDate": 9e12}}]}}"#
        );
        let shown = format!(r#"{entry}, "VersionIdsToStages": {{"v": ["AWSCURRENT"]}}}}"#);
        let remotes = r#"{"remotes": [{"name": "dr", "host": "h", "credentialArn": "arn:x"}, {"name": "other"}]}"#;
        let node = FakeNode::start(&[(200, &listed), (200, &shown), (200, remotes)]).await;
        let report = execute_line(&node, &["secret", "list"]).await.unwrap();
        assert_eq!(
            report.text,
            "NAME  VALUE   STATE                   CHANGED\n\
             hub   sealed  in use                  0s\n\
             hub   none    scheduled for deletion  0s\n"
        );
        let report = execute_line(&node, &["secret", "show", "hub"]).await.unwrap();
        assert!(report.text.contains("writes to  h (remote dr)\nversions   v (AWSCURRENT)\n"), "{}", report.text);
    }
}

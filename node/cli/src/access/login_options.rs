//! The options by which a command signs a job in to another registry.

use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args};
use serde_json::json;

use super::secret;
use crate::{error::CliError, files::input, session::Session};

/// A user name or an access key id, with its password. The command that has these options defines the groups `who` and
/// `password`.
#[derive(Args, Clone, Debug)]
pub struct PasswordArgs {
    /// User name at the other registry
    #[arg(long, group = "who", value_name = "USER")]
    username: Option<String>,
    /// Access key id for Amazon ECR; give its secret access key as the password
    #[arg(long, group = "who", value_name = "ID")]
    aws_access_key_id: Option<String>,
    /// File with the session token that belongs to the access key
    #[arg(long, requires = "aws_access_key_id", value_name = "FILE")]
    aws_session_token_file: Option<PathBuf>,
    /// Read the password or token from standard input
    #[arg(long, group = "password")]
    password_stdin: bool,
    /// Read the password or token from a file
    #[arg(long, group = "password", value_name = "FILE")]
    password_file: Option<PathBuf>,
}

impl PasswordArgs {
    /// Reads the password. Returns the secret's JSON value, and a note if the password looks mistaken.
    pub(super) fn read(&self) -> Result<(String, Option<String>), CliError> {
        let password = secret::read_file(self.password_file.as_deref().unwrap_or(Path::new(input::STDIN)))?;
        let value = match (&self.aws_access_key_id, &self.aws_session_token_file) {
            (Some(id), Some(file)) => {
                json!({"accessKeyId": id, "secretAccessKey": password, "sessionToken": secret::read_file(file)?})
            }
            (Some(id), None) => json!({"accessKeyId": id, "secretAccessKey": password}),
            (None, _) => json!({"username": self.username, "accessToken": password}),
        };
        Ok((value.to_string(), secret::note_on_spaces(&password)))
    }
}

/// A stored secret, a role, or a password to store. Without any of them, the job does not sign in.
#[derive(Args, Clone, Debug)]
#[command(group = ArgGroup::new("who").requires("password"))]
#[command(group = ArgGroup::new("password").requires("who"))]
pub struct LoginArgs {
    /// Sign in with this credential of `flotilla secret create`
    #[arg(long, value_name = "NAME", conflicts_with_all = ["role", "who", "password"])]
    secret: Option<String>,
    /// Sign in to Amazon ECR with this role, which must be in the nodes' aws.allowed_roles
    #[arg(long, value_name = "ARN", conflicts_with_all = ["who", "password"])]
    role: Option<String>,
    #[command(flatten)]
    given: PasswordArgs,
}

/// The members that name a login in a call.
#[derive(Debug, Default)]
pub(crate) struct StoredLogin {
    pub(crate) credential_arn: Option<String>,
    pub(crate) custom_role_arn: Option<String>,
    pub(crate) notes: Vec<String>,
    /// Whether this command has created the secret.
    is_new: bool,
}

impl LoginArgs {
    pub(crate) fn reads_stdin(&self) -> bool {
        self.given.password_stdin || self.given.password_file.as_deref() == Some(Path::new(input::STDIN))
    }

    /// Returns the login for `host`. A password is first stored as the secret `PURPOSE/HOST`. The name contains the
    /// host, so that a password never replaces one that is sent to another host.
    pub(crate) async fn store(&self, purpose: &str, host: &str, session: &Session) -> Result<StoredLogin, CliError> {
        if let Some(name) = &self.secret {
            return Ok(StoredLogin { credential_arn: Some(secret::arn(name, session).await?), ..Default::default() });
        }
        if self.given.username.is_none() && self.given.aws_access_key_id.is_none() {
            return Ok(StoredLogin { custom_role_arn: self.role.clone(), ..Default::default() });
        }
        let name = secret_name(purpose, host)?;
        let (value, note) = self.given.read()?;
        let (arn, is_new) = match secret::put(&name, value, session).await? {
            secret::Stored::Created(made) => (made.arn, true),
            secret::Stored::Replaced(put) => (put.arn, false),
        };
        let notes = [format!("the password is stored as the secret {name}")].into_iter().chain(note).collect();
        Ok(StoredLogin { credential_arn: Some(arn), custom_role_arn: None, notes, is_new })
    }
}

impl StoredLogin {
    /// Passes on the result of the call that uses the login. If the call was refused, a secret that was created for it
    /// is deleted again.
    pub(crate) async fn undo_if_refused<T>(
        &self,
        result: Result<T, CliError>,
        session: &Session,
    ) -> Result<T, CliError> {
        // After a transient error, the call may have been carried out.
        if let (Err(error), Some(arn)) = (&result, self.credential_arn.as_ref().filter(|_| self.is_new))
            && !error.is_transient()
        {
            // The caller may lack the permission. The refusal is the more useful error.
            let _ = secret::delete(arn, true, session).await;
        }
        result
    }
}

fn secret_name(purpose: &str, host: &str) -> Result<String, CliError> {
    let host = ["https://", "http://"].iter().find_map(|scheme| host.strip_prefix(scheme)).unwrap_or(host);
    let host = host.trim_end_matches('/').to_ascii_lowercase();
    // A mistaken URL may contain a password, which must not become part of a name.
    match host.chars().all(|c| c.is_ascii_alphanumeric() || ".-:[]".contains(c)) {
        true => Ok(format!("{purpose}/{}", host.replace([':', '[', ']'], "_"))),
        false => Err(CliError::Usage("HOST must be a host with an optional port, without a path".to_owned())),
    }
}

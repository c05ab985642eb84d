//! The commands that manage the policies of a user or a role. *Holder* means either of the two.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use flotilla_aws::ecr::Tag;

use crate::{error::CliError, files::input};

#[derive(Subcommand, Clone, Debug)]
pub enum HolderPolicyCommand {
    /// Add an inline policy, or replace the one of the same name
    #[command(visible_alias = "update")]
    Create {
        /// Name of the user or role
        name: String,
        /// Name of the policy
        policy: String,
        /// File with the document (JSON), `-` for standard input
        file: PathBuf,
    },
    /// Print an inline policy
    Show {
        /// Name of the user or role
        name: String,
        /// Name of the policy
        policy: String,
    },
    /// Remove an inline policy
    Delete {
        /// Name of the user or role
        name: String,
        /// Name of the policy
        policy: String,
    },
    /// Attach a managed policy
    #[command(after_long_help = "Example:\n  flotilla user policy attach dev ReadOnly\n\n\
        Built in are PullOnly, ReadOnly, PowerUser, FullAccess and Administrator, also under AWS's names. \
        A team has PREFIX-read and PREFIX-write. \
        `aws iam create-policy` creates managed policies of your own.")]
    Attach {
        /// Name of the user or role
        name: String,
        /// Name or ARN of the policy, such as ReadOnly
        #[arg(value_name = "POLICY")]
        arn: String,
    },
    /// Detach a managed policy
    Detach {
        /// Name of the user or role
        name: String,
        /// Name or ARN of the policy
        #[arg(value_name = "POLICY")]
        arn: String,
    },
}

/// Defines three functions, either for users or for roles:
/// - `run_policy` executes a [`HolderPolicyCommand`].
/// - `policies` lists the policies of a user or role.
/// - `strip` removes all of them.
///
/// The arguments name the IAM operations that these functions call.
macro_rules! policy_commands {
    ($kind:ident: $put:ident $get:ident $delete:ident $list:ident $attach:ident $detach:ident $attached:ident) => {
        async fn run_policy(
            command: $crate::access::holder::HolderPolicyCommand,
            session: &$crate::session::Session,
        ) -> Result<$crate::session::Report, $crate::error::CliError> {
            use flotilla_aws::iam::$kind as of;
            use $crate::{
                access::holder::{HolderPolicyCommand as Command, read_document},
                output::plain,
            };

            match command {
                Command::Create { name: owner, policy: policy_name, file } => {
                    let policy_document = read_document(&file)?;
                    let named = of::PolicyNamed { owner: owner.clone(), policy_name: policy_name.clone() };
                    let existed = session.call::<of::$get>(&named).await.is_ok();
                    let input = of::PolicyToPut { owner, policy_name, policy_document };
                    let done = session.call::<of::$put>(&input).await?;
                    let (policy, owner) = (plain(&input.policy_name), plain(&input.owner));
                    let mut report = session.report(&done, || format!("{owner} has the policy {policy}\n"));
                    report.notes.extend(existed.then(|| "the policy already existed, and is replaced".to_owned()));
                    Ok($crate::access::policy::with_warnings(report, &input.policy_document, session).await)
                }
                Command::Show { name: owner, policy: policy_name } => {
                    let shown = session.call::<of::$get>(&of::PolicyNamed { owner, policy_name }).await?;
                    Ok(session.report(&shown, || $crate::output::plain_lines(&shown.policy_document.0) + "\n"))
                }
                Command::Delete { name: owner, policy: policy_name } => {
                    let input = of::PolicyNamed { owner, policy_name };
                    let done = session.call::<of::$delete>(&input).await?;
                    let (policy, owner) = (plain(&input.policy_name), plain(&input.owner));
                    Ok(session.report(&done, || format!("removed the policy {policy} from {owner}\n")))
                }
                Command::Attach { name: owner, arn } => {
                    let policy_arn = $crate::access::policy_name::resolve(&arn, session).await?;
                    let input = of::PolicyAt { owner, policy_arn };
                    let done = session.call::<of::$attach>(&input).await?;
                    let (arn, owner) = (plain(&input.policy_arn), plain(&input.owner));
                    Ok(session.report(&done, || format!("attached {arn} to {owner}\n")))
                }
                Command::Detach { name: owner, arn } => {
                    let policy_arn = $crate::access::policy_name::resolve(&arn, session).await?;
                    let input = of::PolicyAt { owner, policy_arn };
                    let done = session.call::<of::$detach>(&input).await?;
                    let (arn, owner) = (plain(&input.policy_arn), plain(&input.owner));
                    Ok(session.report(&done, || format!("detached {arn} from {owner}\n")))
                }
            }
        }

        /// Returns the names of the inline policies and the ARNs of the attached policies of the user or role `name`.
        async fn policies(
            name: &str,
            session: &$crate::session::Session,
        ) -> Result<(Vec<String>, Vec<String>), $crate::error::CliError> {
            use flotilla_aws::iam::$kind as of;

            let input = of::Listing { owner: name.to_owned(), ..of::Listing::default() };
            let put = session.call::<of::$list>(&input).await?.policy_names;
            let attached = session.call::<of::$attached>(&input).await?.attached_policies;
            Ok((put, attached.into_iter().map(|policy| policy.policy_arn).collect()))
        }

        /// Deletes all inline policies of the user or role `name`, and detaches all its managed policies. A user or
        /// role cannot be deleted while it has policies.
        async fn strip(name: &str, session: &$crate::session::Session) -> Result<(), $crate::error::CliError> {
            use flotilla_aws::iam::$kind as of;

            let (put, attached) = policies(name, session).await?;
            for policy_name in put {
                session.call::<of::$delete>(&of::PolicyNamed { owner: name.to_owned(), policy_name }).await?;
            }
            for policy_arn in attached {
                session.call::<of::$detach>(&of::PolicyAt { owner: name.to_owned(), policy_arn }).await?;
            }
            Ok(())
        }
    };
}
pub(crate) use policy_commands;

/// Reads a policy document without parsing it. An empty file is an error.
pub(crate) fn read_document(path: &Path) -> Result<String, CliError> {
    let text = input::read(path, input::DOCUMENT_LIMIT)?;
    if text.trim().is_empty() {
        return Err(CliError::Usage(format!("{} is empty", input::name(path).display())));
    }
    Ok(text)
}

/// Parses a tag written as `KEY=VALUE`.
pub(crate) fn tag(text: &str) -> Result<Tag, String> {
    let (key, value) = text.split_once('=').ok_or("write it as KEY=VALUE")?;
    Ok(Tag { key: key.to_owned(), value: value.to_owned() })
}

/// Joins the items with spaces for display, or returns `None` if there are none.
pub(crate) fn listed(items: &[String]) -> Option<String> {
    (!items.is_empty()).then(|| items.join(" "))
}

pub(crate) fn tags_text(tags: &[Tag]) -> Option<String> {
    listed(&tags.iter().map(|tag| format!("{}={}", tag.key, tag.value)).collect::<Vec<_>>())
}

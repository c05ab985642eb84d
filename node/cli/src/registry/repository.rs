use clap::Subcommand;
use flotilla_aws::{
    ecr::{
        CreateRepository, CreateRepositoryInput, DeleteRepository, DeleteRepositoryInput, DescribeRepositories, setting,
    },
    flotilla::{DescribeRepositorySettings, DescribeRepositorySettingsInput, RepositorySettings},
};
use flotilla_base::Timestamp;
use serde_json::Value;

use super::{
    gate::{self, GateOptions},
    repository_list::{self, ListOptions},
    setting_options::SettingOptions,
};
use crate::{
    error::CliError,
    in_use, names,
    output::{age, facts, plain, yes_no},
    session::{Report, Session, paged},
};

#[derive(Subcommand, Clone, Debug)]
pub enum RepositoryCommand {
    /// Create a repository
    #[command(after_long_help = "Example:\n  \
        flotilla repository create team/app --mutability immutable --scan-on-push --kms-key alias/team\n\n\
        A template that is applied for create-repository supplies the settings that are not given.")]
    Create {
        /// Name of the repository
        name: String,
        #[command(flatten)]
        settings: SettingOptions,
    },
    /// List the repositories with their size, pulls and worst finding
    List(ListOptions),
    /// Show the settings of a repository, and whether it is encrypted
    Show {
        /// Name of the repository
        name: String,
    },
    /// Delete a repository
    #[command(after_long_help = "If a cache rule covers the repository, the next pull from it creates it again.")]
    Delete {
        /// Name of the repository
        name: String,
        /// Delete it even if it contains images
        #[arg(long)]
        force: bool,
    },
    /// The earlier spelling of `flotilla gate`
    #[command(hide = true)]
    Gate(GateOptions),
}

paged!(DescribeRepositories, repositories);
paged!(DescribeRepositorySettings, repository_settings);

pub(crate) async fn run(command: RepositoryCommand, session: &Session) -> Result<Report, CliError> {
    match command {
        RepositoryCommand::Create { name, settings } => create(name, settings, session).await,
        RepositoryCommand::List(options) => repository_list::run(options, session).await,
        RepositoryCommand::Show { name } => match names::repository(&name, session).await {
            // The node refuses a bad name, which gives the released exit code.
            Err(CliError::Usage(_)) => show(name, session).await,
            found => show(found?, session).await,
        },
        RepositoryCommand::Gate(options) => gate::run_options(options, session).await,
        RepositoryCommand::Delete { name, force } => {
            let name = names::repository(&name, session).await?;
            let uses = if force { in_use::first_uses(session, &name, &Default::default()).await } else { Vec::new() };
            let warning = in_use::deletion_warning(&format!("an image of {name}"), &uses);
            let input = DeleteRepositoryInput { repository_name: name, registry_id: None, force };
            let output = session.call_patiently::<DeleteRepository>(&input).await?;
            let mut report =
                session.report(&output, || format!("deleted {}\n", plain(&output.repository.repository_name)));
            report.notes.extend(warning);
            Ok(report)
        }
    }
}

async fn create(name: String, options: SettingOptions, session: &Session) -> Result<Report, CliError> {
    let settings = options.convert()?;
    let input = CreateRepositoryInput {
        repository_name: name,
        registry_id: None,
        tags: settings.resource_tags,
        image_tag_mutability: settings.image_tag_mutability,
        image_tag_mutability_exclusion_filters: settings.exclusion_filters,
        image_scanning_configuration: settings.scanning,
        encryption_configuration: settings.encryption_configuration,
    };
    let output = session.call::<CreateRepository>(&input).await?;
    Ok(session.report(&output, || format!("created {}\n", plain(&output.repository.repository_name))))
}

async fn show(name: String, session: &Session) -> Result<Report, CliError> {
    let input = DescribeRepositorySettingsInput { repository_name: Some(name.clone()), ..Default::default() };
    // An older node ignores the name and lists all repositories.
    let all = session.call_all::<DescribeRepositorySettings>(input).await?.repository_settings;
    let found = all.into_iter().find(|settings| settings.repository.repository_name == name);
    let settings = found.ok_or_else(|| CliError::Outcome(format!("there is no repository '{name}'")))?;
    Ok(session.report(&settings, || settings_text(&settings, session.now)))
}

fn settings_text(settings: &RepositorySettings, now: Timestamp) -> String {
    let repository = &settings.repository;
    let joined = |items: Vec<String>| (!items.is_empty()).then(|| items.join(", "));
    let filters = repository.image_tag_mutability_exclusion_filters.iter().flatten();
    let tags = joined(settings.tags.iter().map(|tag| format!("{}={}", tag.key, tag.value)).collect());
    // A policy may span lines, so it is shown as compact JSON.
    let policy = |text: &Option<String>| {
        let text = text.as_deref().unwrap_or("none");
        Some(serde_json::from_str::<Value>(text).map_or_else(|_| text.to_owned(), |policy| policy.to_string()))
    };
    facts([
        ("repository", Some(repository.repository_name.clone())),
        ("uri", Some(repository.repository_uri.clone())),
        ("arn", Some(repository.repository_arn.clone())),
        ("age", Some(age(repository.created_at, now))),
        ("mutability", Some(repository.image_tag_mutability.clone())),
        ("excluded tags", joined(filters.map(|filter| filter.filter.clone()).collect())),
        ("scan on push", Some(yes_no(repository.image_scanning_configuration.scan_on_push))),
        ("encryption type", Some(repository.encryption_configuration.encryption_type.clone())),
        ("encrypted", Some(encrypted_fact(settings))),
        ("closed", settings.key_problem.clone()),
        ("tags", tags.or_else(|| Some("none".to_owned()))),
        ("policy", policy(&settings.repository_policy)),
        ("lifecycle policy", policy(&settings.lifecycle_policy)),
    ])
}

/// Says whether the repository's blobs are really encrypted, and with which key.
fn encrypted_fact(settings: &RepositorySettings) -> String {
    let configuration = &settings.repository.encryption_configuration;
    let key = configuration.kms_key.as_deref().unwrap_or("alias/aws/ecr");
    match (settings.encrypted_with.as_deref(), configuration.encryption_type.starts_with("KMS")) {
        (Some("KMS_KEY"), _) => format!("yes, with the KMS key {key}"),
        (Some("CLUSTER_KEY"), true) => format!("yes, with the cluster's key, but not with the KMS key {key}"),
        (Some("CLUSTER_KEY"), false) => "yes, with the cluster's key".to_owned(),
        (Some("NONE"), true) => format!("no: it names the KMS key {key}, but was created without being bound to it"),
        (Some("NONE"), false) => format!("no: the account setting {} is off", setting::AES256_ENCRYPTION),
        (Some(other), _) => other.to_owned(),
        (None, _) => "no: this node's release does not encrypt".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::{
        fake_node::FakeNode,
        run::tests::{calls, execute_line},
    };

    /// The reply of a node that does not list figures.
    const UNKNOWN: (u16, &str) = (400, r#"{"__type": "UnknownOperationException"}"#);

    /// The reply of a node that ignores `repositoryName`.
    fn settings() -> String {
        let repository = |name: &str, kind: &str, encrypted_with: Option<&str>| {
            let key = (kind == "KMS").then_some("arn:k");
            json!({"repositoryName": name, "repositoryUri": format!("h/{name}"), "repositoryArn": "arn:r",
                "createdAt": 9e12, "imageTagMutability": "MUTABLE", "encryptedWith": encrypted_with,
                "encryptionConfiguration": {"encryptionType": kind, "kmsKey": key}})
        };
        let mut closed = repository("closed", "KMS", Some("KMS_KEY"));
        closed["keyProblem"] = "the key is disabled".into();
        closed["tags"] = json!([{"Key": "a", "Value": "b"}]);
        closed["repositoryPolicy"] = "{\n  \"Statement\": []\n}".into();
        let all = [
            repository("plain", "AES256", Some("NONE")),
            repository("aes", "AES256", Some("CLUSTER_KEY")),
            repository("kms", "KMS", Some("KMS_KEY")),
            repository("unbound", "KMS", Some("NONE")),
            repository("other", "KMS", Some("CLUSTER_KEY")),
            repository("old", "KMS", None),
            closed,
        ];
        json!({ "repositorySettings": all }).to_string()
    }

    #[tokio::test]
    async fn repositories_are_listed_with_their_real_encryption() {
        let node = FakeNode::start(&[UNKNOWN, (200, &settings()), UNKNOWN, (200, &settings())]).await;
        let text = execute_line(&node, &["repository", "list"]).await.unwrap().text;
        let figures_at = text.find("SIZE").unwrap();
        assert_eq!(
            text.lines().map(|line| format!("{}\n", line[..figures_at].trim_end())).collect::<String>(),
            "REPOSITORY  URI        MUTABILITY  AGE  ENCRYPTION\n\
             plain       h/plain    MUTABLE     0s   none\n\
             aes         h/aes      MUTABLE     0s   AES256\n\
             kms         h/kms      MUTABLE     0s   KMS\n\
             unbound     h/unbound  MUTABLE     0s   none (not with its KMS key)\n\
             other       h/other    MUTABLE     0s   AES256 (not with its KMS key)\n\
             old         h/old      MUTABLE     0s   none (not with its KMS key)\n\
             closed      h/closed   MUTABLE     0s   KMS (key unusable)\n"
        );
        let text = execute_line(&node, &["repository", "list", "--json"]).await.unwrap().text;
        let listed = &serde_json::from_str::<Value>(&text).unwrap()["repositories"][2];
        assert_eq!((&listed["repositoryUri"], &listed["encryptedWith"]), (&json!("h/kms"), &json!("KMS_KEY")));
    }

    #[tokio::test]
    async fn listing_needs_no_permission_for_the_settings() {
        let denied = (400, r#"{"__type": "AccessDeniedException", "message": "no"}"#);
        let node = FakeNode::start(&[UNKNOWN, denied, (200, r#"{"repositories": [{"repositoryName": "ab"}]}"#)]).await;
        let text = execute_line(&node, &["repository", "list"]).await.unwrap().text;
        assert!(text.contains("\nab ") && text.contains(" unknown "), "{text}");
    }

    #[tokio::test]
    async fn show_says_whether_and_with_which_key_a_repository_is_encrypted() {
        let node = FakeNode::answering(|_| Some((200, settings()))).await;
        assert_eq!(
            execute_line(&node, &["repository", "show", "closed"]).await.unwrap().text,
            "repository        closed\n\
             uri               h/closed\n\
             arn               arn:r\n\
             age               0s\n\
             mutability        MUTABLE\n\
             scan on push      no\n\
             encryption type   KMS\n\
             encrypted         yes, with the KMS key arn:k\n\
             closed            the key is disabled\n\
             tags              a=b\n\
             policy            {\"Statement\":[]}\n\
             lifecycle policy  none\n"
        );
        assert_eq!(calls(&node)[0].1, r#"{"repositoryName":"closed"}"#);
        for (name, expected) in [
            ("plain", "no: the account setting AES256_ENCRYPTION is off"),
            ("aes", "yes, with the cluster's key\n"),
            ("unbound", "no: it names the KMS key arn:k"),
            ("other", "but not with the KMS key arn:k"),
            ("old", "no: this node's release does not encrypt"),
        ] {
            let text = execute_line(&node, &["repository", "show", name]).await.unwrap().text;
            assert!(text.contains(expected), "{text}");
        }
        assert_eq!(execute_line(&node, &["repository", "show", "missing"]).await.unwrap_err().code(), 1);
    }

    #[tokio::test]
    async fn creation_sends_only_the_given_settings() {
        let node = FakeNode::answering(|_| Some((200, r#"{"repository": {"repositoryName": "ab"}}"#.into()))).await;
        assert_eq!(execute_line(&node, &["repository", "create", "ab"]).await.unwrap().text, "created ab\n");
        let line = "repository create ab --mutability immutable --scan-on-push=false --kms-key alias/k --tag a=b";
        execute_line(&node, &line.split(' ').collect::<Vec<_>>()).await.unwrap();
        let sent: Vec<Value> = calls(&node).iter().map(|(_, body)| serde_json::from_str(body).unwrap()).collect();
        let all = json!({"repositoryName": "ab", "imageTagMutability": "IMMUTABLE",
            "tags": [{"Key": "a", "Value": "b"}], "imageScanningConfiguration": {"scanOnPush": false},
            "encryptionConfiguration": {"encryptionType": "KMS", "kmsKey": "alias/k"}});
        assert_eq!(sent, [json!({"repositoryName": "ab"}), all]);
    }

    #[tokio::test]
    async fn deletion_is_forced_only_with_the_flag() {
        let reply = r#"{"repository": {"repositoryName": "ab"}}"#;
        let uses = r#"{"uses": [{"clusterName": "prod"}]}"#;
        let node = FakeNode::start(&[(200, reply), (200, uses), (200, reply)]).await;
        assert_eq!(execute_line(&node, &["repository", "delete", "ab"]).await.unwrap().text, "deleted ab\n");
        let forced = execute_line(&node, &["repository", "delete", "ab", "--force"]).await.unwrap();
        assert!(forced.notes[0].starts_with("warning: an image of ab is in use"), "{:?}", forced.notes);
        let bodies: Vec<String> = calls(&node).into_iter().step_by(2).map(|(_, body)| body).collect();
        assert_eq!(bodies, [r#"{"repositoryName":"ab","force":false}"#, r#"{"repositoryName":"ab","force":true}"#]);
    }
}

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use flotilla_aws::ecr::{
    CreateRepositoryCreationTemplate, CreateRepositoryCreationTemplateInput, DeleteRepositoryCreationTemplate,
    DeleteRepositoryCreationTemplateInput, DescribeRepositoryCreationTemplates,
    DescribeRepositoryCreationTemplatesInput, RepositoryCreationTemplate, UpdateRepositoryCreationTemplate,
    UpdateRepositoryCreationTemplateInput,
};
use flotilla_base::Timestamp;

use super::setting_options::{SettingOptions, Settings, convert_if_given};
use crate::{
    access::policy::with_warnings,
    error::CliError,
    files::input,
    output::{age, plain, table},
    session::{Report, Session, paged},
    settings::Environment,
};

#[derive(Subcommand, Clone, Debug)]
pub enum TemplateCommand {
    /// Set how repositories below a prefix are configured when they are created
    #[command(after_long_help = "Examples:\n  \
        flotilla template create docker-hub --mutability immutable --exclude-tag 'latest*'\n  \
        flotilla template create ROOT --tag team=platform   # every name no other template covers\n  \
        flotilla template create team --applied-for create-on-push # `docker push …/team/app` \
        creates its repository\n  \
        flotilla template create team --applied-for create-repository --kms-key alias/team # made by hand")]
    Create {
        /// Prefix of the repository names that the template covers, or ROOT for all names that no other template covers
        prefix: String,
        #[command(flatten)]
        fields: TemplateFields,
    },
    /// List the templates
    List,
    /// Remove a template; repositories made from it stay as they are
    Delete {
        /// Prefix of the template, as `flotilla template list` shows it
        prefix: String,
    },
    /// Change the given settings of a template; existing repositories do not change
    Update {
        /// Prefix of the template, as `flotilla template list` shows it
        prefix: String,
        #[command(flatten)]
        fields: TemplateFields,
    },
}

#[derive(Args, Clone, Debug, Default)]
pub struct TemplateFields {
    /// When to use the template (repeatable); for `create` the default is pull-through-cache
    #[arg(long, value_name = "SCENARIO")]
    pub applied_for: Vec<Scenario>,
    /// Description of at most 256 characters; an empty text clears it
    #[arg(long)]
    pub description: Option<String>,
    #[command(flatten)]
    pub settings: SettingOptions,
    /// File with the repository policy (JSON); an empty file clears it
    #[arg(long, value_name = "FILE")]
    pub repository_policy: Option<PathBuf>,
    /// File with the lifecycle policy (JSON); an empty file clears it
    #[arg(long, value_name = "FILE")]
    pub lifecycle_policy: Option<PathBuf>,
}

#[derive(ValueEnum, Clone, Copy, Debug)]
pub enum Scenario {
    PullThroughCache,
    Replication,
    CreateOnPush,
    CreateRepository,
}

impl Scenario {
    fn name(self) -> String {
        match self {
            Self::PullThroughCache => "PULL_THROUGH_CACHE",
            Self::Replication => "REPLICATION",
            Self::CreateOnPush => "CREATE_ON_PUSH",
            Self::CreateRepository => "CREATE_REPOSITORY",
        }
        .to_owned()
    }
}

paged!(DescribeRepositoryCreationTemplates, repository_creation_templates);

pub(crate) async fn run(
    command: TemplateCommand,
    session: &Session,
    environment: &Environment,
) -> Result<Report, CliError> {
    match command {
        TemplateCommand::Create { prefix, fields } => {
            let fields = Fields::of(fields, environment)?;
            let applied_for = fields.applied_for.or_else(|| Some(vec![Scenario::PullThroughCache.name()]));
            let input = CreateRepositoryCreationTemplateInput {
                prefix,
                description: fields.description,
                encryption_configuration: fields.settings.encryption_configuration,
                resource_tags: fields.settings.resource_tags,
                image_tag_mutability: fields.settings.image_tag_mutability,
                image_tag_mutability_exclusion_filters: fields.settings.exclusion_filters,
                repository_policy: fields.repository_policy,
                lifecycle_policy: fields.lifecycle_policy,
                applied_for,
                custom_role_arn: None,
                image_scanning_configuration: fields.settings.scanning,
            };
            let output = session.call::<CreateRepositoryCreationTemplate>(&input).await?;
            let report = session.report(&output, || confirmation("added", &output.repository_creation_template));
            Ok(with_warnings(report, input.repository_policy.as_deref().unwrap_or_default(), session).await)
        }
        TemplateCommand::List => {
            let input = DescribeRepositoryCreationTemplatesInput::default();
            let output = session.call_all::<DescribeRepositoryCreationTemplates>(input).await?;
            Ok(session.report(&output, || list(&output.repository_creation_templates, session.now)))
        }
        TemplateCommand::Delete { prefix } => {
            let input = DeleteRepositoryCreationTemplateInput { prefix };
            let output = session.call::<DeleteRepositoryCreationTemplate>(&input).await?;
            Ok(session.report(&output, || confirmation("removed", &output.repository_creation_template)))
        }
        TemplateCommand::Update { prefix, fields } => {
            let fields = Fields::of(fields, environment)?;
            let input = UpdateRepositoryCreationTemplateInput {
                prefix,
                description: fields.description,
                encryption_configuration: fields.settings.encryption_configuration,
                resource_tags: fields.settings.resource_tags,
                image_tag_mutability: fields.settings.image_tag_mutability,
                image_tag_mutability_exclusion_filters: fields.settings.exclusion_filters,
                repository_policy: fields.repository_policy,
                lifecycle_policy: fields.lifecycle_policy,
                applied_for: fields.applied_for,
                custom_role_arn: None,
                image_scanning_configuration: fields.settings.scanning,
            };
            let output = session.call::<UpdateRepositoryCreationTemplate>(&input).await?;
            let report = session.report(&output, || confirmation("updated", &output.repository_creation_template));
            Ok(with_warnings(report, input.repository_policy.as_deref().unwrap_or_default(), session).await)
        }
    }
}

/// [`TemplateFields`] converted to the form that the API expects.
struct Fields {
    applied_for: Option<Vec<String>>,
    description: Option<String>,
    repository_policy: Option<String>,
    lifecycle_policy: Option<String>,
    settings: Settings,
}

impl Fields {
    fn of(fields: TemplateFields, environment: &Environment) -> Result<Self, CliError> {
        let read = |path: Option<PathBuf>| {
            path.map(|path| {
                input::file(&environment.path(&path), input::DOCUMENT_LIMIT)
                    .map_err(|source| CliError::ReadFile { path, source })
            })
            .transpose()
        };
        Ok(Self {
            applied_for: convert_if_given(fields.applied_for, |scenario| Ok(scenario.name()))?,
            description: fields.description,
            repository_policy: read(fields.repository_policy)?,
            lifecycle_policy: read(fields.lifecycle_policy)?,
            settings: fields.settings.convert()?,
        })
    }
}

fn confirmation(what: &str, template: &RepositoryCreationTemplate) -> String {
    format!("{what} {}\n", plain(&template.prefix))
}

fn list(templates: &[RepositoryCreationTemplate], now: Timestamp) -> String {
    table(
        ["PREFIX", "APPLIED FOR", "MUTABILITY", "ENCRYPTION", "POLICIES", "AGE"],
        templates.iter().map(|template| {
            let mut policies = vec![];
            if template.repository_policy.as_deref().is_some_and(|text| !text.is_empty()) {
                policies.push("repository");
            }
            if template.lifecycle_policy.as_deref().is_some_and(|text| !text.is_empty()) {
                policies.push("lifecycle");
            }
            if template.image_scanning_configuration.as_ref().is_some_and(|scanning| scanning.scan_on_push) {
                policies.push("scan-on-push");
            }
            let encryption = template.encryption_configuration.as_ref().map_or("", |e| e.encryption_type.as_str());
            [
                template.prefix.clone(),
                template.applied_for.join(","),
                template.image_tag_mutability.clone(),
                if encryption.is_empty() { "AES256" } else { encryption }.to_owned(),
                if policies.is_empty() { "-".into() } else { policies.join(",") },
                age(template.created_at, now),
            ]
        }),
    )
}

#[cfg(test)]
mod tests {
    use crate::{
        fake_node::FakeNode,
        run::tests::{calls, execute_line},
    };

    const REPLY: &str = r#"{"repositoryCreationTemplate": {"prefix": "docker-hub"}}"#;

    #[tokio::test]
    async fn options_become_the_members_of_a_template() {
        let node = FakeNode::start(&[(200, REPLY), (200, REPLY)]).await;
        let line = "template add docker-hub --mutability immutable --exclude-tag latest* --tag a=b=c --encryption KMS \
                    --kms-key k --description x";
        let report = execute_line(&node, &line.split_whitespace().collect::<Vec<_>>()).await.unwrap();
        assert_eq!(report.text, "added docker-hub\n");
        execute_line(&node, &["template", "update", "docker-hub", "--description", ""]).await.unwrap();
        let calls = calls(&node);
        assert_eq!(
            calls[0].1,
            r#"{"prefix":"docker-hub","description":"x","encryptionConfiguration":{"encryptionType":"KMS","kmsKey":"k"},"resourceTags":[{"Key":"a","Value":"b=c"}],"imageTagMutability":"IMMUTABLE_WITH_EXCLUSION","imageTagMutabilityExclusionFilters":[{"filterType":"WILDCARD","filter":"latest*"}],"appliedFor":["PULL_THROUGH_CACHE"]}"#
        );
        assert_eq!(calls[1].1, r#"{"prefix":"docker-hub","description":""}"#);
    }

    #[tokio::test]
    async fn a_template_can_give_a_key_to_repositories_created_by_hand() {
        let node = FakeNode::start(&[(200, REPLY)]).await;
        let line = ["template", "add", "team", "--applied-for", "create-repository", "--kms-key", "alias/team"];
        execute_line(&node, &line).await.unwrap();
        assert_eq!(
            calls(&node)[0].1,
            r#"{"prefix":"team","encryptionConfiguration":{"encryptionType":"KMS","kmsKey":"alias/team"},"appliedFor":["CREATE_REPOSITORY"]}"#
        );
    }

    #[tokio::test]
    async fn templates_are_listed_as_a_table() {
        let reply = r#"{"repositoryCreationTemplates": [{"prefix": "ROOT", "appliedFor": ["PULL_THROUGH_CACHE", "REPLICATION"],
            "imageTagMutability": "MUTABLE", "lifecyclePolicy": "{}", "createdAt": 9e12}]}"#;
        let node = FakeNode::start(&[(200, reply)]).await;
        let report = execute_line(&node, &["template", "list"]).await.unwrap();
        assert_eq!(
            report.text,
            "PREFIX  APPLIED FOR                     MUTABILITY  ENCRYPTION  POLICIES   AGE\n\
             ROOT    PULL_THROUGH_CACHE,REPLICATION  MUTABLE     AES256      lifecycle  0s\n"
        );
    }

    #[tokio::test]
    async fn bad_options_send_nothing() {
        let node = FakeNode::start(&[]).await;
        for line in [
            &["template", "add", "a", "--tag", "novalue"][..],
            &["template", "add", "a", "--exclude-tag", "x"],
            &["template", "add", "a", "--encryption", "ROT13"],
            &["template", "add", "a", "--repository-policy", "/nowhere/at/all"],
        ] {
            assert_eq!(execute_line(&node, line).await.unwrap_err().code(), 2, "{line:?}");
        }
        assert_eq!(node.calls().len(), 0);
    }
}

use clap::Subcommand;
use flotilla_aws::flotilla::{DescribeQuotas, DescribeQuotasInput, PutQuota, PutQuotaInput, Quota};

use crate::{
    error::CliError,
    output::{plain, table},
    session::{Report, Session},
};

#[derive(Subcommand, Clone, Debug)]
pub enum QuotaCommand {
    /// List the limits of the registry
    List,
    /// Set a limit
    Set {
        /// Name of the limit, as `flotilla quota list` shows it
        name: String,
        /// The new limit; without it, the default is restored
        value: Option<u64>,
    },
}

pub(crate) async fn run(command: QuotaCommand, session: &Session) -> Result<Report, CliError> {
    match command {
        QuotaCommand::List => {
            let output = session.call::<DescribeQuotas>(&DescribeQuotasInput {}).await?;
            Ok(session.report(&output, || list(&output.quotas)))
        }
        QuotaCommand::Set { name, value } => {
            let output = session.call::<PutQuota>(&PutQuotaInput { name, value }).await?;
            Ok(session.report(&output, || format!("{} is {}\n", plain(&output.name), output.value)))
        }
    }
}

fn list(quotas: &[Quota]) -> String {
    table(
        ["QUOTA", "VALUE", "DEFAULT", "OF"],
        quotas.iter().map(|quota| {
            [quota.name.clone(), quota.value.to_string(), quota.default.to_string(), quota.description.clone()]
        }),
    )
}

#[cfg(test)]
mod tests {
    use crate::{
        fake_node::FakeNode,
        run::tests::{calls, execute_line},
    };

    #[tokio::test]
    async fn quotas_are_listed_and_set() {
        let quota = r#"{"name": "templates", "description": "templates", "value": 5, "default": 10000}"#;
        let set = r#"{"name": "templates", "value": 10000}"#;
        let node = FakeNode::start(&[(200, &format!(r#"{{"quotas": [{quota}]}}"#)), (200, set)]).await;
        let listed = execute_line(&node, &["quota", "list"]).await.unwrap().text;
        assert_eq!(listed, "QUOTA      VALUE  DEFAULT  OF\ntemplates  5      10000    templates\n");
        let set = execute_line(&node, &["quota", "set", "templates"]).await.unwrap().text;
        assert_eq!(set, "templates is 10000\n");
        assert_eq!(calls(&node)[1].1, r#"{"name":"templates"}"#);
    }
}

use clap::Subcommand;
use flotilla_aws::{
    ErrorCode,
    flotilla::{
        BYTES_QUOTA, DescribeQuotas, DescribeQuotasInput, DescribeUsage, DescribeUsageInput, PrefixUsage, PutQuota,
        PutQuotaInput, Quota,
    },
    validate::InvalidParameter,
};
use flotilla_base::ByteLen;
use serde::Serialize;

use crate::{
    error::CliError,
    output::{plain, table},
    session::{Report, Session, paged},
};

#[derive(Subcommand, Clone, Debug)]
pub enum QuotaCommand {
    /// List the limits of the registry, and the bytes below prefixes
    List {
        /// Show only the bytes of this prefix, of those directly below it, and of the limited ones above and below it
        #[arg(long)]
        prefix: Option<String>,
    },
    /// Set a limit
    #[command(after_long_help = "Examples:\n  \
        flotilla quota update repositories 200000\n  \
        flotilla quota update --prefix team/ bytes 10GiB\n\n\
        The limit `bytes` applies to the pushed images below a prefix, and counts a shared layer once. It refuses \
        pushes, never pulls.")]
    Update {
        /// Name of the limit, as `flotilla quota list` shows it, or `bytes`
        name: String,
        /// The new limit; without it, the default is restored, and `bytes` has no limit
        #[arg(value_parser = read_value)]
        value: Option<u64>,
        /// The prefix whose bytes are limited, such as team/, or ROOT for the whole registry
        #[arg(long)]
        prefix: Option<String>,
    },
}

/// The parts of `quota list` that the caller may read.
#[derive(Serialize)]
struct Listing {
    #[serde(skip_serializing_if = "Option::is_none")]
    quotas: Option<Vec<Quota>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    prefixes: Option<Vec<PrefixUsage>>,
}

paged!(DescribeUsage, prefixes);

pub(crate) async fn run(command: QuotaCommand, session: &Session) -> Result<Report, CliError> {
    match command {
        QuotaCommand::List { prefix } => list(prefix, session).await,
        QuotaCommand::Update { name, value, prefix } => {
            // An older node would ignore the prefix, and set the limit for the whole registry.
            if prefix.is_some() && name != BYTES_QUOTA {
                return Err(InvalidParameter::new("prefix", "applies only to the quota 'bytes'").into());
            }
            let output = session.call::<PutQuota>(&PutQuotaInput { name, value, prefix }).await?;
            Ok(session.report(&output, || match (output.prefix.as_deref().map(plain), output.value) {
                (None, value) => format!("{} is {value}\n", plain(&output.name)),
                (Some(prefix), 0) => format!("{prefix} has no limit\n"),
                (Some(prefix), value) => format!("the limit of {prefix} is {}\n", ByteLen(value)),
            }))
        }
    }
}

fn read_value(text: &str) -> Result<u64, &'static str> {
    text.parse().map(|size: ByteLen| size.0).map_err(|_| "write a number, or a size such as 10GB or 10Gi")
}

async fn list(prefix: Option<String>, session: &Session) -> Result<Report, CliError> {
    let quotas = match prefix {
        Some(_) => None,
        // The member of a team may read only its usage.
        None => match session.call::<DescribeQuotas>(&DescribeQuotasInput {}).await {
            Err(error) if error.is_access_denied() => None,
            output => Some(output?.quotas),
        },
    };
    let input = DescribeUsageInput { prefix, next_token: None, max_results: Some(1_000) };
    let is_unavailable = |error: &CliError| {
        let is_too_old = [Some(ErrorCode::UNKNOWN_OPERATION.0), Some("ConflictException")];
        error.is_access_denied() || is_too_old.contains(&error.service_code())
    };
    let (prefixes, note) = match session.call_all::<DescribeUsage>(input).await {
        Err(error) if quotas.is_some() && is_unavailable(&error) => (None, Some(format!("no usage is shown: {error}"))),
        output => (Some(output?.prefixes), None),
    };
    let listing = Listing { quotas, prefixes };
    let mut report = session.report(&listing, || {
        let tables = [listing.quotas.as_deref().map(quota_table), listing.prefixes.as_deref().map(usage_table)];
        tables.into_iter().flatten().collect::<Vec<_>>().join("\n")
    });
    report.notes.extend(note);
    Ok(report)
}

fn quota_table(quotas: &[Quota]) -> String {
    table(
        ["QUOTA", "VALUE", "DEFAULT", "OF"],
        quotas.iter().map(|quota| {
            [quota.name.clone(), quota.value.to_string(), quota.default.to_string(), quota.description.clone()]
        }),
    )
}

fn usage_table(prefixes: &[PrefixUsage]) -> String {
    let row = |usage: &PrefixUsage| {
        let share = |limit: u64| format!("{}%", u128::from(usage.pushed_bytes) * 100 / u128::from(limit.max(1)));
        [
            usage.prefix.clone(),
            ByteLen(usage.size_bytes).to_string(),
            ByteLen(usage.pushed_bytes).to_string(),
            usage.limit_bytes.map_or_else(|| "none".to_owned(), |limit| ByteLen(limit).to_string()),
            usage.limit_bytes.map_or_else(|| "-".to_owned(), share),
        ]
    };
    table(["PREFIX", "SIZE", "PUSHED", "LIMIT", "USED"], prefixes.iter().map(row))
}

#[cfg(test)]
mod tests {
    use crate::{
        fake_node::FakeNode,
        run::tests::{calls, execute_line},
    };

    #[tokio::test]
    async fn quotas_are_listed_and_set_on_a_node_without_usage() {
        let quota = r#"{"name": "templates", "description": "templates", "value": 5, "default": 10000}"#;
        let (set, unknown) = (r#"{"name": "templates", "value": 10000}"#, r#"{"__type": "UnknownOperationException"}"#);
        let node = FakeNode::start(&[(200, &format!(r#"{{"quotas": [{quota}]}}"#)), (400, unknown), (200, set)]).await;
        let listed = execute_line(&node, &["quota", "list"]).await.unwrap().text;
        assert_eq!(listed, "QUOTA      VALUE  DEFAULT  OF\ntemplates  5      10000    templates\n");
        assert!(execute_line(&node, &["quota", "set", "--prefix", "team/", "templates", "5"]).await.is_err());
        let set = execute_line(&node, &["quota", "set", "templates"]).await.unwrap().text;
        assert_eq!(set, "templates is 10000\n");
        assert_eq!(calls(&node)[2].1, r#"{"name":"templates"}"#);
    }

    #[tokio::test]
    async fn a_prefix_is_limited_and_listed_for_a_caller_who_may_read_only_usage() {
        let usage =
            r#"{"prefixes": [{"prefix": "team/", "sizeBytes": 2048, "pushedBytes": 1024, "limitBytes": 4096}]}"#;
        let set = r#"{"name": "bytes", "value": 10737418240, "prefix": "team/"}"#;
        let node = FakeNode::start(&[(200, set), (400, r#"{"__type": "AccessDeniedException"}"#), (200, usage)]).await;
        let set = execute_line(&node, &["quota", "set", "--prefix", "team/", "bytes", "10GiB"]).await.unwrap().text;
        assert_eq!(set, "the limit of team/ is 10 GiB\n");
        assert_eq!(calls(&node)[0].1, r#"{"name":"bytes","value":10737418240,"prefix":"team"}"#);
        let listed = execute_line(&node, &["quota", "list"]).await.unwrap().text;
        assert_eq!(listed, "PREFIX  SIZE   PUSHED  LIMIT  USED\nteam/   2 KiB  1 KiB   4 KiB  25%\n");
    }
}

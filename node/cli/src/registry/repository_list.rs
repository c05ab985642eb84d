//! Lists repositories with their figures.

use clap::{Args, ValueEnum};
use flotilla_aws::{
    ErrorCode,
    ecr::{DescribeRepositories, DescribeRepositoriesInput},
    flotilla::{
        DescribeRepositorySettings, DescribeRepositorySettingsInput, ListRepositorySummaries,
        ListRepositorySummariesInput, ListRepositorySummariesOutput, RepositoryOrder, RepositorySettings,
        RepositorySummary,
    },
};
use flotilla_base::{ByteLen, Timestamp};

use crate::{
    error::CliError,
    output::{age, table},
    session::{Report, Session, paged},
};

/// The most repositories that the API returns at a time.
const MAX_PAGE_SIZE: u32 = 1_000;

#[derive(Args, Clone, Debug)]
pub struct ListOptions {
    /// The order; the highest or latest figure comes first
    #[arg(long, value_enum)]
    sort: Option<Sort>,
    /// List only the repositories whose name contains this text
    #[arg(long, value_name = "TEXT")]
    search: Option<String>,
    /// List only the repositories below this prefix, such as team/
    #[arg(long)]
    prefix: Option<String>,
    /// List only the first COUNT repositories
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    limit: Option<u32>,
}

#[derive(ValueEnum, Clone, Copy, Debug)]
enum Sort {
    Name,
    Size,
    /// The number of pulls in the last 30 days
    Pulls,
    LastPull,
    WorstFinding,
}

paged!(ListRepositorySummaries, repositories);

pub(super) async fn run(options: ListOptions, session: &Session) -> Result<Report, CliError> {
    let is_plain = matches!(options, ListOptions { sort: None, search: None, prefix: None, limit: None });
    let repositories = match fetch(options, session).await {
        Err(error) if is_plain && error.service_code() == Some(ErrorCode::UNKNOWN_OPERATION.0) => {
            fetch_from_older_node(session).await?
        }
        repositories => repositories?,
    };
    let listing = ListRepositorySummariesOutput { repositories, next_token: None };
    let header =
        ["REPOSITORY", "URI", "MUTABILITY", "AGE", "ENCRYPTION", "SIZE", "PULLS", "LAST PULL", "WORST FINDING"];
    Ok(session.report(&listing, || table(header, listing.repositories.iter().map(|listed| row(listed, session.now)))))
}

async fn fetch(options: ListOptions, session: &Session) -> Result<Vec<RepositorySummary>, CliError> {
    let mut input = ListRepositorySummariesInput {
        text: options.search,
        prefix: options.prefix,
        sort_by: options.sort.map(|sort| match sort {
            Sort::Name => RepositoryOrder::Name,
            Sort::Size => RepositoryOrder::Size,
            Sort::Pulls => RepositoryOrder::Pulls,
            Sort::LastPull => RepositoryOrder::LastPull,
            Sort::WorstFinding => RepositoryOrder::WorstFinding,
        }),
        next_token: None,
        max_results: Some(options.limit.unwrap_or(MAX_PAGE_SIZE).min(MAX_PAGE_SIZE).into()),
    };
    let Some(limit) = options.limit.map(|limit| limit as usize) else {
        return Ok(session.call_all::<ListRepositorySummaries>(input).await?.repositories);
    };
    let mut all = Vec::new();
    loop {
        let page = session.call::<ListRepositorySummaries>(&input).await?;
        all.extend(page.repositories);
        if all.len() >= limit || page.next_token.is_none() {
            all.truncate(limit);
            return Ok(all);
        } else if page.next_token == input.next_token {
            return Err(CliError::Pages);
        }
        input.next_token = page.next_token;
    }
}

/// Lists the repositories of a node that has no figures.
async fn fetch_from_older_node(session: &Session) -> Result<Vec<RepositorySummary>, CliError> {
    match session.call_all::<DescribeRepositorySettings>(DescribeRepositorySettingsInput::default()).await {
        // Robots, and users with only ECR's permissions, may list repositories but not their settings.
        Err(error) if error.is_access_denied() => {
            let output = session.call_all::<DescribeRepositories>(DescribeRepositoriesInput::default()).await?;
            let listed = |repository| RepositorySummary { repository, ..Default::default() };
            Ok(output.repositories.into_iter().map(listed).collect())
        }
        settings => {
            let listed = |settings: RepositorySettings| RepositorySummary {
                repository: settings.repository,
                encrypted_with: settings.encrypted_with.or_else(|| Some("NONE".to_owned())),
                key_problem: settings.key_problem,
                ..Default::default()
            };
            Ok(settings?.repository_settings.into_iter().map(listed).collect())
        }
    }
}

fn row(listed: &RepositorySummary, now: Timestamp) -> [String; 9] {
    let (repository, or_dash) = (&listed.repository, |cell: Option<String>| cell.unwrap_or_else(|| "-".to_owned()));
    // The size needs the same permission as the last pull, so it tells "never" from "not shown". A pull's time is
    // recorded later than its count, and not at all for an excluded principal.
    let never = listed.size_bytes.map(|_| if listed.pulls > Some(0) { "not recorded yet" } else { "never" }.to_owned());
    [
        repository.repository_name.clone(),
        repository.repository_uri.clone(),
        repository.image_tag_mutability.clone(),
        age(repository.created_at, now),
        encryption_cell(listed),
        or_dash(listed.size_bytes.map(|size| ByteLen(size).to_string())),
        or_dash(listed.pulls.map(|pulls| pulls.to_string())),
        or_dash(listed.last_pulled_at.map(|at| format!("{} ago", age(at, now))).or(never)),
        or_dash(listed.worst_finding.as_ref().map(|worst| worst.to_lowercase().replace('_', " "))),
    ]
}

fn encryption_cell(listed: &RepositorySummary) -> String {
    let kind = &listed.repository.encryption_configuration.encryption_type;
    let unused = if kind.starts_with("KMS") { " (not with its KMS key)" } else { "" };
    match listed.encrypted_with.as_deref() {
        Some("KMS_KEY") if listed.key_problem.is_some() => format!("{kind} (key unusable)"),
        Some("KMS_KEY") => kind.clone(),
        Some("CLUSTER_KEY") => format!("AES256{unused}"),
        Some("NONE") => format!("none{unused}"),
        _ => "unknown".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        fake_node::FakeNode,
        run::tests::{calls, execute_line},
    };

    #[tokio::test]
    async fn a_sorted_list_follows_short_pages_up_to_its_limit() {
        let first = r#"{"nextToken": "1", "repositories": [{"repositoryName": "a", "createdAt": 9e12, "pulls": 3,
            "sizeBytes": 2048, "lastPulledAt": 9e12, "worstFinding": "HIGH"}]}"#;
        let second = r#"{"nextToken": "2", "repositories": [
            {"repositoryName": "b", "createdAt": 9e12, "sizeBytes": 0, "worstFinding": "NOT_SCANNED"},
            {"repositoryName": "c"}]}"#;
        let node = FakeNode::start(&[(200, first), (200, second)]).await;
        let line = ["repository", "list", "--sort", "last-pull", "--prefix", "team/", "--limit", "2"];
        let text = execute_line(&node, &line).await.unwrap().text;
        let rows: Vec<String> = text.lines().map(|row| row.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        assert_eq!(rows[1..], ["a 0s unknown 2 KiB 3 0s ago high", "b 0s unknown 0 B - never not scanned"]);
        assert_eq!(calls(&node)[1].1, r#"{"prefix":"team","sortBy":"LAST_PULL","nextToken":"1","maxResults":2}"#);
    }
}

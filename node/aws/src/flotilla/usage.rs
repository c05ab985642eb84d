//! Operations that report the bytes below prefixes, and list repositories with their figures.

use serde::{Deserialize, Serialize};

use crate::{
    ecr::Repository,
    operation::operation,
    shape::shapes,
    validate::{self, Checked},
};

operation!(
    /// Lists the usage and the limit of a prefix, of the prefixes directly below it, and of all prefixes above and
    /// below it that have a limit. The caller needs the permission on `repository/PREFIX/*` for each of them; the
    /// others are left out. A page may be short or empty although more follow.
    Flotilla::DescribeUsage(DescribeUsageInput) -> DescribeUsageOutput,
    check = |input| validate::max_results(input.max_results, 1000)
);
operation!(
    /// Lists the repositories that `DescribeRepositories` would show, each with the figures that the caller may read. A
    /// page may be short or empty although more follow.
    Flotilla::ListRepositorySummaries(ListRepositorySummariesInput) -> ListRepositorySummariesOutput,
    check = check_summaries
);

/// The name of the quota that limits the bytes below a prefix.
pub const BYTES_QUOTA: &str = "bytes";

shapes! {
    DescribeUsageInput {
        + /// A prefix such as `team/` or `team`. The default is `ROOT`, the whole registry.
        prefix: String,
        + next_token: String,
        + max_results: i64,
    }

    DescribeUsageOutput {
        /// In name order, after `ROOT`.
        prefixes: Vec<PrefixUsage>,
        + next_token: String,
    }

    PrefixUsage {
        /// `ROOT`, or a name that ends with `/`.
        prefix: String,
        /// The size of the blobs of all images below the prefix. A blob counts once.
        size_bytes: u64,
        /// The part of `size_bytes` that pushed images have. The limit applies to this figure.
        pushed_bytes: u64,
        + limit_bytes: u64,
    }

    ListRepositorySummariesInput {
        + /// Lists only the repositories whose name contains this text, in any case.
        text: String,
        + /// Lists only the repositories below this prefix.
        prefix: String,
        + /// An order other than `NAME` lists only the repositories whose figure the caller may read.
        sort_by: RepositoryOrder,
        + next_token: String,
        + max_results: i64,
    }

    ListRepositorySummariesOutput {
        repositories: Vec<RepositorySummary>,
        + next_token: String,
    }

    RepositorySummary {
        #[serde(flatten)]
        repository: Repository,
        + /// As in `DescribeRepositorySettings`, whose permission it needs, like `key_problem`.
        encrypted_with: String,
        + /// Why the repository is closed for pulls and pushes, if its KMS key cannot be used.
        key_problem: String,
        + /// The size of the blobs of its images. A blob counts once. Needs the permission `ecr:DescribeImages`.
        size_bytes: u64,
        + /// When an image was last pulled, in seconds since 1970. Needs the permission `ecr:DescribeImages`.
        last_pulled_at: f64,
        + /// The pulls in the last 30 days. Needs `flotilla:ListPulls` or `cloudwatch:GetMetricStatistics`.
        pulls: u64,
        + /// The highest severity among the findings of its images. Without any finding, it is `NONE` if all of its
        /// container images were checked, and otherwise `PARTLY_SCANNED` or `NOT_SCANNED`. Needs the permission
        /// `ecr:DescribeImageScanFindings`.
        worst_finding: String,
    }
}

/// The order of a list of repositories. The highest or latest figure comes first, and names break ties.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum RepositoryOrder {
    /// Alphabetical order, which is the default.
    #[default]
    Name,
    Size,
    /// By the pulls of the last 30 days.
    Pulls,
    LastPull,
    WorstFinding,
}

crate::shape::leaves!(RepositoryOrder);

fn check_summaries(input: &ListRepositorySummariesInput) -> Checked {
    validate::length("text", input.text.as_deref().unwrap_or_default(), 0, 256)?;
    validate::max_results(input.max_results, 1000)
}

use serde::{Deserialize, Serialize};

use crate::{
    ecr::{Repository, Tag},
    operation::operation,
    validate,
};

operation!(
    /// Lists repositories with their tags and policies. With ECR's operations, this would take three more calls per
    /// repository.
    Flotilla::DescribeRepositorySettings(DescribeRepositorySettingsInput) -> DescribeRepositorySettingsOutput,
    check = |input| validate::max_results(input.max_results, 1000)
);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DescribeRepositorySettingsInput {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_token: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_results: Option<i64>,
    /// Describes only this repository, which must exist. Earlier releases ignore this member.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repository_name: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DescribeRepositorySettingsOutput {
    pub repository_settings: Vec<RepositorySettings>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_token: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RepositorySettings {
    #[serde(flatten)]
    pub repository: Repository,
    pub tags: Vec<Tag>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repository_policy: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lifecycle_policy: Option<String>,
    /// The key that really encrypts the repository's blobs: `KMS_KEY`, `CLUSTER_KEY` or `NONE`. Absent if the node runs
    /// a release that does not encrypt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encrypted_with: Option<String>,
    /// Why the repository is closed for pulls and pushes, if its KMS key cannot be used.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_problem: Option<String>,
}

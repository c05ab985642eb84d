use crate::{
    ecr::{Repository, Tag},
    operation::operation,
    shape::shapes,
    validate,
};

operation!(
    /// Lists repositories with their tags and policies. With ECR's operations, this would take three more calls per
    /// repository.
    Flotilla::DescribeRepositorySettings(DescribeRepositorySettingsInput) -> DescribeRepositorySettingsOutput,
    check = |input| validate::max_results(input.max_results, 1000)
);

shapes! {
    DescribeRepositorySettingsInput {
        + next_token: String,
        + max_results: i64,
        + /// Describes only this repository, which must exist. Earlier releases ignore this member.
        repository_name: String,
    }

    DescribeRepositorySettingsOutput {
        repository_settings: Vec<RepositorySettings>,
        + next_token: String,
    }

    RepositorySettings {
        #[serde(flatten)]
        repository: Repository,
        /// The repository's resource tags.
        tags: Vec<Tag>,
        + /// The access policy, as JSON text.
        repository_policy: String,
        + /// The lifecycle rules, as JSON text.
        lifecycle_policy: String,
        + /// The key that really encrypts the repository's blobs: `KMS_KEY`, `CLUSTER_KEY` or `NONE`. Absent if the
        /// node runs a release that does not encrypt.
        encrypted_with: String,
        + /// Why the repository is closed for pulls and pushes, if its KMS key cannot be used.
        key_problem: String,
    }
}

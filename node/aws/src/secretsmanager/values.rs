use super::common::{Sensitive, check_id, check_page, check_stage, check_token, check_value};
use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

operation!(
    /// Adds a version to a secret. If it becomes the current version (`AWSCURRENT`), the cluster already uses the new
    /// value when the call returns.
    SecretsManager::PutSecretValue(PutSecretValueInput) -> PutSecretValueOutput, check = check_put
);
operation!(
    /// Returns a secret's value. No other operation reveals it.
    SecretsManager::GetSecretValue(GetSecretValueInput) -> GetSecretValueOutput, check = check_get
);
operation!(
    SecretsManager::ListSecretVersionIds(ListSecretVersionIdsInput) -> ListSecretVersionIdsOutput,
    check = |input| {
        check_id(&input.secret_id)?;
        check_page(input.max_results)
    }
);
operation!(
    SecretsManager::UpdateSecretVersionStage(UpdateSecretVersionStageInput) -> UpdateSecretVersionStageOutput,
    check = check_stage_move
);

shapes! {
    case = "PascalCase";

    PutSecretValueInput {
        secret_id: String,
        + client_request_token: String,
        + secret_string: Sensitive,
        + /// A binary value in Base64.
        secret_binary: Sensitive,
        + /// The stages of the new version; `AWSCURRENT` by default.
        version_stages: Vec<String>,
    }

    PutSecretValueOutput {
        #[serde(rename = "ARN")]
        arn: String,
        name: String,
        version_id: String,
        version_stages: Vec<String>,
    }

    GetSecretValueInput {
        secret_id: String,
        + version_id: String,
        + /// The stage to read. If neither this nor `version_id` is given, `AWSCURRENT` is read.
        version_stage: String,
    }

    GetSecretValueOutput {
        #[serde(rename = "ARN")]
        arn: String,
        name: String,
        version_id: String,
        + secret_binary: Sensitive,
        + secret_string: Sensitive,
        version_stages: Vec<String>,
        created_date: f64,
    }

    ListSecretVersionIdsInput {
        secret_id: String,
        + max_results: i64,
        + next_token: String,
        + /// Whether to include versions that have no stage.
        include_deprecated: bool,
    }

    ListSecretVersionIdsOutput {
        versions: Vec<SecretVersionsListEntry>,
        + next_token: String,
        #[serde(rename = "ARN")]
        arn: String,
        name: String,
    }

    SecretVersionsListEntry {
        version_id: String,
        version_stages: Vec<String>,
        created_date: f64,
    }

    UpdateSecretVersionStageInput {
        secret_id: String,
        version_stage: String,
        + remove_from_version_id: String,
        + move_to_version_id: String,
    }

    UpdateSecretVersionStageOutput {
        #[serde(rename = "ARN")]
        arn: String,
        name: String,
    }
}

fn check_put(input: &PutSecretValueInput) -> Checked {
    check_id(&input.secret_id)?;
    check_token(input.client_request_token.as_deref())?;
    check_value(input.secret_string.as_ref(), input.secret_binary.as_ref())?;
    if let Some(stages) = &input.version_stages {
        validate::count("VersionStages", stages, 1, 20)?;
        for stage in stages {
            check_stage("VersionStages", stage)?;
        }
    }
    Ok(())
}

fn check_get(input: &GetSecretValueInput) -> Checked {
    check_id(&input.secret_id)?;
    if let Some(id) = &input.version_id {
        validate::length("VersionId", id, 1, 64)?;
    }
    match &input.version_stage {
        Some(stage) => check_stage("VersionStage", stage),
        None => Ok(()),
    }
}

fn check_stage_move(input: &UpdateSecretVersionStageInput) -> Checked {
    check_id(&input.secret_id)?;
    check_stage("VersionStage", &input.version_stage)?;
    for (member, id) in
        [("RemoveFromVersionId", &input.remove_from_version_id), ("MoveToVersionId", &input.move_to_version_id)]
    {
        if let Some(id) = id {
            validate::length(member, id, 1, 64)?;
        }
    }
    if input.remove_from_version_id.is_none() && input.move_to_version_id.is_none() {
        return Err(InvalidParameter::new("MoveToVersionId", "must be given, or RemoveFromVersionId, or both"));
    }
    Ok(())
}

use flotilla_aws::{
    ErrorCode, Service,
    ecr::*,
    flotilla::{
        AbortPromotion, AdoptLayer, ApproveJoinRequest, BlockImage, CancelWarming, CheckImageReference, CheckImages,
        CreateAccessKey, CreateBackup, CreateCacheRule, CreateJoinToken, CreateRobot, DeleteAccessKey, DeleteEventRule,
        DeleteRobot, DeleteStack, DescribeCache, DescribeCacheRuleOptions, DescribeQuotas, DescribeReplication,
        DescribeRepositorySettings, DescribeWarmings, DrainNode, EvictCache, ExplainImage, ExportHttpAuthority,
        FinalizeUpgrade, FindLayers, GetRecoveryStatus, GetStack, GetStatus, GetUpgradeStatus, ListAccessKeys,
        ListAuditRecords, ListBlockedImages, ListDeletedImages, ListEventRules, ListEvents, ListJoinRequests,
        ListJoinTokens, ListNodes, ListRobots, ListStacks, PromoteNode, PutCacheBudget, PutCacheRuleOptions,
        PutEventRule, PutQuota, PutRecoverySettings, PutStack, ReadBackup, ReadBackupBlob, RefreshImage,
        RefuseJoinRequest, RemoveNode, RestoreImage, RevokeJoinToken, ReweightNode, RotateAuthority, RotateClusterKey,
        RunLifecycle, SetMaintenance, SimulatePolicy, StartScrub, StartWarming, TestEventRule, UnblockImage,
        UpdateAccessKey, WarmImage,
    },
    iam, json, query, secretsmanager, sts,
};
use flotilla_registry::access::Action;
use flotilla_runtime::BoxFuture;
use flotilla_service::{Caller, ServiceError};

use super::{AwsError, Call, Failure, Handle, OpenTo, Payload, secrets};
use crate::{
    AppState,
    http::{ListenerKind, RequestContext},
};

type Run =
    for<'a> fn(&'a AppState, &'a RequestContext, &'a Caller, Payload) -> BoxFuture<'a, Result<Vec<u8>, AwsError>>;

/// One entry of the operation table: the operation's wire name, required permission and handler.
pub(super) struct Row {
    pub(super) service: Service,
    pub(super) name: &'static str,
    pub(super) action: Action,
    pub(super) open_to: OpenTo,
    pub(super) body_limit_bytes: usize,
    pub(super) run: Run,
}

/// All operations that are served. Their handlers are in the `ecr`, `flotilla`, `iam`, `secrets` and `sts` modules.
pub(super) static TABLE: &[Row] = &[
    row::<CreatePullThroughCacheRule>(),
    row::<DescribePullThroughCacheRules>(),
    row::<UpdatePullThroughCacheRule>(),
    row::<DeletePullThroughCacheRule>(),
    row::<ValidatePullThroughCacheRule>(),
    row::<CreateRepositoryCreationTemplate>(),
    row::<DescribeRepositoryCreationTemplates>(),
    row::<UpdateRepositoryCreationTemplate>(),
    row::<DeleteRepositoryCreationTemplate>(),
    row::<CreateRepository>(),
    row::<DescribeRepositories>(),
    row::<DeleteRepository>(),
    row::<PutImageTagMutability>(),
    row::<PutImageScanningConfiguration>(),
    row::<ListImages>(),
    row::<DescribeImages>(),
    row::<BatchGetImage>(),
    row::<BatchDeleteImage>(),
    row::<GetAuthorizationToken>(),
    row::<TagResource>(),
    row::<UntagResource>(),
    row::<ListTagsForResource>(),
    row::<InitiateLayerUpload>(),
    row::<UploadLayerPart>(),
    row::<CompleteLayerUpload>(),
    row::<BatchCheckLayerAvailability>(),
    row::<GetDownloadUrlForLayer>(),
    row::<PutImage>(),
    row::<ListImageReferrers>(),
    row::<GetAccountSetting>(),
    row::<PutAccountSetting>(),
    row::<PutLifecyclePolicy>(),
    row::<GetLifecyclePolicy>(),
    row::<DeleteLifecyclePolicy>(),
    row::<StartLifecyclePolicyPreview>(),
    row::<GetLifecyclePolicyPreview>(),
    row::<PutReplicationConfiguration>(),
    row::<DescribeRegistry>(),
    row::<DescribeImageReplicationStatus>(),
    row::<StartReplicationBackfill>(),
    row::<StopReplicationBackfill>(),
    row::<DescribeReplicationBackfillResults>(),
    row::<ListReplicationBackfills>(),
    row::<PutRegistryScanningConfiguration>(),
    row::<GetRegistryScanningConfiguration>(),
    row::<BatchGetRepositoryScanningConfiguration>(),
    row::<StartImageScan>(),
    row::<DescribeImageScanFindings>(),
    row::<PutSigningConfiguration>(),
    row::<GetSigningConfiguration>(),
    row::<DeleteSigningConfiguration>(),
    row::<DescribeImageSigningStatus>(),
    row::<RegisterPullTimeUpdateExclusion>(),
    row::<DeregisterPullTimeUpdateExclusion>(),
    row::<ListPullTimeUpdateExclusions>(),
    row::<UpdateImageStorageClass>(),
    row::<SetRepositoryPolicy>(),
    row::<GetRepositoryPolicy>(),
    row::<DeleteRepositoryPolicy>(),
    row::<PutRegistryPolicy>(),
    row::<GetRegistryPolicy>(),
    row::<DeleteRegistryPolicy>(),
    row::<sts::GetCallerIdentity>(),
    row::<sts::AssumeRole>(),
    row::<sts::AssumeRoleWithWebIdentity>(),
    row::<sts::GetSessionToken>(),
    row::<sts::GetAccessKeyInfo>(),
    row::<iam::CreateUser>(),
    row::<iam::GetUser>(),
    row::<iam::ListUsers>(),
    row::<iam::UpdateUser>(),
    row::<iam::DeleteUser>(),
    row::<iam::user::PutUserPolicy>(),
    row::<iam::user::GetUserPolicy>(),
    row::<iam::user::DeleteUserPolicy>(),
    row::<iam::user::ListUserPolicies>(),
    row::<iam::user::AttachUserPolicy>(),
    row::<iam::user::DetachUserPolicy>(),
    row::<iam::user::ListAttachedUserPolicies>(),
    row::<iam::user::TagUser>(),
    row::<iam::user::UntagUser>(),
    row::<iam::user::ListUserTags>(),
    row::<iam::ListGroupsForUser>(),
    row::<iam::GetLoginProfile>(),
    row::<iam::DeleteLoginProfile>(),
    row::<iam::ListMFADevices>(),
    row::<iam::ListVirtualMFADevices>(),
    row::<iam::ListSSHPublicKeys>(),
    row::<iam::ListSigningCertificates>(),
    row::<iam::ListServiceSpecificCredentials>(),
    row::<iam::CreateRole>(),
    row::<iam::GetRole>(),
    row::<iam::ListRoles>(),
    row::<iam::UpdateRole>(),
    row::<iam::UpdateRoleDescription>(),
    row::<iam::UpdateAssumeRolePolicy>(),
    row::<iam::DeleteRole>(),
    row::<iam::role::PutRolePolicy>(),
    row::<iam::role::GetRolePolicy>(),
    row::<iam::role::DeleteRolePolicy>(),
    row::<iam::role::ListRolePolicies>(),
    row::<iam::role::AttachRolePolicy>(),
    row::<iam::role::DetachRolePolicy>(),
    row::<iam::role::ListAttachedRolePolicies>(),
    row::<iam::role::TagRole>(),
    row::<iam::role::UntagRole>(),
    row::<iam::role::ListRoleTags>(),
    row::<iam::ListInstanceProfilesForRole>(),
    row::<iam::CreatePolicy>(),
    row::<iam::GetPolicy>(),
    row::<iam::ListPolicies>(),
    row::<iam::DeletePolicy>(),
    row::<iam::CreatePolicyVersion>(),
    row::<iam::GetPolicyVersion>(),
    row::<iam::ListPolicyVersions>(),
    row::<iam::SetDefaultPolicyVersion>(),
    row::<iam::DeletePolicyVersion>(),
    row::<iam::TagPolicy>(),
    row::<iam::UntagPolicy>(),
    row::<iam::ListPolicyTags>(),
    row::<iam::ListEntitiesForPolicy>(),
    row::<iam::CreateAccessKey>(),
    row::<iam::ListAccessKeys>(),
    row::<iam::UpdateAccessKey>(),
    row::<iam::DeleteAccessKey>(),
    row::<iam::GetAccessKeyLastUsed>(),
    row::<secretsmanager::CreateSecret>(),
    row::<secretsmanager::PutSecretValue>(),
    row::<secretsmanager::UpdateSecret>(),
    row::<secretsmanager::GetSecretValue>(),
    row::<secretsmanager::DescribeSecret>(),
    row::<secretsmanager::ListSecrets>(),
    row::<secretsmanager::DeleteSecret>(),
    row::<secretsmanager::RestoreSecret>(),
    row::<secretsmanager::ListSecretVersionIds>(),
    row::<secretsmanager::UpdateSecretVersionStage>(),
    row::<secretsmanager::TagResource>(),
    row::<secretsmanager::UntagResource>(),
    row::<secretsmanager::GetResourcePolicy>(),
    row::<secretsmanager::PutResourcePolicy>(),
    row::<secretsmanager::DeleteResourcePolicy>(),
    row::<secretsmanager::ValidateResourcePolicy>(),
    row::<GetStatus>(),
    row::<RefreshImage>(),
    row::<CheckImageReference>(),
    row::<ExplainImage>(),
    row::<CreateCacheRule>(),
    row::<PutCacheRuleOptions>(),
    row::<DescribeCacheRuleOptions>(),
    row::<CreateRobot>(),
    row::<ListRobots>(),
    row::<DeleteRobot>(),
    row::<CreateAccessKey>(),
    row::<ListAccessKeys>(),
    row::<UpdateAccessKey>(),
    row::<DeleteAccessKey>(),
    row::<ListNodes>(),
    row::<SetMaintenance>(),
    row::<DrainNode>(),
    row::<RemoveNode>(),
    row::<ReweightNode>(),
    row::<CreateJoinToken>(),
    row::<ListJoinTokens>(),
    row::<RevokeJoinToken>(),
    row::<ListJoinRequests>(),
    row::<ApproveJoinRequest>(),
    row::<RefuseJoinRequest>(),
    row::<GetUpgradeStatus>(),
    row::<FinalizeUpgrade>(),
    row::<RotateAuthority>(),
    row::<RotateClusterKey>(),
    row::<ExportHttpAuthority>(),
    row::<RunLifecycle>(),
    row::<DescribeQuotas>(),
    row::<PutQuota>(),
    row::<DescribeRepositorySettings>(),
    row::<GetStack>(),
    row::<PutStack>(),
    row::<DeleteStack>(),
    row::<ListStacks>(),
    row::<SimulatePolicy>(),
    row::<PutEventRule>(),
    row::<DeleteEventRule>(),
    row::<ListEventRules>(),
    row::<TestEventRule>(),
    row::<ListEvents>(),
    row::<ListAuditRecords>(),
    row::<DescribeCache>(),
    row::<EvictCache>(),
    row::<StartScrub>(),
    row::<PutCacheBudget>(),
    row::<WarmImage>(),
    row::<StartWarming>(),
    row::<DescribeWarmings>(),
    row::<CancelWarming>(),
    row::<BlockImage>(),
    row::<UnblockImage>(),
    row::<ListBlockedImages>(),
    row::<DescribeReplication>(),
    row::<CreateBackup>(),
    row::<ReadBackup>(),
    row::<ReadBackupBlob>(),
    row::<GetRecoveryStatus>(),
    row::<PromoteNode>(),
    row::<AbortPromotion>(),
    row::<FindLayers>(),
    row::<AdoptLayer>(),
    row::<PutRecoverySettings>(),
    row::<RestoreImage>(),
    row::<ListDeletedImages>(),
    row::<CheckImages>(),
];

impl Row {
    pub(super) fn find(service: Service, name: &str) -> Option<&'static Self> {
        TABLE.iter().find(|row| row.service == service && row.name == name)
    }
}

const fn row<O: Handle>() -> Row {
    Row {
        service: O::SERVICE,
        name: O::NAME,
        action: O::ACTION,
        open_to: O::OPEN_TO,
        body_limit_bytes: O::BODY_LIMIT_BYTES,
        run: |app, context, caller, payload| Box::pin(run::<O>(app, context, caller, payload)),
    }
}

/// Runs one operation: decodes and validates the input, checks the permission, calls the handler and encodes the
/// output.
async fn run<O: Handle>(
    app: &AppState,
    context: &RequestContext,
    caller: &Caller,
    payload: Payload,
) -> Result<Vec<u8>, AwsError> {
    let malformed = |text: String| match O::SERVICE {
        // The decoder's message quotes the offending value, which may be a secret for these services.
        Service::SecretsManager | Service::Sts => {
            AwsError::new(ErrorCode::SERIALIZATION, "a member of the body has the wrong type")
        }
        _ => AwsError::new(ErrorCode::SERIALIZATION, text),
    };
    let is_form = matches!(payload, Payload::Query(_));
    let (input, complete) = match payload {
        Payload::Json(body) => json::decode_input::<O>(&body).map_err(|e| malformed(e.to_string()))?,
        Payload::Query(form) => (form.decode::<O::Input>().map_err(|e| malformed(e.to_string()))?, Ok(())),
    };
    O::check(&input)?;
    complete?;
    let resource = O::resource(&input)?;
    let refused = |error: &ServiceError| {
        AwsError::from_denied(error, caller, &app.account_id(), &app.admin.cluster.home_region())
    };
    let access = &app.services.access;
    let permit = match O::OPEN_TO {
        // Policies do not apply on the Unix socket, so that operators who locked themselves out can recover.
        _ if context.listener_kind == ListenerKind::Socket => access.allow_unchecked(caller, O::ACTION),
        OpenTo::Permitted => {
            let allowed = access.allow_tagged(caller, O::ACTION, &resource, &O::tags(&input)).await;
            allowed.map_err(|error| refused(&error))?
        }
        OpenTo::Signers | OpenTo::Unsigned => access.allow_unchecked(caller, O::ACTION),
    };
    let call = Call { app, context, permit };
    let output = O::handle(call, input).await.map_err(|failure| match failure {
        Failure::Service(error) if O::SERVICE == Service::SecretsManager => secrets::error(&error, &app.account_id()),
        Failure::Service(error) => refused(&error),
        Failure::Aws(error) => error,
    })?;
    Ok(if is_form {
        query::reply::<O>(&output, &context.request_id.to_string()).into_bytes()
    } else {
        json::encode(&output)
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// The core AWS operations, which must always be implemented.
    const REQUIRED_OPERATIONS: [(Service, &str); 24] = [
        (Service::Ecr, "CreatePullThroughCacheRule"),
        (Service::Ecr, "DescribePullThroughCacheRules"),
        (Service::Ecr, "UpdatePullThroughCacheRule"),
        (Service::Ecr, "DeletePullThroughCacheRule"),
        (Service::Ecr, "ValidatePullThroughCacheRule"),
        (Service::Ecr, "CreateRepositoryCreationTemplate"),
        (Service::Ecr, "DescribeRepositoryCreationTemplates"),
        (Service::Ecr, "UpdateRepositoryCreationTemplate"),
        (Service::Ecr, "DeleteRepositoryCreationTemplate"),
        (Service::Ecr, "CreateRepository"),
        (Service::Ecr, "DescribeRepositories"),
        (Service::Ecr, "DeleteRepository"),
        (Service::Ecr, "ListImages"),
        (Service::Ecr, "DescribeImages"),
        (Service::Ecr, "BatchGetImage"),
        (Service::Ecr, "BatchDeleteImage"),
        (Service::Ecr, "GetAuthorizationToken"),
        (Service::Ecr, "PutImageTagMutability"),
        (Service::Ecr, "TagResource"),
        (Service::Ecr, "UntagResource"),
        (Service::Ecr, "ListTagsForResource"),
        (Service::Ecr, "GetAccountSetting"),
        (Service::Ecr, "PutAccountSetting"),
        (Service::Sts, "GetCallerIdentity"),
    ];

    #[test]
    fn every_required_operation_is_in_the_table() {
        for (service, name) in REQUIRED_OPERATIONS {
            assert!(Row::find(service, name).is_some(), "{name}");
        }
        assert!(Row::find(Service::Sts, "ListImages").is_none());
    }

    /// [`run`] itself denies every other operation if the caller lacks its action. The operations listed here check
    /// permissions themselves or need none.
    #[test]
    fn only_known_operations_skip_the_default_permission_check() {
        let open: Vec<&str> = TABLE.iter().filter(|row| row.open_to != OpenTo::Permitted).map(|row| row.name).collect();
        let known = [
            "ListImageReferrers",
            "GetCallerIdentity",
            "AssumeRole",
            "AssumeRoleWithWebIdentity",
            "GetSessionToken",
            "WarmImage",
            "StartWarming",
            "RestoreImage",
            "CheckImages",
        ];
        assert_eq!(open, known);
    }

    #[test]
    fn every_operation_has_a_unique_action_named_after_it() {
        let mut actions = BTreeSet::new();
        for row in TABLE {
            assert_eq!(row.action.0, format!("{}:{}", row.service.signing_name(), row.name));
            assert!(actions.insert(row.action.0), "{}", row.name);
        }
    }
}

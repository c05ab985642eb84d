//! Checks every shape against AWS's own model. `model.json` is an extract of botocore's
//! `ecr/2015-09-21/service-2.json`, made by `extract-model.py`.

use serde::de::DeserializeOwned;

use super::*;
use crate::{
    Operation, Service,
    model::{Comparison, Model, members, refusal},
};

fn model() -> Model {
    serde_json::from_str(include_str!("model.json")).unwrap()
}

fn assert_shape<T: DeserializeOwned>(model: &Model, shape: &str) {
    let mut members = members::<T>();
    // Templates have one member that AWS's do not.
    members.retain(|member| !(shape.contains("CreationTemplate") && *member == "imageScanningConfiguration"));
    // A rule with this member is refused, so no output has it either.
    let expected = model.shapes[shape].members.iter().filter(|member| *member != "upstreamRoleArn");
    assert_eq!(members, expected.collect::<Vec<_>>(), "{shape}");
}

/// Adds the operation to the comparison. Unlike those of other services, ECR's outputs must have all their members.
fn assert_operation<O: Operation>(model: &Model, comparison: &mut Comparison<'_>) {
    let operation = &model.operations[O::NAME];
    assert_shape::<O::Input>(model, &operation.input);
    assert_shape::<O::Output>(model, &operation.output);
    comparison.add::<O>();
}

#[test]
fn operations_have_the_members_of_the_model() {
    let model = model();
    let mut comparison = Comparison::new(Service::Ecr, &model);
    macro_rules! assert_all {
        ($($operation:ident)*) => { $(assert_operation::<$operation>(&model, &mut comparison);)* };
    }
    assert_all! {
        CreatePullThroughCacheRule DescribePullThroughCacheRules UpdatePullThroughCacheRule DeletePullThroughCacheRule
        ValidatePullThroughCacheRule CreateRepositoryCreationTemplate DescribeRepositoryCreationTemplates
        UpdateRepositoryCreationTemplate DeleteRepositoryCreationTemplate CreateRepository DescribeRepositories
        DeleteRepository PutImageTagMutability PutImageScanningConfiguration ListImages DescribeImages BatchGetImage
        BatchDeleteImage GetAuthorizationToken TagResource UntagResource ListTagsForResource GetAccountSetting
        PutAccountSetting PutLifecyclePolicy GetLifecyclePolicy DeleteLifecyclePolicy
        StartLifecyclePolicyPreview GetLifecyclePolicyPreview PutReplicationConfiguration DescribeRegistry
        DescribeImageReplicationStatus StartReplicationBackfill StopReplicationBackfill
        DescribeReplicationBackfillResults ListReplicationBackfills PutRegistryScanningConfiguration
        GetRegistryScanningConfiguration BatchGetRepositoryScanningConfiguration StartImageScan
        DescribeImageScanFindings PutSigningConfiguration GetSigningConfiguration DeleteSigningConfiguration
        DescribeImageSigningStatus RegisterPullTimeUpdateExclusion DeregisterPullTimeUpdateExclusion
        ListPullTimeUpdateExclusions UpdateImageStorageClass SetRepositoryPolicy GetRepositoryPolicy
        DeleteRepositoryPolicy PutRegistryPolicy GetRegistryPolicy DeleteRegistryPolicy
        InitiateLayerUpload UploadLayerPart CompleteLayerUpload BatchCheckLayerAvailability
        GetDownloadUrlForLayer PutImage ListImageReferrers
    }
    comparison.assert_complete(&[
        "CreateRepositoryCreationTemplateInput.imageScanningConfiguration",
        "RepositoryCreationTemplate.imageScanningConfiguration",
        "UpdateRepositoryCreationTemplateInput.imageScanningConfiguration",
    ]);
}

#[test]
fn nested_shapes_have_the_members_of_the_model() {
    let model = model();
    macro_rules! assert_all {
        ($($shape:ident: $type:ty,)*) => { $(assert_shape::<$type>(&model, stringify!($shape));)* };
    }
    assert_all! {
        AuthorizationData: AuthorizationData,
        DescribeImagesFilter: ImagesFilter,
        EncryptionConfiguration: EncryptionConfiguration,
        EncryptionConfigurationForRepositoryCreationTemplate: EncryptionConfiguration,
        Attribute: ScanAttribute,
        DeleteReplication: DeleteReplication,
        Image: Image,
        ImageDetail: ImageDetail,
        ImageFailure: ImageFailure,
        ImageIdentifier: ImageIdentifier,
        ImageReplicationStatus: ImageReplicationStatus,
        ImageScanFinding: ImageScanFinding,
        ImageScanFindings: ImageScanFindings,
        ImageScanFindingsSummary: ImageScanFindingsSummary,
        ImageScanStatus: ImageScanStatus,
        ImageScanningConfiguration: ImageScanningConfiguration,
        ImageSigningStatus: ImageSigningStatus,
        ImageTagMutabilityExclusionFilter: ImageTagMutabilityExclusionFilter,
        LifecyclePolicyPreviewFilter: LifecyclePolicyPreviewFilter,
        LifecyclePolicyPreviewResult: LifecyclePolicyPreviewResult,
        LifecyclePolicyPreviewSummary: LifecyclePolicyPreviewSummary,
        LifecyclePolicyRuleAction: LifecyclePolicyRuleAction,
        ImageReferrer: ImageReferrer,
        Layer: Layer,
        LayerFailure: LayerFailure,
        ListImageReferrersFilter: ListImageReferrersFilter,
        ListImagesFilter: ImagesFilter,
        PullThroughCacheRule: PullThroughCacheRule,
        RegistryScanningConfiguration: RegistryScanningConfiguration,
        RegistryScanningRule: RegistryScanningRule,
        ReplicationBackfillProgress: ReplicationBackfillProgress,
        ReplicationBackfillResult: ReplicationBackfillResult,
        ReplicationBackfillSummary: ReplicationBackfillSummary,
        ReplicationConfiguration: ReplicationConfiguration,
        ReplicationDestination: ReplicationDestination,
        ReplicationRule: ReplicationRule,
        Repository: Repository,
        RepositoryCreationTemplate: RepositoryCreationTemplate,
        RepositoryFilter: RepositoryFilter,
        RepositoryScanningConfiguration: RepositoryScanningConfiguration,
        RepositoryScanningConfigurationFailure: RepositoryScanningConfigurationFailure,
        ScanningRepositoryFilter: ScanningRepositoryFilter,
        SigningConfiguration: SigningConfiguration,
        SigningRepositoryFilter: SigningRepositoryFilter,
        SigningRule: SigningRule,
        SubjectIdentifier: SubjectIdentifier,
        Tag: Tag,
        TransitioningImageTotalCount: TransitioningImageTotalCount,
    }
}

#[test]
fn checks_accept_typical_client_requests() {
    let rule = r#"{"ecrRepositoryPrefix": "docker-hub", "upstreamRegistryUrl": "registry-1.docker.io", "upstreamRegistry": "docker-hub", "credentialArn": "arn:aws:secretsmanager:us-east-1:012345678910:secret:ecr-pullthroughcache/dh-abc"}"#;
    assert_eq!(refusal::<CreatePullThroughCacheRule>(rule), None);
    let template = r#"{"prefix": "ROOT", "encryptionConfiguration": {"encryptionType": "AES256"}, "resourceTags": [{"Key": "a", "Value": "b"}], "imageTagMutability": "IMMUTABLE_WITH_EXCLUSION", "imageTagMutabilityExclusionFilters": [{"filterType": "WILDCARD", "filter": "latest*"}], "appliedFor": ["PULL_THROUGH_CACHE", "REPLICATION"]}"#;
    assert_eq!(refusal::<CreateRepositoryCreationTemplate>(template), None);
    let images = r#"{"repositoryName": "a/b", "imageIds": [{"imageTag": "t"}, {"imageDigest": "sha256:aa"}], "filter": {"tagStatus": "TAGGED"}}"#;
    assert_eq!(refusal::<DescribeImages>(images), None);
    assert_eq!(refusal::<UpdatePullThroughCacheRule>(r#"{"ecrRepositoryPrefix": "dh/"}"#), None);
    assert_eq!(refusal::<UpdateRepositoryCreationTemplate>(r#"{"prefix": "a", "description": ""}"#), None);
    assert_eq!(refusal::<GetAuthorizationToken>("{}"), None);
}

#[test]
fn checks_name_the_member_that_breaks_a_constraint() {
    let image_ids = |n: usize| format!(r#"{{"repositoryName": "ab", "imageIds": [{}]}}"#, vec!["{}"; n].join(","));
    let replication = |to: &str, filter: &str| {
        let filters = format!(r#"[{{"filter": "{filter}", "filterType": "PREFIX_MATCH"}}]"#);
        let rule = format!(r#"{{"destinations": [{{{to}}}], "repositoryFilters": {filters}}}"#);
        refusal::<PutReplicationConfiguration>(&format!(r#"{{"replicationConfiguration": {{"rules": [{rule}]}}}}"#))
    };
    let to = "replicationConfiguration.rules.1.member.destinations.1.member";
    let scanning = |scan_type: &str, frequency: &str, filter: &str| {
        let filters = format!(r#"[{{"filter": "{filter}", "filterType": "WILDCARD"}}]"#);
        let rule = format!(r#"{{"scanFrequency": "{frequency}", "repositoryFilters": {filters}}}"#);
        refusal::<PutRegistryScanningConfiguration>(&format!(r#"{{"scanType": "{scan_type}", "rules": [{rule}]}}"#))
    };
    let cases: &[(Option<String>, &str)] = &[
        (
            refusal::<CreatePullThroughCacheRule>(r#"{"ecrRepositoryPrefix": "A!", "upstreamRegistryUrl": "x"}"#),
            "ecrRepositoryPrefix",
        ),
        (
            refusal::<CreatePullThroughCacheRule>(
                r#"{"ecrRepositoryPrefix": "ab", "upstreamRegistryUrl": "x", "upstreamRegistry": "y"}"#,
            ),
            "upstreamRegistry",
        ),
        (
            refusal::<CreatePullThroughCacheRule>(
                r#"{"ecrRepositoryPrefix": "ROOT", "upstreamRegistryUrl": "x", "upstreamRepositoryPrefix": "ab"}"#,
            ),
            "upstreamRepositoryPrefix",
        ),
        (refusal::<DescribePullThroughCacheRules>(r#"{"maxResults": 1001}"#), "maxResults"),
        (refusal::<DescribePullThroughCacheRules>(r#"{"ecrRepositoryPrefixes": []}"#), "ecrRepositoryPrefixes"),
        (refusal::<DescribeRepositories>(r#"{"repositoryNames": ["ab"], "maxResults": 5}"#), "maxResults"),
        (refusal::<DescribeRepositories>(r#"{"registryId": "1"}"#), "registryId"),
        (
            refusal::<CreateRepository>(r#"{"repositoryName": "ab", "imageTagMutability": "immutable"}"#),
            "imageTagMutability",
        ),
        (
            refusal::<CreateRepository>(
                r#"{"repositoryName": "ab", "encryptionConfiguration": {"encryptionType": "x"}}"#,
            ),
            "encryptionConfiguration.encryptionType",
        ),
        (
            refusal::<PutImageTagMutability>(
                r#"{"repositoryName": "ab", "imageTagMutability": "IMMUTABLE_WITH_EXCLUSION"}"#,
            ),
            "imageTagMutabilityExclusionFilters",
        ),
        (
            refusal::<PutImageTagMutability>(
                r#"{"repositoryName": "ab", "imageTagMutability": "MUTABLE", "imageTagMutabilityExclusionFilters": [{"filterType": "WILDCARD", "filter": "a"}]}"#,
            ),
            "imageTagMutabilityExclusionFilters",
        ),
        (
            refusal::<PutImageTagMutability>(
                r#"{"repositoryName": "ab", "imageTagMutability": "MUTABLE_WITH_EXCLUSION", "imageTagMutabilityExclusionFilters": [{"filterType": "WILDCARD", "filter": "a/b"}]}"#,
            ),
            "imageTagMutabilityExclusionFilters.1.member.filter",
        ),
        (refusal::<CreateRepositoryCreationTemplate>(r#"{"prefix": "a", "appliedFor": ["PULL"]}"#), "appliedFor"),
        (refusal::<CreateRepositoryCreationTemplate>(r#"{"prefix": "a"}"#), "appliedFor"),
        (
            refusal::<UpdateRepositoryCreationTemplate>(
                r#"{"prefix": "a", "imageTagMutability": "MUTABLE_WITH_EXCLUSION"}"#,
            ),
            "imageTagMutabilityExclusionFilters",
        ),
        (refusal::<BatchDeleteImage>(&image_ids(0)), "imageIds"),
        (refusal::<BatchDeleteImage>(&image_ids(101)), "imageIds"),
        (
            refusal::<DescribeImages>(r#"{"repositoryName": "ab", "imageIds": [{"imageTag": ""}]}"#),
            "imageIds.1.member.imageTag",
        ),
        (refusal::<ListImages>(r#"{"repositoryName": "ab", "filter": {"tagStatus": "tagged"}}"#), "filter.tagStatus"),
        (refusal::<GetAuthorizationToken>(r#"{"registryIds": []}"#), "registryIds"),
        (refusal::<TagResource>(r#"{"resourceArn": "x", "tags": []}"#), "resourceArn"),
        (
            refusal::<PutLifecyclePolicy>(r#"{"repositoryName": "ab", "lifecyclePolicyText": "{}"}"#),
            "lifecyclePolicyText",
        ),
        (refusal::<GetLifecyclePolicyPreview>(r#"{"repositoryName": "ab", "maxResults": 101}"#), "maxResults"),
        (refusal::<DescribeImageScanFindings>(r#"{"repositoryName": "ab", "imageId": {}}"#), "imageId"),
        (refusal::<StopReplicationBackfill>(r#"{"replicationBackfillId": "x"}"#), "replicationBackfillId"),
        (replication(r#""region": "EU", "registryId": "000000000000""#, "ab"), &format!("{to}.region")),
        (replication(r#""region": "eu-1", "registryId": "1""#, "ab"), &format!("{to}.registryId")),
        (
            replication(r#""region": "eu-1", "registryId": "000000000000""#, "a*"),
            "replicationConfiguration.rules.1.member.repositoryFilters.1.member.filter",
        ),
        (scanning("BASIC", "CONTINUOUS_SCAN", "*"), "rules.1.member.scanFrequency"),
        (scanning("ENHANCED", "MANUAL", "*"), "rules.1.member.scanFrequency"),
        (scanning("BASIC", "SCAN_ON_PUSH", "a--b"), "rules.1.member.repositoryFilters.1.member.filter"),
        (
            refusal::<PutSigningConfiguration>(r#"{"signingConfiguration": {"rules": [{"signingProfileArn": "x"}]}}"#),
            "signingConfiguration.rules.1.member.signingProfileArn",
        ),
        (
            refusal::<RegisterPullTimeUpdateExclusion>(r#"{"principalArn": "arn:aws:iam::000000000000:root"}"#),
            "principalArn",
        ),
        (
            refusal::<UpdateImageStorageClass>(
                r#"{"repositoryName": "ab", "imageId": {"imageTag": "a"}, "targetStorageClass": "GLACIER"}"#,
            ),
            "targetStorageClass",
        ),
        (refusal::<GetAccountSetting>(&format!(r#"{{"name": "{}"}}"#, "A".repeat(65))), "name"),
    ];
    for (found, expected) in cases {
        assert_eq!(found.as_deref(), Some(*expected));
    }
}

#[test]
fn invalid_resource_tags_are_rejected() {
    let tag = |key: &str, value: &str| Tag { key: key.into(), value: value.into() };
    assert_eq!(check_tags(&[tag("a", ""), tag("b", "é")]), Ok(()));
    let bad = [
        vec![tag("", "x")],
        vec![tag("aws:x", "x")],
        vec![tag("AWS:x", "x")],
        vec![tag("a", "1"), tag("a", "2")],
        vec![tag(&"k".repeat(129), "")],
        vec![tag("k", &"v".repeat(257))],
    ];
    for tags in bad {
        assert_eq!(check_tags(&tags).unwrap_err().code(), crate::ErrorCode::INVALID_TAG_PARAMETER, "{tags:?}");
    }
    let many: Vec<Tag> = (0..51).map(|n| tag(&n.to_string(), "")).collect();
    assert_eq!(check_tags(&many), Err(TagsRefused::TooMany));
}

#[test]
fn tokens_stay_out_of_debug_output() {
    let data = AuthorizationData { authorization_token: "QVdTOng=".into(), ..Default::default() };
    assert!(!format!("{data:?}").contains("QVdT"));
}

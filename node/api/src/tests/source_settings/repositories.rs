//! The settings and policies of repositories.

use flotilla_aws::{
    flotilla::MigrationNoteKind::{Difference, Failure, NotBrought},
    kms::CreateKey,
};

use super::*;
use crate::tests::policies::{policy_set, user};

/// Creates the repository `app` with an image and every kind of setting. Returns its two policies.
async fn fill(there: &World) -> (Option<String>, Option<String>) {
    let key = there.ok::<CreateKey>(json!({})).await.key_metadata.arn;
    there
        .ok::<CreateRepository>(json!({
            "repositoryName": "app",
            "imageTagMutability": "IMMUTABLE_WITH_EXCLUSION",
            "imageTagMutabilityExclusionFilters": [{"filterType": "WILDCARD", "filter": "latest*"}],
            "imageScanningConfiguration": {"scanOnPush": true},
            "encryptionConfiguration": {"encryptionType": "KMS", "kmsKey": key},
            "tags": [{"Key": "team", "Value": "web"}],
        }))
        .await;
    there.push_tagged("app", "v1").await;
    // This policy would stop the copy if it came first.
    let (frozen, keep) = (policy("Deny", "ecr:InitiateLayerUpload"), lifecycle_policy("imageCountMoreThan", 5));
    there.ok::<SetRepositoryPolicy>(json!({"repositoryName": "app", "policyText": frozen})).await;
    there.ok::<PutLifecyclePolicy>(json!({"repositoryName": "app", "lifecyclePolicyText": keep})).await;
    (Some(frozen), Some(keep))
}

async fn image_count(world: &World, name: &str) -> usize {
    world.ok::<DescribeImages>(json!({"repositoryName": name})).await.image_details.len()
}

#[tokio::test]
async fn settings_are_counted_brought_and_compared_but_never_overwritten() {
    let sites = Sites::new().await;
    let Sites { there, here, .. } = &sites;
    let policies = fill(there).await;
    let run = |mode| sites.migrate(json!({"prefix": "old", "mode": mode}));

    let dry = run("DRY_RUN").await;
    dry.assert_complete(3);
    assert_eq!(here.repository("old/app").await, None);
    assert_eq!(run("COMPARE").await.noted("app", "the repository is missing"), Difference);

    let copied = run("COPY").await;
    copied.assert_complete(3);
    assert_eq!(copied.notes, dry.notes);
    assert_eq!(copied.noted("app", "encryption: a key of this cluster"), NotBrought);
    let (theirs, own) = (there.repository("app").await.unwrap(), here.repository("old/app").await.unwrap());
    assert_eq!(own.image_tag_mutability, theirs.image_tag_mutability);
    assert_eq!(own.image_tag_mutability_exclusion_filters, theirs.image_tag_mutability_exclusion_filters);
    assert!(own.image_scanning_configuration.scan_on_push);
    assert_eq!(own.encryption_configuration.encryption_type, "KMS");
    assert_ne!(own.encryption_configuration.kms_key, theirs.encryption_configuration.kms_key);
    let tags = here.ok::<ListTagsForResource>(json!({"resourceArn": own.repository_arn})).await.tags;
    assert_eq!(tags, [Tag { key: "team".into(), value: "web".into() }]);
    assert_eq!((here.policies("old/app").await, image_count(here, "old/app").await), (policies.clone(), 1));
    run("COPY").await.assert_complete(0);
    run("COMPARE").await.assert_complete(0);

    let changed = lifecycle_policy("imageCountMoreThan", 9);
    here.ok::<PutLifecyclePolicy>(json!({"repositoryName": "old/app", "lifecyclePolicyText": changed})).await;
    here.ok::<PutImageTagMutability>(json!({"repositoryName": "old/app", "imageTagMutability": "MUTABLE"})).await;
    let tags = json!([{"Key": "team", "Value": "data"}, {"Key": "stage", "Value": "live"}]);
    there.ok::<TagResource>(json!({"resourceArn": theirs.repository_arn, "tags": tags})).await;
    there.ok::<DeleteRepositoryPolicy>(json!({"repositoryName": "app"})).await;
    let (copied, compared) = (run("COPY").await, run("COMPARE").await);
    copied.assert_complete(1);
    for text in ["lifecycle policy: another", "tag mutability", "values stay here for team", "repository policy: one"] {
        assert_eq!((copied.noted("app", text), compared.noted("app", text)), (NotBrought, Difference));
    }
    assert_eq!(here.policies("old/app").await, (policies.0, Some(changed)));
    assert_eq!(here.repository("old/app").await.unwrap().image_tag_mutability, "MUTABLE");
}

#[tokio::test]
async fn an_existing_repository_neither_exposes_the_sources_images_nor_loses_its_own() {
    let sites = Sites::new().await;
    let here = &sites.here;
    fill(&sites.there).await;
    here.ok::<CreateRepository>(json!({"repositoryName": "plain/app"})).await;
    let report = sites.migrate(json!({"prefix": "plain"})).await;
    assert_eq!(report.noted("app", "exists here without encryption"), Failure);
    assert_eq!(image_count(here, "plain/app").await, 0);

    let encrypted = json!({"repositoryName": "app", "encryptionConfiguration": {"encryptionType": "KMS"}});
    here.ok::<CreateRepository>(encrypted).await;
    here.push_tagged("app", "own").await;
    let report = sites.migrate(json!({})).await;
    report.assert_complete(0);
    for setting in ["lifecycle policy", "repository policy", "resource tags"] {
        assert_eq!(report.noted("app", &format!("{setting}: not set, because app also has images")), NotBrought);
    }
    assert_eq!((here.policies("app").await, image_count(here, "app").await), ((None, None), 2));
}

fn all_but(actions: &[&str]) -> flotilla_registry::document::IdentityPolicies {
    let denial = json!({"Statement": {"Effect": "Deny", "Action": actions, "Resource": "*"}});
    policy_set(&denial.to_string(), &["AdministratorAccess"])
}

#[tokio::test]
async fn denials_on_either_side_are_noted() {
    let there = World::new(false).await;
    fill(&there).await;
    let denied = ["ecr:GetLifecyclePolicy", "ecr:DescribePullThroughCacheRules", "ecr:GetRegistryPolicy"];
    let reader = user(&there, "reader", all_but(&denied)).await;
    let sites = Sites::from(there, reader.pair()).await;
    let member = user(&sites.here, "member", all_but(&["ecr:SetRepositoryPolicy"])).await;

    for mode in ["DRY_RUN", "COPY"] {
        let report = sites.migrate_as(member.pair(), json!({"mode": mode})).await;
        report.assert_complete(1);
        for (subject, action) in ["app", "cache rules", "registry policy"].into_iter().zip(denied) {
            assert_eq!(report.noted(subject, &format!("the source denies {action}")), NotBrought);
        }
        assert_eq!(report.noted("app", "not authorized to perform: ecr:SetRepositoryPolicy"), NotBrought);
    }
    assert_eq!(sites.here.policies("app").await, (None, None));
    let compared = sites.migrate(json!({"mode": "COMPARE"})).await;
    assert_eq!(compared.noted("app", "denies ecr:GetLifecyclePolicy"), Failure);

    // The source no longer tells whether the repository is encrypted.
    let hidden = json!({"repositoryName": "app", "policyText": policy("Deny", "ecr:DescribeRepositories")});
    sites.there.ok::<SetRepositoryPolicy>(hidden).await;
    let report = sites.migrate(json!({"prefix": "blind", "repositories": ["app"]})).await;
    assert_eq!(report.noted("app", "encryption is therefore unknown"), Failure);
    assert_eq!(sites.here.repository("blind/app").await, None);
}

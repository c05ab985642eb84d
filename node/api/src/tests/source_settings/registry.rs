//! Templates, cache rules, and the registry's settings that do not carry over.

use std::collections::BTreeSet;

use flotilla_aws::flotilla::MigrationNoteKind::{Difference, NotBrought};
use flotilla_service::{LimitsConfig, RulesConfig};

use super::*;
use crate::tests::world::{ACCOUNT, UPSTREAM};

async fn add_template(world: &World, prefix: &str, mut input: Value) {
    (input["prefix"], input["appliedFor"]) = (json!(prefix), json!(["PULL_THROUGH_CACHE"]));
    world.ok::<CreateRepositoryCreationTemplate>(input).await;
}

async fn add_rule(world: &World, prefix: &str, mut input: Value) {
    (input["ecrRepositoryPrefix"], input["upstreamRegistryUrl"]) = (json!(prefix), json!(UPSTREAM));
    world.ok::<CreatePullThroughCacheRule>(input).await;
}

async fn templates(world: &World) -> Vec<RepositoryCreationTemplate> {
    world.ok::<DescribeRepositoryCreationTemplates>(json!({})).await.repository_creation_templates
}

async fn rules(world: &World) -> Vec<(String, Option<String>)> {
    let rules = world.ok::<DescribePullThroughCacheRules>(json!({})).await.pull_through_cache_rules;
    rules.into_iter().map(|rule| (rule.ecr_repository_prefix, rule.upstream_repository_prefix)).collect()
}

#[tokio::test]
async fn templates_move_below_the_prefix() {
    let sites = Sites::new().await;
    let Sites { there, here, .. } = &sites;
    let (keep, kms) = (lifecycle_policy("imageCountMoreThan", 5), json!({"encryptionType": "KMS"}));
    let role = format!("arn:aws:iam::{ACCOUNT}:role/creation");
    add_template(there, "ROOT", json!({"encryptionConfiguration": kms, "customRoleArn": role})).await;
    let policy = policy("Allow", "ecr:BatchGetImage");
    let settings = json!({"imageTagMutability": "IMMUTABLE", "lifecyclePolicy": keep, "repositoryPolicy": policy});
    add_template(there, "team", settings).await;
    add_template(here, "safe", json!({"encryptionConfiguration": kms})).await;

    sites.migrate(json!({"prefix": "old", "mode": "DRY_RUN"})).await.assert_complete(2);
    assert_eq!(templates(here).await.len(), 1);
    let report = sites.migrate(json!({"prefix": "old"})).await;
    report.assert_complete(2);
    assert_eq!(["role", "encryption"].map(|text| report.noted("template ROOT", text)), [NotBrought; 2]);
    let [root, team, _] = &templates(here).await[..] else { panic!("three templates") };
    assert_eq!((root.prefix.as_str(), team.prefix.as_str(), &root.custom_role_arn), ("old", "old/team", &None));
    assert_eq!(root.encryption_configuration.as_ref().unwrap().encryption_type, "KMS");
    assert_eq!((&team.lifecycle_policy, &team.repository_policy), (&Some(keep), &Some(policy)));
    sites.migrate(json!({"prefix": "old", "mode": "COMPARE"})).await.assert_complete(0);
    there.ok::<UpdateRepositoryCreationTemplate>(json!({"prefix": "team", "imageTagMutability": "MUTABLE"})).await;
    let compared = sites.migrate(json!({"prefix": "old", "mode": "COMPARE"})).await;
    assert_eq!(compared.noted("template team", "keeps its own tag mutability"), Difference);

    let report = sites.migrate(json!({"prefix": "safe/old", "include": ["team/*"]})).await;
    report.assert_complete(0);
    assert_eq!(report.noted("templates", "1 left out"), NotBrought);
    assert_eq!(report.noted("template team", "would hide the encryption"), NotBrought);
}

#[tokio::test]
async fn a_cache_moves_as_its_rule_and_other_settings_are_noted() {
    let sites = Sites::new().await;
    let Sites { there, here, .. } = &sites;
    there.ok::<CreateRepository>(json!({"repositoryName": "app"})).await;
    there.push_tagged("app", "v1").await;
    add_rule(there, "cache", json!({"upstreamRepositoryPrefix": "org"})).await;
    there.upstream.put_image("org/tool", "v1", b"layer");
    assert_eq!(there.pull("/v2/cache/tool/manifests/v1", &[]).await.status, 200);
    let value = json!({"username": "member", "accessToken": "token"}).to_string();
    let secret = there.ok::<CreateSecret>(json!({"Name": "ecr-pullthroughcache/private", "SecretString": value})).await;
    add_rule(there, "private", json!({"credentialArn": secret.arn})).await;
    add_rule(there, "taken", json!({})).await;
    add_rule(there, "ROOT", json!({})).await;
    here.ok::<CreateRepository>(json!({"repositoryName": "old/taken/app"})).await;
    let statement = json!({"Effect": "Allow", "Principal": "*", "Action": "ecr:ListImages", "Resource": "*"});
    there.ok::<PutRegistryPolicy>(json!({"policyText": json!({"Statement": statement}).to_string()})).await;
    there.ok::<PutRegistryScanningConfiguration>(json!({"scanType": "ENHANCED"})).await;
    there.ok::<PutAccountSetting>(json!({"name": "BLOB_MOUNTING", "value": "ENABLED"})).await;
    let principal = format!("arn:aws:iam::{ACCOUNT}:role/scanner");
    there.ok::<RegisterPullTimeUpdateExclusion>(json!({"principalArn": principal})).await;
    let replication = json!({"rules": [{"destinations": [{"region": "eu-west-1", "registryId": ACCOUNT}]}]});
    there.ok::<PutReplicationConfiguration>(json!({"replicationConfiguration": replication})).await;
    let profile = format!("arn:aws:signer:eu-west-1:{ACCOUNT}:/signing-profiles/release");
    let signing = json!({"signingConfiguration": {"rules": [{"signingProfileArn": profile}]}});
    there.ok::<PutSigningConfiguration>(signing).await;

    let report = sites.migrate(json!({"prefix": "old"})).await;
    report.assert_complete(2);
    assert_eq!(rules(here).await, [("old/cache".to_owned(), Some("org".to_owned()))]);
    assert_eq!(here.repository("old/cache/tool").await, None);
    for (subject, text) in [
        ("cache/tool", "is a cache of the source's rule cache"),
        ("cache rule private", "`flotilla rule create old/private quay.io --secret old-private`"),
        ("cache rule taken", "`flotilla rule create old/taken quay.io --allow-push`"),
        ("cache rule ROOT", "`flotilla rule create old quay.io --allow-push`"),
    ] {
        assert_eq!(report.noted(subject, text), NotBrought);
    }
    let others = report.notes.iter().map(|note| note.subject.as_str()).filter(|it| !it.starts_with("cache"));
    let expected = [
        "account setting BLOB_MOUNTING",
        "blocks, gates and quotas",
        "pull time exclusions",
        "registry policy",
        "replication configuration",
        "scan findings",
        "scanning configuration",
        "signing configuration",
        "users and roles",
    ];
    assert_eq!(others.collect::<BTreeSet<_>>(), expected.into());

    // The new rule fills its repositories, and does not disturb later runs.
    here.upstream.put_image("org/tool", "v1", b"layer");
    assert_eq!(here.pull("/v2/old/cache/tool/manifests/v1", &[]).await.status, 200);
    for mode in ["COPY", "COMPARE"] {
        sites.migrate(json!({"prefix": "old", "mode": mode})).await.assert_complete(0);
    }
    let by_name = sites.migrate(json!({"prefix": "kept", "repositories": ["cache/tool"]})).await;
    assert_eq!(by_name.counts.copied_images, 1, "{by_name:#?}");
    assert_eq!(rules(here).await.len(), 1);
}

#[tokio::test]
async fn a_dry_run_predicts_the_refusals_of_quotas_and_of_unlisted_upstreams() {
    let sites = Sites::new().await;
    let Sites { there, here, .. } = &sites;
    there.services.reconfigure(RulesConfig { allowed_upstreams: vec!["own.test".into()] }, &LimitsConfig::default());
    there
        .ok::<CreatePullThroughCacheRule>(json!({"ecrRepositoryPrefix": "aa", "upstreamRegistryUrl": "own.test"}))
        .await;
    for name in ["one", "two"] {
        there.ok::<CreateRepository>(json!({"repositoryName": format!("apps/{name}")})).await;
        there.push_tagged(&format!("apps/{name}"), "v1").await;
        add_template(there, name, json!({})).await;
        add_rule(there, name, json!({})).await;
    }
    for quota in ["repositories", "templates", "cache-rules"] {
        here.ok::<PutQuota>(json!({"name": quota, "value": 1})).await;
    }
    let predicted = sites.migrate(json!({"mode": "DRY_RUN"})).await;
    let copied = sites.migrate(json!({})).await;
    assert_eq!(predicted.counts, copied.counts);
    assert_eq!((predicted.counts.copied_settings, predicted.counts.failures), (3, 1), "{predicted:#?}");
    assert_eq!(predicted.noted("cache rule aa", "rules.allowed_upstreams"), NotBrought);
}

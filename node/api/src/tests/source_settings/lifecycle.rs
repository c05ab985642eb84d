//! Lifecycle policies, and the times by which they select images.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use flotilla_base::Timestamp;
use flotilla_registry::access::PrincipalArn;
use flotilla_runtime::Clock;
use flotilla_service::AccessConfig;
use flotilla_state::{Op, UsageReport};

use super::*;
use crate::tests::{
    policies::{policy_set, user},
    world::{ACCOUNT, NODE},
};

const DAY_MS: u64 = 24 * 3600 * 1000;

async fn propose(world: &World, op: Op) {
    world.consensus.propose(&PrincipalArn::system(), None, op).await.unwrap();
}

/// Returns the tags of the images that `policy` selects. `None` stands for the repository's own policy.
async fn preview(world: &World, repository: &str, policy: Option<&str>) -> Vec<String> {
    world.ok::<StartLifecyclePolicyPreview>(json!({"repositoryName": repository, "lifecyclePolicyText": policy})).await;
    let results = world.ok::<GetLifecyclePolicyPreview>(json!({"repositoryName": repository})).await.preview_results;
    let mut tags: Vec<String> = results.into_iter().flat_map(|result| result.image_tags).collect();
    tags.sort();
    tags
}

#[tokio::test]
async fn lifecycle_rules_select_the_same_images_on_both_sides() {
    let now = Host::system().clock.now().0;
    let days_ago = |days: u64| Timestamp(now - days * DAY_MS);
    let clock = Arc::new(AtomicU64::new(days_ago(60).0));
    let host = Host { clock: Clock::Simulated(clock.clone()), ..Host::system() };
    let there = World::open(host, AccessConfig::default(), |listeners| listeners).await;
    let advance = |to| propose(&there, Op::AdvanceTime { to, clocks: vec![(NODE, to)] });
    let pull = |digest: &str, at| {
        let pulled = vec![("app".parse().unwrap(), digest.parse().unwrap(), at)];
        Op::RecordUse(UsageReport { pulled, ..UsageReport::default() })
    };
    there.ok::<CreateRepository>(json!({"repositoryName": "app"})).await;
    // The order of the pushes is neither that of the tags nor that of the digests.
    let mut digests = Vec::new();
    for (tag, age_days) in [("d", 50), ("a", 40), ("e", 30), ("b", 20), ("c", 3)] {
        advance(days_ago(age_days)).await;
        digests.push(there.push_tagged("app", tag).await);
    }
    advance(days_ago(0)).await;
    clock.store(Host::system().clock.now().0, Ordering::Relaxed);
    propose(&there, pull(&digests[0], days_ago(2))).await;
    propose(&there, pull(&digests[1], days_ago(35))).await;
    let cases = [
        (lifecycle_policy("imageCountMoreThan", 2), vec!["a", "d", "e"]),
        (lifecycle_policy("sinceImagePushed", 35), vec!["a", "d"]),
        (lifecycle_policy("sinceImagePulled", 10), vec!["a", "b", "e"]),
    ];
    there.ok::<PutLifecyclePolicy>(json!({"repositoryName": "app", "lifecyclePolicyText": cases[2].0})).await;
    for (policy, selected) in &cases {
        assert_eq!(&preview(&there, "app", Some(policy)).await, selected, "{policy}");
    }

    // The migration's own reads must not count as pulls.
    let reader = user(&there, "reader", policy_set("", &["AdministratorAccess"])).await;
    let excluded = json!({"principalArn": format!("arn:aws:iam::{ACCOUNT}:user/reader")});
    there.ok::<RegisterPullTimeUpdateExclusion>(excluded).await;
    let sites = Sites::from(there, reader.pair()).await;
    sites.migrate(json!({})).await.assert_complete(2);
    for (policy, selected) in &cases {
        assert_eq!(&preview(&sites.here, "app", Some(policy)).await, selected, "{policy}");
    }
    assert_eq!(preview(&sites.here, "app", None).await, ["a", "b", "e"]);

    // Clients pull from the source until they move, and the policy here must not take their images.
    propose(&sites.there, pull(&digests[1], days_ago(1))).await;
    sites.migrate(json!({})).await.assert_complete(0);
    assert_eq!(preview(&sites.here, "app", None).await, ["b", "e"]);
}

#[tokio::test]
async fn a_lifecycle_policy_waits_for_all_images() {
    let sites = Sites::new().await;
    let keep = lifecycle_policy("imageCountMoreThan", 1);
    sites.there.ok::<CreateRepository>(json!({"repositoryName": "app"})).await;
    sites.there.ok::<PutLifecyclePolicy>(json!({"repositoryName": "app", "lifecyclePolicyText": keep})).await;
    sites.there.push_tagged("app", "v1").await;
    let deny = json!({"repositoryName": "app", "policyText": policy("Deny", "ecr:BatchGetImage")});
    sites.there.ok::<SetRepositoryPolicy>(deny).await;

    let report = sites.migrate(json!({})).await;
    assert_eq!(report.status, MigrationStatus::Incomplete);
    assert_eq!(report.noted("app", "lifecycle policy: not set until all"), MigrationNoteKind::NotBrought);
    assert_eq!(sites.here.policies("app").await.1, None);

    for world in [&sites.there, &sites.here] {
        world.ok::<DeleteRepositoryPolicy>(json!({"repositoryName": "app"})).await;
    }
    sites.migrate(json!({})).await.assert_complete(1);
    assert_eq!(sites.here.policies("app").await, (None, Some(keep)));
}

#[tokio::test]
async fn untagged_images_are_copied_and_archived_ones_are_noted() {
    let sites = Sites::new().await;
    sites.there.ok::<CreateRepository>(json!({"repositoryName": "app"})).await;
    let archived = sites.there.push_tagged("app", "old").await;
    let input = json!({"repositoryName": "app", "imageId": {"imageTag": "old"}, "targetStorageClass": "ARCHIVE"});
    sites.there.ok::<UpdateImageStorageClass>(input).await;
    let body = manifest(&[b"{}"], json!({}));
    let untagged = crate::tests::push::sha256(&body);
    assert_eq!(sites.there.push_manifest("app", &untagged, &body).await.status, 201);

    let report = sites.migrate(json!({})).await;
    let images = sites.here.ok::<DescribeImages>(json!({"repositoryName": "app"})).await.image_details;
    assert_eq!(images.iter().map(|image| &image.image_digest).collect::<Vec<_>>(), [&untagged]);
    let names_it = |note: &&MigrationNote| note.subject.contains(&archived) || note.subject == "app:old";
    let note = report.notes.iter().find(names_it).unwrap_or_else(|| panic!("{report:#?}"));
    assert!(note.kind == MigrationNoteKind::NotBrought && note.reason.contains("archived"), "{note:?}");
}

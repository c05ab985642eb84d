//! Tests of background warming jobs, which fetch images with the permissions of the caller that started them.

use std::time::Duration;

use flotilla_aws::{
    Service::{Ecr, Flotilla},
    ecr::{PutRegistryPolicy, PutRegistryPolicyInput},
    flotilla::{
        CancelWarming, CancelWarmingInput, DescribeCache, DescribeCacheInput, DescribeWarmings, DescribeWarmingsInput,
        ListRollouts, ListRolloutsInput, RolloutState, StartWarming, StartWarmingInput, WarmImage, WarmImageInput,
        Warming, WarmingStatus,
    },
};
use flotilla_registry::document::{self, DocumentId, DocumentType};
use serde_json::json;

use super::{
    policies::{policy_set, user},
    upstream::digest_of,
    world::{ACCOUNT, KEY_ID, World, basic},
};

const DEADLINE: Duration = Duration::from_secs(60);

fn warming_input(image: &str) -> StartWarmingInput {
    StartWarmingInput { images: vec![image.to_owned()], ..StartWarmingInput::default() }
}

async fn start(world: &World, image: &str) -> Warming {
    world.call::<StartWarming>(&warming_input(image)).await.unwrap().warming
}

async fn described(world: &World, id: Option<&str>) -> Vec<Warming> {
    let input = DescribeWarmingsInput { warming_id: id.map(str::to_owned) };
    world.call::<DescribeWarmings>(&input).await.unwrap().warmings
}

async fn cancel(world: &World, id: &str) -> Warming {
    world.call::<CancelWarming>(&CancelWarmingInput { warming_id: id.into() }).await.unwrap().warming
}

#[tokio::test]
async fn a_warming_job_completes_in_the_background() {
    let world = World::new(false).await;
    world.upstream.put_image("a/b", "v1", b"layer");
    world.upstream.put_image("c/d", "v1", b"other");
    let images = vec!["quay/a/b:v1".to_owned(), "host.example:5000/quay/c/d:v1".to_owned()];
    let input = StartWarmingInput { images, ..StartWarmingInput::default() };
    let started = world.call::<StartWarming>(&input).await.unwrap().warming;
    assert_eq!((started.status, started.image_count, started.held_image_count), (WarmingStatus::InProgress, 2, 0));
    assert_eq!(started.started_by, format!("arn:aws:iam::{ACCOUNT}:root"));
    let ended = async {
        loop {
            // Run one round of the job, as the leader would.
            world.services.warmings.work().await.unwrap();
            let job = described(&world, Some(&started.warming_id)).await.remove(0);
            if job.status != WarmingStatus::InProgress {
                return job;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let ended = tokio::time::timeout(DEADLINE, ended).await.expect("the warming must end in time");
    assert_eq!((ended.status, ended.held_image_count), (WarmingStatus::Complete, 2));
    assert!(ended.held_bytes > 0 && ended.failed_images.is_empty(), "{ended:?}");
    let cache = world.call::<DescribeCache>(&DescribeCacheInput::default()).await.unwrap();
    assert_eq!(cache.nodes[0].replicas.blobs, 3, "the cache must hold two layers and the shared config");
    assert_eq!(cancel(&world, &started.warming_id).await, ended, "cancelling a finished warming must change nothing");
}

#[tokio::test]
async fn a_warmed_image_is_a_rollout_for_those_who_may_see_its_repository() {
    let world = World::new(false).await;
    for name in ["open", "secret"] {
        world.upstream.put_image(name, "v1", name.as_bytes());
        let job = start(&world, &format!("quay/{name}:v1")).await;
        let ended = async {
            while described(&world, Some(&job.warming_id)).await[0].status == WarmingStatus::InProgress {
                world.services.warmings.work().await.unwrap();
            }
        };
        tokio::time::timeout(DEADLINE, ended).await.expect("the warming must end in time");
    }
    let all = world.call::<ListRollouts>(&ListRolloutsInput::default()).await.unwrap();
    assert_eq!((all.rollouts.len(), all.warmings.len(), all.gaps().len()), (2, 2, 0), "{all:?}");
    let only = ListRolloutsInput { repository_name: Some("quay/secret".into()) };
    let [one] = &world.call::<ListRollouts>(&only).await.unwrap().rollouts[..] else { panic!("not one rollout") };
    assert_eq!((one.image_tag.as_deref(), one.state, one.nodes.percent()), (Some("v1"), RolloutState::Done, 100));
    assert_eq!(one.nodes.bytes_from_upstream, 6, "the node had the config from the first image");

    let policy = json!({"Version": "2012-10-17", "Statement": [
        {"Effect": "Allow", "Action": "flotilla:ListRollouts", "Resource": "*"},
        {"Effect": "Deny", "Action": "ecr:*", "Resource": "arn:aws:ecr:*:*:repository/quay/secret"},
    ]});
    let key = user(&world, "denied", policy_set(&policy.to_string(), &[])).await;
    let seen = world.json_as(key.pair(), Flotilla, "ListRollouts", json!({})).await.unwrap().to_string();
    assert!(seen.contains("quay/open") && !seen.contains("secret"), "{seen}");

    let pull = json!({"repositoryName": "quay/secret", "imageIds": [{"imageTag": "v1"}]});
    world.json_as(key.pair(), Ecr, "BatchGetImage", pull).await.unwrap_err();
    let state = world.call::<ListRollouts>(&only).await.unwrap().rollouts[0].state;
    assert_eq!(state, RolloutState::Stopped, "a rollout that a policy halts must not look done");
}

#[tokio::test]
async fn a_rollout_whose_layer_is_refused_has_stopped() {
    let world = World::new(false).await;
    let (layer, config) = (vec![7; 40_000], b"{}");
    let part = |kind: &str, bytes: &[u8]| {
        let media_type = format!("application/vnd.oci.image.{kind}");
        json!({"mediaType": media_type, "digest": digest_of(bytes).to_string(), "size": bytes.len()})
    };
    let media_type = "application/vnd.oci.image.manifest.v1+json";
    let manifest = json!({"schemaVersion": 2, "mediaType": media_type, "config": part("config.v1+json", config),
        "layers": [part("layer.v1.tar", &layer)]})
    .to_string();
    for reference in ["v1".to_owned(), digest_of(manifest.as_bytes()).to_string()] {
        world.upstream.put(format!("/v2/app/manifests/{reference}"), media_type, manifest.as_bytes());
    }
    world.upstream.put_blob("app", digest_of(config), config);
    assert_eq!(world.pull("/v2/quay/app/manifests/v1", &[]).await.status, 200);
    let key = "A".repeat(43);
    let contact = json!({"secret": key, "fingerprint": key, "address": "127.0.0.1:5002",
        "zone": "", "version": "", "uptime_ms": 0});
    let ask = format!("flotilla-agent: {}", json!({"join": {"contact": contact, "known": 0}}));
    for (blob, status) in [(&config[..], 200), (&layer[..], 404), (&b"of no image"[..], 404)] {
        assert_eq!(world.pull(&format!("/v2/quay/app/blobs/{}", digest_of(blob)), &[&ask]).await.status, status);
    }
    let input = ListRolloutsInput { repository_name: Some("quay".into()) };
    let stopped = async {
        loop {
            let rollouts = world.call::<ListRollouts>(&input).await.unwrap().rollouts;
            if !rollouts[0].state.is_running() {
                return rollouts;
            }
        }
    };
    let rollouts = tokio::time::timeout(DEADLINE, stopped).await.expect("the fills must end in time");
    let lanes =
        Vec::from_iter(rollouts.iter().flat_map(|it| [&it.nodes, &it.agents]).map(|it| (it.state(), it.wanted_bytes)));
    assert_eq!(lanes, [(RolloutState::Stopped, 40_002), (RolloutState::Stopped, 40_000)]);
}

#[tokio::test]
async fn a_rollout_has_stopped_while_the_upstream_withholds_the_manifest_of_a_platform() {
    const INDEX: &str = "application/vnd.oci.image.index.v1+json";
    let world = World::new(false).await;
    let images = ["amd", "arm"].map(|name| world.upstream.put_image("app", name, name.as_bytes()));
    let children = images.each_ref().map(|(digest, bytes)| {
        json!({"mediaType": super::push::MANIFEST, "digest": digest.to_string(), "size": bytes.len()})
    });
    let index = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": children}).to_string();
    for reference in ["v1".to_owned(), digest_of(index.as_bytes()).to_string()] {
        world.upstream.put(format!("/v2/app/manifests/{reference}"), INDEX, index.as_bytes());
    }
    let path = format!("/v2/app/manifests/{}", images[1].0);
    let send_arm = |bytes: &[u8]| world.upstream.put(path.clone(), super::push::MANIFEST, bytes);
    send_arm(&images[0].1);
    let pull = async |path: String| world.pull(&format!("/v2/quay/app/{path}"), &[]).await.status;
    assert_eq!([pull("manifests/v1".into()).await, pull(format!("manifests/{}", images[0].0)).await], [200; 2]);
    for blob in [&b"amd"[..], br#"{"tag":"amd"}"#] {
        assert_eq!(pull(format!("blobs/{}", digest_of(blob))).await, 200);
        world.wait_for_fill(blob).await;
    }
    let state = async || world.call::<ListRollouts>(&ListRolloutsInput::default()).await.unwrap().rollouts[0].state;
    assert_eq!(pull(format!("manifests/{}", images[1].0)).await, 502);
    assert_eq!(state().await, RolloutState::Stopped);
    send_arm(&images[1].1);
    assert_eq!(pull(format!("manifests/{}", images[1].0)).await, 200);
    let (path, login) = (format!("/v2/quay/app/manifests/{}", images[0].0), basic(KEY_ID, "wrong"));
    assert_eq!(world.get(&path, &[&login]).await.status, 401);
    // The times of requests are compared in milliseconds, so the next pull may still tie with the failure.
    let moves_on = async {
        while state().await == RolloutState::Stopped {
            assert_eq!(pull(format!("manifests/{}", images[1].0)).await, 200);
        }
    };
    tokio::time::timeout(DEADLINE, moves_on).await.expect("the rollout must go on");
}

#[tokio::test]
async fn a_failed_warming_stops_the_rollout_until_it_succeeds() {
    const INDEX: &str = "application/vnd.oci.image.index.v1+json";
    let world = World::new(false).await;
    let images = ["amd64", "arm64"].map(|name| (name, world.upstream.put_image("app", name, name.as_bytes())));
    let children = images.each_ref().map(|(name, (digest, bytes))| {
        json!({"mediaType": super::push::MANIFEST, "digest": digest.to_string(), "size": bytes.len(),
            "platform": {"os": "linux", "architecture": name}})
    });
    let index = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": children}).to_string();
    for reference in ["v1".to_owned(), digest_of(index.as_bytes()).to_string()] {
        world.upstream.put(format!("/v2/app/manifests/{reference}"), INDEX, index.as_bytes());
    }
    let [(_, (_, amd)), (_, (arm_digest, arm))] = &images;
    let send_arm = |bytes: &[u8]| {
        world.upstream.put(format!("/v2/app/manifests/{arm_digest}"), super::push::MANIFEST, bytes);
    };
    let warm = async |platforms: &[&str]| {
        let platforms = platforms.iter().map(ToString::to_string).collect();
        let input = WarmImageInput { image: "quay/app:v1".into(), platforms, ..WarmImageInput::default() };
        let is_warm = loop {
            match world.call::<WarmImage>(&input).await {
                Ok(progress) if !progress.done => {}
                ended => break ended.is_ok(),
            }
        };
        loop {
            let rollouts = world.call::<ListRollouts>(&ListRolloutsInput::default()).await.unwrap().rollouts;
            if !rollouts[0].state.is_running() {
                return (is_warm, rollouts[0].state);
            }
        }
    };
    let steps = async {
        send_arm(amd);
        assert_eq!(warm(&["linux/amd64"]).await, (true, RolloutState::Done));
        assert_eq!(warm(&[]).await, (false, RolloutState::Stopped));
        send_arm(arm);
        // The times of requests are compared in milliseconds, so the next warming may still tie with the failure.
        while warm(&[]).await != (true, RolloutState::Done) {}
    };
    tokio::time::timeout(DEADLINE, steps).await.expect("the warmings must end in time");
}

/// A new denial takes effect immediately, even for a job that was started earlier (invariant 10).
#[tokio::test]
async fn a_warming_job_uses_its_requesters_current_permissions() {
    let world = World::new(false).await;
    world.upstream.put_image("a/b", "v1", b"layer");
    let started = start(&world, "quay/a/b:v1").await;
    let statement = r#"{"Effect":"Deny","Principal":"*","Action":"ecr:BatchGetImage","Resource":"*"}"#;
    let policy_text = Some(format!(r#"{{"Version":"2012-10-17","Statement":[{statement}]}}"#));
    world.call::<PutRegistryPolicy>(&PutRegistryPolicyInput { policy_text }).await.unwrap();
    assert_eq!(
        world.call::<StartWarming>(&warming_input("quay/a/b:v1")).await.unwrap_err().code,
        "AccessDeniedException"
    );

    world.services.warmings.work().await.unwrap();
    let view = world.consensus.view().load();
    assert!(
        view.tables().repository(&"quay/a/b".parse().unwrap()).unwrap().is_none(),
        "the warming must not have imported anything"
    );
    let record = view.tables().document(&DocumentId::of::<document::Warming>(&*started.warming_id)).unwrap().unwrap();
    assert_eq!(document::Warming::of(&record.document).unwrap().waiting[0].failures, 1);

    assert_eq!(cancel(&world, &started.warming_id).await.status, WarmingStatus::Cancelled);
    world.services.warmings.work().await.unwrap();
    assert_eq!(described(&world, None).await[0].status, WarmingStatus::Cancelled);
}

#[tokio::test]
async fn at_the_limit_a_new_job_replaces_a_finished_one() {
    let world = World::new(false).await;
    let first = start(&world, "quay/a/b:v1").await.warming_id;
    cancel(&world, &first).await;
    for _ in 0..100 {
        start(&world, "quay/a/b:v1").await;
    }
    assert_eq!(described(&world, None).await.len(), 100);
    let missing = DescribeWarmingsInput { warming_id: Some(first) };
    assert_eq!(world.call::<DescribeWarmings>(&missing).await.unwrap_err().code, "ResourceNotFoundException");
    assert_eq!(
        world.call::<StartWarming>(&warming_input("quay/a/b:v1")).await.unwrap_err().code,
        "LimitExceededException"
    );
}

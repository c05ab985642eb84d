//! Tests that `explain`, `cache warm` and `rule check` accept an image's original name, such as `quay.io/a/b`.

use flotilla_aws::{
    ecr::{CreateRepository, CreateRepositoryInput},
    flotilla::{
        CheckImageReference, CheckImageReferenceInput, ExplainImage, ExplainImageInput, ExplainImageOutput,
        OptionsToSet, PullStep, PutCacheRuleOptions, PutCacheRuleOptionsInput, StartWarming, StartWarmingInput,
        WarmImage, WarmImageInput,
    },
    iam::user::{PolicyToPut, PutUserPolicy},
};

use super::{iam, world::World};

async fn set_mirror(world: &World, mirror: bool) {
    let options = OptionsToSet { mirror: Some(mirror), ..OptionsToSet::default() };
    let input = PutCacheRuleOptionsInput { ecr_repository_prefix: "quay".into(), options };
    world.call::<PutCacheRuleOptions>(&input).await.unwrap();
}

async fn explain(world: &World, image: &str) -> ExplainImageOutput {
    world.call::<ExplainImage>(&ExplainImageInput { image: image.into(), ..Default::default() }).await.unwrap()
}

fn warm(image: &str) -> WarmImageInput {
    WarmImageInput { image: image.into(), ..Default::default() }
}

#[tokio::test]
async fn a_name_of_another_registry_resolves_through_its_mirror_rule() {
    let world = World::new(false).await;
    world.upstream.put_image("a/b", "v1", b"layer");
    set_mirror(&world, true).await;
    let digest = world.call::<WarmImage>(&warm("quay.io/a/b:v1")).await.unwrap().image_digest.unwrap();
    for image in ["quay.io/a/b:v1".to_owned(), format!("quay.io/a/b@{digest}"), format!("QUAY.io/a/b:old@{digest}")] {
        let explained = explain(&world, &image).await;
        assert_eq!((explained.repository_name.as_deref(), explained.failed_step), (Some("quay/a/b"), None), "{image}");
        assert_eq!(world.call::<WarmImage>(&warm(&image)).await.unwrap().image_digest.as_ref(), Some(&digest));
        let input = CheckImageReferenceInput { name: image, ns: None };
        assert_eq!(world.call::<CheckImageReference>(&input).await.unwrap().repository_name, "quay/a/b");
    }
}

#[tokio::test]
async fn a_registry_without_a_mirror_rule_is_named_in_the_error() {
    let world = World::new(false).await;
    set_mirror(&world, false).await;
    // A local repository with the same name must not be mistaken for the public registry's image.
    let own = CreateRepositoryInput { repository_name: "library/nginx".into(), ..Default::default() };
    world.call::<CreateRepository>(&own).await.unwrap();
    for (image, host) in [
        ("quay.io/a/b:v1", "quay.io"),
        ("docker.io/library/nginx", "registry-1.docker.io"),
        ("registry.k8s.io/pause:3", "registry.k8s.io"),
        ("harbor.example:8443/team/app", "harbor.example:8443"),
    ] {
        let explained = explain(&world, image).await;
        assert_eq!(explained.failed_step, Some(PullStep::Mapping), "{image}");
        let job = StartWarmingInput { images: vec![image.into()], ..Default::default() };
        let errors = [
            explained.steps.last().map(|step| format!("{} {:?}", step.text, step.hint)).unwrap(),
            world.call::<WarmImage>(&warm(image)).await.unwrap_err().message,
            world.call::<StartWarming>(&job).await.unwrap_err().message,
        ];
        for error in errors {
            assert!(error.contains(&format!("mirrors '{host}'")) && error.contains("--mirror"), "{image}: {error}");
        }
    }
}

#[tokio::test]
async fn any_host_name_of_the_cluster_may_prefix_a_repository() {
    let world = World::new(false).await;
    let own = CreateRepositoryInput { repository_name: "team/app".into(), ..Default::default() };
    world.call::<CreateRepository>(&own).await.unwrap();
    for (image, repository) in [
        ("balancer.example/quay/a/b:v1", "quay/a/b"),
        ("balancer.example/team/app", "team/app"),
        ("123456789012.dkr.ecr.eu-west-1.amazonaws.com/quay/a/b", "quay/a/b"),
        ("localhost:5000/team/missing", "team/missing"),
    ] {
        assert_eq!(explain(&world, image).await.repository_name.as_deref(), Some(repository), "{image}");
    }
}

#[tokio::test]
async fn the_permission_to_warm_is_checked_on_the_mapped_repository() {
    let world = World::new(false).await;
    world.upstream.put_image("a/b", "v1", b"layer");
    set_mirror(&world, true).await;
    for (name, repository, is_allowed) in [("mapped", "quay/a/b", true), ("typed", "a/b", false)] {
        iam::user(&world, name).await;
        let policy_document = format!(
            r#"{{"Statement":[{{"Effect":"Allow","Action":"ecr:*","Resource":"*"}},
                {{"Effect":"Allow","Action":"flotilla:WarmImage","Resource":"arn:aws:ecr:*:*:repository/{repository}"}}]}}"#
        );
        let policy = PolicyToPut { owner: name.into(), policy_name: "warm".into(), policy_document };
        world.call::<PutUserPolicy>(&policy).await.unwrap();
        let (id, secret) = iam::key(&world, name).await;
        let refusal = world.call_as::<WarmImage>((&id, &secret), &warm("quay.io/a/b:v1")).await.err();
        assert_eq!(
            refusal.map(|error| error.code),
            (!is_allowed).then(|| "AccessDeniedException".to_owned()),
            "{name}"
        );
    }
}

//! Tests of the operations that `flotilla apply` uses.

use flotilla_aws::{
    ecr::{CreateRepository, CreateRepositoryInput, Tag},
    flotilla::{
        DeleteStack, DeleteStackInput, DescribeRepositorySettings, DescribeRepositorySettingsInput, GetStack,
        GetStackInput, GetStackOutput, ListStacks, ListStacksInput, PutStack, PutStackInput, StackResource,
    },
};

use super::world::World;

fn resource(number: usize) -> StackResource {
    StackResource {
        logical_id: format!("Repository{number:04}"),
        resource_type: "AWS::ECR::Repository".into(),
        physical_id: format!("{number:0200}"),
        retain: number.is_multiple_of(2),
        adopted: number.is_multiple_of(3),
        force: number.is_multiple_of(5),
    }
}

async fn get(world: &World, name: &str) -> GetStackOutput {
    world.call::<GetStack>(&GetStackInput { stack_name: name.into() }).await.unwrap()
}

async fn put(world: &World, name: &str, version: u64, resources: Vec<StackResource>) -> Result<u64, String> {
    let input = PutStackInput { stack_name: name.into(), version, resources };
    world.call::<PutStack>(&input).await.map(|put| put.version).map_err(|failure| failure.code)
}

#[tokio::test]
async fn stacks_are_stored_completely_and_changes_require_the_current_version() {
    let world = World::new(false).await;
    assert_eq!(get(&world, "cache").await, GetStackOutput::default());
    // Use more resources than fit into one document.
    let resources: Vec<_> = (0..600).map(resource).collect();
    let version = put(&world, "cache", 0, resources.clone()).await.unwrap();
    assert_eq!(get(&world, "cache").await, GetStackOutput { version, resources: resources.clone() });
    // A second stack whose name starts with the first one's name must stay unaffected.
    put(&world, "cache-2", 0, vec![resource(1)]).await.unwrap();

    assert_eq!(put(&world, "cache", 0, Vec::new()).await, Err("ConflictException".into()));
    let next = put(&world, "cache", version, resources[..2].to_vec()).await.unwrap();
    assert!(next > version);
    assert_eq!(get(&world, "cache").await.resources, resources[..2]);

    let listed = world.call::<ListStacks>(&ListStacksInput {}).await.unwrap().stacks;
    let listed: Vec<_> = listed.iter().map(|stack| (stack.stack_name.as_str(), stack.resource_count)).collect();
    assert_eq!(listed, [("cache", 2), ("cache-2", 1)]);
    let delete = |version| DeleteStackInput { stack_name: "cache".into(), version };
    assert_eq!(world.call::<DeleteStack>(&delete(version)).await.unwrap_err().code, "ConflictException");
    world.call::<DeleteStack>(&delete(next)).await.unwrap();
    assert_eq!(get(&world, "cache").await, GetStackOutput::default());
    assert_eq!(get(&world, "cache-2").await.resources, [resource(1)]);
}

#[tokio::test]
async fn repository_settings_are_listed_in_pages_with_their_tags() {
    let world = World::new(false).await;
    for name in ["own/a", "own/b"] {
        let tags = Some(vec![Tag { key: "team".into(), value: name.into() }]);
        let input = CreateRepositoryInput { repository_name: name.into(), tags, ..Default::default() };
        world.call::<CreateRepository>(&input).await.unwrap();
    }
    let page = |next_token| DescribeRepositorySettingsInput { next_token, max_results: Some(1), repository_name: None };
    let first = world.call::<DescribeRepositorySettings>(&page(None)).await.unwrap();
    let second = world.call::<DescribeRepositorySettings>(&page(first.next_token)).await.unwrap();
    for (settings, name) in first.repository_settings.iter().chain(&second.repository_settings).zip(["own/a", "own/b"])
    {
        assert_eq!((settings.repository.repository_name.as_str(), settings.tags[0].value.as_str()), (name, name));
    }
    assert_eq!(second.next_token, None);
}

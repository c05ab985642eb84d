//! Tests of paginating lists that change between pages.

use serde_json::{Value, json};

use super::{
    push::manifest,
    world::{ACCOUNT, SECRET, World},
};

/// A list operation, with the operations that create and delete its entries.
struct List {
    operation: &'static str,
    input: fn() -> Value,
    /// The response member that holds the entries. `name` is the JSON pointer to the name within an entry.
    entries: &'static str,
    name: &'static str,
    make: (&'static str, fn(&str) -> Value),
    delete: (&'static str, fn(&str) -> Value),
}

const NAMES: [&str; 5] = ["n1", "n2", "n3", "n4", "n5"];

const LISTS: [List; 6] = [
    List {
        operation: "DescribeRepositories",
        input: || json!({}),
        entries: "repositories",
        name: "/repositoryName",
        make: ("CreateRepository", |name| json!({ "repositoryName": name })),
        delete: ("DeleteRepository", |name| json!({ "repositoryName": name })),
    },
    List {
        operation: "ListImages",
        input: || json!({"repositoryName": "own/one"}),
        entries: "imageIds",
        name: "/imageTag",
        make: ("PutImage", |name| image("own/one", name)),
        delete: ("BatchDeleteImage", |name| json!({"repositoryName": "own/one", "imageIds": [{ "imageTag": name }]})),
    },
    List {
        operation: "DescribeImages",
        input: || json!({"repositoryName": "own/two"}),
        entries: "imageDetails",
        name: "/imageTags/0",
        make: ("PutImage", |name| image("own/two", name)),
        delete: ("BatchDeleteImage", |name| json!({"repositoryName": "own/two", "imageIds": [{ "imageTag": name }]})),
    },
    List {
        operation: "DescribePullThroughCacheRules",
        input: || json!({}),
        entries: "pullThroughCacheRules",
        name: "/ecrRepositoryPrefix",
        make: (
            "CreatePullThroughCacheRule",
            |name| json!({"ecrRepositoryPrefix": name, "upstreamRegistryUrl": "public.ecr.aws"}),
        ),
        delete: ("DeletePullThroughCacheRule", |name| json!({ "ecrRepositoryPrefix": name })),
    },
    List {
        operation: "DescribeRepositoryCreationTemplates",
        input: || json!({}),
        entries: "repositoryCreationTemplates",
        name: "/prefix",
        make: ("CreateRepositoryCreationTemplate", |name| json!({"prefix": name, "appliedFor": ["REPLICATION"]})),
        delete: ("DeleteRepositoryCreationTemplate", |name| json!({ "prefix": name })),
    },
    List {
        operation: "ListPullTimeUpdateExclusions",
        input: || json!({}),
        entries: "pullTimeUpdateExclusions",
        name: "",
        make: ("RegisterPullTimeUpdateExclusion", user),
        delete: ("DeregisterPullTimeUpdateExclusion", user),
    },
];

fn image(repository: &str, tag: &str) -> Value {
    let manifest = String::from_utf8(manifest(&[b"{}"], json!({"annotations": { "is": tag }}))).unwrap();
    json!({"repositoryName": repository, "imageTag": tag, "imageManifest": manifest})
}

fn user(name: &str) -> Value {
    json!({"principalArn": format!("arn:aws:iam::{ACCOUNT}:user/{name}")})
}

async fn call(world: &World, operation: &str, input: &Value) -> Value {
    let target = format!("AmazonEC2ContainerRegistry_V20150921.{operation}");
    let headers = [("content-type", "application/x-amz-json-1.1"), ("x-amz-target", target.as_str())];
    let reply = world.post(input.to_string().as_bytes(), SECRET, "ecr", &headers).await;
    assert_eq!(reply.status, 200, "{operation} {input}: {}", reply.text());
    serde_json::from_slice(&reply.body).unwrap()
}

#[tokio::test]
async fn entries_are_listed_exactly_once_despite_changes_between_pages() {
    let world = World::new(false).await;
    for repository in ["own/one", "own/two"] {
        call(&world, "CreateRepository", &json!({ "repositoryName": repository })).await;
        world.push_blob(repository, b"{}").await;
    }
    for List { operation, input, entries, name, make, delete } in LISTS {
        for name in NAMES {
            call(&world, make.0, &make.1(name)).await;
        }
        let (mut input, mut seen) = (input(), Vec::<String>::new());
        input["maxResults"] = 2.into();
        loop {
            let page = call(&world, operation, &input).await;
            let found = page[entries].as_array().unwrap().iter();
            let found: Vec<&str> = found.filter_map(|entry| entry.pointer(name)?.as_str()).collect();
            seen.extend(found.iter().map(|&name| name.to_owned()));
            if input["nextToken"].is_null() {
                // Delete the entry that the page token points to, and add a new entry.
                let last = NAMES.into_iter().find(|name| found.last().unwrap().ends_with(name)).unwrap();
                call(&world, delete.0, &delete.1(last)).await;
                call(&world, make.0, &make.1("n0")).await;
            }
            let Some(token) = page["nextToken"].as_str() else { break };
            input["nextToken"] = token.into();
        }
        for name in NAMES {
            let times = seen.iter().filter(|seen| seen.ends_with(name)).count();
            assert_eq!(times, 1, "{operation}: {name} in {seen:?}");
        }
    }
}

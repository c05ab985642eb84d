//! Tests that apply leaves alone what a creation template supplied to a repository.

use super::*;

const CREATION_TEMPLATE: &str = "
  Team:
    Type: AWS::ECR::RepositoryCreationTemplate
    Properties:
      Prefix: team
      AppliedFor: [CREATE_REPOSITORY]
      ImageTagMutability: IMMUTABLE
      EncryptionConfiguration: {EncryptionType: KMS}
      LifecyclePolicy: {rules: []}
      ResourceTags: [{Key: team, Value: a}]
";

fn repository(more: &str) -> String {
    format!("Resources:\n  App: {{Type: AWS::ECR::Repository, Properties: {{RepositoryName: team/app, {more}}}}}")
}

/// Gives a new repository the settings of a creation template that applies to `CreateRepository`, whatever its prefix.
pub(super) fn supply(cluster: &Cluster, input: &mut Value) {
    let applies = |held: &&Value| held["appliedFor"] == json!(["CREATE_REPOSITORY"]);
    let Some(template) = cluster.resources.values().find(applies) else { return };
    for member in ["imageTagMutability", "encryptionConfiguration", "lifecyclePolicy"] {
        input.as_object_mut().unwrap().entry(member).or_insert_with(|| template[member].clone());
    }
    let tags = [&template["resourceTags"], &input["tags"]].into_iter().filter_map(Value::as_array);
    input["tags"] = tags.flatten().cloned().collect();
}

fn sent(context: &World, operation: &str) -> Vec<Value> {
    let calls = crate::run::tests::calls(&context.node).into_iter().filter(|(name, _)| name == operation);
    calls.map(|(_, body)| serde_json::from_str(&body).unwrap()).collect()
}

#[tokio::test]
async fn supplied_settings_outlive_the_creation_template() {
    let context = World::new().await;
    let both = repository("") + CREATION_TEMPLATE;
    context.apply_ok(&both, "").await;
    assert_eq!(context.changes(), ["CreateRepositoryCreationTemplate team", "CreateRepository team/app"]);
    assert_eq!(sent(&context, "CreateRepository"), [json!({"repositoryName": "team/app"})]);
    let stacks = context.cluster.lock().unwrap().stacks.clone();
    assert_eq!(context.apply_ok(&both, "").await, "stack cache\n2 unchanged\n");
    assert_eq!(context.cluster.lock().unwrap().stacks, stacks);

    assert!(context.apply_ok(&repository(""), "--prune").await.ends_with("1 deleted, 1 unchanged\n"));
    assert_eq!(context.apply_ok(&repository(""), "--drift --exit-code").await, "stack cache\n1 unchanged\n");
    assert!(context.apply_ok("Resources: {}", "--prune").await.ends_with("\n1 deleted\n"));
    assert_eq!(context.recorded_ids(), Vec::<String>::new());
}

#[tokio::test]
async fn what_the_file_has_set_is_reset_when_the_file_drops_it() {
    let context = World::new().await;
    context.apply_ok(&(repository("Tags: [{Key: own, Value: b}]") + CREATION_TEMPLATE), "").await;
    context.apply_ok(&repository("ImageTagMutability: IMMUTABLE"), "--prune").await;
    assert_eq!(sent(&context, "UntagResource")[0]["tagKeys"], json!(["own"]));
    let plan = context.apply_ok(&repository(""), "--dry-run").await;
    assert!(plan.contains("IMMUTABLE -> MUTABLE") && !plan.contains("LifecyclePolicy"), "{plan}");
}

#[tokio::test]
async fn an_adopted_repository_keeps_the_settings_of_the_template_that_covers_it() {
    for (from, to, is_covered) in [
        ("Prefix: team", "Prefix: team", true),
        ("Prefix: team", "Prefix: ROOT", true),
        ("Prefix: team", "Prefix: te", false),
        ("CREATE_REPOSITORY", "CREATE_ON_PUSH", false),
    ] {
        let context = World::new().await;
        context.apply_ok(&(repository("") + CREATION_TEMPLATE), "").await;
        context.apply_ok(&(repository("") + &CREATION_TEMPLATE.replace(from, to)), "--prune").await;
        match context.apply(&repository(""), "--stack other --dry-run").await {
            Ok(report) => assert!(is_covered && report.text.ends_with("\n1 unchanged\n"), "{to}: {}", report.text),
            Err(error) => assert!(!is_covered && error.to_string().contains("EncryptionConfiguration"), "{to}"),
        }
    }
}

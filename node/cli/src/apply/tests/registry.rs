//! Tests of applying registry-wide settings and lifecycle policies.

use std::collections::BTreeMap;

use super::*;

/// The fake node's registry-wide settings, keyed by the noun in their operation names.
#[derive(Default)]
pub(super) struct Registry {
    settings: BTreeMap<&'static str, Value>,
    exclusions: Vec<String>,
}

impl Registry {
    /// Handles a registry-wide operation. Returns `None` for any other operation.
    pub(super) fn answer(&mut self, operation: &str, input: &Value) -> Option<Result<Value, &'static str>> {
        const ID: &str = "123456789012";
        let kept = |noun: &str| self.settings.get(noun).cloned();
        Some(Ok(match operation {
            "DescribeRegistry" => {
                let replication = kept("Replication").unwrap_or_else(|| json!({"rules": []}));
                json!({"registryId": ID, "replicationConfiguration": replication})
            }
            "PutReplicationConfiguration" => {
                self.settings.insert("Replication", input["replicationConfiguration"].clone());
                json!({})
            }
            "GetRegistryScanningConfiguration" => {
                let scanning = kept("Scanning").unwrap_or_else(|| json!({"scanType": "BASIC", "rules": []}));
                json!({"registryId": ID, "scanningConfiguration": scanning})
            }
            "PutRegistryScanningConfiguration" => {
                self.settings.insert("Scanning", input.clone());
                json!({})
            }
            "GetSigningConfiguration" => match kept("Signing") {
                Some(signing) => json!({"registryId": ID, "signingConfiguration": signing}),
                None => return Some(Err("SigningConfigurationNotFoundException")),
            },
            "PutSigningConfiguration" => {
                self.settings.insert("Signing", input["signingConfiguration"].clone());
                json!({})
            }
            "DeleteSigningConfiguration" => {
                self.settings.remove("Signing").unwrap();
                json!({})
            }
            "DescribeRemotes" => json!({"remotes": [{"registryId": "222222222222", "region": "eu-west-1"}]}),
            "ListPullTimeUpdateExclusions" => json!({"pullTimeUpdateExclusions": self.exclusions}),
            "RegisterPullTimeUpdateExclusion" => {
                self.exclusions.push(input["principalArn"].as_str().unwrap().to_owned());
                json!({})
            }
            "DeregisterPullTimeUpdateExclusion" => {
                self.exclusions.retain(|arn| *arn != input["principalArn"]);
                json!({})
            }
            _ => return None,
        }))
    }
}

const SETTINGS: &str = "
Resources:
  Replication:
    Type: AWS::ECR::ReplicationConfiguration
    Properties:
      ReplicationConfiguration:
        Rules:
          - Destinations: [{Region: eu-west-1, RegistryId: !Ref AWS::AccountId}]
            RepositoryFilters: [{Filter: team/, FilterType: PREFIX_MATCH}]
          - Destinations: [{Region: eu-west-2, RegistryId: !Ref AWS::AccountId}]
            RepositoryFilters: []
  Scanning:
    Type: AWS::ECR::RegistryScanningConfiguration
    Properties:
      ScanType: BASIC
      Rules: [{ScanFrequency: SCAN_ON_PUSH, RepositoryFilters: [{Filter: '*', FilterType: WILDCARD}]}]
  Signing:
    Type: AWS::ECR::SigningConfiguration
    Properties:
      Rules: [{SigningProfileArn: 'arn:aws:signer:us-east-1:123456789012:/signing-profiles/builds'}]
";

#[tokio::test]
async fn registry_settings_are_applied_and_reset_by_pruning() {
    let context = World::new().await;
    let plan = context.apply_ok(SETTINGS, "--dry-run").await;
    // The replication and scanning settings always exist, so they are changed rather than created.
    assert!(plan.ends_with("1 to create, 2 to change\n"), "{plan}");
    assert!(!plan.contains("already existed"), "{plan}");
    context.apply_ok(SETTINGS, "").await;
    let mut changes = context.changes();
    changes.sort();
    let all = ["PutRegistryScanningConfiguration ", "PutReplicationConfiguration ", "PutSigningConfiguration "];
    assert_eq!(changes, all);
    assert_eq!(context.apply_ok(SETTINGS, "").await, "stack cache\n3 unchanged\n");

    let off = SETTINGS.replace("ScanType: BASIC\n", "ScanType: ENHANCED\n");
    let changed = context.apply_ok(&off, "").await;
    assert!(changed.ends_with("1 changed, 2 unchanged\n"), "{changed}");
    context.apply_ok("Resources: {}", "--prune").await;
    let cluster = context.cluster.lock().unwrap();
    assert_eq!(cluster.registry.settings["Replication"], json!({"rules": []}));
    assert_eq!(cluster.registry.settings["Scanning"], json!({"scanType": "BASIC", "rules": []}));
    assert!(!cluster.registry.settings.contains_key("Signing"));
}

#[tokio::test]
async fn another_account_is_applied_with_a_warning_if_it_has_no_remote() {
    const OTHERS: &str = "
Resources:
  Replication:
    Type: AWS::ECR::ReplicationConfiguration
    Properties:
      ReplicationConfiguration:
        Rules:
          - Destinations:
              - {Region: eu-west-1, RegistryId: '222222222222'}
              - {Region: eu-west-2, RegistryId: 222222222222}
            RepositoryFilters: [{Filter: 'v*', FilterType: TAG_MATCH}]
            DeleteReplication: {Enabled: true}
";
    let context = World::new().await;
    let notes = context.apply(OTHERS, "").await.unwrap().notes;
    assert!(notes.len() == 1 && notes[0].contains("--account 222222222222 --region eu-west-2"), "{notes:?}");
    assert_eq!(context.apply_ok(OTHERS, "").await, "stack cache\n1 unchanged\n");
    let rule = &context.cluster.lock().unwrap().registry.settings["Replication"]["rules"][0].clone();
    assert_eq!(rule["repositoryFilters"], json!([{"filter": "v*", "filterType": "TAG_MATCH"}]));
}

#[tokio::test]
async fn replication_can_be_switched_off_by_a_template() {
    let context = World::new().await;
    context.apply_ok(SETTINGS, "").await;
    let off = "Resources: {R: {Type: AWS::ECR::ReplicationConfiguration, Properties: {ReplicationConfiguration: {Rules: []}}}}";
    assert!(context.apply_ok(off, "").await.contains("~ R AWS::ECR::ReplicationConfiguration 123456789012\n"));
    assert_eq!(context.cluster.lock().unwrap().registry.settings["Replication"], json!({"rules": []}));
}

#[tokio::test]
async fn a_lifecycle_policy_is_set_changed_and_removed_with_its_repository_property() {
    let context = World::new().await;
    let template = |policy: &str| {
        format!("Resources: {{App: {{Type: AWS::ECR::Repository, Properties: {{RepositoryName: team/app{policy}}}}}}}")
    };
    let rule = |count: u32| {
        let selection = format!("{{tagStatus: any, countType: imageCountMoreThan, countNumber: {count}}}");
        let rules = format!("[{{rulePriority: 1, selection: {selection}, action: {{type: expire}}}}]");
        template(&format!(", LifecyclePolicy: {{LifecyclePolicyText: {{rules: {rules}}}, RegistryId: '123456789012'}}"))
    };
    context.apply_ok(&rule(5), "").await;
    assert_eq!(context.changes(), ["CreateRepository team/app", "PutLifecyclePolicy team/app"]);
    assert_eq!(context.apply_ok(&rule(5), "").await, "stack cache\n1 unchanged\n");
    assert!(context.apply_ok(&rule(6), "").await.ends_with("1 changed\n"));
    context.apply_ok(&template(""), "").await;
    assert_eq!(context.changes(), ["PutLifecyclePolicy team/app", "DeleteLifecyclePolicy team/app"]);
    assert_eq!(context.apply_ok(&template(""), "").await, "stack cache\n1 unchanged\n");

    let error = context.apply(&template(", LifecyclePolicy: {LifecyclePolicyText: {}}"), "").await.unwrap_err();
    assert!(error.to_string().contains("lifecyclePolicyText"), "{error}");
}

//! Tests of applying KMS keys and aliases.

use std::collections::BTreeMap;

use super::*;

const ARN: &str = "arn:aws:kms:us-east-1:123456789012:key/";

/// The fake node's keys. Each is one object with the members of all replies about it.
#[derive(Default)]
pub(super) struct FakeKms {
    created: usize,
    keys: BTreeMap<String, Value>,
    aliases: BTreeMap<String, String>,
}

impl FakeKms {
    /// Returns the id of the key that an id, ARN or alias stands for.
    fn id(&self, key: &Value) -> String {
        let key = key.as_str().unwrap_or_default().trim_start_matches(ARN);
        self.aliases.get(key).map_or(key, String::as_str).to_owned()
    }

    /// Replaces the key in the input of an ECR call with its ARN. An unknown key is taken as an external one.
    pub(super) fn bind(&self, input: &mut Value) {
        if let Some(key) = input.pointer_mut("/encryptionConfiguration/kmsKey") {
            *key = format!("{ARN}{}", self.id(key).replace("alias/", "external-")).into();
        }
    }

    pub(super) fn answer(&mut self, operation: &str, input: &Value) -> Result<Value, &'static str> {
        let alias = input["AliasName"].as_str().unwrap_or_default().to_owned();
        match operation {
            "CreateKey" => {
                self.created += 1;
                let id = format!("k{}", self.created);
                let key = json!({"KeyId": id, "Arn": format!("{ARN}{id}"), "KeyArn": format!("{ARN}{id}"),
                    "Enabled": true, "KeyState": "Enabled", "KeySpec": "SYMMETRIC_DEFAULT", "Tags": []});
                return Ok(json!({"KeyMetadata": merge(self.keys.entry(id).or_insert(key), input)}));
            }
            "ListKeys" => return Ok(json!({"Keys": self.keys.values().collect::<Vec<_>>()})),
            "ListAliases" => {
                let all = self.aliases.iter().map(|(name, id)| json!({"AliasName": name, "TargetKeyId": id}));
                return Ok(json!({"Aliases": all.collect::<Vec<_>>()}));
            }
            "CreateAlias" | "UpdateAlias" => self.aliases.insert(alias, self.id(&input["TargetKeyId"])),
            "DeleteAlias" => self.aliases.remove(&alias),
            _ => return self.answer_for_key(operation, input),
        };
        Ok(json!({}))
    }

    fn answer_for_key(&mut self, operation: &str, input: &Value) -> Result<Value, &'static str> {
        let id = self.id(&input["KeyId"]);
        let key = self.keys.get_mut(&id).ok_or("NotFoundException")?;
        let change = match operation {
            "DescribeKey" => return Ok(json!({"KeyMetadata": key})),
            "GetKeyPolicy" | "GetKeyRotationStatus" | "ListResourceTags" => json!({}),
            "CancelKeyDeletion" => json!({"KeyState": "Disabled"}),
            _ if key["KeyState"] == "PendingDeletion" => return Err("KMSInvalidStateException"),
            "EnableKey" => json!({"Enabled": true, "KeyState": "Enabled"}),
            "DisableKey" => json!({"Enabled": false, "KeyState": "Disabled"}),
            "ScheduleKeyDeletion" => json!({"Enabled": false, "KeyState": "PendingDeletion"}),
            "EnableKeyRotation" => json!({"KeyRotationEnabled": true}),
            "DisableKeyRotation" => json!({"KeyRotationEnabled": false}),
            _ => json!({}),
        };
        merge(key, input);
        Ok(merge(key, &change))
    }
}

fn merge(into: &mut Value, members: &Value) -> Value {
    into.as_object_mut().unwrap().extend(members.as_object().unwrap().clone());
    into.clone()
}

const KEYS: &str = "
Resources:
  Key:
    Type: AWS::KMS::Key
    Properties:
      KeyPolicy: {Statement: []}
      KeySpec: SYMMETRIC_DEFAULT
      EnableKeyRotation: true
      PendingWindowInDays: 7
      Tags: [{Key: team, Value: a}]
  Alias: {Type: AWS::KMS::Alias, Properties: {AliasName: alias/team, TargetKeyId: !GetAtt Key.Arn}}
Outputs: {Id: {Value: !Ref Key}}
";

fn key(context: &World, id: &str) -> Value {
    context.cluster.lock().unwrap().kms.keys[id].clone()
}

#[tokio::test]
async fn a_key_and_its_alias_are_created_once_and_pruned_with_the_pending_window() {
    let context = World::new().await;
    let plan = context.apply_ok(KEYS, "--dry-run").await;
    assert!(plan.contains("+ Key AWS::KMS::Key (id of Key, known after apply)\n"), "{plan}");
    let applied = context.apply_ok(KEYS, "").await;
    assert!(applied.contains("+ Key AWS::KMS::Key k1\n") && applied.ends_with("Id  k1\n"), "{applied}");
    assert_eq!(context.changes(), ["CreateKey ", "EnableKeyRotation k1", "CreateAlias alias/team"]);
    assert_eq!(context.recorded_ids(), ["alias/team", "k1"]);
    assert_eq!(context.apply_ok(KEYS, "--drift --exit-code").await, "stack cache\n2 unchanged\n");

    context.apply_ok("Resources: {}", "--prune").await;
    assert_eq!(context.changes(), ["DeleteAlias alias/team", "ScheduleKeyDeletion k1"]);
    assert_eq!(key(&context, "k1")["PendingWindowInDays"], 7);
}

#[tokio::test]
async fn a_key_is_changed_in_place_and_can_be_retained() {
    let context = World::new().await;
    context.apply_ok(KEYS, "").await;
    context.changes();
    let changed = KEYS
        .replace("EnableKeyRotation: true", "Enabled: false\n      RotationPeriodInDays: 90\n      Description: d")
        .replace("Statement: []", "Statement: [{}]")
        .replace("Key: team", "Key: owner")
        .replace("Type: AWS::KMS::Key", "Type: AWS::KMS::Key\n    DeletionPolicy: Retain");
    context.apply_ok(&changed, "").await;
    let calls = ["DisableKeyRotation", "DisableKey", "UpdateKeyDescription", "UntagResource", "TagResource"];
    let calls: Vec<String> = calls.iter().chain(&["PutKeyPolicy"]).map(|call| format!("{call} k1")).collect();
    assert_eq!(context.changes(), calls);
    assert_eq!(key(&context, "k1")["TagKeys"], json!(["team"]));
    assert!(context.apply_ok(&changed, "").await.contains("2 unchanged"));

    let error = context.apply(&KEYS.replace("Days: 7", "Days: 3"), "").await.unwrap_err();
    assert!(error.to_string().contains("PendingWindowInDays"), "{error}");
    context.apply_ok("Resources: {}", "--prune").await;
    assert_eq!(context.changes(), ["DeleteAlias alias/team"]);
}

#[tokio::test]
async fn a_scheduled_deletion_is_cancelled_and_a_deleted_key_is_created_again() {
    let context = World::new().await;
    context.apply_ok(KEYS, "").await;
    context.changes();
    let schedule = |id: &str| context.cluster.lock().unwrap().kms.answer("ScheduleKeyDeletion", &json!({"KeyId": id}));
    schedule("k1").unwrap();
    context.apply_ok(KEYS, "").await;
    assert_eq!(context.changes(), ["CancelKeyDeletion k1", "EnableKey k1"]);

    context.cluster.lock().unwrap().kms.keys.clear();
    assert!(context.apply_ok(KEYS, "--drift").await.contains("+ Key AWS::KMS::Key k1\n"));
    context.apply_ok(KEYS, "").await;
    assert_eq!(context.recorded_ids(), ["alias/team", "k2"]);
    schedule("k2").unwrap();
    assert!(context.apply_ok("Resources: {}", "--prune").await.ends_with("2 deleted\n"));
}

#[tokio::test]
async fn a_failed_apply_leaves_no_key_that_the_stack_does_not_know() {
    let context = World::new().await;
    context.cluster.lock().unwrap().failing_operation = Some("EnableKeyRotation");
    let error = context.apply(KEYS, "").await.unwrap().outcome.unwrap_err();
    assert!(error.to_string().ends_with("the new key k1 is scheduled for deletion"), "{error}");
    assert_eq!((context.recorded_ids().len(), &key(&context, "k1")["KeyState"]), (0, &json!("PendingDeletion")));

    context.cluster.lock().unwrap().failing_operation = Some("CreateAlias");
    context.apply(KEYS, "").await.unwrap().outcome.unwrap_err();
    context.cluster.lock().unwrap().failing_operation = None;
    assert!(context.apply_ok(KEYS, "").await.ends_with("1 created, 1 unchanged\noutputs:\n    Id  k2\n"));
}

#[tokio::test]
async fn a_key_may_be_named_by_arn_id_or_alias_without_drift() {
    let with_users = |key: &str| {
        let encryption = format!("EncryptionConfiguration: {{EncryptionType: KMS, KmsKey: {key}}}");
        let users = format!(
            "Resources:\n  Other: {{Type: AWS::KMS::Key}}\n  \
             App: {{Type: AWS::ECR::Repository, Properties: {{{encryption}}}}}\n  \
             Team: {{Type: AWS::ECR::RepositoryCreationTemplate, Properties: {{Prefix: team, \
             AppliedFor: [REPLICATION], {encryption}}}}}"
        );
        KEYS.replace("Resources:", &users)
    };
    for key in ["!GetAtt Key.Arn", "!Ref Key", "!Ref Alias", "alias/elsewhere"] {
        let context = World::new().await;
        context.apply_ok(&with_users(key), "").await;
        assert!(context.apply_ok(&with_users(key), "").await.contains("\n5 unchanged"), "{key}");
        let error = context.apply(&with_users("!Ref Other"), "").await.unwrap_err();
        assert!(error.to_string().contains("EncryptionConfiguration of"), "{key}: {error}");
    }

    // A repository keeps its key when the alias moves on, while a creation template follows the alias.
    let context = World::new().await;
    context.apply_ok(&with_users("!Ref Alias"), "").await;
    let moved = with_users("!Ref Alias").replace("!GetAtt Key.Arn", "!Ref Other");
    context.apply_ok(&moved, "").await;
    let plan = context.apply_ok(&moved, "--dry-run").await;
    assert!(plan.contains("~ Team") && plan.ends_with("1 to change, 4 unchanged\n"), "{plan}");
}

//! A fake cluster for template tests, which stores resources as they are sent.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::{access, keys, registry, supplied};
use crate::fake_node::Call;

/// For each kind of resource: its noun in operation names, the member that identifies it, and the member that lists it.
const FAMILIES: [(&str, &str, &str); 4] = [
    ("PullThroughCacheRule", "ecrRepositoryPrefix", "pullThroughCacheRules"),
    ("RepositoryCreationTemplate", "prefix", "repositoryCreationTemplates"),
    ("Repository", "repositoryName", "repositorySettings"),
    ("Secret", "Name", "SecretList"),
];

#[derive(Default)]
pub(super) struct Cluster {
    /// The stored resources, keyed by kind and name.
    pub(super) resources: BTreeMap<(&'static str, String), Value>,
    pub(super) stacks: BTreeMap<String, (u64, Value)>,
    pub(super) changes: Vec<String>,
    pub(super) registry_policy: Option<Value>,
    pub(super) registry: registry::Registry,
    pub(super) access: access::FakeIam,
    pub(super) kms: keys::FakeKms,
    /// The name of an operation that should fail.
    pub(super) failing_operation: Option<&'static str>,
}

impl Cluster {
    pub(super) fn answer(&mut self, call: &Call) -> (u16, String) {
        assert_eq!(call.signed, Ok(()));
        let operation = call.target.split('.').next_back().unwrap();
        let mut input: Value = serde_json::from_str(&call.body).unwrap();
        let output = if call.target.starts_with("AWSIdentityManagement") {
            let names = ["UserName", "RoleName", "PolicyName", "PolicyArn"].map(|name| input[name].as_str());
            self.record_change(operation, &names.into_iter().flatten().collect::<Vec<_>>().join(" "));
            self.access.answer(operation, &input)
        } else if operation == "DeleteRoleWithPolicies" {
            self.access.delete_role_with_policies(&input)
        } else if operation == "ReviewPolicy" {
            Ok(json!({}))
        } else if call.target.starts_with("TrentService") {
            self.record_change(operation, input["KeyId"].as_str().or(input["AliasName"].as_str()).unwrap_or_default());
            let fails = self.failing_operation == Some(operation);
            if fails { Err("KMSInternalException") } else { self.kms.answer(operation, &input) }
        } else {
            if operation == "CreateRepository" {
                supplied::supply(self, &mut input);
            }
            self.kms.bind(&mut input);
            self.output(operation, &input)
        };
        match output {
            Ok(output) => (200, output.to_string()),
            Err(code) => (400, json!({"__type": code, "message": operation}).to_string()),
        }
    }

    /// Records the call in `changes`, unless the operation only reads.
    fn record_change(&mut self, operation: &str, what: &str) {
        if !["Get", "List", "Describe"].iter().any(|verb| operation.starts_with(verb)) {
            self.changes.push(format!("{operation} {what}"));
        }
    }

    fn output(&mut self, operation: &str, input: &Value) -> Result<Value, &'static str> {
        let text = |name: &str| input[name].as_str().unwrap_or_default().to_owned();
        if let Some(answer) = self.registry.answer(operation, input) {
            self.record_change(operation, &text("principalArn"));
            return answer;
        }
        match operation {
            "GetCallerIdentity" => return Ok(json!({"Account": "123456789012"})),
            "ListImages" => return Ok(json!({})),
            "GetStack" => {
                let (version, resources) = self.stacks.get(&text("stackName")).cloned().unwrap_or((0, json!([])));
                return Ok(json!({"version": version, "resources": resources}));
            }
            "PutStack" => {
                let version = input["version"].as_u64().unwrap() + 1;
                self.stacks.insert(text("stackName"), (version, input["resources"].clone()));
                return Ok(json!({ "version": version }));
            }
            "DeleteStack" => {
                self.stacks.remove(&text("stackName"));
                return Ok(json!({}));
            }
            "ListStacks" => {
                let names = self.stacks.keys().map(|name| json!({"stackName": name}));
                return Ok(json!({"stacks": names.collect::<Vec<_>>()}));
            }
            "GetSecretValue" => {
                let name = text("SecretId").split_once("secret:").unwrap().1.trim_end_matches("-AbCdEf").to_owned();
                return Ok(json!({"SecretString": self.resources[&("Secret", name)]["SecretString"]}));
            }
            "GetRegistryPolicy" => {
                let text = self.registry_policy.as_ref().ok_or("RegistryPolicyNotFoundException")?;
                return Ok(json!({"registryId": "123456789012", "policyText": text}));
            }
            "PutRegistryPolicy" => {
                self.registry_policy = Some(input["policyText"].clone());
                return Ok(json!({}));
            }
            "DeleteRegistryPolicy" => {
                self.registry_policy = None;
                return Ok(json!({}));
            }
            "DescribeCacheRuleOptions" => {
                let prefix = &input["ecrRepositoryPrefixes"][0];
                let options = json!({"ecrRepositoryPrefix": prefix, "allow": ["org/*"], "maxBytes": 1 << 30});
                return Ok(json!({"cacheRuleOptions": [options]}));
            }
            _ => {}
        }
        for (noun, id, list) in FAMILIES {
            let is_list = [format!("Describe{noun}s"), format!("List{noun}s"), "DescribeRepositorySettings".into()];
            if is_list.iter().any(|name| name == operation) && (operation != is_list[2] || noun == "Repository") {
                let of_family = self.resources.iter().filter(|((family, _), _)| *family == noun);
                return Ok(json!({ list: of_family.map(|(_, held)| held).collect::<Vec<_>>() }));
            }
            let name = [id, "SecretId"].map(text).into_iter().find(|name| !name.is_empty()).unwrap_or_default();
            let key = (noun, name.clone());
            let verb = match operation.strip_suffix(noun) {
                Some(verb) => verb,
                None if (operation, noun) == ("CreateCacheRule", "PullThroughCacheRule") => "Create",
                None => continue,
            };
            self.changes.push(format!("{operation} {name}"));
            if self.failing_operation == Some(operation) {
                return Err("ServerException");
            }
            match verb {
                "Create" if self.resources.contains_key(&key) => return Err("AlreadyExistsException"),
                "Create" => {
                    self.resources.insert(key, Self::made(noun, &name, input));
                }
                "Update" => {
                    let held = self.resources.get_mut(&key).ok_or("NotFoundException")?;
                    held.as_object_mut().unwrap().extend(input.as_object().unwrap().clone());
                }
                "Delete" => {
                    self.resources.remove(&key).ok_or("NotFoundException")?;
                    return Ok(json!({}));
                }
                _ => continue,
            }
            let held = &self.resources[&(noun, name)];
            return Ok(match noun {
                "Repository" => json!({ "repository": held }),
                "RepositoryCreationTemplate" => json!({ "repositoryCreationTemplate": held }),
                _ => held.clone(),
            });
        }
        // Any other operation changes a setting of an existing repository.
        self.changes.push(format!("{operation} {}", text("repositoryName")));
        if self.failing_operation == Some(operation) {
            return Err("ServerException");
        }
        if let Some(held) = self.resources.get_mut(&("Repository", text("repositoryName"))) {
            held.as_object_mut().unwrap().extend(input.as_object().unwrap().clone());
            if operation.ends_with("LifecyclePolicy") {
                held["lifecyclePolicy"] = input["lifecyclePolicyText"].clone();
            }
        }
        Ok(json!({}))
    }

    /// Returns a newly created resource as a node would describe it.
    fn made(noun: &str, name: &str, input: &Value) -> Value {
        let mut made = match noun {
            "Repository" => json!({
                "registryId": "123456789012",
                "repositoryArn": format!("arn:aws:ecr:us-east-1:123456789012:repository/{name}"),
                "repositoryUri": format!("cache:5000/{name}"),
                "imageTagMutability": "MUTABLE",
                "encryptionConfiguration": {"encryptionType": "AES256"},
            }),
            "RepositoryCreationTemplate" => {
                json!({"imageTagMutability": "MUTABLE", "encryptionConfiguration": {"encryptionType": "AES256"}})
            }
            "Secret" => {
                json!({"ARN": format!("arn:aws:secretsmanager:us-east-1:123456789012:secret:{name}-AbCdEf")})
            }
            _ => json!({"upstreamRegistry": "inferred"}),
        };
        made.as_object_mut().unwrap().extend(input.as_object().unwrap().clone());
        made
    }
}

//! Tests of applying IAM users, roles and policies, with a fake IAM that behaves like AWS's.

use std::collections::{BTreeMap, BTreeSet};

use super::*;

const EXAMPLE: &str = include_str!("../../../../../deploy/examples/cloudformation/access.yaml");
const ACCOUNT: &str = "arn:aws:iam::123456789012";

#[derive(Default)]
pub(super) struct FakeIam {
    /// Users and roles, keyed by kind (`User` or `Role`) and name.
    identities: BTreeMap<(&'static str, String), Identity>,
    /// Managed policies, keyed by ARN.
    policies: BTreeMap<String, Versions>,
}

#[derive(Default)]
struct Identity {
    about: Value,
    inline: BTreeMap<String, String>,
    attached: BTreeSet<String>,
    tags: Vec<Value>,
}

/// The versions of a managed policy. The newest one is the default.
#[derive(Default)]
struct Versions {
    texts: BTreeMap<u32, String>,
    made: u32,
}

impl FakeIam {
    pub(super) fn answer(&mut self, operation: &str, input: &Value) -> Result<Value, &'static str> {
        if ["ListAccessKeys", "ListEntitiesForPolicy"].contains(&operation) {
            return Ok(json!({}));
        }
        let Some(noun) = ["User", "Role"].into_iter().find(|noun| operation.contains(noun)) else {
            return self.policy(operation, input);
        };
        let text = |name: &str| input[name].as_str().unwrap_or_default().to_owned();
        let verb = operation.replacen(noun, "", 1);
        let name = text(&format!("{noun}Name"));
        let key = (noun, name.clone());
        if verb == "Lists" {
            let all = self.identities.iter().filter(|((kind, _), _)| *kind == noun).map(|(_, holder)| &holder.about);
            return Ok(json!({ (format!("{noun}s")): all.collect::<Vec<_>>() }));
        }
        if verb == "Create" {
            if self.identities.contains_key(&key) {
                return Err("EntityAlreadyExistsException");
            }
            let mut about = json!({"Path": "/", "MaxSessionDuration": 3600, "RoleId": "AROA1"});
            about.as_object_mut().unwrap().extend(input.as_object().unwrap().clone());
            about["Arn"] = format!("{ACCOUNT}:{}/{name}", noun.to_lowercase()).into();
            let tags = input["Tags"].as_array().cloned().unwrap_or_default();
            self.identities.insert(key, Identity { about: about.clone(), tags, ..Identity::default() });
            return Ok(json!({ noun: about }));
        }
        let holder = self.identities.get_mut(&key).ok_or("NoSuchEntityException")?;
        let is_bare = holder.inline.is_empty() && holder.attached.is_empty();
        let (policy, arn) = (text("PolicyName"), text("PolicyArn"));
        match verb.as_str() {
            "ListPolicies" => return Ok(json!({"PolicyNames": holder.inline.keys().collect::<Vec<_>>()})),
            "ListAttachedPolicies" => {
                let attached = holder.attached.iter().map(|arn| json!({"PolicyArn": arn}));
                return Ok(json!({"AttachedPolicies": attached.collect::<Vec<_>>()}));
            }
            "ListTags" => return Ok(json!({"Tags": holder.tags})),
            "GetPolicy" => return Ok(json!({"PolicyDocument": holder.inline[&policy]})),
            "PutPolicy" => drop(holder.inline.insert(policy, text("PolicyDocument"))),
            "DeletePolicy" => drop(holder.inline.remove(&policy).ok_or("NoSuchEntityException")?),
            "AttachPolicy" if !arn.starts_with("arn:aws:iam::aws:") && !self.policies.contains_key(&arn) => {
                return Err("NoSuchEntityException");
            }
            "AttachPolicy" => holder.attached.extend([arn]),
            "DetachPolicy" => assert!(holder.attached.remove(&arn)),
            "Tag" => holder.tags.extend(input["Tags"].as_array().unwrap().clone()),
            "Untag" => holder.tags.retain(|tag| !input["TagKeys"].as_array().unwrap().contains(&tag["Key"])),
            "Update" => holder.about.as_object_mut().unwrap().extend(input.as_object().unwrap().clone()),
            "UpdateAssumePolicy" => holder.about["AssumeRolePolicyDocument"] = input["PolicyDocument"].clone(),
            "Delete" if !is_bare => return Err("DeleteConflictException"),
            "Delete" => drop(self.identities.remove(&key)),
            _ => panic!("{operation}"),
        }
        Ok(json!({}))
    }

    pub(super) fn delete_role_with_policies(&mut self, input: &Value) -> Result<Value, &'static str> {
        let key = ("Role", input["roleName"].as_str().unwrap().to_owned());
        let role = self.identities.get(&key).ok_or("NoSuchEntityException")?;
        let is_named = |policy: &String| input["onlyPolicies"].as_array().unwrap().contains(&json!(policy));
        if !role.inline.keys().chain(&role.attached).all(is_named) {
            return Err("DeleteConflictException");
        }
        self.identities.remove(&key);
        Ok(json!({}))
    }

    fn policy(&mut self, operation: &str, input: &Value) -> Result<Value, &'static str> {
        let text = |name: &str| input[name].as_str().unwrap_or_default().to_owned();
        if operation == "ListPolicies" {
            let about = |(arn, versions): (&String, &Versions)| {
                let name = arn.rsplit('/').next();
                json!({"PolicyName": name, "Arn": arn, "Path": "/", "DefaultVersionId": format!("v{}", versions.made)})
            };
            return Ok(json!({"Policies": self.policies.iter().map(about).collect::<Vec<_>>()}));
        }
        if operation == "CreatePolicy" {
            let arn = format!("{ACCOUNT}:policy/{}", text("PolicyName"));
            self.policies.insert(arn.clone(), Versions { texts: [(1, text("PolicyDocument"))].into(), made: 1 });
            return Ok(json!({"Policy": {"Arn": arn}}));
        }
        let arn = text("PolicyArn");
        let is_attached = self.identities.values().any(|holder| holder.attached.contains(&arn));
        let versions = self.policies.get_mut(&arn).ok_or("NoSuchEntityException")?;
        let number = || text("VersionId")[1..].parse::<u32>().unwrap();
        match operation {
            "ListPolicyVersions" => {
                let about = |number: &u32| json!({"VersionId": format!("v{number}"), "IsDefaultVersion": *number == versions.made});
                return Ok(json!({"Versions": versions.texts.keys().rev().map(about).collect::<Vec<_>>()}));
            }
            "GetPolicyVersion" => return Ok(json!({"PolicyVersion": {"Document": versions.texts[&number()]}})),
            "CreatePolicyVersion" if versions.texts.len() == 5 => return Err("LimitExceededException"),
            "CreatePolicyVersion" => {
                versions.made += 1;
                versions.texts.insert(versions.made, text("PolicyDocument"));
            }
            "DeletePolicyVersion" => drop(versions.texts.remove(&number()).unwrap()),
            "DeletePolicy" if is_attached || versions.texts.len() > 1 => return Err("DeleteConflictException"),
            "DeletePolicy" => drop(self.policies.remove(&arn)),
            _ => panic!("{operation}"),
        }
        Ok(json!({}))
    }
}

fn position(changes: &[String], change: &str) -> usize {
    changes.iter().position(|one| one == change).unwrap_or_else(|| panic!("no {change} in {changes:#?}"))
}

#[tokio::test]
async fn users_roles_and_their_policies_are_created_once() {
    let context = World::new().await;
    let plan = context.apply_ok(EXAMPLE, "--dry-run").await;
    for line in [
        "+ Pull AWS::IAM::ManagedPolicy pull\n",
        "+ Machines AWS::IAM::Policy user/machines/arn:aws:iam::123456789012:policy/pull\n",
        "+ Push AWS::IAM::Policy role/push/push\n",
        "+ MayPush AWS::IAM::Policy user/builder/may-push\n",
        // The role's ARN is known before the role exists.
        "+ BuildsDoNotCount AWS::ECR::PullTimeUpdateExclusion arn:aws:iam::123456789012:role/push\n",
        "10 to create\n",
    ] {
        assert!(plan.contains(line), "the plan must contain {line}: {plan}");
    }
    assert_eq!(context.changes(), Vec::<String>::new());

    let applied = context.apply_ok(EXAMPLE, "").await;
    assert!(
        applied.ends_with("10 created\noutputs:\n    PushRole  arn:aws:iam::123456789012:role/push\n"),
        "{applied}"
    );
    let changes = context.changes();
    assert!(position(&changes, "CreateRole push") < position(&changes, "PutRolePolicy push push"));
    {
        let cluster = context.cluster.lock().unwrap();
        let push = &cluster.access.identities[&("Role", "push".to_owned())];
        assert!(push.inline["push"].contains("arn:aws:ecr:us-east-1:123456789012:repository/team/app"));
        assert!(push.about["AssumeRolePolicyDocument"].as_str().unwrap().contains(":user/builder"));
    }
    assert!(context.apply_ok(EXAMPLE, "").await.starts_with("stack cache\n10 unchanged\n"));
    assert_eq!(context.changes(), Vec::<String>::new());
}

#[tokio::test]
async fn a_policy_removed_from_the_template_is_detached_and_manual_ones_stay() {
    let context = World::new().await;
    context.apply_ok(EXAMPLE, "").await;
    let machines = ("User", "machines".to_owned());
    {
        let mut cluster = context.cluster.lock().unwrap();
        cluster.access.identities.get_mut(&machines).unwrap().inline.insert("by-hand".into(), "{}".into());
    }
    context.changes();
    let user = "UserName: machines\n      ManagedPolicyArns: [!Ref Pull]";
    assert!(EXAMPLE.contains(user));
    let without = EXAMPLE.replace(user, "UserName: machines\n      Tags: [{Key: for, Value: pulls}]");
    let changed = context.apply_ok(&without, "").await;
    assert!(changed.contains("\n1 changed, 1 deleted, 8 unchanged\n"), "{changed}");
    assert_eq!(
        context.changes(),
        ["TagUser machines", "DetachUserPolicy machines arn:aws:iam::123456789012:policy/pull"]
    );
    assert!(context.apply_ok(&without, "").await.starts_with("stack cache\n9 unchanged\n"));

    let error = context.apply("Resources: {}", "--prune").await.unwrap().outcome.unwrap_err().to_string();
    assert!(error.ends_with("Machines (AWS::IAM::User machines) has the policy by-hand from elsewhere"), "{error}");
    assert_eq!(context.changes(), Vec::<String>::new());
    context.cluster.lock().unwrap().access.identities.get_mut(&machines).unwrap().inline.clear();
    context.apply_ok("Resources: {}", "--prune").await;
    let cluster = context.cluster.lock().unwrap();
    assert!(cluster.access.identities.is_empty() && cluster.access.policies.is_empty() && cluster.resources.is_empty());
}

#[tokio::test]
async fn drift_reports_policies_that_were_added_by_hand() {
    let context = World::new().await;
    context.apply_ok(EXAMPLE, "").await;
    let other = "Resources: {P: {Type: AWS::IAM::Policy, Properties: {PolicyName: more, Roles: [push], \
        PolicyDocument: {Statement: []}}}}";
    context.apply_ok(other, "--stack other").await;
    assert_eq!(context.apply_ok(EXAMPLE, "--drift --exit-code").await, "stack cache\n10 unchanged\n");
    {
        let identities = &mut context.cluster.lock().unwrap().access.identities;
        identities.get_mut(&("User", "builder".to_owned())).unwrap().inline.insert("by-hand".into(), "{}".into());
        let role = identities.get_mut(&("Role", "push".to_owned())).unwrap();
        role.attached.insert("arn:aws:iam::aws:policy/AdministratorAccess".into());
    }
    let report = context.apply(EXAMPLE, "--drift --exit-code").await.unwrap();
    assert_eq!(
        report.text,
        "stack cache\n! Builder AWS::IAM::Policy user/builder/by-hand\n\
         ! Push AWS::IAM::Policy role/push/arn:aws:iam::aws:policy/AdministratorAccess\n\
         2 added by hand (apply leaves them), 10 unchanged\n"
    );
    assert_eq!(report.outcome.unwrap_err().code(), 2);
    assert_eq!(context.apply_ok(other, "--stack other --drift --exit-code").await, "stack other\n1 unchanged\n");
    assert_eq!(context.apply_ok(EXAMPLE, "--dry-run --exit-code").await, "stack cache\n10 unchanged\n");
}

#[tokio::test]
async fn drift_reports_a_policy_that_was_added_to_an_adopted_user() {
    let (context, template) = (World::new().await, "Resources: {U: {Type: AWS::IAM::User, Properties: {UserName: u}}}");
    context.apply_ok(template, "--stack earlier").await;
    context.apply_ok(template, "").await;
    assert_eq!(context.apply_ok(template, "--drift --exit-code").await, "stack cache\n1 unchanged\n");
    {
        let identities = &mut context.cluster.lock().unwrap().access.identities;
        identities.get_mut(&("User", "u".to_owned())).unwrap().inline.insert("by-hand".into(), "{}".into());
    }
    let report = context.apply(template, "--drift --exit-code").await.unwrap();
    assert!(report.text.contains("! U AWS::IAM::Policy user/u/by-hand\n"), "{}", report.text);
    assert_eq!(report.outcome.unwrap_err().code(), 2);
}

#[tokio::test]
async fn old_policy_versions_are_deleted_to_stay_within_the_limit() {
    let context = World::new().await;
    let template = |action: u32| {
        format!(
            "Resources: {{P: {{Type: AWS::IAM::ManagedPolicy, Properties: {{ManagedPolicyName: p, PolicyDocument: \
             {{Statement: [{{Sid: s{action}}}]}}}}}}}}"
        )
    };
    context.apply_ok(&template(0), "").await;
    for action in 1..8 {
        assert!(context.apply_ok(&template(action), "").await.ends_with("1 changed\n"));
    }
    assert!(context.apply_ok(&template(7), "").await.ends_with("1 unchanged\n"));
    let arn = format!("{ACCOUNT}:policy/p");
    assert_eq!(
        context.cluster.lock().unwrap().access.policies[&arn].texts.keys().copied().collect::<Vec<_>>(),
        [4, 5, 6, 7, 8]
    );
}

#[tokio::test]
async fn a_role_changes_in_place() {
    let context = World::new().await;
    let template = |seconds: u32, service: &str| {
        format!(
            "Resources: {{R: {{Type: AWS::IAM::Role, Properties: {{RoleName: r, MaxSessionDuration: {seconds}, \
             AssumeRolePolicyDocument: {{Statement: [{{Principal: {{Service: {service}}}}}]}}}}}}}}"
        )
    };
    context.apply_ok(&template(3600, "a"), "").await;
    context.changes();
    assert!(context.apply_ok(&template(7200, "b"), "").await.ends_with("1 changed\n"));
    assert_eq!(context.changes(), ["UpdateAssumeRolePolicy r", "UpdateRole r"]);
    assert!(context.apply_ok(&template(7200, "b"), "--drift --exit-code").await.ends_with("1 unchanged\n"));
}

#[tokio::test]
async fn unsupported_or_invalid_iam_properties_are_rejected_by_name() {
    let context = World::new().await;
    for (resource, expected) in [
        ("AWS::IAM::User, Properties: {Groups: [a]}", "Groups is not supported"),
        ("AWS::IAM::User, Properties: {LoginProfile: {Password: a}}", "LoginProfile is not supported"),
        ("AWS::IAM::Role, Properties: {PermissionsBoundary: a}", "PermissionsBoundary is not supported"),
        ("AWS::IAM::Role", "AssumeRolePolicyDocument"),
        (
            "AWS::IAM::Policy, Properties: {PolicyName: a, PolicyDocument: {}}",
            "Users or Roles must name at least one user or role",
        ),
        ("AWS::IAM::Policy, Properties: {PolicyName: 'a b', Users: [u], PolicyDocument: {}}", "PolicyName"),
        ("AWS::IAM::AccessKey", "the type AWS::IAM::AccessKey is not supported"),
    ] {
        let error = context.apply(&format!("Resources: {{R: {{Type: {resource}}}}}"), "").await.unwrap_err().chain();
        assert!(error.contains(expected), "{resource}: {error}");
    }
    assert_eq!(context.changes(), Vec::<String>::new());
}

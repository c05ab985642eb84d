//! Templates change over time: resources are renamed, moved and removed, and applies fail halfway.

use std::fs;

use cluster_tests::{Flotilla, Image, Upstream, aws::Aws};

use crate::support::{common::with_image, push};

const USER: &str = "
  User: {Type: AWS::IAM::User, Properties: {UserName: ci, Policies: [{PolicyName: guard, PolicyDocument:
    {Statement: [{Effect: Deny, Action: 'ecr:PutImage', Resource: '*'}]}}]}}";
const BARE_USER: &str = "\n  User: {Type: AWS::IAM::User, Properties: {UserName: ci}}";
const APP: &str = "\n  App: {Type: AWS::ECR::Repository, Properties: {RepositoryName: app}}";
const GATE: &str = "\n  Gate: {Type: Flotilla::Registry::Gate, Properties: {Scope: app, Severity: HIGH}}";
const RULE: &str = "
  Rule: {Type: AWS::ECR::PullThroughCacheRule, Properties: {EcrRepositoryPrefix: own, UpstreamRegistryUrl: quay.io}}";

struct Site {
    flotilla: Flotilla,
    _hub: Upstream,
}

impl Site {
    fn start() -> Self {
        let (hub, flotilla) = with_image(&Image::oci(724, &[1]));
        Self { flotilla, _hub: hub }
    }

    fn file(&self, stack: &str, resources: &str) -> String {
        let file = self.flotilla.folder().join(format!("{stack}.yaml"));
        fs::write(&file, format!("Resources:{resources}\n")).unwrap();
        file.to_str().unwrap().to_owned()
    }

    /// Returns the command's exit code, and all that it has printed.
    fn try_run(&self, line: &str) -> (i32, String) {
        let output = self.flotilla.command(&Vec::from_iter(line.split_whitespace())).output().unwrap();
        (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    }

    #[track_caller]
    fn expect(&self, code: i32, line: &str) -> String {
        let (ended, said) = self.try_run(line);
        assert_eq!(ended, code, "{line}: {said}");
        said
    }

    #[track_caller]
    fn apply(&self, code: i32, resources: &str, options: &str) -> String {
        self.expect(code, &format!("apply -f {} {options}", self.file("stack", resources)))
    }

    fn has_guard(&self) -> bool {
        self.expect(0, "user show ci").contains("guard")
    }

    fn push(&self, repository: &str) {
        let root = push::signed_in(self.flotilla.client(), &Aws::root(&self.flotilla));
        push::image(&root, repository, "v1", &Image::oci(725, &[10]));
    }
}

#[test]
fn a_prune_that_cannot_finish_deletes_nothing() {
    let site = Site::start();
    site.apply(0, &[USER, APP, GATE].concat(), "");
    site.push("app");
    site.expect(0, "user policy attach ci Administrator");
    site.expect(0, "key create --user ci --json");
    for (code, options) in [(0, "--prune --dry-run"), (1, "--prune")] {
        let said = site.apply(code, " {}", options);
        assert!(site.has_guard() && site.expect(0, "gate list").contains("app"), "{said}");
        assert!(["EmptyOnDelete", "AdministratorAccess", "access key"].iter().all(|it| said.contains(it)), "{said}");
    }
    // A revocation does not wait for the prune.
    site.apply(1, BARE_USER, "--prune");
    assert!(!site.has_guard());
}

#[test]
fn a_prune_spares_the_key_of_a_repository_that_stays() {
    let site = Site::start();
    let resources = "
  Old: {Type: AWS::KMS::Key}
  Alias: {Type: AWS::KMS::Alias, Properties: {AliasName: alias/images, TargetKeyId: !Ref Old}}
  App: {Type: AWS::ECR::Repository, Properties: {RepositoryName: app,
    EncryptionConfiguration: {EncryptionType: KMS, KmsKey: !Ref Alias}}}";
    site.apply(0, resources, "");
    let said = site.apply(1, &resources.replace("Old", "New"), "--prune");
    assert!(said.contains("the key of the repository app"), "{said}");
    assert!(!site.expect(0, "repository list").contains("key unusable"));
    site.apply(0, " {}", "--prune");

    let (key, users) = resources.split_once("\n  App").unwrap();
    let app = format!("\n  App{}", users.replace("!Ref Alias", "alias/images"));
    let apply = |keys, users| format!("apply --prune -f {} {}", site.file("keys", keys), site.file("users", users));
    let template = app
        .replace("Repository,", "RepositoryCreationTemplate,")
        .replace("RepositoryName", "AppliedFor: [CREATE_ON_PUSH], Prefix");
    site.expect(0, &apply(key, &template));
    assert!(site.expect(1, &apply(" {}", &template)).contains("the key of the creation template app"));
    site.expect(0, &apply(" {}", " {}"));
}

#[test]
fn a_policy_goes_with_its_declaration_and_stays_with_its_user() {
    let site = Site::start();
    site.apply(0, USER, "--stack before-the-file-was-renamed");
    site.apply(0, USER, "");
    let said = site.apply(0, BARE_USER, "");
    assert!(site.has_guard() && said.contains("the stack before-the-file-was-renamed has user/ci/guard"), "{said}");
    site.apply(0, " {}", "--stack before-the-file-was-renamed --prune");
    assert!(!site.has_guard());

    let separate = "\n  Guard: {Type: AWS::IAM::Policy, Properties: {PolicyName: guard, Users: [!Ref User], \
        PolicyDocument: {Statement: [{Effect: Allow, Action: 'ecr:*', Resource: '*'}]}}}";
    site.apply(0, &[BARE_USER, separate].concat(), "");
    site.apply(0, BARE_USER, "");
    assert!(!site.has_guard());

    site.apply(0, USER, "");
    site.apply(0, &USER.replace("UserName: ci", "UserName: renamed"), "");
    assert!(site.has_guard(), "the former user keeps its policies until it is pruned");

    let shared = "\n  Shared: {Type: AWS::IAM::ManagedPolicy, Properties: {ManagedPolicyName: shared, Users: [!Ref User], \
        PolicyDocument: {Statement: [{Effect: Allow, Action: 'ecr:*', Resource: '*'}]}}}";
    site.apply(0, &[BARE_USER, shared].concat(), "");
    site.apply(0, &shared.replace("Users: [!Ref User], ", ""), "");
    assert!(!site.expect(0, "user show ci").contains("shared"), "a user who leaves loses what a policy gave");
    site.expect(0, "user create other");
    site.expect(0, "user policy attach other shared");
    assert!(site.apply(1, " {}", "--prune").contains("nothing was pruned"));
}

#[test]
fn what_a_template_retains_survives_a_prune() {
    let site = Site::start();
    let app = APP.replace("app}", "app, EmptyOnDelete: true}");
    site.apply(0, &app, "");
    site.push("app");
    for (changed, shown) in
        [(app.replace("Type:", "DeletionPolicy: Retain, Type:"), "DeletionPolicy"), (APP.to_owned(), "EmptyOnDelete")]
    {
        assert!(site.apply(2, &changed, "--dry-run --exit-code").contains(shown));
    }
    let renamed = app.replace("Type:", "UpdateReplacePolicy: Retain, Type:").replace(": app", ": renamed");
    site.apply(0, &renamed, "--prune");
    site.expect(0, "image show app:v1");

    let retained = RULE.replace("Type:", "DeletionPolicy: Retain, Type:");
    site.apply(0, RULE, "");
    assert!(site.apply(0, &retained, "").contains("1 changed"));
    site.apply(0, &retained, "--dry-run --exit-code");
}

#[test]
fn a_condition_can_decide_what_a_prune_retains() {
    let site = Site::start();
    let repository = |name: &str, condition: &str| {
        let policy = format!("!If [{condition}, Retain, Delete]");
        format!(
            "\n  {condition}App: {{Type: AWS::ECR::Repository, DeletionPolicy: {policy}, UpdateReplacePolicy: {policy}, \
             Properties: {{RepositoryName: {name}}}}}"
        )
    };
    let rest = "\nTransform: AWS::LanguageExtensions\nConditions: {Live: !Equals [a, a], Trial: !Equals [a, b]}";
    for (live, trial) in [("live1", "trial1"), ("live2", "trial2")] {
        site.apply(0, &[&repository(live, "Live"), &repository(trial, "Trial"), rest].concat(), "--prune");
    }
    site.apply(0, " {}", "--prune");
    let left = site.expect(0, "repository list");
    assert!(left.contains("live1") && left.contains("live2") && !left.contains("trial"), "{left}");
}

#[test]
fn a_tag_without_a_value_is_no_lasting_difference() {
    let site = Site::start();
    let app = APP.replace("app}", "app, Tags: [{Key: b}, {Key: a, Value: ''}, {Key: c, Value: x}]}");
    site.apply(0, &app, "");
    site.apply(0, &app, "--dry-run --exit-code");
}

#[test]
fn gates_precede_cache_rules_and_the_registry_policy_comes_last() {
    let site = Site::start();
    let gate = "\n  Gate: {Type: Flotilla::Registry::Gate, Properties: {Scope: !Join ['', [own, /]], Severity: NONE, \
        Signers: [{ProfileName: missing}]}}";
    site.apply(1, &[gate, RULE].concat(), "");
    site.expect(1, "rule show own");

    let policy = "\n  Policy: {Type: AWS::ECR::RegistryPolicy, Properties: {PolicyText: {Version: '2012-10-17', \
        Statement: [{Effect: Deny, Principal: '*', Action: 'ecr:CreateRepository', Resource: '*'}]}}}";
    let repositories: String = (0..40).map(|n| APP.replace("pp", &format!("pp{n}"))).collect();
    site.apply(0, &(repositories + policy), "");
    let other_deny = policy.replace("CreateRepository", "BatchGetImage");
    site.apply(0, &[APP, &other_deny].concat(), "");
    site.apply(0, &[&APP.replace("pp", "nother"), policy].concat(), "");

    site.apply(0, &other_deny, "");
    let replacement = [gate, &policy.replace("CreateRepository", "PutImage")].concat();
    site.apply(1, &replacement, "");
    site.apply(0, &other_deny, "--dry-run --exit-code");
    site.apply(0, policy, "");
    site.apply(1, &replacement, "");
    site.apply(0, policy, "--dry-run --exit-code");
}

#[test]
fn a_gate_that_names_its_cache_rule_follows_it_at_once() {
    let site = Site::start();
    let gate = GATE.replace("Scope: app", "Scope: !Sub '${Rule}/'");
    let mistyped = APP.replace("app}", "app, EncryptionConfiguration: {EncryptionType: KMS, KmsKey: alias/missing}}");
    site.apply(1, &[RULE, &gate, &mistyped].concat(), "");
    site.expect(1, "rule show own");
}

#[test]
fn a_user_who_leaves_the_template_keeps_a_deny_until_the_prune() {
    let site = Site::start();
    let stays = "\n  Other: {Type: AWS::IAM::User, Properties: {UserName: other}}";
    for (kind, name) in [("Policy", "PolicyName"), ("ManagedPolicy", "ManagedPolicyName")] {
        let guard = format!(
            "\n  Guard: {{Type: AWS::IAM::{kind}, Properties: {{{name}: guard, Users: [!Ref User, !Ref Other], \
             PolicyDocument: {{Statement: [{{Effect: Deny, Action: 'ecr:PutImage', Resource: '*'}}]}}}}}}"
        );
        site.apply(0, &[BARE_USER, stays, &guard].concat(), "--prune");
        let without = [stays, &guard.replace("!Ref User, ", "")].concat();
        site.apply(0, &without, "");
        assert!(site.has_guard(), "{kind}");
        site.apply(0, &without, "--prune");
        site.expect(1, "user show ci");

        let grant = guard.replace("[{Effect", "[{Effect: Allow, Action: 'ecr:*', Resource: '*'}, {Effect");
        site.apply(0, &[BARE_USER, stays, &grant].concat(), "");
        site.apply(0, &[stays, &grant.replace("!Ref User, ", "")].concat(), "");
        assert!(!site.has_guard(), "without its only {kind}, a user can do nothing");
    }
}

#[test]
fn a_prune_does_not_depend_on_the_order_of_the_stacks() {
    let site = Site::start();
    let grant = "\n  Grant: {Type: AWS::IAM::Policy, Properties: {PolicyName: grant, Users: [ci], \
        PolicyDocument: {Statement: [{Effect: Allow, Action: 'ecr:*', Resource: '*'}]}}}";
    site.expect(0, &format!("apply -f {} {}", site.file("users", BARE_USER), site.file("grants", grant)));
    site.expect(0, &format!("apply --prune -f {} {}", site.file("grants", " {}"), site.file("users", " {}")));
    site.expect(1, "user show ci");
}

#[test]
fn a_failed_apply_loses_neither_drift_nor_settings() {
    let site = Site::start();
    let gate = GATE.replace("app", "own/");
    let template = "\n  Template: {Type: AWS::ECR::RepositoryCreationTemplate, Properties: {Prefix: team, \
        AppliedFor: [CREATE_ON_PUSH], CustomRoleArn: 'arn:aws:iam::123456789012:role/r'}}";
    let all = [&gate, template, RULE].concat();
    site.apply(0, &all, "");
    site.expect(0, "rule delete own");
    let mistyped = all.replace("HIGH", "HIGH, Signers: [{ProfileName: missing}]").replace(
        "CustomRoleArn: 'arn:aws:iam::123456789012:role/r'",
        "EncryptionConfiguration: {EncryptionType: KMS, KmsKey: alias/missing}",
    );
    site.apply(1, &mistyped, "");
    assert!(site.expect(0, "template list").contains("team"));
    assert!(site.apply(2, &all, "--drift --exit-code").contains("+ Rule"));
    let without_role = all.replace(", CustomRoleArn: 'arn:aws:iam::123456789012:role/r'", "");
    site.apply(0, &without_role, "");
    site.apply(0, &without_role, "--dry-run --exit-code");

    let policy = "app, RepositoryPolicyText: {Statement: [{Effect: deny, Principal: '*', Action: 'ecr:*'}]}}";
    site.apply(1, &APP.replace("app}", policy), "");
    site.expect(1, "repository show app");
}

#[test]
fn stacks_share_outputs_but_do_not_silently_overwrite_each_other() {
    let site = Site::start();
    let first = site.file("first", &format!("{APP}\nOutputs: {{Name: {{Value: !Ref App}}}}\nResouces: {{}}"));
    let gate = GATE.replace("Scope: app", "Scope: {'Fn::GetStackOutput': {StackName: first, OutputName: Name}}");
    let said = site.expect(0, &format!("apply -f {first} {}", site.file("second", &gate)));
    assert!(said.contains("+ Gate Flotilla::Registry::Gate app") && said.contains("Resouces"), "{said}");

    let other = site.file("other", &APP.replace("app}", "app, ImageTagMutability: IMMUTABLE}"));
    assert!(site.expect(2, &format!("apply -f {first} {other}")).contains("stack first"));
    assert!(site.expect(0, &format!("apply -f {other}")).contains("the stack first has app too"));
}

#[test]
fn a_template_without_signers_can_make_a_gate_refuse_unsigned_images() {
    let site = Site::start();
    Aws::root(&site.flotilla).create_signing_profile("release");
    site.expect(0, "gate create own/ --severity high --signed-by-profile release --report-unsigned");
    let gate = GATE.replace("app", "own/");
    site.apply(0, &gate, "--dry-run --exit-code");
    let refusing = gate.replace("HIGH", "HIGH, ReportUnsigned: false");
    assert!(site.apply(0, &refusing, "").contains("1 changed"));
    site.apply(0, &refusing, "--dry-run --exit-code");
    assert!(site.expect(0, "gate show own/").contains("release"));
}

//! Tests over plain HTTP the forms for lifecycle rules, gates and secrets, and the pages and commands around them.

use std::process::Command;

use cluster_tests::{Cluster, Image, aws::Aws, cluster::Builder};
use serde_json::{Value, json};

use super::{
    fixture::{TEAM, index, labelled, user},
    opened::{Opened, page, session, words},
};
use crate::support::{
    common::{DOCKER_HUB, create_rule},
    push,
};

const APP: &str = "team/app";

fn cluster_with_app() -> (Cluster, Aws) {
    let cluster = Builder::new(crate::FLOTILLA, 1).start();
    let root = cluster.aws(0);
    root.ecr("CreateRepository", &json!({"repositoryName": APP}));
    (cluster, root)
}

#[track_caller]
pub(super) fn assert_says(page: &str, text: &str) {
    assert!(words(page).contains(text), "{text:?} is not in: {}", words(page));
}

#[test]
fn lifecycle_forms_change_one_rule_and_keep_the_others() {
    let (cluster, root) = cluster_with_app();
    let admin = session(&cluster, &root);
    let open = |path: &str| Opened::new(&admin, &format!("/repository/lifecycle/rules/{path}&name={APP}"));
    let rules = || -> Value {
        let shown: Value = serde_json::from_str(&cluster.node(0).run(&["lifecycle", "show", APP])).unwrap();
        shown["rules"].clone()
    };
    for (seed, tag) in [(1, "v1"), (2, "v2")] {
        push::image(&push::root(&cluster, 0), APP, tag, &Image::oci(seed, &[10]));
    }
    let selection = json!({"tagStatus": "tagged", "tagPrefixList": ["a,b"], "countType": "imageCountMoreThan",
        "countNumber": 5, "storageClass": "standard"});
    let odd = json!({"rulePriority": 1, "description": "a\nb", "selection": selection, "action": {"type": "expire"}});
    let file = cluster.node(0).folder().join("policy.json");
    std::fs::write(&file, format!("\u{feff}{:#}\n", json!({"rules": [odd]})).replace('\n', "\r\n")).unwrap();
    cluster.node(0).run(&["lifecycle", "set", APP, "--policy", file.to_str().unwrap()]);
    let unfit = page(&admin, "/repository/lifecycle/rules/edit?name=team/app&rule=1");
    assert!(unfit.contains("Edit JSON") && !unfit.contains("class=\"editor\""), "{unfit}");

    let (add, late) = (open("create?"), open("create?"));
    let keep_one =
        [("tagStatus", "tagPatternList"), ("tags", "v*"), ("countType", "imageCountMoreThan"), ("countNumber", "1")];
    let preview = add.submit(&[&keep_one[..], &[("intent", "preview")]].concat()).text();
    assert_says(&preview, "1 image would expire");
    assert_eq!(rules(), json!([odd]));
    add.save(&keep_one);
    add.refused(&keep_one, 409, "already submitted");
    late.refused(&[("rulePriority", "50")], 409, "somebody changed this");
    assert_says(&page(&admin, "/repository/lifecycle/rules?name=team/app"), "v* Beyond the newest 1 image Expire");

    open("edit?rule=11").refused(&[("countType", "sinceImagePulled")], 400, "can only archive");
    open("edit?rule=11").refused(&[("rulePriority", "1")], 400, "Another rule has this priority");
    open("edit?rule=11").refused(&[("countNumber", "1e3")], 400, "whole number");
    let outdated = open("delete?rule=11");
    open("edit?rule=11").save(&[("countType", "sinceImagePulled"), ("action", "transition")]);
    outdated.refused(&[], 409, "somebody changed this");
    let selection = json!({"tagStatus": "tagged", "tagPatternList": ["v*"], "countType": "sinceImagePulled",
        "countUnit": "days", "countNumber": 1});
    let action = json!({"type": "transition", "targetStorageClass": "archive"});
    assert_eq!(rules(), json!([odd, {"rulePriority": 11, "selection": selection, "action": action}]));

    open("delete?rule=11").save(&[]);
    assert_eq!(rules(), json!([odd]));
    open("delete?rule=1").save(&[]);
    let stored = || root.try_ecr("GetLifecyclePolicy", &json!({"repositoryName": APP}));
    assert_eq!(stored().unwrap_err().code(), "LifecyclePolicyNotFoundException");

    cluster.node(0).run(&["lifecycle", "set", APP, "--keep", "1", "--expire-untagged", "7"]);
    assert_says(&page(&admin, "/repository/lifecycle/rules?name=team/app"), "Untagged Older than 7 days");
    assert_eq!(cluster.node(0).run(&["lifecycle", "run", APP]), "expired 1, archived 0\n");
    cluster.node(0).run(&["lifecycle", "delete", APP]);
    assert!(stored().is_err());
}

/// Runs a form's `flotilla` command as root.
pub(super) fn run_shown(cluster: &Cluster, command: &str) {
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", &command.replacen("flotilla", "\"$0\"", 1), crate::FLOTILLA]).env_clear();
    let output = shell.env("AWS_SHARED_CREDENTIALS_FILE", cluster.node(0).credentials()).output().unwrap();
    assert!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn each_form_of_a_gate_does_what_its_command_does() {
    let (cluster, root) = cluster_with_app();
    let admin = session(&cluster, &root);
    let open = |path: &str| Opened::new(&admin, &format!("/registry/gates/{path}&scope=team/"));
    let gate = || root.flotilla("ListScanGates", &json!({}))["gates"][0].clone();
    let save = |path: &str, changes: &[(&str, &str)]| {
        let before = gate();
        run_shown(&cluster, &open(path).command(changes));
        let by_command = gate();
        assert_ne!(by_command, before, "{path}");
        match before {
            Value::Null => root.flotilla("DeleteScanGate", &json!({"repositoryName": "team/"})),
            before => root.flotilla("PutScanGate", &before),
        };
        open(path).save(changes);
        assert_eq!(gate(), by_command, "{path}");
    };
    save("create?", &[("severity", "MEDIUM"), ("ignore-unfixed", "on")]);
    open("create?").refused(&[], 400, "has a gate already");
    open("create?").refused(&[("repositoryName", "team")], 400, "end the name with a slash");

    let late = open("accept?");
    let reason = ("reason", "--it's $(unused)");
    save("accept?", &[("id", "cve-1, CVE-2"), reason, ("expiresAt", "2999-01-31")]);
    late.refused(&[("id", "CVE-3")], 409, "somebody changed this");
    open("accept?").refused(&[("id", "CVE-2")], 400, "accepted already");
    open("accept?").refused(&[("id", "CVE-3"), ("expiresAt", "2020-01-01")], 400, "in the future");
    open("accept?").refused(&[("id", "CVE-3"), ("repositoryName", "app")], 400, "begins with team/");
    save("accept?", &[("id", "unsupported"), ("repositoryName", APP)]);
    save("accept?id=CVE-1", &[("expiresAt", "")]);
    save("edit?", &[("refuse-unchecked", ""), ("report-only", "on")]);
    save("revoke?id=CVE-2", &[]);
    let accepted = json!([{"id": "CVE-1", "reason": reason.1}, {"id": "UNSUPPORTED", "repositoryName": APP}]);
    assert_eq!(gate()["acceptances"], accepted);
    assert_says(
        &page(&admin, "/registry/gates"),
        "team/ Only reports Medium or higher Only findings with a fix Pass 2",
    );

    // A reader who is denied a repository learns nothing of it, and cannot revoke its acceptances by accident.
    root.flotilla("PutScanGate", &json!({"repositoryName": APP, "severity": "LOW"}));
    let key = user(&cluster, "member", &["flotilla:*", "ecr:*"], "*");
    let member = json!({"AWS": "arn:aws:iam::000000000000:user/member"});
    let deny = json!({"Statement": [{"Effect": "Deny", "Principal": member, "Action": "ecr:*"}]});
    root.ecr("SetRepositoryPolicy", &json!({"repositoryName": APP, "policyText": deny.to_string()}));
    let member = session(&cluster, &key);
    for path in ["/registry/gates", "/registry/gates/edit?scope=team/"] {
        let page = page(&member, path);
        assert!(!page.contains(APP) && !page.contains("UNSUPPORTED"), "{page}");
    }
    Opened::new(&member, "/registry/gates/edit?scope=team/").save(&[("severity", "HIGH")]);
    assert_eq!((&gate()["severity"], &gate()["acceptances"]), (&json!("HIGH"), &accepted));

    save("revoke?id=UNSUPPORTED&in=team/app", &[]);
    save("delete?", &[]);
}

#[test]
fn a_secret_is_created_replaced_and_deleted_without_appearing_in_a_page() {
    let (cluster, root) = cluster_with_app();
    let admin = session(&cluster, &root);
    let open = |path: &str| Opened::new(&admin, &format!("/registry/secrets/{path}?name=hub"));
    let id = json!({"SecretId": "ecr-pullthroughcache/hub"});
    let value = || -> Value {
        serde_json::from_str(root.secrets("GetSecretValue", &id)["SecretString"].as_str().unwrap()).unwrap()
    };
    let login = [("name", "hub"), ("username", "robot"), ("accessToken", "hunter2")];
    let command = open("create").command(&login);
    assert!(command.contains("YOUR_TOKEN") && !command.contains("hunter2"), "{command}");
    open("create").save(&login);
    assert_eq!(value(), json!({"username": "robot", "accessToken": "hunter2"}));
    assert!(!open("create").refused(&login, 400, "already exists").contains("hunter2"));

    create_rule(&root, "mirror", DOCKER_HUB);
    let arn = root.secrets("DescribeSecret", &id)["ARN"].take();
    root.ecr("UpdatePullThroughCacheRule", &json!({"ecrRepositoryPrefix": "mirror", "credentialArn": arn}));
    assert_says(&page(&admin, "/registry/secrets"), "hub mirror just now");

    // This user may change one secret, and may not list or read any.
    let resource = "arn:aws:secretsmanager:*:*:secret:ecr-pullthroughcache/hub*";
    let member = session(&cluster, &user(&cluster, "member", &["secretsmanager:PutSecretValue"], resource));
    let (replace, late) = (Opened::new(&member, "/registry/secrets/edit?name=hub"), open("edit"));
    let keys = [("credentialKind", "aws"), ("accessKeyId", "AKIA"), ("secretAccessKey", "hunter3"), login[2]];
    assert!(!replace.command(&keys).contains("hunter"));
    replace.save(&keys);
    assert!(!late.refused(&login, 409, "somebody changed this").contains("hunter"));
    assert_eq!(value(), json!({"accessKeyId": "AKIA", "secretAccessKey": "hunter3"}));
    assert!(!page(&member, "/registry/secrets/edit?name=hub").contains("href=\"/console/registry/secrets\""));

    open("delete").save(&[]);
    assert_says(&page(&admin, "/registry/secrets"), "Scheduled for deletion");
    open("restore").save(&[]);
    assert_eq!(value()["accessKeyId"], "AKIA");
    open("delete").save(&[("now", "on")]);
    assert_says(&page(&admin, "/registry/secrets"), "There are no secrets yet");
}

#[test]
fn a_reader_sees_why_a_repository_is_scanned_and_which_images_an_index_has() {
    let (cluster, root) = cluster_with_app();
    let key = user(&cluster, "member", &["ecr:DescribeImages", "ecr:DescribeImageScanFindings"], TEAM);
    let member = session(&cluster, &key);
    let tab = || page(&member, "/repository/scanning?name=team/app");
    let children = ["amd64", "arm64"].map(|architecture| labelled(architecture, &json!({}), Vec::new()));
    for child in &children {
        push::image(&push::root(&cluster, 0), APP, child.digest(), child);
    }
    push::image(&push::root(&cluster, 0), APP, "v1", &index(&json!({}), children.into()));
    let listed = cluster.node(0).run(&["image", "list", APP]);
    let ends: Vec<_> =
        listed.lines().filter_map(|row| Some((row.split(' ').next()?, row.rsplit("  ").next()?))).collect();
    assert_eq!(ends[1..], [("v1", "2 of 2 stored"), ("└─", "linux/amd64"), ("└─", "linux/arm64")], "{listed}");

    assert_says(&tab(), "Manual No rule");
    assert_says(&tab(), "0 of 3 images scanned");
    assert_eq!((tab().matches("Not scanned").count(), tab().contains("No findings")), (3, false));
    let scan_on_push = json!({"repositoryName": APP, "imageScanningConfiguration": {"scanOnPush": true}});
    root.ecr("PutImageScanningConfiguration", &scan_on_push);
    assert_says(&tab(), "On push Because of the repository's own setting");
    let filters = ["team/*", "other"].map(|filter| json!({"filter": filter, "filterType": "WILDCARD"}));
    let rules = json!([{"scanFrequency": "SCAN_ON_PUSH", "repositoryFilters": filters}]);
    root.ecr("PutRegistryScanningConfiguration", &json!({"scanType": "ENHANCED", "rules": rules}));
    assert_says(&tab(), "On push Because of the registry's rule for team/* Scan on push On Enhanced scanning ignores");

    let accepted = json!([{"id": "CVE-1"}, {"id": "CVE-2", "repositoryName": "other/app"}]);
    root.flotilla("PutScanGate", &json!({"repositoryName": "ROOT", "severity": "HIGH", "acceptances": accepted}));
    root.flotilla("PutScanGate", &json!({"repositoryName": "other/", "severity": "LOW"}));
    assert_says(&tab(), "ROOT Refuses High or higher Need a scan 1");
    assert_says(&tab(), "Continuous Because a gate covers");
    assert!(!tab().contains("other/") && !tab().contains("/console/registry/"), "{}", tab());
    assert_eq!(member.get("/console/repository/scanning?name=other/app").status, 403);
}

#[test]
fn a_policy_for_another_account_gets_a_warning() {
    let (cluster, root) = cluster_with_app();
    let (admin, node) = (session(&cluster, &root), cluster.node(0));
    let file = node.folder().join("policy.json");
    for (account, is_other) in [("123456789012", true), ("000000000000", false)] {
        let statement = json!({"Effect": "Allow", "Principal": {"AWS": account}, "Action": "ecr:BatchGetImage"});
        let policy = json!({"Version": "2012-10-17", "Statement": [statement]});
        Opened::new(&admin, "/repository/permissions?name=team/app").save(&[("policyText", &policy.to_string())]);
        assert_eq!(page(&admin, "/repository/permissions?name=team/app").contains("cluster.account_id"), is_other);

        let repository = json!({"Type": "AWS::ECR::Repository", "Properties": {"RepositoryPolicyText": policy}});
        let resource = format!("arn:aws:ecr:us-east-1:{account}:repository/*");
        let inline = json!({"Statement": [{"Effect": "Allow", "Action": "ecr:*", "Resource": resource}]});
        node.run(&["user", "create", account]);
        for (content, command) in [
            (json!({"Resources": {"App": repository}}), &["apply", "--dry-run", "-f"][..]),
            (policy, &["template", "add", account, "--repository-policy"]),
            (inline, &["user", "policy", "put", account, "pull"]),
        ] {
            std::fs::write(&file, content.to_string()).unwrap();
            let output = node.command(command).arg(&file).output().unwrap();
            let notes = String::from_utf8_lossy(&output.stderr);
            assert!(
                output.status.success() && notes.contains("cluster.account_id") == is_other,
                "{command:?}: {notes}"
            );
        }
    }
    assert_eq!(page(&admin, "/registry/templates").matches("Policy names another account").count(), 1);
}

//! The permissions and credentials of migrations.

use super::*;
use crate::support::private_upstream::{PASSWORD, basic_auth};

fn iam(root: &Aws, operation: &str, input: &Value) -> Value {
    root.try_call("iam", &format!("AWSIdentityManagementV20100508.{operation}"), input).unwrap()
}

/// Creates the user `member`, who may use ECR and start migrations, except in the repositories `closed*`.
fn member(root: &Aws) -> Aws {
    let actions = ["ecr:*", "flotilla:Start*", "flotilla:Describe*", "flotilla:List*"];
    let statements = json!([
        {"Effect": "Allow", "Action": actions, "Resource": "*"},
        {"Effect": "Deny", "Action": "ecr:*", "Resource": "arn:aws:ecr:*:*:repository/closed*"},
    ]);
    let policy = json!({"Version": "2012-10-17", "Statement": statements}).to_string();
    iam(root, "CreateUser", &json!({"UserName": "member"}));
    iam(root, "PutUserPolicy", &json!({"UserName": "member", "PolicyName": "own", "PolicyDocument": policy}));
    let key = iam(root, "CreateAccessKey", &json!({"UserName": "member"}))["AccessKey"].take();
    let text = |member: &str| key[member].as_str().unwrap().to_owned();
    Aws { access_key_id: text("AccessKeyId"), secret: text("SecretAccessKey"), ..root.clone() }
}

#[test]
fn a_migration_has_only_the_current_permissions_of_its_requester() {
    let (source, image) = (Upstream::start(), Image::oci(1, &[500]));
    let (_node, root, client) = node_for(&source);
    let member = member(&root);
    root.ecr("CreateRepository", &json!({"repositoryName": "closed"}));
    push::image(&client, "closed", "v1", &image);
    // The source has the manifest of the closed image, but not its blobs.
    ["open", "closed-too"].into_iter().for_each(|repository| source.put(repository, "v1", &image));
    source.fault(On::blobs(), Times::Always, Fault::status(404));

    let input = json!({"host": SOURCE, "repositories": ["open", "closed-too"]});
    let by_member = run(&member, &input);
    assert_outcome(&member, &by_member, "INCOMPLETE", &["FAILURE open:v1 its blob"]);
    let all = ["FAILURE closed-too the migration's principal is denied ecr:PutImage", "FAILURE open:v1"];
    assert_outcome(&root, &by_member, "INCOMPLETE", &all);
    assert!(!has(&client, "open", "v1"), "a digest must not give access to a blob");

    let by_root = run(&root, &input);
    assert_outcome(&root, &by_root, "COMPLETE", &[]);
    assert_eq!(copied(&by_root), [2, 0, 0], "a blob that the requester may read needs no download");

    let of_root = start(&root, &with(&input, "intervalSeconds", json!(3600)));
    assert_eq!(member.try_flotilla("StartMigration", &input).unwrap_err().code(), "AccessDeniedException");
    root.flotilla("DeleteMigration", &json!({"migrationId": of_root["migrationId"]}));

    let scheduled = start(&member, &with(&input, "intervalSeconds", json!(1)));
    iam(&root, "DeleteAccessKey", &json!({"UserName": "member", "AccessKeyId": member.access_key_id}));
    iam(&root, "DeleteUserPolicy", &json!({"UserName": "member", "PolicyName": "own"}));
    iam(&root, "DeleteUser", &json!({"UserName": "member"}));
    let failed = until(&root, &scheduled, "a run to fail", |now| now["status"] == "FAILED");
    assert!(failed["reason"].to_string().contains("user/member no longer exists"), "{failed}");
}

#[test]
fn content_that_needed_a_credential_is_closed_to_anonymous_callers() {
    let (source, image) = (Upstream::with_auth(basic_auth()), Image::oci(1, &[500]));
    source.put("app", "v1", &image);
    let (node, aws, root) = node_for(&source);
    let secret = |name: &str, password: &str| {
        let value = json!({"username": "robot", "accessToken": password}).to_string();
        let name = format!("ecr-pullthroughcache/{name}");
        aws.secrets("CreateSecret", &json!({"Name": name, "SecretString": value}))["ARN"].take()
    };
    let input = json!({"host": SOURCE, "repositories": ["app"], "credentialArn": secret("right", PASSWORD)});
    let refused = run(&aws, &with(&input, "credentialArn", secret("wrong", "mistyped")));
    assert!(refused["status"] == "FAILED" && refused["reason"].to_string().contains("credential"), "{refused}");

    assert_outcome(&aws, &run(&aws, &input), "COMPLETE", &[]);
    pull(&root, "app", "v1", &image);
    assert!(!has(&client(&node), "app", "v1"));

    aws.ecr("CreateRepository", &json!({"repositoryName": "public/app"}));
    push::image(&root, "public/app", "own", &Image::oci(2, &[500]));
    let input = with(&input, "prefix", json!("public"));
    assert_outcome(&aws, &run(&aws, &input), "INCOMPLETE", &["FAILURE app anonymous callers may pull"]);
    assert!(has(&client(&node), "public/app", "own") && !has(&root, "public/app", "v1"));
    assert_outcome(&aws, &run(&aws, &with(&input, "anonymousAllowed", json!(true))), "COMPLETE", &[]);
    pull(&client(&node), "public/app", "v1", &image);
}

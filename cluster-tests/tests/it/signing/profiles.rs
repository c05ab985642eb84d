//! Signing profiles with boto3 and `flotilla apply`, and their keys through a rotation and a restore.

use std::fs;

use cluster_tests::{
    Flotilla, Image, Upstream,
    aws::Aws,
    clients::{Python, required, run},
};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{
    node::serve::ServeFixture,
    support::{
        common::{WAIT_TIMEOUT, server_with_hub},
        push,
    },
};

const BOTO3: &str = r#"
import boto3, botocore, datetime
s = boto3.client("signer")
def refusal(call, **input):
    try:
        call(**input)
    except botocore.exceptions.ClientError as error:
        return error.response["Error"]["Code"], error.response["ResponseMetadata"]["HTTPStatusCode"]
def names(**input):
    pages = s.get_paginator("list_signing_profiles").paginate(PaginationConfig={"PageSize": 1}, **input)
    return [profile["profileName"] for page in pages for profile in page["profiles"]]
put = lambda name, **more: s.put_signing_profile(profileName=name, platformId="Notation-OCI-SHA384-ECDSA", **more)
ci, old = put("ci", tags={"a": "1"}), put("old", signatureValidityPeriod={"value": 2, "type": "YEARS"})
got = s.get_signing_profile(profileName="ci")
assert (got["arn"], got["signatureValidityPeriod"]) == (ci["arn"], {"value": 135, "type": "MONTHS"}), got

s.tag_resource(resourceArn=ci["arn"], tags={"b +/:=c": "2", "d": "3"})
s.untag_resource(resourceArn=ci["arn"], tagKeys=["a", "b +/:=c"])
assert s.list_tags_for_resource(resourceArn=ci["arn"])["tags"] == {"d": "3"}

robot = "arn:aws:iam::%s:user/robot" % ci["arn"].split(":")[4]
s.add_profile_permission(profileName="ci", action="signer:SignPayload", principal=robot, statementId="robot")
listed = s.list_profile_permissions(profileName="ci")
assert [permission["principal"] for permission in listed["permissions"]] == [robot]
s.remove_profile_permission(profileName="ci", statementId="robot", revisionId=listed["revisionId"])

assert names() == ["ci", "old"]
s.cancel_signing_profile(profileName="old")
assert (names(), names(includeCanceled=True), names(statuses=["Canceled"])) == (["ci"], ["ci", "old"], ["old"])
then = datetime.datetime(2020, 1, 2, tzinfo=datetime.timezone.utc)
s.revoke_signing_profile(profileName="old", profileVersion=old["profileVersion"], reason="leaked", effectiveTime=then)
assert s.get_signing_profile(profileName="old")["revocationRecord"]["revocationEffectiveFrom"] == then

assert refusal(put, name="ci") == ("ValidationException", 400)
assert refusal(s.get_signing_profile, profileName="none") == ("ResourceNotFoundException", 404)
assert refusal(s.list_tags_for_resource, resourceArn=ci["arn"] + "2") == ("NotFoundException", 404)
assert refusal(s.list_signing_jobs) == ("UnknownOperationException", 400)
key = boto3.Session().get_credentials().access_key
wrong = boto3.client("signer", aws_access_key_id=key, aws_secret_access_key="wrong")
assert refusal(wrong.cancel_signing_profile, profileName="ci") == ("InvalidSignatureException", 403)
"#;

/// The CDK's `signer.SigningProfile` writes the first resource like this.
const TEMPLATE: &str = "
Resources:
  Profile:
    Type: AWS::Signer::SigningProfile
    Properties:
      PlatformId: Notation-OCI-SHA384-ECDSA
      SignatureValidityPeriod: {Type: MONTHS, Value: 135}
      Tags: [{Key: Team, Value: a}]
  Signing:
    Type: AWS::ECR::SigningConfiguration
    Properties:
      Rules: [{SigningProfileArn: !GetAtt Profile.Arn}]
";

fn profiles(node: &Flotilla) -> Value {
    serde_json::from_str::<Value>(&node.run(&["signing", "list", "--json"])).unwrap()["profiles"].take()
}

#[test]
fn boto3_manages_profiles_and_the_audit_log_names_them() {
    let Some(python) = required(Python::find(), "boto3") else { return };
    let hub = Upstream::start();
    let node = server_with_hub(&hub).start();
    run(&mut python.script(&node, BOTO3));
    let listed = node.run(&["signing", "list"]);
    assert!(listed.lines().any(|line| line.starts_with("old ") && line.contains("Revoked")), "{listed}");
    let exported = node.command(&["signing", "export", "old", "--authority"]).output().unwrap();
    assert!(exported.stdout.ends_with(b"-----END CERTIFICATE-----\n"));
    assert!(String::from_utf8_lossy(&exported.stderr).contains("is revoked"));
    cluster_tests::wait_for("the audit record", WAIT_TIMEOUT, || {
        let records = Aws::root(&node).flotilla("ListAuditRecords", &json!({})).to_string();
        records.contains("signer:RevokeSigningProfile") && records.contains("signing-profile/old")
    });
}

#[test]
fn apply_creates_changes_cancels_and_recreates_a_profile() {
    let (hub, folder) = (Upstream::start(), TempDir::new().unwrap());
    let node = server_with_hub(&hub).start();
    let file = folder.path().join("Images.yaml");
    let apply = |text: &str| {
        fs::write(&file, text).unwrap();
        node.command(&["apply", "-f", file.to_str().unwrap(), "--prune"])
    };
    assert!(run(&mut apply(TEMPLATE)).contains("2 created"));
    assert!(run(&mut apply(TEMPLATE)).contains("2 unchanged"));
    let first = profiles(&node)[0].take();
    let rules = Aws::root(&node).ecr("GetSigningConfiguration", &json!({}))["signingConfiguration"]["rules"].take();
    assert_eq!(rules[0]["signingProfileArn"], first["arn"]);

    run(&mut apply(&TEMPLATE.replace("Key: Team", "Key: owner")));
    assert!(!apply(&TEMPLATE.replace("135", "12")).output().unwrap().status.success());
    let changed = profiles(&node)[0].take();
    assert_eq!((&changed["tags"], &changed["profileVersion"]), (&json!({"owner": "a"}), &first["profileVersion"]));

    run(&mut apply("Resources: {}"));
    assert_eq!(profiles(&node)[0]["status"], "Canceled");
    assert!(run(&mut apply(TEMPLATE)).contains("2 created"));
    assert_ne!(profiles(&node)[0]["profileVersion"], first["profileVersion"]);
}

#[test]
fn a_key_signs_after_rotations_and_a_restore_and_is_canceled_if_the_passphrase_is_lost() {
    let (fixture, folder) = (ServeFixture::new(""), TempDir::new().unwrap());
    let mut node = fixture.builder().arg("--init").start();
    let aws = Aws::root(&node);
    aws.sign_pushes(&aws.create_signing_profile("release"), &["team/*"]);
    aws.ecr("CreateRepository", &json!({"repositoryName": "team/app"}));
    let export = |node: &Flotilla| node.run(&["signing", "export", "release"]);
    let public_key = export(&node);
    assert!(public_key.starts_with("-----BEGIN PUBLIC KEY-----\n"), "{public_key}");
    // The second rotation drops the cluster key that first encrypted the profile's.
    for _ in 0..2 {
        node.run(&["key", "rotate", "--cluster"]);
    }

    let [backup, passphrase] = ["backup", "passphrase"].map(|name| folder.path().join(name).display().to_string());
    fs::write(&passphrase, "a passphrase that is long enough").unwrap();
    let data = node.folder().display().to_string();
    node.run(&["backup", "--data", &data, "--to", &backup, "--passphrase-file", &passphrase]);
    let keys = fs::read(node.credentials()).unwrap();
    let restore = |node: &mut Flotilla, options: &[&str]| {
        node.kill();
        fs::remove_dir_all(&data).unwrap();
        node.run(&[&["restore", "--from", &backup, "--data", &data], options].concat());
        if !node.credentials().exists() {
            fs::write(node.credentials(), &keys).unwrap();
        }
        node.start_again();
    };
    restore(&mut node, &["--passphrase-file", &passphrase]);
    assert_eq!(export(&node), public_key);
    let (aws, image) = (Aws::root(&node), Image::oci(4601, &[100]));
    push::image(&push::signed_in(node.client(), &aws), "team/app", "v1", &image);
    aws.wait_until_signed("team/app", image.digest());

    restore(&mut node, &[]);
    assert_eq!((export(&node), &profiles(&node)[0]["status"]), (public_key, &json!("Canceled")));
    node.run(&["key", "rotate", "--cluster"]);
}

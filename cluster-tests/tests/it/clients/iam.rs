//! Tests IAM users, roles and sessions with boto3, and how an operator who lost root's keys regains access.

use cluster_tests::{
    Upstream,
    clients::{Python, required, run},
};

use crate::support::common::server_with_hub;

/// A script with the calls that Terraform's AWS provider makes for `aws_iam_role`, `aws_iam_policy`, `aws_iam_user` and
/// `aws_iam_access_key`: create, read twice, update and destroy. It also assumes the role to get temporary keys.
const TERRAFORM: &str = r#"
import boto3, json, datetime
iam, sts = boto3.client("iam"), boto3.client("sts")
def plain(reply): reply.pop("ResponseMetadata"); return reply
def twice(read):
    first, second = plain(read()), plain(read())
    assert first == second, (first, second); return first
def gone(read):
    try: read(); raise SystemExit("still there")
    except iam.exceptions.NoSuchEntityException: pass
account = sts.get_caller_identity()["Account"]
ALLOW = {"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": ["ecr:*"], "Resource": "*"}]}

# aws_iam_policy
policy = iam.create_policy(PolicyName="pull", Path="/tf/", PolicyDocument=json.dumps(ALLOW), Description="d", Tags=[{"Key": "a", "Value": "b"}])["Policy"]
arn = policy["Arn"]
read = twice(lambda: iam.get_policy(PolicyArn=arn))["Policy"]
assert read["Tags"] == [{"Key": "a", "Value": "b"}] and read["Description"] == "d" and read["Path"] == "/tf/", read
version = twice(lambda: iam.get_policy_version(PolicyArn=arn, VersionId=read["DefaultVersionId"]))["PolicyVersion"]
assert version["Document"] == ALLOW and isinstance(version["CreateDate"], datetime.datetime), version
iam.create_policy_version(PolicyArn=arn, PolicyDocument=json.dumps(ALLOW), SetAsDefault=True)
iam.tag_policy(PolicyArn=arn, Tags=[{"Key": "c", "Value": "+ é"}]); iam.untag_policy(PolicyArn=arn, TagKeys=["a"])
assert iam.get_policy(PolicyArn=arn)["Policy"]["Tags"] == [{"Key": "c", "Value": "+ é"}]

# aws_iam_user, aws_iam_user_policy_attachment, aws_iam_access_key
iam.create_user(UserName="dev", Path="/", Tags=[])
assert "Tags" not in twice(lambda: iam.get_user(UserName="dev"))["User"]
iam.attach_user_policy(UserName="dev", PolicyArn=arn)
assert iam.list_attached_user_policies(UserName="dev")["AttachedPolicies"] == [{"PolicyName": "pull", "PolicyArn": arn}]
key = iam.create_access_key(UserName="dev")["AccessKey"]
assert len(key["SecretAccessKey"]) == 40
assert [k["Status"] for k in twice(lambda: iam.list_access_keys(UserName="dev"))["AccessKeyMetadata"]] == ["Active"]
assert iam.get_access_key_last_used(AccessKeyId=key["AccessKeyId"])["AccessKeyLastUsed"]["ServiceName"] == "N/A"

# aws_iam_role, aws_iam_role_policy
user = iam.get_user(UserName="dev")["User"]["Arn"]
trust = {"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Principal": {"AWS": user}, "Action": "sts:AssumeRole"}, {"Effect": "Allow", "Principal": {"Service": "ec2.amazonaws.com"}, "Action": "sts:AssumeRole"}]}
role = iam.create_role(RoleName="ci", AssumeRolePolicyDocument=json.dumps(trust), Tags=[{"Key": "a", "Value": "b"}])["Role"]
read = twice(lambda: iam.get_role(RoleName="ci"))["Role"]
assert read == role and read["AssumeRolePolicyDocument"] == trust and read["MaxSessionDuration"] == 3600, (read, role)
iam.put_role_policy(RoleName="ci", PolicyName="inline", PolicyDocument=json.dumps(ALLOW))
assert twice(lambda: iam.get_role_policy(RoleName="ci", PolicyName="inline"))["PolicyDocument"] == ALLOW
assert iam.list_role_policies(RoleName="ci")["PolicyNames"] == ["inline"]
iam.update_role(RoleName="ci", Description="e", MaxSessionDuration=7200)
iam.update_assume_role_policy(RoleName="ci", PolicyDocument=json.dumps(trust))
assert iam.get_role(RoleName="ci")["Role"]["MaxSessionDuration"] == 7200

# keys of the role
as_dev = boto3.client("sts", aws_access_key_id=key["AccessKeyId"], aws_secret_access_key=key["SecretAccessKey"])
taken = as_dev.assume_role(RoleArn=role["Arn"], RoleSessionName="me", DurationSeconds=900)
c = taken["Credentials"]
assert c["AccessKeyId"].startswith("ASIA") and c["Expiration"] > datetime.datetime.now(datetime.timezone.utc)
as_ci = boto3.client("sts", aws_access_key_id=c["AccessKeyId"], aws_secret_access_key=c["SecretAccessKey"], aws_session_token=c["SessionToken"])
assert as_ci.get_caller_identity()["Arn"] == f"arn:aws:sts::{account}:assumed-role/ci/me"
assert as_dev.get_session_token()["Credentials"]["SessionToken"]

# destroy
try: iam.delete_role(RoleName="ci"); raise SystemExit("deleted with its policy")
except iam.exceptions.DeleteConflictException: pass
assert iam.list_instance_profiles_for_role(RoleName="ci")["InstanceProfiles"] == []
iam.delete_role_policy(RoleName="ci", PolicyName="inline"); iam.delete_role(RoleName="ci"); gone(lambda: iam.get_role(RoleName="ci"))
try: as_ci.get_caller_identity(); raise SystemExit("a session outlived its role")
except as_ci.exceptions.ClientError as error: assert error.response["Error"]["Code"] == "InvalidClientTokenId", error
iam.update_access_key(UserName="dev", AccessKeyId=key["AccessKeyId"], Status="Inactive")
iam.delete_access_key(UserName="dev", AccessKeyId=key["AccessKeyId"])
assert iam.list_groups_for_user(UserName="dev")["Groups"] == []
iam.detach_user_policy(UserName="dev", PolicyArn=arn); iam.delete_user(UserName="dev"); gone(lambda: iam.get_user(UserName="dev"))
for v in iam.list_policy_versions(PolicyArn=arn)["Versions"]:
    if not v["IsDefaultVersion"]: iam.delete_policy_version(PolicyArn=arn, VersionId=v["VersionId"])
iam.delete_policy(PolicyArn=arn); gone(lambda: iam.get_policy(PolicyArn=arn))
print("done")
"#;

#[test]
fn boto3_makes_the_calls_of_terraform_for_users_and_roles() {
    let Some(python) = required(Python::find(), "boto3") else { return };
    let hub = Upstream::start();
    let flotilla = server_with_hub(&hub).arg("--no-default-rules").start();
    assert_eq!(run(&mut python.script(&flotilla, TERRAFORM)).trim(), "done");
}

#[test]
fn admin_commands_need_only_access_to_the_data_folder() {
    let hub = Upstream::start();
    let flotilla = server_with_hub(&hub).arg("--no-default-rules").start();
    let folder = flotilla.folder().join("n1");
    let folder = folder.to_str().unwrap();
    let admin = |line: &[&str]| {
        let mut command = flotilla.command(&[&["admin", "--data", folder], line].concat());
        // Simulate the loss of the file with root's keys.
        command.env("AWS_SHARED_CREDENTIALS_FILE", "/nowhere").env("AWS_ACCESS_KEY_ID", "").env("HOME", "/nowhere");
        run(&mut command)
    };
    admin(&["user", "create", "dev"]);
    let made = admin(&["key", "create", "--user", "dev"]);
    assert!(made.contains("secret  "), "{made}");
    assert!(flotilla.run(&["key", "list"]).contains("as its policies say"));
    let elsewhere = flotilla.command(&["admin", "--data", "/nowhere", "key", "list"]).output().unwrap();
    assert_eq!(elsewhere.status.code(), Some(3));
}

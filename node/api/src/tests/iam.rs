//! Tests of creating, changing and deleting IAM users, roles and policies.

use flotilla_aws::{
    ecr::{DescribeRepositories, DescribeRepositoriesInput, Tag},
    iam::{self, role, user},
    sts::{GetCallerIdentity, GetCallerIdentityInput},
};

use super::world::{ACCOUNT, AwsFailure, KEY_ID, SECRET, World};

pub(super) const PULL: &str =
    r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Action":"ecr:*","Resource":"*"}]}"#;

pub(super) async fn user(world: &World, name: &str) -> iam::User {
    let input = iam::CreateUserInput { user_name: name.into(), ..iam::CreateUserInput::default() };
    world.call::<iam::CreateUser>(&input).await.unwrap().user
}

pub(super) async fn key(world: &World, user_name: &str) -> (String, String) {
    let input = iam::CreateAccessKeyInput { user_name: Some(user_name.into()) };
    let key = world.call::<iam::CreateAccessKey>(&input).await.unwrap().access_key;
    (key.access_key_id.clone(), key.secret_access_key.0.clone())
}

fn code<T: std::fmt::Debug>(outcome: Result<T, AwsFailure>) -> String {
    outcome.unwrap_err().code
}

#[tokio::test]
async fn a_user_is_created_given_keys_and_policies_and_deleted() {
    let world = World::new(false).await;
    let input = iam::CreateUserInput {
        user_name: "dev".into(),
        path: Some("/teams/a/".into()),
        tags: vec![Tag { key: "team".into(), value: "a".into() }],
        permissions_boundary: None,
    };
    let made = world.call::<iam::CreateUser>(&input).await.unwrap().user;
    assert_eq!(made.arn, format!("arn:aws:iam::{ACCOUNT}:user/teams/a/dev"));
    assert!(made.user_id.starts_with("AIDA") && made.user_id.len() == 21, "{}", made.user_id);
    assert_eq!(code(world.call::<iam::CreateUser>(&input).await), "EntityAlreadyExistsException");
    let get = iam::GetUserInput { user_name: Some("dev".into()) };
    assert_eq!(world.call::<iam::GetUser>(&get).await.unwrap().user, made);

    let (id, secret) = key(&world, "dev").await;
    assert_eq!(secret.len(), 40);
    let pair = (id.as_str(), secret.as_str());
    let identity = world.call_as::<GetCallerIdentity>(pair, &GetCallerIdentityInput {}).await.unwrap();
    assert_eq!((identity.arn.as_str(), identity.user_id.as_str()), (made.arn.as_str(), made.user_id.as_str()));
    let all = DescribeRepositoriesInput::default();
    assert_eq!(code(world.call_as::<DescribeRepositories>(pair, &all).await), "AccessDeniedException");

    let second = key(&world, "dev").await;
    let third = iam::CreateAccessKeyInput { user_name: Some("dev".into()) };
    assert_eq!(code(world.call::<iam::CreateAccessKey>(&third).await), "LimitExceededException");
    let list = iam::ListAccessKeysInput { user_name: Some("dev".into()), ..iam::ListAccessKeysInput::default() };
    assert_eq!(world.call::<iam::ListAccessKeys>(&list).await.unwrap().access_key_metadata.len(), 2);
    let disable = |status: &str| iam::UpdateAccessKeyInput {
        user_name: Some("dev".into()),
        access_key_id: id.clone(),
        status: status.into(),
    };
    world.call::<iam::UpdateAccessKey>(&disable(iam::INACTIVE)).await.unwrap();
    let refused = world.call_as::<GetCallerIdentity>(pair, &GetCallerIdentityInput {}).await;
    assert_eq!(code(refused), "UnrecognizedClientException");
    world.call::<iam::UpdateAccessKey>(&disable(iam::ACTIVE)).await.unwrap();
    assert!(world.call_as::<GetCallerIdentity>(pair, &GetCallerIdentityInput {}).await.is_ok());
    // Without a user name the call refers to the caller, so another user's key is not found.
    let foreign = iam::DeleteAccessKeyInput { user_name: None, access_key_id: id.clone() };
    assert_eq!(code(world.call::<iam::DeleteAccessKey>(&foreign).await), "NoSuchEntityException");

    let put = user::PolicyToPut { owner: "dev".into(), policy_name: "pull".into(), policy_document: PULL.into() };
    world.call::<user::PutUserPolicy>(&put).await.unwrap();
    let named = user::PolicyNamed { owner: "dev".into(), policy_name: "pull".into() };
    assert_eq!(world.call::<user::GetUserPolicy>(&named).await.unwrap().policy_document.0, PULL);
    let delete = iam::DeleteUserInput { user_name: "dev".into() };
    assert_eq!(code(world.call::<iam::DeleteUser>(&delete).await), "DeleteConflictException");
    world.call::<user::DeleteUserPolicy>(&named).await.unwrap();
    assert_eq!(code(world.call::<user::DeleteUserPolicy>(&named).await), "NoSuchEntityException");
    assert_eq!(
        code(world.call::<iam::DeleteUser>(&delete).await),
        "DeleteConflictException",
        "a user with access keys must not be deleted"
    );
    for access_key_id in [id.clone(), second.0] {
        let input = iam::DeleteAccessKeyInput { user_name: Some("dev".into()), access_key_id };
        world.call::<iam::DeleteAccessKey>(&input).await.unwrap();
    }
    world.call::<iam::DeleteUser>(&delete).await.unwrap();
    let failure = world.call::<iam::GetUser>(&get).await.unwrap_err();
    let text = "The user with name dev cannot be found.";
    assert_eq!((failure.code.as_str(), failure.message.as_str()), ("NoSuchEntityException", text));
}

#[tokio::test]
async fn a_managed_policy_has_versions_and_cannot_be_deleted_while_attached() {
    let world = World::new(false).await;
    user(&world, "dev").await;
    let input = iam::CreatePolicyInput { policy_name: "p".into(), policy_document: PULL.into(), ..Default::default() };
    let made = world.call::<iam::CreatePolicy>(&input).await.unwrap().policy;
    assert_eq!((made.default_version_id.as_str(), made.attachment_count), ("v1", 0));
    let arn = made.arn.clone();
    let version = |version_id: &str| iam::PolicyVersionInput { policy_arn: arn.clone(), version_id: version_id.into() };
    let more = iam::CreatePolicyVersionInput {
        policy_arn: arn.clone(),
        policy_document: PULL.replace("ecr:*", "ecr:ListImages"),
        set_as_default: Some(true),
    };
    for number in 2..=5 {
        let made = world.call::<iam::CreatePolicyVersion>(&more).await.unwrap().policy_version;
        assert_eq!((made.version_id, made.is_default_version), (format!("v{number}"), true));
    }
    assert_eq!(code(world.call::<iam::CreatePolicyVersion>(&more).await), "LimitExceededException");
    assert_eq!(code(world.call::<iam::DeletePolicyVersion>(&version("v5")).await), "DeleteConflictException");
    world.call::<iam::SetDefaultPolicyVersion>(&version("v1")).await.unwrap();
    for number in 2..=5 {
        world.call::<iam::DeletePolicyVersion>(&version(&format!("v{number}"))).await.unwrap();
    }
    let held = world.call::<iam::GetPolicyVersion>(&version("v1")).await.unwrap().policy_version;
    assert_eq!(held.document.unwrap().0, PULL);
    assert_eq!(code(world.call::<iam::GetPolicyVersion>(&version("v2")).await), "NoSuchEntityException");

    let at = |policy_arn: &str| user::PolicyAt { owner: "dev".into(), policy_arn: policy_arn.into() };
    let elsewhere = arn.replace(":policy/", ":policy/other/");
    assert_eq!(code(world.call::<user::AttachUserPolicy>(&at(&elsewhere)).await), "NoSuchEntityException");
    world.call::<user::AttachUserPolicy>(&at(&arn)).await.unwrap();
    let policy = iam::PolicyInput { policy_arn: arn.clone() };
    assert_eq!(world.call::<iam::GetPolicy>(&policy).await.unwrap().policy.attachment_count, 1);
    assert_eq!(code(world.call::<iam::DeletePolicy>(&policy).await), "DeleteConflictException");
    world.call::<user::DetachUserPolicy>(&at(&arn)).await.unwrap();
    world.call::<iam::DeletePolicy>(&policy).await.unwrap();
    assert_eq!(code(world.call::<iam::GetPolicy>(&policy).await), "NoSuchEntityException");
}

#[tokio::test]
async fn malformed_trust_policies_are_rejected_and_create_no_role() {
    let world = World::new(false).await;
    for bad in ["", "{", "[]", "{}", r#"{"Statement":[]}"#] {
        let role = iam::CreateRoleInput {
            role_name: "r".into(),
            assume_role_policy_document: bad.into(),
            ..iam::CreateRoleInput::default()
        };
        let expected = if bad.is_empty() { "InvalidParameterException" } else { "MalformedPolicyDocumentException" };
        assert_eq!(code(world.call::<iam::CreateRole>(&role).await), expected, "{bad}");
    }
    let get = iam::RoleInput { role_name: "r".into() };
    assert_eq!(code(world.call::<iam::GetRole>(&get).await), "NoSuchEntityException");
    let put = role::PolicyToPut { owner: "r".into(), policy_name: "p".into(), policy_document: PULL.into() };
    assert_eq!(code(world.call::<role::PutRolePolicy>(&put).await), "NoSuchEntityException");
}

#[tokio::test]
async fn iam_uses_the_query_protocol_and_xml() {
    let world = World::new(false).await;
    let form = [("content-type", "application/x-www-form-urlencoded; charset=utf-8")];
    let post = async |body: &str| world.post(body.as_bytes(), SECRET, "iam", &form).await;
    for name in ["a", "b", "c"] {
        let made = post(&format!(
            "Action=CreateUser&Version=2010-05-08&UserName={name}&Tags.member.1.Key=k&Tags.member.1.Value=v"
        ))
        .await;
        assert_eq!(made.status, 200, "{}", made.text());
        assert!(made.text().contains("<Tags><member><Key>k</Key><Value>v</Value></member></Tags>"), "{}", made.text());
    }
    let page = post("Action=ListUsers&Version=2010-05-08&MaxItems=2").await;
    let page = page.text();
    assert!(page.contains("<IsTruncated>true</IsTruncated>") && !page.contains("<UserName>c</UserName>"), "{page}");
    let marker = page.split("<Marker>").nth(1).unwrap().split("</Marker>").next().unwrap();
    let rest = post(&format!("Action=ListUsers&Version=2010-05-08&Marker={marker}")).await;
    let rest = rest.text();
    assert!(rest.contains("<UserName>c</UserName>") && !rest.contains("<UserName>b</UserName>"), "{rest}");
    let missing = post("Action=GetRole&Version=2010-05-08&RoleName=x").await;
    assert_eq!(missing.status, 404);
    assert!(missing.text().contains("<Code>NoSuchEntity</Code>"), "{}", missing.text());
    let other = post("Action=CreateGroup&Version=2010-05-08&GroupName=x").await;
    assert!(other.text().contains("Only IAM users"), "{}", other.text());
    let list = iam::ListAccessKeysInput::default();
    let own = world.call_as::<iam::ListAccessKeys>((KEY_ID, SECRET), &list).await.unwrap().access_key_metadata;
    assert_eq!((own[0].user_name.as_str(), own[0].access_key_id.as_str()), ("root", KEY_ID));
}

/// Posts one call in the Query protocol, as the AWS SDKs do, and returns the status and the XML.
async fn query(world: &World, call: &str) -> (u16, String) {
    let form = [("content-type", "application/x-www-form-urlencoded; charset=utf-8")];
    let reply = world.post(format!("Version=2010-05-08&Action={call}").as_bytes(), SECRET, "iam", &form).await;
    (reply.status, reply.text().to_string())
}

async fn create_role(world: &World, name: &str) {
    let trust = r#"{"Statement":{"Effect":"Allow","Action":"sts:AssumeRole","Principal":{"AWS":"*"}}}"#;
    let input = iam::CreateRoleInput {
        role_name: name.into(),
        assume_role_policy_document: trust.into(),
        ..Default::default()
    };
    world.call::<iam::CreateRole>(&input).await.unwrap();
}

#[tokio::test]
async fn the_description_of_a_role_is_replaced_and_removed() {
    let world = World::new(false).await;
    create_role(&world, "ci").await;
    for call in ["UpdateRoleDescription&RoleName=ci&Description=new", "GetRole&RoleName=ci"] {
        let (status, reply) = query(&world, call).await;
        assert!(status == 200 && reply.contains("<Description>new</Description>"), "{call}: {reply}");
    }
    let (status, reply) = query(&world, "UpdateRoleDescription&RoleName=ci&Description=").await;
    assert!(status == 200 && !reply.contains("<Description>"), "{reply}");
    assert_eq!(query(&world, "UpdateRoleDescription&RoleName=ci").await.0, 400);
    assert_eq!(query(&world, "UpdateRoleDescription&RoleName=missing&Description=new").await.0, 404);
}

/// Terraform makes these calls before it deletes a user with `force_destroy`.
#[tokio::test]
async fn a_user_has_no_credentials_but_access_keys() {
    let world = World::new(false).await;
    user(&world, "ci").await;
    for (action, list) in [
        ("ListMFADevices", "MFADevices"),
        ("ListSSHPublicKeys", "SSHPublicKeys"),
        ("ListSigningCertificates", "Certificates"),
        ("ListServiceSpecificCredentials", "ServiceSpecificCredentials"),
    ] {
        let (status, reply) = query(&world, &format!("{action}&UserName=ci")).await;
        assert!(status == 200 && reply.contains(&format!("<{list}")) && !reply.contains("<member>"), "{reply}");
        assert_eq!(query(&world, &format!("{action}&UserName=missing")).await.0, 404, "{action}");
    }
    assert_eq!(query(&world, "ListVirtualMFADevices&AssignmentStatus=Assigned").await.0, 200);
    for action in ["GetLoginProfile", "DeleteLoginProfile"] {
        let (status, reply) = query(&world, &format!("{action}&UserName=ci")).await;
        assert!(status == 404 && reply.contains("<Code>NoSuchEntity</Code>"), "{reply}");
    }
}

#[tokio::test]
async fn a_policy_lists_the_users_and_roles_that_it_is_attached_to() {
    let world = World::new(false).await;
    let arn = "arn:aws:iam::aws:policy/AmazonEC2ContainerRegistryReadOnly";
    create_role(&world, "z").await;
    user(&world, "a").await;
    user(&world, "unattached").await;
    for call in ["AttachRolePolicy&RoleName=z", "AttachUserPolicy&UserName=a"] {
        assert_eq!(query(&world, &format!("{call}&PolicyArn={arn}")).await.0, 200);
    }
    let all = iam::ListEntitiesForPolicyInput { policy_arn: arn.into(), ..Default::default() };
    let list = async |input| {
        let found = world.call::<iam::ListEntitiesForPolicy>(&input).await.unwrap();
        let roles = found.policy_roles.into_iter().map(|role| role.role_name);
        (roles.chain(found.policy_users.into_iter().map(|user| user.user_name)).collect::<String>(), found.marker)
    };
    assert_eq!(list(all.clone()).await, ("za".into(), None));
    assert_eq!(
        list(iam::ListEntitiesForPolicyInput { entity_filter: Some("User".into()), ..all.clone() }).await.0,
        "a"
    );
    let (first, marker) = list(iam::ListEntitiesForPolicyInput { max_items: Some(1), ..all.clone() }).await;
    assert_eq!(first, "z");
    assert_eq!(list(iam::ListEntitiesForPolicyInput { marker, ..all }).await, ("a".into(), None));
    let missing = format!("ListEntitiesForPolicy&PolicyArn=arn:aws:iam::{ACCOUNT}:policy/missing");
    assert_eq!(query(&world, &missing).await.0, 404);
}

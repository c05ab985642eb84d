//! Checks the shapes against AWS's own model. `model.json` is an extract of botocore's `iam/2010-05-08/service-2.json`.

use super::*;
use crate::model::{assert_operations, refusal};

#[test]
fn operations_match_the_model() {
    assert_operations! {
        Iam;
        role::AttachRolePolicy, user::AttachUserPolicy, CreateAccessKey, CreatePolicy, CreatePolicyVersion, CreateRole,
        CreateUser, DeleteAccessKey, DeleteLoginProfile, DeletePolicy, DeletePolicyVersion, DeleteRole,
        role::DeleteRolePolicy, DeleteUser, user::DeleteUserPolicy, role::DetachRolePolicy, user::DetachUserPolicy,
        GetAccessKeyLastUsed, GetLoginProfile, GetPolicy, GetPolicyVersion, GetRole, role::GetRolePolicy, GetUser,
        user::GetUserPolicy, ListAccessKeys, role::ListAttachedRolePolicies, user::ListAttachedUserPolicies,
        ListEntitiesForPolicy, ListGroupsForUser, ListInstanceProfilesForRole, ListMFADevices, ListPolicies,
        ListPolicyTags, ListPolicyVersions, role::ListRolePolicies, role::ListRoleTags, ListRoles, ListSSHPublicKeys,
        ListServiceSpecificCredentials, ListSigningCertificates, user::ListUserPolicies, user::ListUserTags, ListUsers,
        ListVirtualMFADevices, role::PutRolePolicy, user::PutUserPolicy, SetDefaultPolicyVersion, TagPolicy,
        role::TagRole, user::TagUser, UntagPolicy, role::UntagRole, user::UntagUser, UpdateAccessKey,
        UpdateAssumeRolePolicy, UpdateRole, UpdateRoleDescription, UpdateUser,
    }
}

#[test]
fn inputs_are_checked_against_their_constraints() {
    let user = |more: &str| refusal::<CreateUser>(&format!(r#"{{"UserName": "ci.bot+1@x"{more}}}"#));
    for (more, member) in [
        ("", None),
        (r#", "Path": "/teams/a/""#, None),
        (r#", "Path": "/teams/*/""#, Some("Path")),
        (r#", "Path": "teams""#, Some("Path")),
        (r#", "Path": "//""#, Some("Path")),
        (r#", "PermissionsBoundary": "arn:aws:iam::aws:policy/x""#, Some("PermissionsBoundary")),
        (r#", "Tags": [{"Key": "a", "Value": ""}, {"Key": "a", "Value": ""}]"#, Some("Tags")),
    ] {
        assert_eq!(user(more).as_deref(), member, "{more}");
    }
    for bad in ["a b", "a/b", "é", &"x".repeat(65)] {
        assert_eq!(refusal::<CreateUser>(&format!(r#"{{"UserName": "{bad}"}}"#)).as_deref(), Some("UserName"), "{bad}");
    }
    let role = |seconds: u32| {
        let body = r#"{"RoleName": "r", "AssumeRolePolicyDocument": "{}", "MaxSessionDuration": "#;
        refusal::<CreateRole>(&format!("{body}{seconds}}}"))
    };
    assert_eq!((role(3600), role(43_200)), (None, None));
    assert_eq!((role(3599).is_some(), role(43_201).is_some()), (true, true));
    let version = |id: &str| {
        refusal::<GetPolicyVersion>(&format!(r#"{{"PolicyArn": "arn:aws:iam::0:policy/p", "VersionId": "{id}"}}"#))
    };
    assert_eq!(version("v12"), None);
    for bad in ["", "1", "v0", "v", "v+1", "v99999999999"] {
        assert_eq!(version(bad).as_deref(), Some("VersionId"), "{bad}");
    }
    let status = r#"{"AccessKeyId": "AKIA000000000000", "Status": "active"}"#;
    assert_eq!(refusal::<UpdateAccessKey>(status).as_deref(), Some("Status"));
}

#[test]
fn a_secret_is_never_printed() {
    let key = AccessKey { secret_access_key: crate::secretsmanager::Sensitive("hush".into()), ..AccessKey::default() };
    assert!(!format!("{key:?}").contains("hush"));
}

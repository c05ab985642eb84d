//! The STS operations, which identify the caller and issue temporary credentials. They use the Query protocol (see
//! [`crate::query`]).

use serde::{Deserialize, Serialize};

use crate::{
    operation::operation,
    query::Time,
    secretsmanager::Sensitive,
    validate::{self, Checked, InvalidParameter},
};

operation!(
    /// Returns the identity of the caller. Requires no permission.
    Sts::GetCallerIdentity(GetCallerIdentityInput) -> GetCallerIdentityOutput
);
operation!(
    /// Issues temporary credentials for a role, if its trust policy allows the caller.
    Sts::AssumeRole(AssumeRoleInput) -> AssumeRoleOutput, check = check_assume
);
operation!(
    /// Issues temporary credentials for a role in exchange for an identity token. This is the only unsigned call; the
    /// token authenticates the caller.
    Sts::AssumeRoleWithWebIdentity(AssumeRoleWithWebIdentityInput) -> AssumeRoleWithWebIdentityOutput,
    check = check_web_identity
);
operation!(Sts::GetSessionToken(GetSessionTokenInput) -> GetSessionTokenOutput, check = check_session);
operation!(
    Sts::GetAccessKeyInfo(GetAccessKeyInfoInput) -> GetAccessKeyInfoOutput,
    check = |input| validate::required("AccessKeyId", &input.access_key_id)
);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct GetCallerIdentityInput {}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct GetCallerIdentityOutput {
    /// ARN of the principal.
    pub arn: String,
    pub user_id: String,
    pub account: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AssumeRoleInput {
    pub role_arn: String,
    pub role_session_name: String,
    /// A session policy document, which further restricts the role's permissions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub policy_arns: Vec<PolicyDescriptor>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub duration_seconds: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub external_id: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PolicyDescriptor {
    pub arn: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AssumeRoleOutput {
    pub credentials: Credentials,
    pub assumed_role_user: AssumedRoleUser,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Credentials {
    /// The temporary access key id, which starts with `ASIA`.
    pub access_key_id: String,
    pub secret_access_key: Sensitive,
    pub session_token: Sensitive,
    pub expiration: Time,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AssumedRoleUser {
    /// The role's id and the session's name, separated by a colon.
    pub assumed_role_id: String,
    pub arn: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AssumeRoleWithWebIdentityInput {
    pub role_arn: String,
    pub role_session_name: String,
    /// A JWT from one of the configured issuers.
    pub web_identity_token: Sensitive,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub policy_arns: Vec<PolicyDescriptor>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub duration_seconds: Option<i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AssumeRoleWithWebIdentityOutput {
    pub credentials: Credentials,
    pub subject_from_web_identity_token: String,
    pub assumed_role_user: AssumedRoleUser,
    /// The issuer of the identity token.
    pub provider: String,
    pub audience: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct GetSessionTokenInput {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub duration_seconds: Option<i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct GetSessionTokenOutput {
    pub credentials: Credentials,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct GetAccessKeyInfoInput {
    pub access_key_id: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct GetAccessKeyInfoOutput {
    pub account: String,
}

fn check_assume(input: &AssumeRoleInput) -> Checked {
    check_role(&input.role_arn)?;
    check_session_name(&input.role_session_name)?;
    check_limits(input.policy.as_deref(), &input.policy_arns, input.duration_seconds)
}

fn check_web_identity(input: &AssumeRoleWithWebIdentityInput) -> Checked {
    check_role(&input.role_arn)?;
    if !input.role_session_name.is_empty() {
        check_session_name(&input.role_session_name)?;
    }
    validate::required("WebIdentityToken", &input.web_identity_token.0)?;
    validate::length("WebIdentityToken", &input.web_identity_token.0, 4, 20_000)?;
    check_limits(input.policy.as_deref(), &input.policy_arns, input.duration_seconds)
}

fn check_session(input: &GetSessionTokenInput) -> Checked {
    check_duration(input.duration_seconds, 129_600)
}

fn check_role(arn: &str) -> Checked {
    validate::required("RoleArn", arn)?;
    validate::length("RoleArn", arn, 20, 2048)?;
    validate::custom_role_arn("RoleArn", Some(arn))
}

fn check_session_name(name: &str) -> Checked {
    validate::required("RoleSessionName", name)?;
    validate::length("RoleSessionName", name, 2, 64)?;
    if name.bytes().all(|c| c.is_ascii_alphanumeric() || b"_+=,.@-".contains(&c)) {
        return Ok(());
    }
    Err(InvalidParameter::new("RoleSessionName", "must satisfy regular expression '[\\w+=,.@-]*'"))
}

fn check_limits(policy: Option<&str>, arns: &[PolicyDescriptor], seconds: Option<i64>) -> Checked {
    validate::length("Policy", policy.unwrap_or_default(), 0, 2048)?;
    // Reject `PolicyArns`, because ignoring them would give the session more permissions than the caller requested.
    if !arns.is_empty() {
        return Err(InvalidParameter::new("PolicyArns", "is not served here: put its statements into Policy"));
    }
    check_duration(seconds, 43_200)
}

fn check_duration(seconds: Option<i64>, max: i64) -> Checked {
    match seconds {
        Some(seconds) if !(900..=max).contains(&seconds) => {
            Err(InvalidParameter::new("DurationSeconds", format!("must have value between 900 and {max}")))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Operation, json, query};

    #[test]
    fn an_assume_role_form_is_parsed() {
        let body = b"Action=AssumeRole&Version=2011-06-15&RoleArn=arn%3Aaws%3Aiam%3A%3A000000000000%3Arole%2Fci\
                     &RoleSessionName=me&DurationSeconds=900";
        let input: AssumeRoleInput = query::parse(body).unwrap().decode().unwrap();
        assert_eq!((input.duration_seconds, AssumeRole::check(&input)), (Some(900), Ok(())));
    }

    #[test]
    fn unsupported_and_out_of_range_members_are_rejected() {
        let refusal = |more: &str| {
            let body =
                format!(r#"{{"RoleArn": "arn:aws:iam::000000000000:role/ci", "RoleSessionName": "me", {more}}}"#);
            let input: AssumeRoleInput = json::decode(body.as_bytes()).unwrap();
            AssumeRole::check(&input).err().map(|error| error.member)
        };
        for (more, member) in [
            (r#""DurationSeconds": 899"#, Some("DurationSeconds")),
            (r#""DurationSeconds": 43201"#, Some("DurationSeconds")),
            (r#""PolicyArns": [{"arn": "arn:aws:iam::aws:policy/ReadOnlyAccess"}]"#, Some("PolicyArns")),
            (r#""Policy": "{}""#, None),
        ] {
            assert_eq!(refusal(more).as_deref(), member, "{more}");
        }
    }
}

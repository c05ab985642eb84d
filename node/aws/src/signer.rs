//! The part of AWS Signer's API that manages signing profiles.
//!
//! AWS's clients call these operations by method and path, which [`rest`] translates. Flotilla's own clients name them
//! in `X-Amz-Target`, like all other operations.

#[cfg(test)]
mod model_tests;
pub mod rest;

use std::collections::BTreeMap;

use crate::{
    ecr,
    operation::operation,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

/// The only platform. AWS's other platforms sign functions and firmware.
pub const PLATFORM_ID: &str = "Notation-OCI-SHA384-ECDSA";
pub const PLATFORM_NAME: &str = "Notation for Container Registries";
pub const STATUSES: &[&str] = &["Active", "Canceled", "Revoked"];
/// The only action that a profile's permission can allow.
pub const SIGN_PAYLOAD: &str = "signer:SignPayload";

operation!(Signer::PutSigningProfile(PutSigningProfileInput) -> PutSigningProfileOutput, check = check_put);
operation!(
    Signer::GetSigningProfile(GetSigningProfileInput) -> SigningProfile,
    check = |input| check_name(&input.profile_name)
);
operation!(Signer::ListSigningProfiles(ListSigningProfilesInput) -> ListSigningProfilesOutput, check = check_list);
operation!(
    Signer::CancelSigningProfile(CancelSigningProfileInput) -> NoOutput,
    check = |input| check_name(&input.profile_name)
);
operation!(Signer::RevokeSigningProfile(RevokeSigningProfileInput) -> NoOutput, check = check_revoke);
operation!(Signer::AddProfilePermission(AddProfilePermissionInput) -> RevisionOutput, check = check_permission);
operation!(
    Signer::RemoveProfilePermission(RemoveProfilePermissionInput) -> RevisionOutput,
    check = |input| {
        check_name(&input.profile_name)?;
        validate::required("revisionId", &input.revision_id)?;
        check_statement_id(&input.statement_id)
    }
);
operation!(
    Signer::ListProfilePermissions(ListProfilePermissionsInput) -> ListProfilePermissionsOutput,
    check = |input| check_name(&input.profile_name)
);
operation!(
    Signer::TagResource(TagResourceInput) -> NoOutput,
    check = |input| {
        validate::signing_profile("resourceArn", &input.resource_arn)?;
        check_tags(validate::given("tags", input.tags.as_ref())?)
    }
);
operation!(
    Signer::UntagResource(UntagResourceInput) -> NoOutput,
    check = |input| {
        validate::signing_profile("resourceArn", &input.resource_arn)?;
        validate::count("tagKeys", &input.tag_keys, 1, 200)
    }
);
operation!(
    Signer::ListTagsForResource(ListTagsForResourceInput) -> ListTagsForResourceOutput,
    check = |input| validate::signing_profile("resourceArn", &input.resource_arn)
);

shapes! {
    NoOutput {}

    SignatureValidityPeriod {
        value: u32,
        /// `DAYS`, `MONTHS` or `YEARS`.
        r#type: String,
    }

    PutSigningProfileInput {
        profile_name: String,
        /// Must be [`PLATFORM_ID`].
        platform_id: String,
        + /// Default, and at most: 135 months.
        signature_validity_period: SignatureValidityPeriod,
        + tags: BTreeMap<String, String>,
    }

    PutSigningProfileOutput {
        arn: String,
        profile_version: String,
        profile_version_arn: String,
    }

    GetSigningProfileInput {
        profile_name: String,
        + profile_owner: String,
    }

    SigningProfile {
        profile_name: String,
        profile_version: String,
        profile_version_arn: String,
        arn: String,
        platform_id: String,
        platform_display_name: String,
        signature_validity_period: SignatureValidityPeriod,
        /// One of [`STATUSES`].
        status: String,
        tags: BTreeMap<String, String>,
        + /// The reason that was given for the revocation.
        status_reason: String,
        + revocation_record: RevocationRecord,
        + /// When the certificate and its signatures expire, in seconds since the Unix epoch. AWS lacks this member.
        expires_at: f64,
    }

    RevocationRecord {
        revocation_effective_from: f64,
        revoked_at: f64,
        revoked_by: String,
    }

    ListSigningProfilesInput {
        /// Whether canceled and revoked profiles are listed too. `statuses` overrides it.
        include_canceled: bool,
        statuses: Vec<String>,
        + platform_id: String,
        + /// Default: all profiles.
        max_results: i64,
        + next_token: String,
    }

    ListSigningProfilesOutput {
        profiles: Vec<SigningProfile>,
        + next_token: String,
    }

    CancelSigningProfileInput {
        profile_name: String,
    }

    RevokeSigningProfileInput {
        profile_name: String,
        profile_version: String,
        reason: String,
        + /// Seconds since the Unix epoch. Required.
        effective_time: f64,
    }

    AddProfilePermissionInput {
        profile_name: String,
        /// Must be [`SIGN_PAYLOAD`].
        action: String,
        /// The ARN of a user, a robot or a role.
        principal: String,
        statement_id: String,
        + profile_version: String,
        + revision_id: String,
    }

    RemoveProfilePermissionInput {
        profile_name: String,
        revision_id: String,
        statement_id: String,
    }

    RevisionOutput {
        revision_id: String,
    }

    ListProfilePermissionsInput {
        profile_name: String,
        + /// Never valid, because one page holds all permissions.
        next_token: String,
    }

    ListProfilePermissionsOutput {
        revision_id: String,
        permissions: Vec<Permission>,
    }

    Permission {
        action: String,
        principal: String,
        statement_id: String,
        profile_version: String,
    }

    TagResourceInput {
        resource_arn: String,
        + /// Required.
        tags: BTreeMap<String, String>,
    }

    UntagResourceInput {
        resource_arn: String,
        tag_keys: Vec<String>,
    }

    ListTagsForResourceInput {
        resource_arn: String,
    }

    ListTagsForResourceOutput {
        tags: BTreeMap<String, String>,
    }
}

/// Checks the name of a signing profile.
pub fn check_name(name: &str) -> Checked {
    validate::required("profileName", name)?;
    validate::length("profileName", name, 2, 64)?;
    let is_valid = name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_');
    if is_valid { Ok(()) } else { Err(InvalidParameter::new("profileName", "may have only letters, digits and _")) }
}

fn check_put(input: &PutSigningProfileInput) -> Checked {
    check_name(&input.profile_name)?;
    validate::one_of("platformId", &input.platform_id, &[PLATFORM_ID])?;
    if let Some(period) = &input.signature_validity_period {
        validate::one_of("signatureValidityPeriod.type", &period.r#type, &["DAYS", "MONTHS", "YEARS"])?;
    }
    input.tags.as_ref().map_or(Ok(()), check_tags)
}

fn check_list(input: &ListSigningProfilesInput) -> Checked {
    if input.max_results.is_some_and(|max| !(1..=25).contains(&max)) {
        return Err(InvalidParameter::new("maxResults", "must be between 1 and 25"));
    }
    input.statuses.iter().try_for_each(|status| validate::one_of("statuses", status, STATUSES))
}

fn check_revoke(input: &RevokeSigningProfileInput) -> Checked {
    check_name(&input.profile_name)?;
    validate::length("profileVersion", &input.profile_version, 10, 10)?;
    validate::length("reason", &input.reason, 1, 500)?;
    validate::given("effectiveTime", input.effective_time.as_ref()).map(drop)
}

fn check_permission(input: &AddProfilePermissionInput) -> Checked {
    check_name(&input.profile_name)?;
    validate::one_of("action", &input.action, &[SIGN_PAYLOAD])?;
    validate::user_or_role("principal", &input.principal)?;
    check_statement_id(&input.statement_id)
}

fn check_statement_id(id: &str) -> Checked {
    validate::length("statementId", id, 1, 64)?;
    let is_valid = id.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_' || b == b'-');
    if is_valid { Ok(()) } else { Err(InvalidParameter::new("statementId", "may have only letters, digits, - and _")) }
}

/// Checks tags by ECR's rules.
pub fn check_tags(tags: &BTreeMap<String, String>) -> Checked {
    let tags: Vec<_> = tags.iter().map(|(key, value)| ecr::Tag { key: key.clone(), value: value.clone() }).collect();
    ecr::check_tags(&tags).map_err(|refused| match refused {
        ecr::TagsRefused::Invalid(why) => InvalidParameter::new("tags", why),
        ecr::TagsRefused::TooMany => InvalidParameter::new("tags", format!("must be at most {}", ecr::MAX_TAGS)),
    })
}

//! Operations on credentials that AWS supports but Flotilla does not: console passwords, MFA devices, SSH keys, signing
//! certificates and service-specific credentials. Tools list and delete these before they delete a user, so the lists
//! exist and are always empty.

use serde::{Deserialize, Serialize};

use super::{common::Done, user::check_owner};
use crate::{
    operation::operation,
    validate::{self, Checked},
};

operation!(Iam::GetLoginProfile(OptionalUser) -> Done, check = check_user);
operation!(Iam::DeleteLoginProfile(OptionalUser) -> Done, check = check_user);
operation!(Iam::ListMFADevices(OptionalUser) -> MfaDevices, check = check_user);
operation!(Iam::ListVirtualMFADevices(ListVirtualMfaDevicesInput) -> VirtualMfaDevices, check = check_status);
operation!(Iam::ListSSHPublicKeys(OptionalUser) -> SshPublicKeys, check = check_user);
operation!(Iam::ListSigningCertificates(OptionalUser) -> SigningCertificates, check = check_user);
operation!(Iam::ListServiceSpecificCredentials(OptionalUser) -> ServiceSpecificCredentials, check = check_user);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct OptionalUser {
    /// The user to query. Defaults to the caller.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user_name: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ListVirtualMfaDevicesInput {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub assignment_status: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct MfaDevices {
    #[serde(rename = "MFADevices")]
    pub devices: Vec<Done>,
    pub is_truncated: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VirtualMfaDevices {
    #[serde(rename = "VirtualMFADevices")]
    pub devices: Vec<Done>,
    pub is_truncated: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SshPublicKeys {
    #[serde(rename = "SSHPublicKeys")]
    pub keys: Vec<Done>,
    pub is_truncated: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SigningCertificates {
    pub certificates: Vec<Done>,
    pub is_truncated: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceSpecificCredentials {
    pub service_specific_credentials: Vec<Done>,
    pub is_truncated: bool,
}

fn check_user(input: &OptionalUser) -> Checked {
    input.user_name.as_deref().map_or(Ok(()), check_owner)
}

fn check_status(input: &ListVirtualMfaDevicesInput) -> Checked {
    let status = input.assignment_status.as_deref().unwrap_or("Any");
    validate::one_of("AssignmentStatus", status, &["Assigned", "Unassigned", "Any"])
}

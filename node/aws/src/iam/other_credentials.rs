//! Operations on credentials that AWS supports but Flotilla does not: console passwords, MFA devices, SSH keys, signing
//! certificates and service-specific credentials. Tools list and delete these before they delete a user, so the lists
//! exist and are always empty.

use super::{common::Done, user::check_owner};
use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked},
};

operation!(Iam::GetLoginProfile(OptionalUser) -> Done, check = check_user);
operation!(Iam::DeleteLoginProfile(OptionalUser) -> Done, check = check_user);
operation!(Iam::ListMFADevices(OptionalUser) -> MfaDevices, check = check_user);
operation!(Iam::ListVirtualMFADevices(ListVirtualMfaDevicesInput) -> VirtualMfaDevices, check = check_status);
operation!(Iam::ListSSHPublicKeys(OptionalUser) -> SshPublicKeys, check = check_user);
operation!(Iam::ListSigningCertificates(OptionalUser) -> SigningCertificates, check = check_user);
operation!(Iam::ListServiceSpecificCredentials(OptionalUser) -> ServiceSpecificCredentials, check = check_user);

shapes! {
    case = "PascalCase";

    OptionalUser {
        + /// The user to query. Defaults to the caller.
        user_name: String,
    }

    ListVirtualMfaDevicesInput {
        + assignment_status: String,
    }

    MfaDevices {
        #[serde(rename = "MFADevices")]
        devices: Vec<Done>,
        is_truncated: bool,
    }

    VirtualMfaDevices {
        #[serde(rename = "VirtualMFADevices")]
        devices: Vec<Done>,
        is_truncated: bool,
    }

    SshPublicKeys {
        #[serde(rename = "SSHPublicKeys")]
        keys: Vec<Done>,
        is_truncated: bool,
    }

    SigningCertificates {
        certificates: Vec<Done>,
        is_truncated: bool,
    }

    ServiceSpecificCredentials {
        service_specific_credentials: Vec<Done>,
        is_truncated: bool,
    }
}

fn check_user(input: &OptionalUser) -> Checked {
    input.user_name.as_deref().map_or(Ok(()), check_owner)
}

fn check_status(input: &ListVirtualMfaDevicesInput) -> Checked {
    let status = input.assignment_status.as_deref().unwrap_or("Any");
    validate::one_of("AssignmentStatus", status, &["Assigned", "Unassigned", "Any"])
}

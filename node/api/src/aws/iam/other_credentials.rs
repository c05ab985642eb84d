//! Access keys are the only credentials that a user can have here, so every other kind is reported as absent.

use flotilla_aws::{
    ErrorCode,
    iam::{
        DeleteLoginProfile, Done, GetLoginProfile, ListMFADevices, ListSSHPublicKeys, ListServiceSpecificCredentials,
        ListSigningCertificates, ListVirtualMFADevices, MfaDevices, OptionalUser, ServiceSpecificCredentials,
        SigningCertificates, SshPublicKeys, VirtualMfaDevices,
    },
};

use super::{AwsError, Call, Failure, serve};

serve!(GetLoginProfile, |call, input| no_login_profile(call, &input).await?);
serve!(DeleteLoginProfile, |call, input| no_login_profile(call, &input).await?);
serve!(ListMFADevices, |call, input| empty_list::<MfaDevices>(call, &input).await?);
serve!(ListVirtualMFADevices, |_call, _input| VirtualMfaDevices::default());
serve!(ListSSHPublicKeys, |call, input| empty_list::<SshPublicKeys>(call, &input).await?);
serve!(ListSigningCertificates, |call, input| empty_list::<SigningCertificates>(call, &input).await?);
serve!(ListServiceSpecificCredentials, |call, input| empty_list::<ServiceSpecificCredentials>(call, &input).await?);

/// Returns an empty list of credentials.
///
/// # Errors
/// Fails with `NoSuchEntity` if the named user does not exist.
async fn empty_list<T: Default>(call: Call<'_>, input: &OptionalUser) -> Result<T, Failure> {
    if let Some(name) = &input.user_name {
        call.principals().user_principal(call.permit, name).await?;
    }
    Ok(T::default())
}

/// Answers as AWS does for a user without a console password.
async fn no_login_profile(call: Call<'_>, input: &OptionalUser) -> Result<Done, Failure> {
    empty_list::<()>(call, input).await?;
    let name = input.user_name.as_deref().unwrap_or(&call.permit.caller().principal.0);
    let text = format!("Login Profile for User {name} cannot be found.");
    Err(AwsError::new(ErrorCode::NO_SUCH_ENTITY, text).into())
}

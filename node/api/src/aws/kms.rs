//! The built-in KMS. A call about a key is checked against that key's policy, and all others against the registry.

mod aliases;
mod keys;
mod settings;

use flotilla_aws::ErrorCode;
use flotilla_registry::{
    access::Resource,
    document::DocumentRecord,
    kms::{KeyManager, KeyState, KmsKey},
};

use super::{AwsError, Call, Failure};
use crate::http::ListenerKind;

const NOT_FOUND: ErrorCode = ErrorCode("NotFoundException");

/// Implements `Handle` for operations about a key. Each row gives the handler, and a function from the input to the
/// text that names the key. It may add a function that returns the request's tags.
macro_rules! key_calls {
    ($($operation:ident: $handler:path, $key:expr $(, $tags:expr)?;)*) => { $(
        impl $crate::aws::Handle for $operation {
            const ACTION: flotilla_registry::access::Action =
                flotilla_registry::access::Action(concat!("kms:", stringify!($operation)));

            fn resource(
                input: &Self::Input,
            ) -> Result<flotilla_registry::access::Resource, flotilla_aws::validate::InvalidParameter> {
                let key: fn(&Self::Input) -> Option<&String> = $key;
                let reference = key(input).cloned().unwrap_or_default();
                flotilla_aws::validate::length("KeyId", &reference, 1, 2048)?;
                Ok(flotilla_registry::access::Resource::Key { reference, is_via_ecr: false })
            }

            $(fn tags(input: &Self::Input) -> flotilla_registry::policy::Tags {
                $tags(input)
            })?

            async fn handle(call: Call<'_>, input: Self::Input) -> Result<Self::Output, Failure> {
                $handler(call, input).await
            }
        }
    )* };
}
use key_calls;

/// Replaces the registry's error codes with those of KMS.
pub(super) fn rename_error(error: AwsError) -> AwsError {
    error
        .replace_code(ErrorCode::INVALID_PARAMETER, ErrorCode::VALIDATION)
        .replace_code(ErrorCode::RESOURCE_NOT_FOUND, NOT_FOUND)
        .replace_code(ErrorCode::ENTITY_ALREADY_EXISTS, ErrorCode("AlreadyExistsException"))
}

fn error(code: &'static str, text: impl Into<String>) -> Failure {
    AwsError::new(ErrorCode(code), text).into()
}

fn arn(call: Call<'_>, key: &KmsKey) -> String {
    key.arn(&call.region(), &call.app.account_id())
}

fn not_found(reference: &str) -> Failure {
    error(NOT_FOUND.0, format!("Key '{reference}' does not exist"))
}

/// Finds a key by its id, ARN or alias, and checks the call's permission on it.
///
/// That was checked before the handler ran, but this node may not have known the key and its policy then.
async fn find_by_any_name(call: Call<'_>, reference: &str) -> Result<(DocumentRecord, KmsKey), Failure> {
    let (record, key) = call.services().keys.find(call.permit, reference).await?.ok_or_else(|| not_found(reference))?;
    authorize(call, Resource::Key { reference: key.name.clone(), is_via_ecr: false }).await?;
    Ok((record, key))
}

/// Checks the call's permission on a further resource.
async fn authorize(call: Call<'_>, resource: Resource) -> Result<(), Failure> {
    if call.context.listener_kind != ListenerKind::Socket {
        call.services().access.allow_tagged(call.permit.caller(), call.permit.action(), &resource, call.tags).await?;
    }
    Ok(())
}

/// Like [`find_by_any_name`], for the operations that take no alias.
async fn find(call: Call<'_>, reference: Option<&String>) -> Result<KmsKey, Failure> {
    match reference.map_or("", String::as_str) {
        alias if alias.contains("alias/") => Err(error("InvalidArnException", "This operation takes no alias")),
        reference => Ok(find_by_any_name(call, reference).await?.1),
    }
}

/// Changes a key that a caller created, and returns the result. `change` is called again after a concurrent change.
async fn change(
    call: Call<'_>,
    reference: &String,
    change: &(dyn Fn(&mut KmsKey) -> Result<(), Failure> + Sync),
) -> Result<KmsKey, Failure> {
    let name = customer_key(call, Some(reference)).await?.name;
    let update = |stored: Option<KmsKey>| {
        let mut key = stored.ok_or_else(|| not_found(reference))?;
        change(&mut key).map(|()| key)
    };
    call.services().configuration.update(call.permit, &name, &update).await?;
    Ok(call.services().configuration.find(call.permit, &name).await?)
}

async fn customer_key(call: Call<'_>, reference: Option<&String>) -> Result<KmsKey, Failure> {
    let key = find(call, reference).await?;
    if key.manager != KeyManager::Customer {
        return Err(error(ErrorCode::ACCESS_DENIED.0, format!("{} is managed by the registry", arn(call, &key))));
    }
    Ok(key)
}

fn check_not_pending(call: Call<'_>, key: &KmsKey) -> Result<(), Failure> {
    match key.state {
        KeyState::PendingDeletion { .. } => {
            Err(error("KMSInvalidStateException", format!("{} is pending deletion.", arn(call, key))))
        }
        KeyState::Enabled | KeyState::Disabled => Ok(()),
    }
}

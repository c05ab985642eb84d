use flotilla_aws::{
    iam::{
        ACTIVE, AccessKey, AccessKeyLastUsed, AccessKeyMetadata, CreateAccessKey, CreateAccessKeyOutput,
        DeleteAccessKey, Done, GetAccessKeyLastUsed, GetAccessKeyLastUsedOutput, INACTIVE, ListAccessKeys,
        ListAccessKeysOutput, UpdateAccessKey,
    },
    secretsmanager::Sensitive,
    validate::InvalidParameter,
};
use flotilla_registry::{Refusal, access::PrincipalArn};

use super::{Call, Failure, page_of, serve, time};

serve!(CreateAccessKey, |call, input| {
    let principal = key_owner(call, input.user_name.as_deref()).await?;
    let key = call.principals().create_key(call.permit, principal).await?;
    let access_key = AccessKey {
        user_name: user_name(&key.principal),
        access_key_id: key.id,
        status: ACTIVE.to_owned(),
        secret_access_key: Sensitive(key.secret.expose_str().unwrap_or_default().to_owned()),
        create_date: time(call.app.host.clock.now()),
    };
    CreateAccessKeyOutput { access_key }
});

serve!(ListAccessKeys, |call, input| {
    let principal = key_owner(call, input.user_name.as_deref()).await?;
    let keys = call.principals().keys_of(call.permit, &principal).await?;
    let window = (input.marker.as_deref(), input.max_items);
    let (keys, marker) = page_of::<Self, _>(call, keys, window, |key| key.id.clone())?;
    let access_key_metadata = keys.into_iter().map(|key| AccessKeyMetadata {
        user_name: user_name(&key.principal),
        access_key_id: key.id,
        status: if key.enabled { ACTIVE } else { INACTIVE }.to_owned(),
        create_date: time(key.created_at),
    });
    ListAccessKeysOutput { access_key_metadata: access_key_metadata.collect(), is_truncated: marker.is_some(), marker }
});

serve!(UpdateAccessKey, |call, input| {
    check_key_owner(call, input.user_name.as_deref(), &input.access_key_id).await?;
    call.principals().set_key_enabled(call.permit, &input.access_key_id, input.status == ACTIVE).await?;
    Done {}
});

serve!(DeleteAccessKey, |call, input| {
    check_key_owner(call, input.user_name.as_deref(), &input.access_key_id).await?;
    call.principals().delete_key(call.permit, &input.access_key_id).await?;
    Done {}
});

serve!(GetAccessKeyLastUsed, |call, input| {
    let (key, last) = call.principals().last_use(call.permit, &input.access_key_id).await?;
    let never = || "N/A".to_owned();
    let access_key_last_used = AccessKeyLastUsed {
        last_used_date: last.as_ref().map(|last| time(last.at)),
        service_name: last.as_ref().map_or_else(never, |last| last.service.clone()),
        region: last.map_or_else(never, |last| last.region),
    };
    GetAccessKeyLastUsedOutput { user_name: user_name(&key.principal), access_key_last_used }
});

/// Returns the principal whose keys the call refers to: the named user or robot, or else the caller.
async fn key_owner(call: Call<'_>, name: Option<&str>) -> Result<PrincipalArn, Failure> {
    if let Some(name) = name {
        return Ok(call.principals().user_principal(call.permit, name).await?);
    }
    let (own, account_id) = (&call.permit.caller().principal, call.app.account_id());
    if own.is_root(&account_id) || own.user_of(&account_id).is_some() {
        return Ok(own.clone());
    }
    Err(InvalidParameter::new("UserName", "is required if the caller has no access keys of its own").into())
}

/// Checks that key `id` belongs to the named principal (or the caller). Another principal's key is reported as not
/// found.
async fn check_key_owner(call: Call<'_>, name: Option<&str>, id: &str) -> Result<(), Failure> {
    let principal = key_owner(call, name).await?;
    let (key, _) = call.principals().last_use(call.permit, id).await?;
    if key.principal == principal {
        return Ok(());
    }
    Err(flotilla_service::ServiceError::from(Refusal::NoAccessKey(id.to_owned())).into())
}

/// Returns the last segment of the principal's ARN. For the root principal, which is not an IAM user, this is `root`.
fn user_name(principal: &PrincipalArn) -> String {
    principal.0.rsplit(['/', ':']).next().unwrap_or_default().to_owned()
}

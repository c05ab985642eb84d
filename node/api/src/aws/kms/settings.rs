//! A key's policy, rotation and tags.

use flotilla_aws::{
    ErrorCode, ecr,
    kms::{self, *},
    validate::given,
};
use flotilla_registry::{
    kms::{KeyState, KmsKey, Rotation},
    policy::{Kind, Tags},
};

use super::{NOT_FOUND, arn, change, check_not_pending, error, find, key_named};
use crate::aws::{Call, Failure, calls_on, page::page_of, policy_review::check_policy};

/// Maximum number of times that a key can be rotated on demand. Every version is kept.
const MAX_ON_DEMAND_ROTATIONS: usize = 25;

calls_on! { "kms" |input, demand|
    GetKeyPolicy: get_policy, key_named(Some(&input.key_id))?;
    PutKeyPolicy: put_policy, key_named(Some(&input.key_id))?,
        demand.key("kms:BypassPolicyLockoutSafetyCheck", input.bypass_policy_lockout_safety_check);
    ListKeyPolicies: list_policies, key_named(input.key_id.as_ref())?;
    GetKeyRotationStatus: rotation_status, key_named(Some(&input.key_id))?;
    EnableKeyRotation: enable_rotation, key_named(Some(&input.key_id))?,
        demand.key("kms:RotationPeriodInDays", input.rotation_period_in_days.or(Some(Rotation::DEFAULT_PERIOD_DAYS)));
    DisableKeyRotation: disable_rotation, key_named(Some(&input.key_id))?;
    RotateKeyOnDemand: rotate, key_named(Some(&input.key_id))?;
    ListKeyRotations: list_rotations, key_named(input.key_id.as_ref())?;
    TagResource: tag, key_named(Some(&input.key_id))?, demand.tags(to_map(&input.tags));
    UntagResource: untag, key_named(Some(&input.key_id))?, demand.removed_tags(&input.tag_keys);
    ListResourceTags: list_tags, key_named(input.key_id.as_ref())?;
}

/// Validates a policy, and puts it into `key`. Unless `may_lock_out`, it must let the caller change it again.
pub(super) fn set_policy(call: Call<'_>, key: &mut KmsKey, text: &str, may_lock_out: bool) -> Result<(), Failure> {
    let malformed = |why: String| error(ErrorCode::MALFORMED_POLICY_DOCUMENT.0, why);
    check_policy(text, Kind::Key).map_err(|why| malformed(format!("The key policy is invalid: {}", why.message())))?;
    text.clone_into(&mut key.policy);
    if may_lock_out || call.services().keys.stays_manageable(call.permit, key)? {
        return Ok(());
    }
    Err(malformed("The new key policy will not allow you to update the key policy in the future.".to_owned()))
}

fn check_policy_name(input: &KeyPolicyInput) -> Result<(), Failure> {
    match input.policy_name.as_deref() {
        None | Some(POLICY_NAME) => Ok(()),
        Some(_) => Err(error(NOT_FOUND.0, format!("A key's only policy is named '{POLICY_NAME}'"))),
    }
}

async fn get_policy(call: Call<'_>, input: KeyPolicyInput) -> Result<GetKeyPolicyOutput, Failure> {
    let policy = find(call, Some(&input.key_id)).await?.policy;
    check_policy_name(&input).map(|()| GetKeyPolicyOutput { policy, policy_name: POLICY_NAME.to_owned() })
}

async fn put_policy(call: Call<'_>, input: KeyPolicyInput) -> Result<NoOutput, Failure> {
    check_policy_name(&input)?;
    let text = given("Policy", input.policy.as_ref())?;
    let may_lock_out = input.bypass_policy_lockout_safety_check.unwrap_or_default();
    change(call, &input.key_id, &|key| set_policy(call, key, text, may_lock_out)).await.map(|_| NoOutput {})
}

async fn list_policies(call: Call<'_>, input: ListInput) -> Result<ListKeyPoliciesOutput, Failure> {
    find(call, input.key_id.as_ref()).await?;
    Ok(ListKeyPoliciesOutput { policy_names: vec![POLICY_NAME.to_owned()], truncated: false })
}

fn check_enabled(call: Call<'_>, key: &KmsKey) -> Result<(), Failure> {
    match key.state {
        KeyState::Disabled => Err(error("DisabledException", format!("{} is disabled.", arn(call, key)))),
        _ => check_not_pending(call, key),
    }
}

async fn rotation_status(call: Call<'_>, input: KeyInput) -> Result<GetKeyRotationStatusOutput, Failure> {
    let key = find(call, Some(&input.key_id)).await?;
    let rotation = key.rotation.filter(|_| !matches!(key.state, KeyState::PendingDeletion { .. }));
    Ok(GetKeyRotationStatusOutput {
        key_id: arn(call, &key),
        key_rotation_enabled: rotation.is_some(),
        rotation_period_in_days: rotation.map(|rotation| rotation.period_days),
        next_rotation_date: rotation.map(|rotation| rotation.next_at.seconds()),
    })
}

async fn enable_rotation(call: Call<'_>, input: EnableKeyRotationInput) -> Result<NoOutput, Failure> {
    let period_days = input.rotation_period_in_days.unwrap_or(Rotation::DEFAULT_PERIOD_DAYS);
    let new = Rotation::starting(call.services().keys.now()?, period_days);
    // Repeating the call must not put the next rotation off.
    let enable = |key: &mut KmsKey| {
        key.rotation = key.rotation.filter(|current| current.period_days == period_days).or(Some(new));
        check_enabled(call, key)
    };
    change(call, &input.key_id, &enable).await.map(|_| NoOutput {})
}

async fn disable_rotation(call: Call<'_>, input: KeyInput) -> Result<NoOutput, Failure> {
    change(call, &input.key_id, &|key| check_enabled(call, key).map(|()| key.rotation = None))
        .await
        .map(|_| NoOutput {})
}

async fn rotate(call: Call<'_>, input: KeyInput) -> Result<KeyInput, Failure> {
    let rotate = |key: &mut KmsKey| {
        check_enabled(call, key)?;
        if key.versions.iter().filter(|version| version.is_on_demand).count() >= MAX_ON_DEMAND_ROTATIONS {
            let text = format!("A key can be rotated on demand at most {MAX_ON_DEMAND_ROTATIONS} times");
            return Err(error(ErrorCode::LIMIT_EXCEEDED.0, text));
        }
        *key = call.services().keys.rotated(key.clone(), true)?;
        Ok(())
    };
    Ok(KeyInput { key_id: arn(call, &change(call, &input.key_id, &rotate).await?) })
}

async fn list_rotations(call: Call<'_>, input: ListInput) -> Result<ListKeyRotationsOutput, Failure> {
    let key = find(call, input.key_id.as_ref()).await?;
    let (versions, window) = (key.versions.iter().enumerate().skip(1), (input.marker.as_deref(), input.limit));
    let (versions, next_marker) =
        page_of::<ListKeyRotations, _>(call, versions.collect(), window, |(number, _)| format!("{number:010}"))?;
    let rotations = versions.into_iter().map(|(_, version)| kms::Rotation {
        key_id: arn(call, &key),
        rotation_date: version.created_at.seconds(),
        rotation_type: if version.is_on_demand { "ON_DEMAND" } else { "AUTOMATIC" }.to_owned(),
    });
    Ok(ListKeyRotationsOutput { rotations: rotations.collect(), truncated: next_marker.is_some(), next_marker })
}

pub(super) fn to_map(tags: &[Tag]) -> Tags {
    tags.iter().map(|tag| (tag.tag_key.clone(), tag.tag_value.clone())).collect()
}

/// Adds tags to `key`. They have the same limits as those of a repository.
pub(super) fn add_tags(key: &mut KmsKey, tags: &[Tag]) -> Result<(), Failure> {
    key.tags.extend(to_map(tags));
    let all = Vec::from_iter(key.tags.iter().map(|(key, value)| ecr::Tag { key: key.clone(), value: value.clone() }));
    ecr::check_tags(&all).map_err(|why| error("TagException", why.to_string()))
}

async fn tag(call: Call<'_>, input: TagResourceInput) -> Result<NoOutput, Failure> {
    let add = |key: &mut KmsKey| check_not_pending(call, key).and_then(|()| add_tags(key, &input.tags));
    change(call, &input.key_id, &add).await.map(|_| NoOutput {})
}

async fn untag(call: Call<'_>, input: UntagResourceInput) -> Result<NoOutput, Failure> {
    let remove = |key: &mut KmsKey| {
        key.tags.retain(|name, _| !input.tag_keys.contains(name));
        check_not_pending(call, key)
    };
    change(call, &input.key_id, &remove).await.map(|_| NoOutput {})
}

async fn list_tags(call: Call<'_>, input: ListInput) -> Result<ListResourceTagsOutput, Failure> {
    let tags = find(call, input.key_id.as_ref()).await?.tags.into_iter();
    let tags = tags.map(|(tag_key, tag_value)| Tag { tag_key, tag_value }).collect();
    let window = (input.marker.as_deref(), input.limit);
    let (tags, next_marker) = page_of::<ListResourceTags, Tag>(call, tags, window, |tag| tag.tag_key.clone())?;
    Ok(ListResourceTagsOutput { tags, truncated: next_marker.is_some(), next_marker })
}

//! KMS keys. The node assigns a key's id, so only the stack's record ties a key to its resource in the template.

use std::collections::BTreeMap;

use flotilla_aws::{
    kms::{
        CancelKeyDeletion, CreateKey, CreateKeyInput, DescribeKey, DisableKey, DisableKeyRotation, EnableKey,
        EnableKeyRotation, EnableKeyRotationInput, GetKeyPolicy, GetKeyRotationStatus, KeyInput, KeyPolicyInput,
        ListInput, ListKeys, ListResourceTags, POLICY_NAME, PutKeyPolicy, ScheduleKeyDeletion,
        ScheduleKeyDeletionInput, Tag, TagResource, TagResourceInput, UntagResource, UntagResourceInput,
        UpdateKeyDescription, UpdateKeyDescriptionInput,
    },
    validate::InvalidParameter,
};
use serde_json::json;

use super::{
    super::property::{Change, Default as Otherwise, Shape, TAGS, property},
    *,
};
use crate::session::paged;

const ROTATION: &str = "EnableKeyRotation";
const PERIOD: &str = "RotationPeriodInDays";
const WINDOW: &str = "PendingWindowInDays";
const BYPASS: &str = "BypassPolicyLockoutSafetyCheck";
/// The tag that stores `PendingWindowInDays`, which is needed when the key is no longer in the template.
const WINDOW_TAG: &str = "flotilla:pending-window-days";
const PENDING_DELETION: &str = "PendingDeletion";

pub(super) static KIND: ResourceKind = ResourceKind {
    name: "AWS::KMS::Key",
    properties: &[
        property("Description", Shape::Text, Change::InPlace),
        property("Enabled", Shape::Flag, Change::InPlace).or(Otherwise::Json("true")),
        // A key always has a policy, so omitting the property leaves the policy as it is.
        property("KeyPolicy", Shape::Document, Change::InPlace).or(Otherwise::Anything),
        property(BYPASS, Shape::Flag, Change::NotCompared),
        property(ROTATION, Shape::Flag, Change::InPlace).or(Otherwise::Json("false")),
        property(PERIOD, Shape::Number, Change::InPlace).or(Otherwise::Json("365")),
        property(WINDOW, Shape::Number, Change::InPlace),
        property("Tags", TAGS, Change::InPlace),
        property("KeySpec", Shape::Text, Change::Never).or(Otherwise::Anything),
        property("KeyUsage", Shape::Text, Change::Never).or(Otherwise::Anything),
        property("Origin", Shape::Text, Change::Never).or(Otherwise::Anything),
        property("MultiRegion", Shape::Flag, Change::Never).or(Otherwise::Anything),
    ],
    identity: Identity::Assigned,
    attributes: &["Ref", "Arn", "KeyId"],
    handler: &Keys,
};

paged!(ListKeys, keys, marker, next_marker);

struct Keys;

impl ResourceHandler for Keys {
    fn list<'a>(&'a self, session: &'a Session) -> Pending<'a, BTreeMap<String, LiveResource>> {
        Box::pin(async {
            let all = session.call_all::<ListKeys>(ListInput { limit: Some(1000), ..Default::default() }).await?;
            let live = all.keys.into_iter().map(|key| {
                let attributes = attributes(&key.key_id, &key.key_arn);
                (key.key_id, LiveResource { properties: Properties::new(), attributes })
            });
            Ok(live.collect())
        })
    }

    fn fetch_details<'a>(
        &'a self,
        session: &'a Session,
        wanted: &'a Properties,
        live: &'a mut LiveResource,
    ) -> Pending<'a, ()> {
        Box::pin(async move {
            let key = KeyInput { key_id: live.attributes.get("Ref").cloned().unwrap_or_default() };
            let metadata = session.call::<DescribeKey>(&key).await?.key_metadata;
            let mut found = properties(&metadata);
            // A key that awaits deletion must differ from the template even if the template disables it.
            if metadata.key_state == PENDING_DELETION {
                found.remove("Enabled");
            }
            if wanted.contains_key("KeyPolicy") {
                let input = KeyPolicyInput { key_id: key.key_id.clone(), ..Default::default() };
                found.insert("KeyPolicy".into(), session.call::<GetKeyPolicy>(&input).await?.policy.into());
            }
            let rotation = session.call::<GetKeyRotationStatus>(&key).await?;
            found.insert(ROTATION.into(), rotation.key_rotation_enabled.into());
            // A key that does not rotate has no period, so every period matches.
            let period = rotation.rotation_period_in_days.filter(|_| rotation.key_rotation_enabled);
            found.insert(PERIOD.into(), period.or(verbatim(wanted, PERIOD)).unwrap_or(365).into());
            let mut tags = stored_tags(session, &key.key_id).await?;
            found.insert(WINDOW.into(), tags.remove(WINDOW_TAG).into());
            found.insert("Tags".into(), tags.iter().map(|(key, value)| json!({"Key": key, "Value": value})).collect());
            live.properties = found;
            Ok(())
        })
    }

    fn predict_attributes(&self, _: &DeployContext, _: &DesiredResource) -> Attributes {
        Attributes::new()
    }

    fn check(&self, _: &str, wanted: &Properties) -> Checked {
        for (name, min, max) in [(PERIOD, 90, 2560), (WINDOW, 7, 30)] {
            if verbatim::<i64>(wanted, name).is_some_and(|days| !(min..=max).contains(&days)) {
                return Err(InvalidParameter::new(name, format!("must be {min} to {max}")));
            }
        }
        CreateKey::check(&input(wanted))
    }

    fn create<'a>(&'a self, session: &'a Session, _: &'a str, wanted: &'a Properties) -> Pending<'a, Attributes> {
        Box::pin(async move {
            let created = session.call::<CreateKey>(&input(wanted)).await?.key_metadata;
            let key = KeyInput { key_id: created.key_id };
            let Err(error) = finish_creation(session, &key, wanted).await else {
                return Ok(attributes(&key.key_id, &created.arn));
            };
            // The stack will not learn this key's id, so no later apply could delete it.
            let is_deleted = self.delete(session, &key.key_id, false).await.is_ok();
            let fate = if is_deleted { "is scheduled for deletion" } else { "is left over" };
            Err(CliError::Outcome(format!("{}; the new key {} {fate}", error.chain(), key.key_id)))
        })
    }

    fn update<'a>(&'a self, session: &'a Session, change: Update<'a>) -> Pending<'a, ()> {
        Box::pin(async move {
            let (key, wanted) = (KeyInput { key_id: change.id.to_owned() }, change.wanted);
            if text(&change.live.properties, "KeyState").as_deref() == Some(PENDING_DELETION) {
                session.call::<CancelKeyDeletion>(&key).await?;
            }
            // Rotation can only be changed while the key is enabled.
            if change.touches(&["Enabled"]) && is_enabled(wanted) {
                session.call::<EnableKey>(&key).await?;
            }
            if change.touches(&[ROTATION, PERIOD]) {
                put_rotation(session, &key, wanted).await?;
            }
            if change.touches(&["Enabled"]) && !is_enabled(wanted) {
                session.call::<DisableKey>(&key).await?;
            }
            if change.touches(&["Description"]) {
                let description = text(wanted, "Description").unwrap_or_default();
                let input = UpdateKeyDescriptionInput { key_id: key.key_id.clone(), description };
                session.call::<UpdateKeyDescription>(&input).await?;
            }
            if change.touches(&["Tags", WINDOW]) {
                put_tags(session, change).await?;
            }
            // The policy comes last, because it may revoke the permissions for the calls above.
            if change.touches(&["KeyPolicy"]) {
                let input = KeyPolicyInput {
                    key_id: key.key_id,
                    policy_name: Some(POLICY_NAME.to_owned()),
                    policy: document(wanted, "KeyPolicy"),
                    bypass_policy_lockout_safety_check: verbatim(wanted, BYPASS),
                };
                session.call::<PutKeyPolicy>(&input).await?;
            }
            Ok(())
        })
    }

    fn obstacles<'a>(
        &'a self,
        session: &'a Session,
        key: &'a StackResource,
        pruned: Pruned<'a>,
    ) -> Pending<'a, Vec<String>> {
        Box::pin(async move {
            let input = KeyInput { key_id: key.physical_id.clone() };
            if session.call::<DescribeKey>(&input).await?.key_metadata.key_state == PENDING_DELETION {
                return Ok(Vec::new());
            }
            for (kind, noun) in [(&repository::KIND, "repository"), (&creation_template::KIND, "creation template")] {
                for (name, live) in kind.handler.list(session).await? {
                    let Some(named) = named_key(&live.properties).filter(|_| !is_pruned(pruned, kind, &name)) else {
                        continue;
                    };
                    let id = if is_alias(named) { resolve(session, named).await? } else { Some(named.to_owned()) };
                    if id.is_some_and(|id| id == key.physical_id || is_arn_of(&id, &key.physical_id)) {
                        return Ok(vec![format!("is the key of the {noun} {name}, which stays")]);
                    }
                }
            }
            Ok(Vec::new())
        })
    }

    /// Schedules the key's deletion, unless it is scheduled already.
    fn delete<'a>(&'a self, session: &'a Session, id: &'a str, _: bool) -> Pending<'a, ()> {
        Box::pin(async move {
            let key = KeyInput { key_id: id.to_owned() };
            if session.call::<DescribeKey>(&key).await?.key_metadata.key_state != PENDING_DELETION {
                let days = stored_tags(session, id).await?.get(WINDOW_TAG).and_then(|days| days.parse().ok());
                let input = ScheduleKeyDeletionInput { key_id: key.key_id, pending_window_in_days: days };
                session.call::<ScheduleKeyDeletion>(&input).await?;
            }
            Ok(())
        })
    }
}

fn input(wanted: &Properties) -> CreateKeyInput {
    CreateKeyInput {
        description: text(wanted, "Description"),
        policy: document(wanted, "KeyPolicy"),
        bypass_policy_lockout_safety_check: verbatim(wanted, BYPASS).unwrap_or_default(),
        key_spec: text(wanted, "KeySpec"),
        key_usage: text(wanted, "KeyUsage"),
        origin: text(wanted, "Origin"),
        multi_region: verbatim(wanted, "MultiRegion").unwrap_or_default(),
        tags: Some(tags(wanted)).filter(|tags| !tags.is_empty()),
        ..Default::default()
    }
}

fn attributes(id: &str, arn: &str) -> Attributes {
    [("Ref", id), ("KeyId", id), ("Arn", arn)].map(|(name, value)| (name.to_owned(), value.to_owned())).into()
}

fn is_enabled(wanted: &Properties) -> bool {
    verbatim(wanted, "Enabled").unwrap_or(true)
}

/// Applies the properties that `CreateKey` does not take.
async fn finish_creation(session: &Session, key: &KeyInput, wanted: &Properties) -> Result<(), CliError> {
    if verbatim(wanted, ROTATION) == Some(true) {
        put_rotation(session, key, wanted).await?;
    }
    if !is_enabled(wanted) {
        session.call::<DisableKey>(key).await?;
    }
    Ok(())
}

async fn put_rotation(session: &Session, key: &KeyInput, wanted: &Properties) -> Result<(), CliError> {
    if verbatim(wanted, ROTATION) != Some(true) {
        return session.call::<DisableKeyRotation>(key).await.map(drop);
    }
    let days = verbatim(wanted, PERIOD).unwrap_or(365);
    let input = EnableKeyRotationInput { key_id: key.key_id.clone(), rotation_period_in_days: Some(days) };
    session.call::<EnableKeyRotation>(&input).await.map(drop)
}

/// Returns the tags that stand for the properties `Tags` and `PendingWindowInDays`.
fn tags(properties: &Properties) -> Vec<Tag> {
    let given: Vec<flotilla_aws::ecr::Tag> = verbatim(properties, "Tags").unwrap_or_default();
    let window = properties.get(WINDOW).filter(|days| !days.is_null());
    let window = window.map(|days| Tag { tag_key: WINDOW_TAG.to_owned(), tag_value: days.to_string() });
    given.into_iter().map(|tag| Tag { tag_key: tag.key, tag_value: tag.value }).chain(window).collect()
}

async fn stored_tags(session: &Session, id: &str) -> Result<BTreeMap<String, String>, CliError> {
    let input = ListInput { key_id: Some(id.to_owned()), ..Default::default() };
    let tags = session.call::<ListResourceTags>(&input).await?.tags;
    Ok(tags.into_iter().map(|tag| (tag.tag_key, tag.tag_value)).collect())
}

async fn put_tags(session: &Session, change: Update<'_>) -> Result<(), CliError> {
    let wanted = tags(change.wanted);
    let mut removed: Vec<String> = tags(&change.live.properties).into_iter().map(|tag| tag.tag_key).collect();
    removed.retain(|key| wanted.iter().all(|tag| tag.tag_key != *key));
    if !removed.is_empty() {
        session.call::<UntagResource>(&UntagResourceInput { key_id: change.id.to_owned(), tag_keys: removed }).await?;
    }
    if !wanted.is_empty() {
        session.call::<TagResource>(&TagResourceInput { key_id: change.id.to_owned(), tags: wanted }).await?;
    }
    Ok(())
}

/// Returns whether `arn` is the ARN of the key with this id.
pub(super) fn is_arn_of(arn: &str, id: &str) -> bool {
    arn.split_once(":key/").is_some_and(|(_, end)| end == id)
}

/// Returns `EncryptionConfiguration.KmsKey` of a repository or a creation template.
pub(in crate::apply) fn named_key(properties: &Properties) -> Option<&str> {
    properties.get("EncryptionConfiguration")?.get("KmsKey")?.as_str()
}

pub(in crate::apply) fn is_alias(key: &str) -> bool {
    key.starts_with("alias/") || key.contains(":alias/")
}

/// Replaces the key's ARN in `live` with the id or alias in `wanted`, if both mean the same key.
pub(super) async fn respell(session: &Session, wanted: &Properties, live: &mut Properties) -> Result<(), CliError> {
    let (Some(given), Some(arn)) = (named_key(wanted), named_key(live)) else { return Ok(()) };
    // If the node describes neither the alias nor the key, both belong to an external key service and cannot be
    // compared.
    let is_same = match is_alias(given) && arn.contains(":key/") {
        true => resolve(session, given).await? == resolve(session, arn).await?,
        false => is_arn_of(arn, given),
    };
    if is_same {
        live["EncryptionConfiguration"]["KmsKey"] = given.into();
    }
    Ok(())
}

/// Returns the id of a built-in key that the caller may describe.
async fn resolve(session: &Session, key: &str) -> Result<Option<String>, CliError> {
    match session.call::<DescribeKey>(&KeyInput { key_id: key.to_owned() }).await {
        Ok(described) => Ok(Some(described.key_metadata.key_id)),
        Err(error) if error.is_not_found() || error.is_access_denied() => Ok(None),
        Err(error) => Err(error),
    }
}

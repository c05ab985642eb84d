use std::collections::BTreeMap;

use flotilla_aws::secretsmanager::{
    CreateSecret, CreateSecretInput, DeleteSecret, DeleteSecretInput, GetSecretValue, GetSecretValueInput, ListSecrets,
    ListSecretsInput, SecretListEntry, Sensitive, TagResource, TagResourceInput, UntagResource, UntagResourceInput,
    UpdateSecret, UpdateSecretInput,
};

use super::{
    super::property::{Change, Default as Otherwise, Shape, TAGS, property},
    password,
    repository::tags,
    *,
};

pub(super) static KIND: ResourceKind = ResourceKind {
    name: "AWS::SecretsManager::Secret",
    properties: &[
        property("Name", Shape::Text, Change::Replaces).or(Otherwise::Anything),
        property("Description", Shape::Text, Change::InPlace),
        property("KmsKeyId", Shape::Text, Change::InPlace),
        // If the template omits `SecretString`, the secret's value is managed elsewhere and is left unchanged.
        property("SecretString", Shape::Sensitive, Change::InPlace).or(Otherwise::Anything),
        property("GenerateSecretString", password::SHAPE, Change::NotCompared),
        property("Tags", TAGS, Change::InPlace),
    ],
    identity: Identity::Generated("Name", "ecr-pullthroughcache/"),
    attributes: &["Ref", "Id"],
    handler: &Secrets,
};

struct Secrets;

impl ResourceHandler for Secrets {
    fn list<'a>(&'a self, session: &'a Session) -> Pending<'a, BTreeMap<String, LiveResource>> {
        Box::pin(async {
            let input = ListSecretsInput { max_results: Some(100), ..Default::default() };
            Ok(session.call_all::<ListSecrets>(input).await?.secret_list.iter().map(live).collect())
        })
    }

    fn fetch_details<'a>(
        &'a self,
        session: &'a Session,
        wanted: &'a Properties,
        live: &'a mut LiveResource,
    ) -> Pending<'a, ()> {
        Box::pin(async move {
            if !wanted.contains_key("SecretString") {
                return Ok(());
            }
            let secret_id = live.attributes.get("Ref").cloned().unwrap_or_default();
            let input = GetSecretValueInput { secret_id, ..Default::default() };
            match session.call::<GetSecretValue>(&input).await {
                Ok(value) => {
                    let text = value.secret_string.map(|text| text.0.clone());
                    live.properties.insert("SecretString".into(), text.into());
                    Ok(())
                }
                // The secret was created without a value.
                Err(error) if error.is_not_found() => Ok(()),
                Err(error) => Err(error),
            }
        })
    }

    /// Returns no attributes. A secret's attributes all contain its ARN, and the ARN cannot be predicted: the node adds
    /// a suffix when it creates the secret.
    fn predict_attributes(&self, _: &DeployContext, _: &DesiredResource) -> Attributes {
        Attributes::new()
    }

    fn check(&self, id: &str, wanted: &Properties) -> Checked {
        CreateSecret::check(&input(id, wanted))
    }

    fn create<'a>(&'a self, session: &'a Session, id: &'a str, wanted: &'a Properties) -> Pending<'a, Attributes> {
        Box::pin(async move {
            let mut input = input(id, wanted);
            if let (None, Some(Value::Object(options))) = (&input.secret_string, wanted.get("GenerateSecretString")) {
                input.secret_string = Some(Sensitive(password::generate(options)?));
            }
            Ok(attributes(&session.call::<CreateSecret>(&input).await?.arn))
        })
    }

    fn update<'a>(&'a self, session: &'a Session, change: Update<'a>) -> Pending<'a, ()> {
        Box::pin(async move {
            if change.touches(&["Description", "KmsKeyId", "SecretString"]) {
                let value = text(change.wanted, "SecretString").filter(|_| change.touches(&["SecretString"]));
                let input = UpdateSecretInput {
                    secret_id: change.id.to_owned(),
                    description: Some(text(change.wanted, "Description").unwrap_or_default()),
                    kms_key_id: Some(text(change.wanted, "KmsKeyId").unwrap_or_default()),
                    secret_string: value.map(Sensitive),
                    ..Default::default()
                };
                session.call::<UpdateSecret>(&input).await?;
            }
            if change.touches(&["Tags"]) {
                let (wanted, removed) = tags(&change);
                let secret_id = change.id.to_owned();
                if !removed.is_empty() {
                    let input = UntagResourceInput { secret_id: secret_id.clone(), tag_keys: Some(removed) };
                    session.call::<UntagResource>(&input).await?;
                }
                if !wanted.is_empty() {
                    session.call::<TagResource>(&TagResourceInput { secret_id, tags: Some(wanted) }).await?;
                }
            }
            Ok(())
        })
    }

    /// Deletes the secret without a recovery window, as CloudFormation does, so that the next apply can create it
    /// again.
    fn delete<'a>(&'a self, session: &'a Session, id: &'a str, _: bool) -> Pending<'a, ()> {
        Box::pin(async move {
            let input = DeleteSecretInput {
                secret_id: id.to_owned(),
                recovery_window_in_days: None,
                force_delete_without_recovery: Some(true),
            };
            session.call::<DeleteSecret>(&input).await?;
            Ok(())
        })
    }
}

fn input(id: &str, wanted: &Properties) -> CreateSecretInput {
    CreateSecretInput {
        name: id.to_owned(),
        description: text(wanted, "Description"),
        kms_key_id: text(wanted, "KmsKeyId"),
        secret_string: text(wanted, "SecretString").map(Sensitive),
        tags: verbatim(wanted, "Tags"),
        ..Default::default()
    }
}

fn live(secret: &SecretListEntry) -> (String, LiveResource) {
    (secret.name.clone(), LiveResource { properties: properties(secret), attributes: attributes(&secret.arn) })
}

fn attributes(arn: &str) -> Attributes {
    ["Ref", "Id"].map(|name| (name.to_owned(), arn.to_owned())).into()
}

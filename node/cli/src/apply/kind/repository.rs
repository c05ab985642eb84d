use std::collections::BTreeMap;

use flotilla_aws::{
    ecr::{
        CreateRepository, CreateRepositoryInput, DeleteLifecyclePolicy, DeleteRepository, DeleteRepositoryInput,
        DeleteRepositoryPolicy, DeleteRepositoryPolicyInput, ImageScanningConfiguration,
        ImageTagMutabilityExclusionFilter, ImagesFilter, ListImages, ListImagesInput, PutImageScanningConfiguration,
        PutImageScanningConfigurationInput, PutImageTagMutability, PutImageTagMutabilityInput, PutLifecyclePolicy,
        PutLifecyclePolicyInput, Repository, RepositoryCreationTemplate, RepositoryInput, SetRepositoryPolicy,
        SetRepositoryPolicyInput, Tag, TagResource, TagResourceInput, UntagResource, UntagResourceInput,
    },
    flotilla::{DescribeRepositorySettings, DescribeRepositorySettingsInput, RepositorySettings},
};
use serde_json::json;

use super::{
    super::property::{Change, Default as Otherwise, Shape, TAGS, property},
    *,
};

pub(super) const ENCRYPTION: Shape = Shape::Record(&[("EncryptionType", Shape::Text), ("KmsKey", Shape::Text)]);
pub(super) const FILTERS: Shape = Shape::Set(&Shape::Record(&[(FILTER_TYPE, Shape::Text), (FILTER, Shape::Text)]));
const LIFECYCLE: Shape = Shape::Record(&[("LifecyclePolicyText", Shape::Document), ("RegistryId", Shape::Text)]);
const FILTER_TYPE: &str = "ImageTagMutabilityExclusionFilterType";
const FILTER: &str = "ImageTagMutabilityExclusionFilterValue";

pub(in crate::apply) static KIND: ResourceKind = ResourceKind {
    name: "AWS::ECR::Repository",
    properties: &[
        property("RepositoryName", Shape::Text, Change::Replaces).or(Otherwise::Anything),
        property("ImageTagMutability", Shape::Text, Change::InPlace).or(Otherwise::Json("\"MUTABLE\"")),
        property("ImageTagMutabilityExclusionFilters", FILTERS, Change::InPlace),
        property("ImageScanningConfiguration", Shape::Record(&[("ScanOnPush", Shape::Flag)]), Change::InPlace)
            .or(Otherwise::Json("{\"ScanOnPush\": false}")),
        property("EncryptionConfiguration", ENCRYPTION, Change::Never)
            .or(Otherwise::Json("{\"EncryptionType\": \"AES256\"}")),
        property("RepositoryPolicyText", Shape::Document, Change::InPlace),
        property("LifecyclePolicy", LIFECYCLE, Change::InPlace),
        property("Tags", TAGS, Change::InPlace),
        property("EmptyOnDelete", Shape::Flag, Change::NotCompared),
    ],
    identity: Identity::Generated("RepositoryName", ""),
    attributes: &["Ref", "Arn", "RepositoryUri"],
    handler: &Repositories,
};

struct Repositories;

impl ResourceHandler for Repositories {
    fn list<'a>(&'a self, session: &'a Session) -> Pending<'a, BTreeMap<String, LiveResource>> {
        Box::pin(async {
            let input = DescribeRepositorySettingsInput { max_results: Some(1000), ..Default::default() };
            let all = session.call_all::<DescribeRepositorySettings>(input).await?.repository_settings;
            Ok(all.iter().map(live).collect())
        })
    }

    fn fetch_details<'a>(
        &'a self,
        session: &'a Session,
        wanted: &'a Properties,
        live: &'a mut LiveResource,
    ) -> Pending<'a, ()> {
        Box::pin(key::respell(session, wanted, &mut live.properties))
    }

    fn check(&self, id: &str, wanted: &Properties) -> Checked {
        CreateRepository::check(&input(id, wanted))?;
        lifecycle(id, wanted).map_or(Ok(()), |input| PutLifecyclePolicy::check(&input))
    }

    fn create<'a>(&'a self, session: &'a Session, id: &'a str, wanted: &'a Properties) -> Pending<'a, Attributes> {
        Box::pin(async move {
            let created = session.call::<CreateRepository>(&input(id, wanted)).await?.repository;
            if wanted.contains_key("RepositoryPolicyText")
                && let Err(error) = put_policy(session, id, wanted).await
            {
                // Without its policy, the repository may be open to callers whom the template denies.
                return Err(match self.delete(session, id, false).await {
                    Ok(()) => error,
                    Err(_) => CliError::Outcome(format!("{}; the repository exists without its policy", error.chain())),
                });
            }
            if wanted.contains_key("LifecyclePolicy") {
                put_lifecycle(session, id, wanted).await?;
            }
            Ok(attributes(&created))
        })
    }

    fn update<'a>(&'a self, session: &'a Session, change: Update<'a>) -> Pending<'a, ()> {
        Box::pin(async move {
            if change.touches(&["ImageTagMutability", "ImageTagMutabilityExclusionFilters"]) {
                let input = PutImageTagMutabilityInput {
                    repository_name: change.id.to_owned(),
                    registry_id: None,
                    image_tag_mutability: text(change.wanted, "ImageTagMutability")
                        .unwrap_or_else(|| "MUTABLE".to_owned()),
                    image_tag_mutability_exclusion_filters: filters(change.wanted),
                };
                session.call::<PutImageTagMutability>(&input).await?;
            }
            if change.touches(&["ImageScanningConfiguration"]) {
                let scanning: Option<ImageScanningConfiguration> = member(change.wanted, "ImageScanningConfiguration");
                let input = PutImageScanningConfigurationInput {
                    repository_name: change.id.to_owned(),
                    registry_id: None,
                    image_scanning_configuration: Some(scanning.unwrap_or_default()),
                };
                session.call::<PutImageScanningConfiguration>(&input).await?;
            }
            if change.touches(&["RepositoryPolicyText"]) {
                put_policy(session, change.id, change.wanted).await?;
            }
            if change.touches(&["LifecyclePolicy"]) {
                put_lifecycle(session, change.id, change.wanted).await?;
            }
            if change.touches(&["Tags"]) {
                put_tags(session, change).await?;
            }
            Ok(())
        })
    }

    fn obstacles<'a>(
        &'a self,
        session: &'a Session,
        repository: &'a StackResource,
        _: Pruned<'a>,
    ) -> Pending<'a, Vec<String>> {
        Box::pin(async move {
            let input = ListImagesInput {
                repository_name: repository.physical_id.clone(),
                max_results: Some(1),
                filter: Some(ImagesFilter { image_status: Some("ANY".to_owned()), ..Default::default() }),
                ..Default::default()
            };
            let is_kept = !repository.force && !session.call::<ListImages>(&input).await?.image_ids.is_empty();
            Ok(Vec::from_iter(is_kept.then(|| "has images, and was applied without EmptyOnDelete".to_owned())))
        })
    }

    fn delete<'a>(&'a self, session: &'a Session, id: &'a str, force: bool) -> Pending<'a, ()> {
        Box::pin(async move {
            let input = DeleteRepositoryInput { repository_name: id.to_owned(), registry_id: None, force };
            session.call_patiently::<DeleteRepository>(&input).await?;
            Ok(())
        })
    }
}

fn input(id: &str, wanted: &Properties) -> CreateRepositoryInput {
    CreateRepositoryInput {
        repository_name: id.to_owned(),
        registry_id: None,
        tags: verbatim(wanted, "Tags"),
        image_tag_mutability: text(wanted, "ImageTagMutability"),
        image_tag_mutability_exclusion_filters: filters(wanted),
        image_scanning_configuration: member(wanted, "ImageScanningConfiguration"),
        encryption_configuration: member(wanted, "EncryptionConfiguration"),
    }
}

fn live(settings: &RepositorySettings) -> (String, LiveResource) {
    let repository = &settings.repository;
    let mut properties = properties(repository);
    let filters = repository.image_tag_mutability_exclusion_filters.as_deref();
    properties.insert("ImageTagMutabilityExclusionFilters".into(), filters_property(filters));
    properties.insert("Tags".into(), json!(settings.tags));
    properties.insert("RepositoryPolicyText".into(), json!(settings.repository_policy));
    let lifecycle = settings.lifecycle_policy.as_ref();
    let lifecycle = lifecycle.map(|text| json!({ "LifecyclePolicyText": text, "RegistryId": repository.registry_id }));
    properties.insert("LifecyclePolicy".into(), lifecycle.into());
    (repository.repository_name.clone(), LiveResource { properties, attributes: attributes(repository) })
}

/// Returns the properties of a repository that has all its settings from a creation template.
pub(in crate::apply) fn properties_from(template: &RepositoryCreationTemplate, registry_id: &str) -> Properties {
    let template = template.clone();
    let settings = RepositorySettings {
        repository: Repository {
            registry_id: registry_id.to_owned(),
            image_tag_mutability: template.image_tag_mutability,
            image_tag_mutability_exclusion_filters: template.image_tag_mutability_exclusion_filters,
            image_scanning_configuration: template.image_scanning_configuration.unwrap_or_default(),
            encryption_configuration: template.encryption_configuration.unwrap_or_default(),
            ..Default::default()
        },
        tags: template.resource_tags.unwrap_or_default(),
        repository_policy: template.repository_policy,
        lifecycle_policy: template.lifecycle_policy,
        ..Default::default()
    };
    live(&settings).1.properties
}

fn attributes(repository: &Repository) -> Attributes {
    [
        ("Ref".to_owned(), repository.repository_name.clone()),
        ("Arn".to_owned(), repository.repository_arn.clone()),
        ("RepositoryUri".to_owned(), repository.repository_uri.clone()),
    ]
    .into()
}

/// Sets the repository policy, or deletes it if the template has none.
async fn put_policy(session: &Session, id: &str, wanted: &Properties) -> Result<(), CliError> {
    let repository_name = id.to_owned();
    match document(wanted, "RepositoryPolicyText") {
        Some(text) => {
            let input = SetRepositoryPolicyInput { repository_name, policy_text: Some(text), ..Default::default() };
            session.call::<SetRepositoryPolicy>(&input).await.map(drop)
        }
        None => {
            let input = DeleteRepositoryPolicyInput { repository_name, registry_id: None };
            session.call::<DeleteRepositoryPolicy>(&input).await.map(drop)
        }
    }
}

/// Builds the API input for the template's lifecycle policy, if it has one.
fn lifecycle(id: &str, wanted: &Properties) -> Option<PutLifecyclePolicyInput> {
    let given = wanted.get("LifecyclePolicy")?.as_object()?;
    Some(PutLifecyclePolicyInput {
        repository_name: id.to_owned(),
        lifecycle_policy_text: document(given, "LifecyclePolicyText")?,
        registry_id: text(given, "RegistryId"),
    })
}

/// Sets the lifecycle policy, or deletes it if the template has none.
async fn put_lifecycle(session: &Session, id: &str, wanted: &Properties) -> Result<(), CliError> {
    match lifecycle(id, wanted) {
        Some(input) => session.call::<PutLifecyclePolicy>(&input).await.map(drop),
        None => {
            let input = RepositoryInput { repository_name: id.to_owned(), registry_id: None };
            session.call::<DeleteLifecyclePolicy>(&input).await.map(drop)
        }
    }
}

async fn put_tags(session: &Session, change: Update<'_>) -> Result<(), CliError> {
    let resource_arn = change.live.attributes.get("Arn").cloned().unwrap_or_default();
    let (wanted, removed) = tags(&change);
    if !removed.is_empty() {
        let input = UntagResourceInput { resource_arn: resource_arn.clone(), tag_keys: Some(removed) };
        session.call::<UntagResource>(&input).await?;
    }
    if !wanted.is_empty() {
        session.call::<TagResource>(&TagResourceInput { resource_arn, tags: Some(wanted) }).await?;
    }
    Ok(())
}

/// Returns the tags to set and the keys of the existing tags to remove.
pub(super) fn tags(change: &Update<'_>) -> (Vec<Tag>, Vec<String>) {
    let wanted: Vec<Tag> = verbatim(change.wanted, "Tags").unwrap_or_default();
    let live: Vec<Tag> = verbatim(&change.live.properties, "Tags").unwrap_or_default();
    let removed = live.into_iter().map(|tag| tag.key).filter(|key| wanted.iter().all(|tag| tag.key != *key));
    let removed = removed.collect();
    (wanted, removed)
}

/// Converts the template's `ImageTagMutabilityExclusionFilters` to the form that the API takes. The two forms use
/// different field names.
pub(super) fn filters(wanted: &Properties) -> Option<Vec<ImageTagMutabilityExclusionFilter>> {
    let filters = wanted.get("ImageTagMutabilityExclusionFilters")?.as_array()?;
    let part = |filter: &Value, name: &str| filter.get(name).and_then(Value::as_str).unwrap_or_default().to_owned();
    let filter = |filter: &Value| ImageTagMutabilityExclusionFilter {
        filter_type: part(filter, FILTER_TYPE),
        filter: part(filter, FILTER),
    };
    Some(filters.iter().map(filter).collect())
}

pub(super) fn filters_property(filters: Option<&[ImageTagMutabilityExclusionFilter]>) -> Value {
    let property =
        |filter: &ImageTagMutabilityExclusionFilter| json!({ FILTER_TYPE: filter.filter_type, FILTER: filter.filter });
    filters.unwrap_or_default().iter().map(property).collect()
}
